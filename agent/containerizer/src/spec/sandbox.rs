//! Container names and sandbox paths, in Mesos' layout.

use std::fmt;

use allotment_types::{AgentId, ExecutorId, FrameworkId, TaskId};

/// Identifies one run of a task or executor on this agent.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ContainerId(std::sync::Arc<str>);

impl ContainerId {
    /// Parses an id that this agent generated: a uuid.
    pub fn parse(text: &str) -> Option<Self> {
        uuid::Uuid::try_parse(text).ok()?;
        Some(Self(text.into()))
    }

    /// The id as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The id of a new container.
pub fn new_container_id(uuid: uuid::Uuid) -> ContainerId {
    ContainerId(uuid.to_string().into())
}

impl fmt::Display for ContainerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The framework id of standalone containers, in checkpoints and in the paths of their sandboxes.
pub const STANDALONE: &str = "allot.standalone";
/// Starts the name of a standalone container that another container encloses.
const ENCLOSED: &str = "allot.in.";

/// The name of a standalone container that runs in the cgroups of `parent`.
pub fn enclosed_name(parent: &ContainerId, name: &str) -> String {
    format!("{ENCLOSED}{parent}.{name}")
}

/// The parent in an [`enclosed_name`].
pub fn enclosing_container(name: &str) -> Option<ContainerId> {
    ContainerId::parse(name.strip_prefix(ENCLOSED)?.split_once('.')?.0)
}

/// Identifies a sandbox.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SandboxId {
    /// The framework.
    pub framework: FrameworkId,
    /// The task or executor that owns the sandbox.
    pub owner: SandboxOwner,
    /// The run.
    pub container: ContainerId,
}

/// The owner of a sandbox.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SandboxOwner {
    /// A task with a container of its own.
    Task(TaskId),
    /// An executor.
    Executor(ExecutorId),
    /// A task in a group of the default executor. Its sandbox is inside the executor's.
    Nested {
        /// The task.
        task: TaskId,
        /// The executor.
        executor: ExecutorId,
        /// The executor's run.
        parent: ContainerId,
    },
}

impl SandboxId {
    /// The directory of an executor, relative to the work directory. A command task has its own
    /// executor with the same id.
    pub fn executor_directory(agent: &AgentId, framework: &FrameworkId, executor: &str) -> String {
        format!("slaves/{agent}/frameworks/{framework}/executors/{executor}")
    }

    /// The directory of its executor, relative to the work directory.
    pub fn own_executor_directory(&self, agent: &AgentId) -> String {
        let executor = match &self.owner {
            SandboxOwner::Task(task) => task.as_str(),
            SandboxOwner::Executor(executor) | SandboxOwner::Nested { executor, .. } => {
                executor.as_str()
            }
        };
        Self::executor_directory(agent, &self.framework, executor)
    }

    /// The sandbox, relative to the work directory.
    pub fn directory(&self, agent: &AgentId) -> String {
        match self.parent_directory(agent) {
            Some(parent) => format!("{parent}/containers/{}", self.container),
            None => format!(
                "{}/runs/{}",
                self.own_executor_directory(agent),
                self.container
            ),
        }
    }

    /// The sandbox that contains it, relative to the work directory.
    pub fn parent_directory(&self, agent: &AgentId) -> Option<String> {
        match &self.owner {
            SandboxOwner::Nested { parent, .. } => Some(format!(
                "{}/runs/{parent}",
                self.own_executor_directory(agent)
            )),
            SandboxOwner::Task(_) | SandboxOwner::Executor(_) => None,
        }
    }

    /// The container in whose cgroups its own runs, with an image and namespaces of its own.
    pub fn enclosing(&self) -> Option<ContainerId> {
        match &self.owner {
            SandboxOwner::Task(name) if self.framework.as_str() == STANDALONE => {
                enclosing_container(name.as_str())
            }
            _ => None,
        }
    }

    /// The run of the default executor that contains it.
    pub const fn group_run(&self) -> Option<&ContainerId> {
        match &self.owner {
            SandboxOwner::Nested { parent, .. } => Some(parent),
            SandboxOwner::Task(_) | SandboxOwner::Executor(_) => None,
        }
    }

    /// Its task, unless it belongs to an executor.
    pub const fn task(&self) -> Option<&TaskId> {
        match &self.owner {
            SandboxOwner::Task(task) | SandboxOwner::Nested { task, .. } => Some(task),
            SandboxOwner::Executor(_) => None,
        }
    }
}

impl fmt::Display for SandboxOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Task(task) | Self::Nested { task, .. } => write!(f, "task {task}"),
            Self::Executor(executor) => write!(f, "executor {executor}"),
        }
    }
}
