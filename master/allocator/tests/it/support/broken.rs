//! A module with exactly one injected fault, to verify that the suite detects it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use allotment_allocator::{
    AgentSpec, Allocator, AllocatorSettings, Around, Capabilities, Demand, Drf, FrameworkSpec,
    Grant, Quota, Recovery, Round,
};
use allotment_types::{AgentId, FrameworkId, Resources, Role, Timestamp};

use super::reference::ReferenceAllocator;
use super::{f, grant_of};

/// The injected fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AllocatorFault {
    GrantsTwice,
    LosesRecoveredResources,
    FreesWhatIsHeld,
    ForgetsLimits,
    ForgetsFilters,
    EndsFiltersLate,
    ForgetsConstraints,
    ForgetsMinAllocatable,
    ForgetsCapabilities,
    ForgetsReservations,
    ForgetsDemands,
    ForgetsSuppression,
    ForgetsPause,
    ForgetsToResume,
    OffersInactiveAgents,
    OffersInactiveFrameworks,
    RepeatsInverseOffers,
    IgnoresOneFramework,
    IsNondeterministic,
    DecidesAgainWithoutChanges,
    ReportsPastDeadline,
    NeverEndsARound,
    EndsRoundsEarly,
    Panics,
    /// Not in [`AllocatorFault::ALL`], because only the starvation check detects it.
    ForgetsCountsOfOne,
}

impl AllocatorFault {
    pub(crate) const ALL: [Self; 24] = [
        Self::GrantsTwice,
        Self::LosesRecoveredResources,
        Self::FreesWhatIsHeld,
        Self::ForgetsLimits,
        Self::ForgetsFilters,
        Self::EndsFiltersLate,
        Self::ForgetsConstraints,
        Self::ForgetsMinAllocatable,
        Self::ForgetsCapabilities,
        Self::ForgetsReservations,
        Self::ForgetsDemands,
        Self::ForgetsSuppression,
        Self::ForgetsPause,
        Self::ForgetsToResume,
        Self::OffersInactiveAgents,
        Self::OffersInactiveFrameworks,
        Self::RepeatsInverseOffers,
        Self::IgnoresOneFramework,
        Self::IsNondeterministic,
        Self::DecidesAgainWithoutChanges,
        Self::ReportsPastDeadline,
        Self::NeverEndsARound,
        Self::EndsRoundsEarly,
        Self::Panics,
    ];
}

/// Differs from module to module, as an address or a random seed would.
static NONDETERMINISM: AtomicU64 = AtomicU64::new(0);

#[derive(Debug)]
pub(crate) struct FaultyAllocator {
    fault: AllocatorFault,
    inner: Box<dyn Allocator>,
    last: Timestamp,
    inverse_offers: Vec<allotment_allocator::InverseAllocation>,
    rounds: u64,
    favourite: Option<FrameworkSpec>,
}

impl FaultyAllocator {
    pub(crate) fn new(fault: AllocatorFault) -> Self {
        let mut settings = AllocatorSettings::default();
        if fault == AllocatorFault::IsNondeterministic {
            settings.placement = allotment_allocator::Placement::Random;
            settings.seed = NONDETERMINISM.fetch_add(1, Ordering::Relaxed);
        }
        let inner: Box<dyn Allocator> = match fault {
            // Only a module that splits rounds over calls can drop the remainder.
            AllocatorFault::EndsRoundsEarly => Box::new(Drf::new(AllocatorSettings {
                round_looks: 1,
                ..settings
            })),
            _ => Box::new(ReferenceAllocator::new(settings)),
        };
        Self {
            fault,
            inner,
            last: Timestamp::ZERO,
            inverse_offers: Vec::new(),
            rounds: 0,
            favourite: None,
        }
    }

    fn has(&self, fault: AllocatorFault) -> bool {
        self.fault == fault
    }

    /// Lots without their reservations.
    fn unreserved(resources: &Resources) -> Resources {
        let parts = resources.iter().map(|(name, lot, value)| {
            let lot = lot.with(|info| info.reservations.clear());
            Resources::EMPTY.with(name.clone(), lot, value.clone())
        });
        parts.fold(Resources::EMPTY, |sum, part| sum.plus(&part))
    }
}

impl Around for FaultyAllocator {
    fn inner(&self) -> &dyn Allocator {
        &*self.inner
    }

    fn inner_mut(&mut self) -> &mut dyn Allocator {
        &mut *self.inner
    }

    fn add_framework(&mut self, framework: &FrameworkId, mut spec: FrameworkSpec) {
        if self.has(AllocatorFault::IgnoresOneFramework) && *framework == f("f1") {
            return;
        }
        if self.has(AllocatorFault::ForgetsCapabilities) {
            spec.capabilities = Capabilities {
                revocable: true,
                shared: true,
                gpu: true,
                region_aware: true,
                reservation_refinement: true,
            };
        }
        for spec in spec.roles.values_mut() {
            if self.has(AllocatorFault::ForgetsConstraints) {
                spec.constraints = None;
            }
            if self.has(AllocatorFault::ForgetsMinAllocatable) {
                spec.min_allocatable = None;
            }
            if self.has(AllocatorFault::ForgetsSuppression) {
                spec.suppressed = false;
            }
        }
        if *framework == f("f0") {
            self.favourite = Some(spec.clone());
        }
        self.inner.add_framework(framework, spec);
    }

