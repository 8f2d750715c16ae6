//! Errors in the fields of tasks and executors.

use allotment_types::{AgentId, Fixed};

/// Why a field of a task or executor is invalid. Messages begin with the field's path.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(in crate::internal::core::tasks::launch) enum LaunchFieldError {
    #[error("`{field}` is {nanoseconds} ns; give 0 or more, or omit it")]
    NegativeDuration { field: String, nanoseconds: i64 },
    #[error("`limits` include {name}; only cpus and mem can have limits")]
    UnknownLimit { name: String },
    #[error(
        "`limits.{name}` is {limit} and its request is {request}; the limit must not be below \
         the request"
    )]
    LimitBelowRequest {
        name: String,
        limit: f64,
        request: Fixed,
    },
    #[error("`{field}.environment` is invalid: variable \"{name}\" {reason}")]
    InvalidVariable {
        field: String,
        name: String,
        reason: &'static str,
    },
    #[error("`{field}.wrapper` applies only to the command of a task or executor; omit it")]
    WrapperOnCheck { field: String },
    #[error(
        "`command.wrapper` is not supported by the agent on {hostname}; upgrade it, or use an \
         offer whose attribute `allot.features` has the word `wrapper`"
    )]
    WrapperUnsupported { hostname: String },
    #[error(
        "`{field}` is incomplete; set `type` and the matching `http`, `tcp` or `command` with a \
         `value`"
    )]
    IncompleteCheck { field: String },
    #[error("`{field}.{name}_seconds` is {seconds}; give 0 or more seconds")]
    InvalidCheckTime {
        field: String,
        name: String,
        seconds: f64,
    },
    #[error("`{prefix}.{field}` {reason}")]
    ContainerSetting {
        prefix: String,
        field: &'static str,
        reason: &'static str,
    },
    #[error("`container.{field}` applies only to {allowed}; omit it")]
    MisplacedGroupField {
        field: &'static str,
        allowed: &'static str,
    },
    #[error(
        "`container.{field}` is not supported by agent {agent}; upgrade it, or use an offer \
         whose attribute `allot.features` has the word `groups`"
    )]
    GroupsUnsupported { field: &'static str, agent: AgentId },
}
