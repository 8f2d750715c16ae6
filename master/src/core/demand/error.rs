//! Errors of demand statements.

use allotment_proto::convert::ResourceError;
use allotment_types::role::RoleError;
use allotment_types::{IdError, Role};

/// Why a framework's demand statement was rejected.
#[derive(Debug, thiserror::Error)]
pub(in crate::internal::core) enum DemandStatementError {
    #[error(transparent)]
    Role(#[from] RoleError),
    #[error("the demand is for role {role}, which the framework does not have; add the role")]
    ForeignRole { role: Role },
    #[error("the demand of role {role} has {count} entries; send only the first {limit}")]
    TooManyEntries {
        role: Role,
        count: usize,
        limit: usize,
    },
    #[error(
        "the {count} disruption budgets exceed a limit; use at most {limit}, with names of at \
         most {name_limit} bytes"
    )]
    BudgetLimit {
        count: usize,
        limit: usize,
        name_limit: usize,
    },
    #[error("demand {key:?} appears twice; use unique keys")]
    DuplicateKey { key: String },
    #[error("demand {key:?}: {error}")]
    InvalidEntry {
        key: String,
        error: DemandEntryError,
    },
}

/// Why one entry of a demand statement is invalid.
#[derive(Debug, thiserror::Error)]
pub(in crate::internal::core) enum DemandEntryError {
    #[error(transparent)]
    Gpus(#[from] allotment_types::gpus::InvalidGpuCount),
    #[error(transparent)]
    Id(#[from] IdError),
    #[error(transparent)]
    Resources(#[from] ResourceError),
    #[error("eligible_as is {index}; give the index of an earlier entry")]
    NoEarlierEntry { index: u32 },
    #[error("use a key of 1 to {limit} bytes")]
    KeyLength { limit: usize },
    #[error(
        "a unit has {tasks} tasks in {shapes} shapes; use 1 to {task_limit} tasks in at most \
         {shape_limit} shapes"
    )]
    UnitSize {
        tasks: u64,
        shapes: usize,
        task_limit: u64,
        shape_limit: usize,
    },
    #[error("a task needs {resources}; specify plain amounts above zero")]
    NotPlainResources { resources: String },
    #[error("agent {agent} is listed twice; put it in one group")]
    DuplicateAgent { agent: String },
}