    fn deactivate_framework(&mut self, framework: &FrameworkId) {
        if !self.has(AllocatorFault::OffersInactiveFrameworks) {
            self.inner.deactivate_framework(framework);
        }
    }

    fn add_agent(&mut self, agent: &AgentId, mut spec: AgentSpec) {
        if self.has(AllocatorFault::ForgetsReservations) {
            spec.total = Self::unreserved(&spec.total);
        }
        self.inner.add_agent(agent, spec);
    }

    fn set_agent_active(&mut self, agent: &AgentId, active: bool) {
        let active = active || self.has(AllocatorFault::OffersInactiveAgents);
        self.inner.set_agent_active(agent, active);
    }

    fn recover(&mut self, now: Timestamp, agent: &AgentId, grant: &Grant, recovery: Recovery) {
        let recovery = match recovery {
            Recovery::Declined {
                refuse_for,
                used_some,
            } if self.has(AllocatorFault::EndsFiltersLate) => Recovery::Declined {
                refuse_for: refuse_for.saturating_mul(2),
                used_some,
            },
            Recovery::Declined { .. } if self.has(AllocatorFault::ForgetsFilters) => {
                Recovery::Rescinded
            }
            other => other,
        };
        match self.fault {
            AllocatorFault::LosesRecoveredResources if recovery == Recovery::Ended => {}
            _ => self.inner.recover(now, agent, grant, recovery),
        }
        if self.has(AllocatorFault::ForgetsCountsOfOne)
            && grant.framework == f("f0")
            && let Some(spec) = self.favourite.clone()
        {
            // It is added again as a new framework, so it is first again.
            self.inner.remove_framework(&grant.framework);
            self.inner.add_framework(&grant.framework, spec);
        }
    }

    fn suppress(&mut self, framework: &FrameworkId, roles: &BTreeSet<Role>) {
        if !self.has(AllocatorFault::ForgetsSuppression) {
            self.inner.suppress(framework, roles);
        }
    }

    fn set_demand(&mut self, framework: &FrameworkId, role: &Role, demand: Option<Demand>) {
        if !self.has(AllocatorFault::ForgetsDemands) {
            self.inner.set_demand(framework, role, demand);
        }
    }

    fn set_quota(&mut self, role: &Role, quota: Quota) {
        if !self.has(AllocatorFault::ForgetsLimits) {
            self.inner.set_quota(role, quota);
        }
    }

    fn pause(&mut self) {
        if !self.has(AllocatorFault::ForgetsPause) {
            self.inner.pause();
        }
    }

    fn resume(&mut self) {
        if !self.has(AllocatorFault::ForgetsToResume) {
            self.inner.resume();
        }
    }

    fn allocate(&mut self, now: Timestamp) -> Round {
        self.last = now;
        self.rounds += 1;
        let mut round = self.inner.allocate(now);
        match self.fault {
            AllocatorFault::NeverEndsARound => round.unfinished = true,
            AllocatorFault::EndsRoundsEarly => round.unfinished = false,
            _ => {}
        }
        if self.has(AllocatorFault::GrantsTwice) {
            round.allocations.extend(round.allocations.first().cloned());
        }
        if self.has(AllocatorFault::RepeatsInverseOffers) {
            self.inverse_offers.extend(round.inverse.iter().cloned());
            round.inverse.clone_from(&self.inverse_offers);
        }
        if self.has(AllocatorFault::DecidesAgainWithoutChanges)
            && let Some(first) = round.allocations.first()
        {
            // Behave as if an unanswered offer had expired immediately.
            let back = grant_of(first);
            self.inner
                .recover(now, &first.agent, &back, Recovery::Rescinded);
            round.allocations.remove(0);
        }
        assert!(
            !(self.has(AllocatorFault::Panics) && self.rounds > 9),
            "ten rounds are too many"
        );
        round
    }

    fn next_deadline(&self) -> Option<Timestamp> {
        if self.has(AllocatorFault::ReportsPastDeadline) {
            return Some(self.last);
        }
        self.inner.next_deadline()
    }

    fn free(&self, agent: &AgentId) -> Resources {
        let free = self.inner.free(agent);
        if self.has(AllocatorFault::FreesWhatIsHeld) {
            let held: BTreeMap<_, _> = self
                .inner
                .held(agent)
                .into_iter()
                .map(|g| (g.framework, g.resources))
                .collect();
            return held.values().fold(free, |sum, held| sum.plus(held));
        }
        free
    }
}
