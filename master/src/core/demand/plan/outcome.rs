//! The planner's result for one entry. `explain` turns it into text.

use allotment_types::{AgentId, Role, Timestamp};

use super::{Fragmentation, QuotaBlock};

#[derive(Debug, Clone, Default)]
pub(in crate::internal::core::demand) struct EntryOutcome {
    /// The cause for the first unit that cannot start.
    pub(in crate::internal::core::demand) cause: Option<WaitCause>,
    pub(in crate::internal::core::demand) remedy: WaitRemedy,
    pub(in crate::internal::core::demand) fragmentation: Option<Fragmentation>,
    /// An agent on which the unit would fit if its room were not reserved.
    pub(in crate::internal::core::demand) held_agent: Option<AgentId>,
    /// Quotas would admit it but for earlier holds.
    pub(in crate::internal::core::demand) is_quota_held: bool,
    /// Some unit fits now.
    pub(in crate::internal::core::demand) fits: bool,
    /// Some unit within a guarantee cannot start.
    pub(in crate::internal::core::demand) is_starved: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::internal::core::demand) enum WaitCause {
    /// Room is reserved, with a start time if the awaited tasks declared theirs.
    Reserved {
        agent: AgentId,
        n_awaited: usize,
        by: Option<Timestamp>,
    },
    /// Room is reserved, and only movable tasks still use it.
    Yielding {
        agent: AgentId,
        n_asked: usize,
    },
    Preempting {
        agent: AgentId,
    },
    /// It gets room in its turn.
    Queued,
    Quota(QuotaBlock),
    /// The quota would block it even after all finite tasks have ended.
    ExceedsQuota(QuotaBlock),
    /// It would fit only if tasks ended that run indefinitely.
    Occupied,
    TooLarge,
    NoAgent,
    /// The allocation module does not offer its framework the agents that are large enough.
    Unoffered,
    Declined,
}

/// A change of the sharing settings that would help, in addition to what the cause implies.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(in crate::internal::core::demand) enum WaitRemedy {
    #[default]
    None,
    EnablePreemption,
    AwaitPreemption,
    /// Movable tasks are asked to return the quota.
    AwaitYield {
        n_asked: usize,
    },
    Weight {
        role: Role,
        weight: u128,
    },
}

impl EntryOutcome {
    /// Whether the entry takes resources as they become free.
    pub(in crate::internal::core::demand) fn is_contending(&self) -> bool {
        matches!(
            self.cause,
            Some(WaitCause::Queued | WaitCause::Reserved { .. } | WaitCause::Yielding { .. })
        )
    }
}
