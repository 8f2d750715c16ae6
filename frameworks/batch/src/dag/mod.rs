//! Graphs of jobs, as DAGMan has them: what runs after what, with scripts before and behind.
//!
//! - this file: a graph. [`read`]: the text of a `.dag` file.
//! - [`manager`]: what runs when, as a pure state machine; its inputs are written down, and replaying
//!   them is all there is to recovery.
//! - [`config`]: DAGMan's settings.
//! - [`rescue`]: what a graph that failed leaves for its next run.
//! - [`runner`]: runs a graph as a client of the queue.

pub mod config;
pub mod manager;
pub mod read;
pub mod rescue;
pub mod runner;

use std::collections::BTreeMap;

/// What a node's jobs are described by.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Description {
    /// A submit file, read when the node is ready: nodes before it may write it.
    File(String),
    /// A submit file's text.
    Text(String),
    /// Another graph, in a file of its own.
    Graph(String),
}

/// Something that runs on this machine before or behind a node's jobs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Script {
    /// Its program and arguments, with `$JOB` and its kin.
    pub line: String,
    /// Run again after so many seconds when it ends with this code.
    pub defer: Option<(i32, u64)>,
    /// The file that its standard output is added to (`DEBUG`).
    pub stdout: Option<String>,
    /// The same for its standard error.
    pub stderr: Option<String>,
}

/// A variable of a node's submit description.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Variable {
    /// Its name; `+Name` is an attribute.
    pub name: String,
    /// Its value.
    pub value: String,
    /// Whether it overrides the description; `None`: as `DAGMAN_DEFAULT_APPEND_VARS` says.
    pub last: Option<bool>,
}

/// What a node is to its graph. Only those of the first kind have parents and children.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// Its work.
    Job,
    /// Runs when nothing else will.
    Final,
    /// Runs beside the others and is removed after them; how it ends does not count.
    Service,
    /// Runs first; the others begin when it says that it is ready, or has succeeded.
    Provisioner,
}

/// A node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// As other lines call it.
    pub name: String,
    /// What runs.
    pub description: Description,
    /// What it is to the graph.
    pub part: Part,
    /// Runs when one of its jobs is held.
    pub hold: Option<Script>,
    /// Where it is written what is done when it begins.
    pub save_point: Option<String>,
    /// Where it starts, relative to the graph's folder; empty: there.
    pub dir: String,
    /// Nothing runs, but its scripts.
    pub noop: bool,
    /// It was done by an earlier run.
    pub done: bool,
    /// Indices of the nodes that must be done first.
    pub parents: Vec<usize>,
    /// Indices of the nodes that wait for it.
    pub children: Vec<usize>,
    /// How often it is tried again, and the value that ends that.
    pub retries: (u32, Option<i32>),
    /// Before its jobs.
    pub pre: Option<Script>,
    /// Behind its jobs; its value is the node's.
    pub post: Option<Script>,
    /// The value of `pre` by which the rest of the node is skipped.
    pub pre_skip: Option<i32>,
    /// Higher first.
    pub priority: i32,
    /// For its submit description.
    pub variables: Vec<Variable>,
    /// Nodes of one category share a limit.
    pub category: Option<String>,
    /// The value that ends the whole graph, and the code that it then ends with.
    pub abort: Option<(i32, Option<i32>)>,
}

/// A graph.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Graph {
    /// All nodes but the last one, in the order of the file.
    pub nodes: Vec<Node>,
    /// Its index: it runs when nothing else will, whatever came of it.
    pub last: Option<usize>,
    /// How many nodes of a category run at a time.
    pub categories: BTreeMap<String, usize>,
    /// Attributes of the job that runs it.
    pub attributes: Vec<Variable>,
    /// Where a drawing of it goes (`DOT`).
    pub drawing: Option<String>,
    /// Whether the drawing follows the progress (`DOT … UPDATE`).
    pub updates_drawing: bool,
    /// Where its state is told (`NODE_STATUS_FILE`).
    pub status_file: Option<String>,
    /// Where each event is told (`JOBSTATE_LOG`).
    pub jobstate_log: Option<String>,
    /// The file with its settings (`CONFIG`).
    pub config: Option<String>,
    /// Variables that whoever runs it takes from its submitter (`ENV GET`).
    pub inherited: Vec<String>,
    /// Variables that he is given (`ENV SET`).
    pub environment: Vec<(String, String)>,
    /// What is accepted and has no effect.
    pub warnings: Vec<String>,
}
