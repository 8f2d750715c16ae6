//! The launcher's errors. They become text when they are sent to the agent.

use std::io;
use std::path::PathBuf;

use nix::errno::Errno;

use super::super::isolators::error::{CgroupSetupError, IsolateError};
use super::super::protocol::messages::TASK_EXITING;
use super::super::protocol::plan::{TaskPlanError, wrapper_failure};

/// Why the launcher cannot start a container, or a session in one.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ContainerSpawnError {
    #[error("the container that is to enclose it has ended")]
    ParentEnded,
    #[error(transparent)]
    Isolate(#[from] IsolateError),
    #[error(transparent)]
    Cgroup(#[from] CgroupSetupError),
    #[error(transparent)]
    Plan(#[from] TaskPlanError),
    #[error("the launcher is not set up")]
    NotSetUp,
    #[error("the {subject} {name:?} is not a valid UUID")]
    InvalidUuid { subject: &'static str, name: String },
    /// A file descriptor that belongs to the order did not arrive with it.
    #[error("the launcher did not receive {descriptor}")]
    NotReceived { descriptor: &'static str },
    #[error("cannot record the container in the journal: {error}")]
    Journal { error: io::Error },
    #[error("{}", wrapper_failure(*errno))]
    Wrapper { errno: Errno },
    #[error("cannot fork a process: {}; the machine may have too many processes", errno.desc())]
    Fork { errno: Errno },
    #[error("cannot create a PID namespace: {}", errno.desc())]
    CreatePidNamespace { errno: Errno },
    #[error("cannot enter its executor's PID namespace: {error}")]
    EnterPidNamespace { error: io::Error },
    #[error("its executor's PID namespace no longer exists")]
    PidNamespaceGone,
    /// The container to enter has exited or is being destroyed.
    #[error("{TASK_EXITING}")]
    Exiting,
    #[error("cannot inspect the container's namespaces: {error}")]
    InspectNamespaces { error: io::Error },
    #[error("cannot open /dev/null: {error}")]
    OpenDevNull { error: io::Error },
    #[error("cannot enter the container: {}", errno.desc())]
    Enter { errno: Errno },
}

/// Why the launcher cannot hand out a container's terminal.
#[derive(Debug, thiserror::Error)]
pub(super) enum TerminalLookupError {
    #[error("{TASK_EXITING}")]
    Exiting,
    #[error("the container has no terminals")]
    CannotAllocate,
    #[error("the task has no terminal")]
    NoTerminal,
    #[error("cannot get the terminal from the container's init process: {}", errno.desc())]
    GetDescriptor { errno: Errno },
}

/// Why the launcher cannot take over the container journal from its predecessor.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JournalTakeoverError {
    #[error("{} cannot be used: {error}", path.display())]
    Unusable { path: PathBuf, error: io::Error },
    #[error("{} cannot be locked: {error}", path.display())]
    Lock { path: PathBuf, error: io::Error },
    #[error("{} is locked by a previous launcher that has not exited", path.display())]
    StillLocked { path: PathBuf },
}
