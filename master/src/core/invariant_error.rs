//! The error of [`MasterCore::check`](super::MasterCore::check).

use std::collections::BTreeMap;

use allotment_proto::convert::ResourceError;
use allotment_types::{
    AgentId, ExecutorId, Fixed, FrameworkId, ResourceName, Resources, Role, TaskId,
};

use super::ConnId;

/// An inconsistency in the master's state, which is always a bug.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CoreInvariantError {
    #[error(
        "agent {id} has {total}, but {holder} holds {held} beyond the {rest} that the others \
         leave"
    )]
    Overcommitted {
        id: AgentId,
        total: Box<Resources>,
        holder: String,
        held: Box<Resources>,
        rest: Box<Resources>,
    },
    #[error("agent {id} lists task {task}, which does not exist")]
    UnknownTask { id: AgentId, task: TaskId },
    #[error("task {task} is on {actual}, not on {id}")]
    TaskOnOtherAgent {
        task: TaskId,
        actual: AgentId,
        id: AgentId,
    },
    #[error("task {task} holds resources it must not hold")]
    TaskHoldsResources { task: TaskId },
    #[error("task {task} is live on {id} and holds nothing")]
    TaskWithoutResources { task: TaskId, id: AgentId },
    #[error("executor {executor} on {id} holds what it must not")]
    ExecutorHoldsResources { executor: ExecutorId, id: AgentId },
    #[error("agent {id} lists offer {number}, which does not belong to it")]
    ForeignOffer { id: AgentId, number: u64 },
    #[error(
        "agent {id} records the totals {recorded_allocated} and {recorded_offered}, but its \
         tasks hold {allocated} and its offers {offered}"
    )]
    AgentTotals {
        id: AgentId,
        recorded_allocated: Box<Resources>,
        recorded_offered: Box<Resources>,
        allocated: Box<Resources>,
        offered: Box<Resources>,
    },
    #[error("agent {id} is excluded from offers but has offers outstanding")]
    OffersOnExcludedAgent { id: AgentId },
    #[error("agent {id} has {total} but its registration says {registered:?}")]
    RegisteredResources {
        id: AgentId,
        total: Box<Resources>,
        registered: Box<Result<Resources, ResourceError>>,
    },
    #[error("no agent lists task {task} of framework {id}")]
    UnlistedTask { task: TaskId, id: FrameworkId },
    #[error("task {task} holds resources for {framework}")]
    TaskOfOtherFramework {
        task: TaskId,
        framework: FrameworkId,
    },
    #[error("framework {id} lists offer {number}, which does not exist")]
    UnknownOffer { id: FrameworkId, number: u64 },
    #[error("framework {id} is disconnected but holds offers")]
    OffersWhileDisconnected { id: FrameworkId },
    #[error(
        "framework {id} records {recorded:?} for role {role}, but the derived value is \
         {derived:?}"
    )]
    FrameworkTotals {
        id: FrameworkId,
        role: Role,
        recorded: Option<Box<(Resources, Resources)>>,
        derived: Option<Box<(Resources, Resources)>>,
    },
    #[error("framework {id} counts {recorded} executors, but it has {actual}")]
    ExecutorCount {
        id: FrameworkId,
        recorded: usize,
        actual: usize,
    },
    #[error("framework {id} is removed and has nothing left, but is still in the master's state")]
    RemovedFrameworkRemains { id: FrameworkId },
    #[error("offer {number} is not listed by its agent and framework")]
    UnlistedOffer { number: u64 },
    #[error("offer {number} holds nothing")]
    EmptyOffer { number: u64 },
    #[error("connection {conn:?} does not belong to framework {id}")]
    FrameworkConnection { conn: ConnId, id: FrameworkId },
    #[error("session {conn:?} does not belong to agent {id}")]
    AgentSession { conn: ConnId, id: AgentId },
    #[error(
        "agent {id} counts {unbacked} as held beyond what was allocated, but {key:?} holds \
         {held}"
    )]
    UnbackedResources {
        id: AgentId,
        unbacked: Box<Resources>,
        key: (FrameworkId, Role),
        held: Box<Resources>,
    },
    #[error(
        "the allocation module reports {reported:?} as held on agent {id}, but its tasks and \
         offers hold {expected:?}"
    )]
    AllocatorHeld {
        id: AgentId,
        reported: BTreeMap<(FrameworkId, Role), Resources>,
        expected: BTreeMap<(FrameworkId, Role), Resources>,
    },
    #[error(
        "the allocation module reports {reported} as free on agent {id}, but {expected} is free"
    )]
    AllocatorFree {
        id: AgentId,
        reported: Box<Resources>,
        expected: Box<Resources>,
    },
    #[error(
        "offer {number} took role {role} to {consumed:?} of {name}, beyond its limit {limit:?}"
    )]
    LimitExceeded {
        number: u64,
        role: Role,
        name: ResourceName,
        consumed: Option<Fixed>,
        limit: Option<Fixed>,
    },
}
