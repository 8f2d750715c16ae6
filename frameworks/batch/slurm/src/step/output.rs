//! Writes the output of a step's tasks to `srun`'s own streams or to files, in whole lines.

use std::collections::BTreeMap;
use std::io::{self, Write};

use allotment_batch::internal::job_options::file_pattern::FileNameValues;
use allotment_batch::internal::job_options::slurm::NodeLaunch;
use anyhow::Context as _;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use super::StepCommand;
use crate::node::ledger::StepPlan;
use crate::starter::plan::open_output;

/// A longer line is written in parts.
const LINE_BYTES_MAX: usize = 1 << 20;
const STDOUT: usize = 0;
const STDERR: usize = 1;
const DISCARD: usize = 2;

/// The output or the errors of one task.
#[derive(Debug)]
struct TaskStream {
    destination: usize,
    /// The start of a line.
    pending: Vec<u8>,
}

pub(super) struct StepOutput {
    destinations: Vec<Box<dyn Write>>,
    /// By rank, and whether it is the errors.
    streams: BTreeMap<(u32, bool), TaskStream>,
    /// The width of the rank before each line, with `--label`.
    label_width: Option<usize>,
    keeps_lines: bool,
}

impl StepOutput {
    pub(super) fn open(
        launch: &NodeLaunch,
        command: &StepCommand,
        plan: &StepPlan,
    ) -> anyhow::Result<Self> {
        let options = &command.options;
        let (_, max) = getrlimit(Resource::RLIMIT_NOFILE)?;
        setrlimit(Resource::RLIMIT_NOFILE, max, max)?;
        let appends = match options.has("open-mode") {
            true => crate::submit::appends(options)?,
            false => launch.job.appends,
        };
        let mut destinations: Vec<Box<dyn Write>> = vec![
            Box::new(io::stdout()),
            Box::new(io::stderr()),
            Box::new(io::sink()),
        ];
        let (mut files, mut streams) = (BTreeMap::new(), BTreeMap::new());
        let ranks = plan.nodes.iter().zip(0..);
        let tasks = ranks.flat_map(|(part, n)| part.ranks.iter().map(move |rank| (part, n, *rank)));
        for ((part, node, task), is_error) in tasks.flat_map(|task| [(task, false), (task, true)]) {
            let own = if is_error { STDERR } else { STDOUT };
            let pattern = options
                .get("error")
                .filter(|_| is_error)
                .or_else(|| options.get("output"));
            let destination = match pattern.unwrap_or("all") {
                "all" => own,
                "none" => DISCARD,
                rank if rank.parse::<u32>().is_ok() => {
                    if rank.parse() == Ok(task) {
                        own
                    } else {
                        DISCARD
                    }
                }
                pattern => {
                    let values = FileNameValues {
                        step: Some(plan.id),
                        host: &launch.nodes[part.node].name,
                        node,
                        task,
                        ..launch.file_name_values()
                    };
                    let path = values.path(&command.directory, pattern);
                    if !files.contains_key(&path) {
                        let file = open_output(&path, appends)
                            .with_context(|| format!("cannot write {path}"))?;
                        files.insert(path.clone(), destinations.len());
                        destinations.push(Box::new(file));
                    }
                    files[&path]
                }
            };
            let pending = Vec::new();
            streams.insert(
                (task, is_error),
                TaskStream {
                    destination,
                    pending,
                },
            );
        }
        let label_width = options
            .has("label")
            .then(|| (plan.n_tasks() - 1).to_string().len());
        Ok(Self {
            destinations,
            streams,
            label_width,
            keeps_lines: label_width.is_some()
                || (plan.n_tasks() > 1 && !options.has("unbuffered")),
        })
    }

    pub(super) fn write(&mut self, rank: u32, is_error: bool, data: &[u8]) -> io::Result<()> {
        let Some(stream) = self.streams.get_mut(&(rank, is_error)) else {
            return Ok(());
        };
        let last_line = data
            .iter()
            .rposition(|byte| *byte == b'\n')
            .map(|at| at + 1);
        let is_cut = !self.keeps_lines || stream.pending.len() > LINE_BYTES_MAX;
        match if is_cut { Some(data.len()) } else { last_line } {
            None => stream.pending.extend(data),
            Some(end) => {
                let mut lines = std::mem::replace(&mut stream.pending, data[end..].to_vec());
                lines.extend(&data[..end]);
                let destination = stream.destination;
                self.write_lines(destination, rank, &lines)?;
            }
        }
        Ok(())
    }

    fn write_lines(&mut self, destination: usize, rank: u32, lines: &[u8]) -> io::Result<()> {
        let (destination, mut labelled) = (&mut self.destinations[destination], Vec::new());
        if let Some(width) = self.label_width {
            for line in lines.split_inclusive(|byte| *byte == b'\n') {
                write!(labelled, "{rank:width$}: ")?;
                labelled.extend(line.strip_suffix(b"\n").unwrap_or(line).iter().chain(b"\n"));
            }
        }
        destination.write_all(if self.label_width.is_some() {
            &labelled
        } else {
            lines
        })?;
        destination.flush()
    }

    /// Writes the last line of a task, which has no line break.
    pub(super) fn finish(&mut self, rank: u32) -> io::Result<()> {
        for is_error in [false, true] {
            if let Some(stream) = self.streams.get_mut(&(rank, is_error)) {
                let (destination, rest) = (stream.destination, std::mem::take(&mut stream.pending));
                self.write_lines(destination, rank, &rest)?;
            }
        }
        Ok(())
    }

    /// Writes the last lines of all tasks, whose output may have arrived after their exit.
    pub(super) fn finish_all(&mut self) -> io::Result<()> {
        let ranks = Vec::from_iter(self.streams.keys().filter(|it| !it.1).map(|it| it.0));
        ranks.into_iter().try_for_each(|rank| self.finish(rank))
    }
}
