//! DAGMan-compatible workflows: jobs with dependencies, and PRE and POST scripts.
//!
//! - this file: the DAG's data model. [`read`]: the parser for `.dag` files.
//! - [`manager`]: node scheduling as a pure state machine. Its inputs are journaled, and recovery
//!   simply replays them.
//! - [`config`]: DAGMan's settings.
//! - [`rescue`]: rescue files, which let a failed DAG resume.
//! - [`runner`]: runs a DAG as a client of the queue.

pub mod config;
pub mod manager;
pub mod read;
pub mod rescue;
pub mod runner;

use std::collections::BTreeMap;

/// The source of a node's submit description.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DagNodeDescription {
    /// A submit file. It is read only when the node is ready, so earlier nodes may write it.
    File(String),
    /// A submit file's text.
    Text(String),
    /// A sub-DAG in its own file.
    SubDag(String),
}

/// A script that runs on this machine before or after a node's jobs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DagScript {
    /// The program and its arguments, which may contain macros such as `$JOB`.
    pub line: String,
    /// An exit code and a delay in seconds: if the script exits with that code, it runs again after
    /// the delay.
    pub defer: Option<(i32, u64)>,
    /// The file that its standard output is appended to (`DEBUG`).
    pub stdout: Option<String>,
    /// The file that its standard error is appended to.
    pub stderr: Option<String>,
}

/// A variable of a node's submit description.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DagVariable {
    /// Its name; `+Name` is an attribute.
    pub name: String,
    /// Its value.
    pub value: String,
    /// Whether it overrides the description. `None` defers to `DAGMAN_DEFAULT_APPEND_VARS`.
    pub is_appended: Option<bool>,
}

/// The kind of a DAG node. Only ordinary job nodes have parents and children.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DagNodeKind {
    /// An ordinary node.
    Job,
    /// Runs last, when no other node can run.
    Final,
    /// Runs alongside the other nodes and is removed after them. Its result is ignored.
    Service,
    /// Runs first. The other nodes start when it reports that it is ready, or has succeeded.
    Provisioner,
}

/// A node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DagNode {
    /// The name by which other lines refer to it.
    pub name: String,
    /// Its submit description.
    pub description: DagNodeDescription,
    /// The kind of node.
    pub kind: DagNodeKind,
    /// The script that runs when one of its jobs is held.
    pub hold: Option<DagScript>,
    /// The file to which the DAG's progress is saved when this node starts.
    pub save_point: Option<String>,
    /// Its working directory, relative to the DAG's. Empty means the DAG's directory.
    pub dir: String,
    /// Only its scripts run, and no jobs.
    pub noop: bool,
    /// An earlier run completed it.
    pub done: bool,
    /// Indices of the nodes that must be done first.
    pub parents: Vec<usize>,
    /// Indices of the nodes that wait for it.
    pub children: Vec<usize>,
    /// The number of retries, and the exit value that prevents a retry.
    pub retries: (u32, Option<i32>),
    /// The script that runs before its jobs.
    pub pre: Option<DagScript>,
    /// The script that runs after its jobs. Its exit value becomes the node's.
    pub post: Option<DagScript>,
    /// The exit value of `pre` that skips the rest of the node.
    pub pre_skip: Option<i32>,
    /// Higher values run first.
    pub priority: i32,
    /// The variables for its submit description.
    pub variables: Vec<DagVariable>,
    /// Nodes of one category share a limit.
    pub category: Option<String>,
    /// The exit value that aborts the whole DAG, and the DAG's exit code in that case.
    pub abort: Option<(i32, Option<i32>)>,
}

/// A parsed DAG.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Dag {
    /// The nodes, in file order.
    pub nodes: Vec<DagNode>,
    /// The index of the FINAL node, which runs when no other node can, whatever the outcome.
    pub final_node: Option<usize>,
    /// The maximum number of concurrent nodes in each category.
    pub categories: BTreeMap<String, usize>,
    /// Attributes of the job that runs it.
    pub attributes: Vec<DagVariable>,
    /// The path of the Graphviz file (`DOT`).
    pub dot_file: Option<String>,
    /// Whether the Graphviz file is updated with the progress (`DOT … UPDATE`).
    pub updates_dot_file: bool,
    /// The path of the node status file (`NODE_STATUS_FILE`).
    pub status_file: Option<String>,
    /// The path of the job state log (`JOBSTATE_LOG`).
    pub jobstate_log: Option<String>,
    /// The file with its settings (`CONFIG`).
    pub config: Option<String>,
    /// The environment variables that the DAG's runner inherits from the submitter (`ENV GET`).
    pub inherited: Vec<String>,
    /// The environment variables that are set for the runner (`ENV SET`).
    pub environment: Vec<(String, String)>,
    /// Warnings about settings that are accepted but have no effect.
    pub warnings: Vec<String>,
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    Dag as Graph, DagNode as Node, DagNodeDescription as Description, DagNodeKind as Part,
    DagScript as Script, DagVariable as Variable,
};
