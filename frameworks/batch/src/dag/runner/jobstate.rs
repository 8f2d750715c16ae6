//! `JOBSTATE_LOG`: a line for each event of each node, as Pegasus' monitors read it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Write as _};

use jiff::Timestamp;

use crate::dag::Dag;
use crate::dag::manager::DagInput;

#[derive(Debug, Default)]
pub(super) struct JobstateLog {
    file: Option<File>,
    /// The sequence number of the latest attempt of any node, including earlier runs.
    last: u64,
    /// For each node: the sequence number of its attempt, and its cluster.
    attempts: BTreeMap<usize, (u64, Option<u32>)>,
}

impl JobstateLog {
    pub(super) fn open(graph: &Dag) -> io::Result<Self> {
        let Some(name) = &graph.jobstate_log else {
            return Ok(Self::default());
        };
        let mut file = File::options()
            .read(true)
            .append(true)
            .create(true)
            .open(name)?;
        let mut text = String::new();
        file.read_to_string(&mut text)?;
        let last = text
            .lines()
            .filter_map(|line| line.rsplit(' ').next()?.parse().ok())
            .max();
        Ok(Self {
            file: Some(file),
            last: last.unwrap_or(0),
            attempts: BTreeMap::new(),
        })
    }

    /// Appends a line. Write errors are ignored.
    fn append_line(&mut self, text: &str) {
        if let Some(file) = &mut self.file {
            let _unwritable =
                file.write_all(format!("{} {text}\n", Timestamp::now().as_second()).as_bytes());
        }
    }

    /// Logs an event of the whole DAG.
    pub(super) fn log_dag_event(&mut self, event: &str) {
        self.append_line(&format!("INTERNAL *** {event} ***"));
    }

    /// Starts a new attempt for the node's next event.
    pub(super) fn start_attempt(&mut self, node_index: usize) {
        self.attempts.remove(&node_index);
    }

    fn attempt(&mut self, node_index: usize) -> &mut (u64, Option<u32>) {
        self.attempts.entry(node_index).or_insert_with(|| {
            self.last += 1;
            (self.last, None)
        })
    }

    pub(super) fn set_cluster(&mut self, node_index: usize, cluster: u32) {
        self.attempt(node_index).1 = Some(cluster);
    }

    fn log_node_event(&mut self, graph: &Dag, node_index: usize, event: &str, value: Option<i32>) {
        if self.file.is_none() {
            return;
        }
        let (number, cluster) = *self.attempt(node_index);
        let job = || cluster.map_or_else(|| "-".to_owned(), |cluster| format!("{cluster}.0"));
        let about = value.map_or_else(job, |value| value.to_string());
        self.append_line(&format!(
            "{} {event} {about} - - {number}",
            graph.nodes[node_index].name
        ));
    }

    /// Logs an event of a node, with its job id if it has one.
    pub(super) fn log_job_event(&mut self, graph: &Dag, node_index: usize, event: &str) {
        self.log_node_event(graph, node_index, event, None);
    }

    pub(super) fn log_input(&mut self, graph: &Dag, input: DagInput) {
        let event_name = |stage: &str, code| {
            format!("{stage}_{}", if code == 0 { "SUCCESS" } else { "FAILURE" })
        };
        match input {
            DagInput::Pre(node_index, code) => {
                self.log_job_event(graph, node_index, &event_name("PRE_SCRIPT", code))
            }
            DagInput::Jobs(node_index, code) => {
                self.log_job_event(graph, node_index, "JOB_TERMINATED");
                self.log_node_event(graph, node_index, &event_name("JOB", code), Some(code));
            }
            DagInput::Post(node_index, code) => {
                self.log_job_event(graph, node_index, "POST_SCRIPT_TERMINATED");
                self.log_job_event(graph, node_index, &event_name("POST_SCRIPT", code));
            }
            DagInput::Provisioned
            | DagInput::Stop
            | DagInput::Halt
            | DagInput::Resume
            | DagInput::Deferred(_) => {}
        }
    }
}
