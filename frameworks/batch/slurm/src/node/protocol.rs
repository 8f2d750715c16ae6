//! The messages between `srun` and the supervisors of a job.

use allotment_batch::internal::job_options::slurm::NodeLaunch;
use serde::{Deserialize, Serialize};

use super::ledger::{StepPlan, StepRequest};
use crate::container::ContainerSpec;

/// How a process ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Exit {
    Code(u8),
    Signal(i32),
}

impl Exit {
    /// As a shell reports it.
    pub(crate) fn shell_code(self) -> u8 {
        match self {
            Self::Code(code) => code,
            Self::Signal(signal) => u8::try_from(128 + signal).unwrap_or(u8::MAX),
        }
    }
}

impl From<std::process::ExitStatus> for Exit {
    fn from(status: std::process::ExitStatus) -> Self {
        use std::os::unix::process::ExitStatusExt as _;
        let code = status.code().and_then(|code| u8::try_from(code).ok());
        status
            .signal()
            .map_or_else(|| Self::Code(code.unwrap_or(1)), Self::Signal)
    }
}

/// The processes that a signal goes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SignalTarget {
    /// The tasks of all steps.
    Steps,
    /// The tasks of one step.
    Step(u32),
    /// The script's shell, without its children.
    Script,
    /// Every process.
    All,
}

/// The part of a step that one node runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TaskLaunch {
    pub(crate) step: u32,
    /// The node's number within the step.
    pub(crate) node_id: usize,
    pub(crate) ranks: Vec<u32>,
    /// The rank that `srun` starts itself, on its own terminal.
    pub(crate) terminal_rank: Option<u32>,
    /// The node's GPUs that the step has, by position.
    pub(crate) gpus: Vec<u32>,
    /// Only a supervisor of release 0.2.0 reads it.
    pub(crate) gpus_per_task: Option<u32>,
    /// Those that each task sees.
    #[serde(default)]
    pub(crate) task_gpus: Vec<Vec<u32>>,
    /// The ranks that read `srun`'s input.
    pub(crate) readers: Vec<u32>,
    /// The number of all ranks, if they get a PMI connection.
    pub(crate) pmi_size: Option<u32>,
}

/// A connection starts with one of the requests. "Data" is the bytes of the message's frame.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum NodeMessage {
    /// Request: answered with [`Self::Job`].
    Describe,
    Job {
        launch: Box<NodeLaunch>,
        key: Option<String>,
    },
    /// Request to the first node: answered with [`Self::Step`], perhaps after [`Self::Waiting`]. The
    /// step lasts as long as the connection, which then carries [`Self::Signal`].
    CreateStep(StepRequest),
    Waiting,
    Step(StepPlan),
    /// Request: the data is a payload. The connection ends when all output has been sent.
    Launch(TaskLaunch),
    /// The data is the payload of the task that `srun` starts itself.
    TerminalTask,
    /// Data for the tasks' input. Empty data ends it.
    Input,
    /// A task has taken this many messages of input.
    InputTaken(u64),
    /// Data that a task has written.
    Output {
        rank: u32,
        is_error: bool,
    },
    /// A line of the PMI protocol, from or for a task.
    Pmi(u32),
    /// The data is the JSON of a task's usage, or of the outcome of a whole step.
    Exited(u32, Exit),
    /// Request to the first node, or a message within a step.
    Signal(i32, SignalTarget),
    /// Request: keeps an allocation alive, or lets the first node notice the loss of another.
    Hold,
    /// Request to the first node: ends an allocation.
    Release(Exit),
    /// Request to the first node: the job's new time limit, in seconds.
    TimeLimit(Option<u32>),
    /// Request: answered with [`Self::ContainerRuns`].
    StartContainer(Box<ContainerSpec>),
    ContainerRuns {
        name: String,
        /// It replaces a container with the same `--container-name`.
        is_renewed: bool,
    },
    /// Request to a container: runs one of this many tasks. The data is a payload.
    Contain(Box<ContainerSpec>, u32),
    Refused(String),
}
