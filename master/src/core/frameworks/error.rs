//! Errors of frameworks' calls.

use allotment_types::{AgentId, ExecutorId, FrameworkId, IdError, TaskId};

use super::framework::FrameworkInfoError;
use super::requirements::OfferRequirementError;
use crate::internal::core::demand::DemandStatementError;
use crate::internal::core::network::error::{ReadinessReportError, ZoneDeclarationError};

/// Why the master rejected a subscribed framework's call.
#[derive(Debug, thiserror::Error)]
pub(in crate::internal::core) enum SchedulerCallError {
    #[error("the {call} call has no body")]
    MissingBody { call: &'static str },
    #[error("this stream already belongs to framework {id}; subscribe on a new one")]
    AlreadySubscribed { id: FrameworkId },
    #[error("the call's `type` is missing or unknown; set a known one")]
    UnknownType,
    #[error("the call specifies framework {named}, but this stream belongs to framework {id}")]
    ForeignFramework { named: String, id: FrameworkId },
    #[error("the message is not an encoded ServiceDefinitions ({0}); see allot/v1/routes.proto")]
    Definitions(#[from] prost::DecodeError),
    #[error("framework {id} no longer exists")]
    FrameworkGone { id: FrameworkId },
    #[error(
        "a demand cannot specify an agent; omit agent_id, and select hosts with offer \
         constraints"
    )]
    DemandWithAgent,
    #[error("task {task} is on agent {actual}, not on agent {named}; omit or correct agent_id")]
    WrongAgent {
        task: TaskId,
        actual: AgentId,
        named: AgentId,
    },
    #[error("the uuid has {len} bytes; send the 16 bytes of the update's uuid")]
    UuidLength { len: usize },
    #[error("field `agent_id` is missing; copy it from the status")]
    MissingAgentId,
    #[error("the uuid is not that of the status of operation {operation}; send the status' uuid")]
    WrongOperationUuid { operation: String },
    #[error(
        "framework_info specifies framework {named}, but this stream belongs to framework {id}"
    )]
    ForeignFrameworkInfo { named: String, id: FrameworkId },
    #[error(
        "the update changes `{field}`, which cannot change after subscription; keep the \
         original value"
    )]
    ImmutableField { field: &'static str },
    #[error("the message has {len} bytes; the limit is {limit}")]
    MessageTooLarge { len: usize, limit: usize },
    #[error("the framework has no executor {executor} on agent {agent}; it may have exited")]
    ExecutorNotFound {
        executor: ExecutorId,
        agent: AgentId,
    },
    #[error(transparent)]
    Id(#[from] IdError),
    #[error(transparent)]
    Info(#[from] FrameworkInfoError),
    #[error(transparent)]
    Request(#[from] OfferRequirementError),
    #[error(transparent)]
    Statement(#[from] DemandStatementError),
    #[error(transparent)]
    UnreadableStatement(#[from] allotment_proto::plan::ReadDemandError),
    #[error(transparent)]
    Readiness(#[from] ReadinessReportError),
    #[error(transparent)]
    Declaration(#[from] ZoneDeclarationError),
}
