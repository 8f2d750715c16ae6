//! The DAG's write-ahead journal: one line per event, synced to disk before the event takes effect.

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use nix::fcntl::{Flock, FlockArg};

use super::NodeSubmission;
use crate::dag::Dag;
use crate::dag::manager::DagInput;
use crate::internal::client::BatchClientError;

/// One line of the journal.
pub(crate) enum DagJournalEntry {
    /// A node's name, and a function that builds the input from the node's index.
    Input(String, Box<dyn Fn(usize) -> DagInput>),
    /// A node is about to be submitted as this cluster.
    Submitted(String, NodeSubmission),
    /// The jobs of a node have ended, so a later submission is a new attempt.
    Ended(String),
    /// This run writes the rescue file with this number.
    Rescue(u32),
}

impl DagJournalEntry {
    pub(crate) const fn rescue(&self) -> Option<u32> {
        match self {
            Self::Rescue(number) => Some(*number),
            Self::Input(..) | Self::Submitted(..) | Self::Ended(_) => None,
        }
    }
}

/// The journal file. It is locked, so that only one process runs a DAG.
#[derive(Debug)]
pub(crate) struct DagJournal {
    file: Flock<File>,
    path: PathBuf,
    /// Lines that are not yet written.
    buffer: String,
}

fn parse_entries(text: &str) -> Vec<DagJournalEntry> {
    let mut entries = Vec::new();
    // A crash may have left the last line incomplete.
    let complete_lines = text
        .rfind('\n')
        .map_or("", |end| text.get(..end).unwrap_or(""));
    for line in complete_lines.lines() {
        let mut words = line.split(' ');
        let (Some(kind), Some(name)) = (words.next(), words.next()) else {
            continue;
        };
        let number: Option<i64> = words.next().and_then(|word| word.parse().ok());
        let code = number.and_then(|n| i32::try_from(n).ok()).unwrap_or(0);
        let name = name.to_owned();
        let input: Box<dyn Fn(usize) -> DagInput> = match kind {
            "pre" => Box::new(move |node_index| DagInput::Pre(node_index, code)),
            "jobs" => {
                entries.push(DagJournalEntry::Ended(name.clone()));
                Box::new(move |node_index| DagInput::Jobs(node_index, code))
            }
            "post" => Box::new(move |node_index| DagInput::Post(node_index, code)),
            "provisioned" => Box::new(|_| DagInput::Provisioned),
            "stop" => Box::new(|_| DagInput::Stop),
            "halt" => Box::new(|_| DagInput::Halt),
            "resume" => Box::new(|_| DagInput::Resume),
            "deferred" => Box::new(DagInput::Deferred),
            "rescue" => {
                entries.extend(name.parse().ok().map(DagJournalEntry::Rescue));
                continue;
            }
            "submit" => {
                let cluster = number.and_then(|n| u32::try_from(n).ok());
                let factory_jobs = words.next().and_then(|word| word.parse().ok());
                let submitted = cluster.map(|cluster| NodeSubmission {
                    cluster,
                    factory_jobs,
                });
                entries
                    .extend(submitted.map(|submitted| DagJournalEntry::Submitted(name, submitted)));
                continue;
            }
            _ => continue,
        };
        entries.push(DagJournalEntry::Input(name, input));
    }
    entries
}

impl DagJournal {
    /// Opens the journal and returns the entries of an interrupted run.
    pub(crate) fn open(
        graph: &Path,
        truncate: bool,
    ) -> anyhow::Result<(Self, Vec<DagJournalEntry>)> {
        let mut path = graph.as_os_str().to_owned();
        path.push(".journal");
        let path = PathBuf::from(path);
        let mut options = OpenOptions::new();
        let file = options.create(true).read(true).append(true).open(&path);
        let file = file.with_context(|| format!("cannot write {}", path.display()))?;
        let mut file = Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|_| {
            BatchClientError::Usage(format!(
                "{} is already running; `condor_q -nobatch` shows its jobs",
                graph.display()
            ))
        })?;
        let mut text = String::new();
        if truncate {
            file.set_len(0)?;
        } else {
            file.read_to_string(&mut text)?;
            // Drop an incomplete last line, so that the next entry starts on its own line.
            file.set_len(text.rfind('\n').map_or(0, |end| end as u64 + 1))?;
        }
        let journal = Self {
            file,
            path,
            buffer: String::new(),
        };
        Ok((journal, parse_entries(&text)))
    }

    pub(super) fn record_input(&mut self, graph: &Dag, input: DagInput) {
        let (kind, node_index, code) = match input {
            DagInput::Pre(node_index, code) => ("pre", node_index, code),
            DagInput::Jobs(node_index, code) => ("jobs", node_index, code),
            DagInput::Post(node_index, code) => ("post", node_index, code),
            DagInput::Provisioned => ("provisioned", 0, 0),
            DagInput::Stop => ("stop", 0, 0),
            DagInput::Halt => ("halt", 0, 0),
            DagInput::Resume => ("resume", 0, 0),
            DagInput::Deferred(node_index) => ("deferred", node_index, 0),
        };
        let name = graph
            .nodes
            .get(node_index)
            .map_or("", |node| node.name.as_str());
        self.buffer.push_str(&format!("{kind} {name} {code}\n"));
    }

    pub(super) fn record_submission(
        &mut self,
        graph: &Dag,
        node_index: usize,
        submitted: NodeSubmission,
    ) {
        let name = graph
            .nodes
            .get(node_index)
            .map_or("", |node| node.name.as_str());
        let cluster = submitted.cluster;
        self.buffer.push_str(&match submitted.factory_jobs {
            Some(n_jobs) => format!("submit {name} {cluster} {n_jobs}\n"),
            None => format!("submit {name} {cluster}\n"),
        });
    }

    pub(super) fn record_rescue(&mut self, number: u32) {
        self.buffer.push_str(&format!("rescue {number}\n"));
    }

    /// Writes and syncs the buffered lines.
    pub(super) fn sync(&mut self) -> anyhow::Result<()> {
        let text = std::mem::take(&mut self.buffer);
        self.file.write_all(text.as_bytes())?;
        Ok(self.file.sync_data()?)
    }

    /// Deletes the journal after the DAG has ended, so that the next run starts from scratch.
    pub(crate) fn remove(&self) -> anyhow::Result<()> {
        Ok(std::fs::remove_file(&self.path)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_job_count_of_a_submission_is_optional() {
        let submitted: Vec<_> = parse_entries("submit a 7\nsubmit b 8 100\nsubmit c 9")
            .into_iter()
            .filter_map(|entry| match entry {
                DagJournalEntry::Submitted(_, one) => Some((one.cluster, one.factory_jobs)),
                DagJournalEntry::Input(..)
                | DagJournalEntry::Ended(_)
                | DagJournalEntry::Rescue(_) => None,
            })
            .collect();
        assert_eq!(submitted, [(7, None), (8, Some(100))]);
    }
}
