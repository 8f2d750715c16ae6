//! Spreading a service's replicas on a full cluster.
//!
//! The first room that appears is usually on one agent. A replica therefore waits a short time for an
//! agent without a peer, and holds room there.

use allotment_proto::policy::RunTime;

use super::search::{PlannedTask, SearchScope};
use super::{DemandPlanner, PlanningEntry};

/// This many replicas get a hold beyond the budget, because they protect against the loss of an agent.
const EXEMPT_REPLICAS: u32 = 3;

impl<'a> DemandPlanner<'a> {
    /// Whether the entry's holds go to the least crowded agents rather than the earliest.
    pub(super) fn is_spreading(&self, item: &PlanningEntry<'_>) -> bool {
        let waiting = &item.entry.waiting;
        waiting.spread
            && waiting.run_time == RunTime::Unlimited
            && item.entry.spreads_until.is_none_or(|until| self.now < until)
            // Preemption spreads by itself.
            && !(item.guarantee.is_some() && self.preempt_after.is_some())
    }

    pub(super) fn is_exempt_replica(&self, item: &PlanningEntry<'_>) -> bool {
        self.is_spreading(item) && item.on_host.values().sum::<u32>() < EXEMPT_REPLICAS
    }

    /// Whether a unit that could start beside a peer should wait for an agent without one.
    pub(super) fn waits_to_spread(
        &self,
        item: &PlanningEntry<'a>,
        placements: &[PlannedTask],
    ) -> bool {
        let has_own_agent = || {
            self.search(item, &[], SearchScope::Any, |candidate| {
                let host = candidate.host;
                if candidate.crowding.1 > 0
                    || item.entry.timed_out.contains_key(&Some(host.id.clone()))
                {
                    return None;
                }
                Some((
                    (),
                    PlannedTask::with_claim(host.forecast(candidate.take)?.1),
                ))
            })
        };
        (item.entry.has_waited || item.outcome.cause.is_some())
            && self.is_spreading(item)
            && (placements.iter()).any(|placement| item.on_host.contains_key(&placement.host))
            && has_own_agent().is_some()
    }
}
