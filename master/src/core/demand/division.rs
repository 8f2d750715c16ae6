//! Keeps ordinary offers from undoing the planner's division of contended room.
//!
//! The allocation module still decides between the frameworks that state their demand and those that
//! do not. Where it chooses one of the former, the planner's division takes the place of that offer.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_allocator::{Allocation, Allocator, Grant, Recovery};
use allotment_types::{AgentId, FrameworkId, Role, Timestamp};

use super::devices::without_devices;
use super::{ClusterDemand, DemandHold, HoldStage};
use crate::internal::core::agents::agent::AgentState;
use crate::internal::core::frameworks::framework::FrameworkState;
use crate::internal::core::tables::ClusterTables;

/// The longest time for which a new leader leaves contended room idle. An agent that failed with the
/// last leader never returns, so this is short.
const RETURN_TIMEOUT: Duration = Duration::from_secs(3);
/// The time in which a framework that has subscribed states its demand.
const STATEMENT_TIME: Duration = Duration::from_millis(200);

fn is_any_missing(cluster: ClusterTables<'_>) -> bool {
    (cluster.agents.values()).any(|it| matches!(it.state, AgentState::Recovering { .. }))
        || (cluster.frameworks.values())
            .any(|it| matches!(it.state, FrameworkState::Recovered { .. }))
}

/// Returns allocations to the module without offering them.
pub(in crate::internal::core) fn give_back(
    now: Timestamp,
    allocator: &mut dyn Allocator,
    allocations: impl IntoIterator<Item = Allocation>,
) {
    for allocation in allocations {
        let grant = Grant {
            framework: allocation.framework,
            role: allocation.role,
            resources: allocation.resources,
        };
        allocator.recover(now, &allocation.agent, &grant, Recovery::Rescinded);
    }
}

/// The part of the last plan that concerns the following rounds.
#[derive(Debug, Default)]
pub(super) struct PendingDivision {
    /// Starts that get their room unless a framework without a statement is offered it.
    pub(super) deferred: Vec<DemandHold>,
    pub(super) is_contended: bool,
    /// The next plan divides the free room.
    pub(super) awaits_plan: bool,
    /// The frameworks and roles that have declined earmarked offers. They may need more than they
    /// state, so they compete for ordinary offers like frameworks without a statement.
    pub(super) declining: BTreeSet<(FrameworkId, Role)>,
    /// Set while a new leader waits for agents and frameworks: when it gives up.
    pub(super) awaits_returns_until: Option<Timestamp>,
}

impl ClusterDemand {
    /// Keeps contended room undivided until the agents and frameworks of the last leader have
    /// returned. Otherwise the first framework to return would get all of it.
    pub(in crate::internal::core) fn await_returns(&mut self, cluster: ClusterTables<'_>) {
        self.division.awaits_returns_until =
            is_any_missing(cluster).then(|| cluster.now + RETURN_TIMEOUT);
    }

    /// Shortens that wait once all have returned, and ends it when it is over.
    pub(super) fn review_returns(&mut self, cluster: ClusterTables<'_>) {
        let awaited = &mut self.division.awaits_returns_until;
        awaited.take_if(|until| *until <= cluster.now);
        if let Some(until) = awaited {
            if !is_any_missing(cluster) {
                *until = (*until).min(cluster.now + STATEMENT_TIME);
            }
            self.wake_at = Some(self.wake_at.map_or(*until, |at| at.min(*until)));
        }
    }

    /// Returns to the module those allocations of a round that the planner divides itself. Then it
    /// adds holds for the deferred starts whose room is free, and returns the index of the first.
    pub(in crate::internal::core) fn enforce_division(
        &mut self,
        now: Timestamp,
        allocator: &mut dyn Allocator,
        allocations: &mut Vec<Allocation>,
    ) -> Option<usize> {
        let mut deferred = std::mem::take(&mut self.division.deferred);
        if deferred.is_empty() && !self.division.awaits_plan {
            return None;
        }
        let claims = deferred.iter().flat_map(|hold| &hold.claims);
        let divided: BTreeSet<&AgentId> = claims.map(|claim| &claim.agent).collect();
        let is_divided = |it: &mut Allocation| {
            (self.division.awaits_plan || divided.contains(&it.agent))
                && (self.frameworks.get(&it.framework)).is_some_and(|demand| demand.receives_plans)
                && !self
                    .division
                    .declining
                    .contains(&(it.framework.clone(), it.role.clone()))
        };
        give_back(now, allocator, allocations.extract_if(.., is_divided));
        let accumulating = BTreeSet::from_iter(allocator.holes().into_iter().map(|it| it.agent));
        deferred.retain(|hold| {
            hold.claims.iter().all(|claim| {
                !accumulating.contains(&claim.agent)
                    && allocator
                        .free(&claim.agent)
                        .contains(&without_devices(&claim.resources))
            })
        });
        let first = (!deferred.is_empty()).then_some(self.holds.len());
        // In this stage a hold ends with the round unless it is offered.
        let stage = |hold| DemandHold {
            stage: HoldStage::Backfill,
            ..hold
        };
        self.holds.extend(deferred.into_iter().map(stage));
        first
    }
}
