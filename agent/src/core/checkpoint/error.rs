//! Errors in the records of a checkpoint.

use allotment_proto::convert::ResourceError;
use allotment_types::{ExecutorId, FrameworkId, IdError, TaskId};

/// Why a checkpoint record cannot be applied, and what recovery does about it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CheckpointRecordError {
    #[error(transparent)]
    Id(#[from] IdError),
    #[error("the checkpointed resources are invalid: {error}")]
    Resources { error: ResourceError },
    #[error("the checkpointed agent id is invalid: {error}")]
    AgentId { error: IdError },
    #[error("a checkpointed framework has no id; killing its tasks")]
    FrameworkWithoutId,
    #[error("a checkpoint record has an invalid framework id: {error}")]
    FrameworkId { error: IdError },
    #[error("a checkpoint record has an invalid executor id: {error}")]
    ExecutorId { error: IdError },
    #[error("a checkpoint record has an invalid task id: {error}")]
    TaskId { error: IdError },
    #[error("checkpointed task {task} has the invalid container id {container_id:?}; killing it")]
    TaskContainerId { task: TaskId, container_id: String },
    #[error(
        "checkpointed executor {executor} has the invalid container id {container_id:?}; killing \
         it"
    )]
    ExecutorContainerId {
        executor: ExecutorId,
        container_id: String,
    },
    #[error(
        "the checkpoint refers to executor {executor} of framework {framework}, but lacks the \
         executor itself; killing it"
    )]
    MissingExecutor {
        executor: ExecutorId,
        framework: FrameworkId,
    },
    #[error(
        "the checkpoint refers to task {task} of framework {framework}, but lacks the task \
         itself; the master will report it as lost"
    )]
    MissingTask {
        task: TaskId,
        framework: FrameworkId,
    },
    #[error(
        "the checkpoint has the exit of nested container {container_id:?}, but lacks the \
         container itself; ignoring it"
    )]
    MissingNested { container_id: String },
    #[error("checkpointed task {task} is invalid: {error}")]
    TaskExecutorId { task: String, error: IdError },
    #[error("checkpointed task {task} has no task group; killing it")]
    TaskWithoutGroup { task: String },
    #[error(
        "checkpointed nested container {path} has the invalid container id {container_id:?}; \
         killing it"
    )]
    NestedContainerId { path: String, container_id: String },
}
