//! The agents that a search examines.
//!
//! A search skips the agents that lack the cores, memory or GPUs, and compares all others. On a large
//! cluster only the first searches of a plan do that. The later ones compare a sample, as
//! Kubernetes' scheduler does, so that the cost of a unit does not grow with the cluster.

use allotment_types::ResourceName;

use super::{DemandPlanner, PlanningHost};
use crate::internal::core::demand::LARGE_CLUSTER;
use crate::internal::core::demand::statement::WaitingShape;
use crate::internal::core::demand::summary::MainAmounts;

/// On a large cluster, searches take samples once the plan has done this much work.
const WORK_BEFORE_SAMPLING: usize = 10_000;
/// With more agents, that work is not enough for two searches, so all searches take samples.
const ALWAYS_SAMPLED: usize = WORK_BEFORE_SAMPLING / 2;
/// The number of suitable agents in a sample.
const SAMPLE_LEN: usize = 16;
/// For each task, [`SearchScope::BestNearby`] examines at most this many agents of a sample.
const NEARBY_MAX: usize = 48;
/// Successive samples overlap, because an agent costs the most when it is first examined.
const SAMPLE_STEP: usize = 4;
/// Skipping this many agents by their amounts costs about as much as one evaluation.
const SKIPS_PER_WORK: usize = 32;

/// Which agents a search considers, and when it ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SearchScope {
    /// The best agent among those that have room now.
    BestIdle,
    /// The same, even if the room is held for others.
    BestIdleOrHeld,
    /// The best agent among those that are large enough.
    Best,
    /// The same, but a sample may miss all suitable agents. The next plan takes another one.
    BestNearby,
    /// The first suitable agent among those with enough idle resources.
    AnyIdle,
    /// The first suitable agent among those that are large enough.
    Any,
    /// The first suitable agent of any size.
    AnySize,
}

impl SearchScope {
    const fn compares(self) -> bool {
        matches!(
            self,
            Self::BestIdle | Self::BestIdleOrHeld | Self::Best | Self::BestNearby
        )
    }
}

impl PlanningHost<'_> {
    /// Whether the empty agent has every amount that a task of the shape needs.
    pub(super) fn is_large_enough(&self, shape: &WaitingShape) -> bool {
        self.summary.total_amounts.covers(shape.amounts)
            && (shape.resources.scalars())
                // These two are compared above, without reading the agent's resources.
                .filter(|(name, _)| **name != ResourceName::CPUS && **name != ResourceName::MEM)
                .all(|(name, amount)| amount <= self.total.scalar(name))
    }
}

/// The progress of one search for one shape.
pub(super) struct HostScan<'s> {
    /// The indexes of the hosts that are not examined yet.
    remaining: Box<dyn Iterator<Item = usize> + 's>,
    scope: SearchScope,
    shape: &'s WaitingShape,
    /// The number of hosts that were examined for the current task.
    n_examined: usize,
    n_skipped: usize,
}

impl HostScan<'_> {
    pub(super) const fn begin_task(&mut self) {
        self.n_examined = 0;
    }

    /// The next host to examine for task number `copy`, or `None` if the `n_found` suitable ones
    /// are enough.
    pub(super) fn next_host(
        &mut self,
        planner: &DemandPlanner<'_>,
        n_found: usize,
        copy: u32,
    ) -> Option<usize> {
        let is_enough = if self.scope.compares() {
            planner.is_sampling()
                && (n_found >= SAMPLE_LEN + copy as usize
                    || (self.scope == SearchScope::BestNearby && self.n_examined >= NEARBY_MAX))
        } else {
            n_found > 0
        };
        if is_enough {
            return None;
        }
        self.n_examined += 1;
        let needs = self.shape.amounts;
        self.remaining.find(|at| {
            let host = &planner.hosts[*at];
            let is_candidate = match self.scope {
                SearchScope::BestIdle => host.may_start(needs),
                SearchScope::AnyIdle | SearchScope::BestIdleOrHeld => {
                    host.idle_amounts.covers(needs)
                }
                // Agents without a rare resource must not use up the sample.
                SearchScope::BestNearby if planner.is_sampling() => {
                    host.is_large_enough(self.shape)
                }
                SearchScope::Best | SearchScope::BestNearby | SearchScope::Any => {
                    host.summary.total_amounts.covers(needs)
                }
                SearchScope::AnySize => true,
            };
            self.n_skipped += usize::from(!is_candidate);
            if self.n_skipped == SKIPS_PER_WORK {
                self.n_skipped = 0;
                planner.spend(1);
            }
            is_candidate
        })
    }
}

impl DemandPlanner<'_> {
    pub(super) const fn is_large(&self) -> bool {
        self.hosts.len() > LARGE_CLUSTER
    }

    pub(super) const fn is_sampling(&self) -> bool {
        self.hosts.len() > ALWAYS_SAMPLED
            || (self.is_large() && self.work.get() > WORK_BEFORE_SAMPLING)
    }

    /// Starts a search for the tasks of a shape.
    pub(super) fn scan<'s>(&'s self, shape: &'s WaitingShape, scope: SearchScope) -> HostScan<'s> {
        let needs = shape.amounts;
        let is_idle = matches!(
            scope,
            SearchScope::BestIdle | SearchScope::BestIdleOrHeld | SearchScope::AnyIdle
        );
        let with_cores = (is_idle && self.is_large()).then(|| self.hosts_with_idle_cores(needs));
        let n_hosts = with_cores.map_or(self.hosts.len(), <[usize]>::len);
        let mut offset = 0;
        if scope.compares() && self.is_large() {
            offset = self.sample_offset.get();
            self.sample_offset.set(offset.wrapping_add(SAMPLE_STEP));
        }
        let start = |len: usize| offset.checked_rem(len).unwrap_or(0);
        let remaining: Box<dyn Iterator<Item = usize>> = match &shape.eligible {
            Some(eligible) if eligible.group_of.len() < n_hosts / 2 => {
                let (ids, start) = (eligible.group_of.keys(), start(eligible.group_of.len()));
                let ids = ids.clone().skip(start).chain(ids.take(start));
                Box::new(ids.filter_map(|id| self.host_index(id)))
            }
            Some(_) | None => {
                let positions = (start(n_hosts)..n_hosts).chain(0..start(n_hosts));
                Box::new(positions.map(move |at| with_cores.map_or(at, |hosts| hosts[at])))
            }
        };
        HostScan {
            remaining,
            scope,
            shape,
            n_examined: 0,
            n_skipped: 0,
        }
    }

    /// The indexes of the hosts on which these amounts are idle.
    pub(super) fn hosts_with_idle(&self, needs: MainAmounts) -> impl Iterator<Item = usize> {
        let hosts = self.hosts_with_idle_cores(needs);
        self.spend(hosts.len() / SKIPS_PER_WORK);
        (hosts.iter().copied()).filter(move |at| self.hosts[*at].idle_amounts.covers(needs))
    }

    /// The indexes of the hosts that had enough idle cores before this plan.
    fn hosts_with_idle_cores(&self, needs: MainAmounts) -> &[usize] {
        let cores = |at: &usize| self.hosts[*at].summary.idle_amounts.cpus;
        let sorted = self.by_idle_cores.get_or_init(|| {
            let mut hosts = Vec::from_iter(0..self.hosts.len());
            hosts.sort_by_cached_key(cores);
            hosts
        });
        &sorted[sorted.partition_point(|at| cores(at) < needs.cpus)..]
    }
}
