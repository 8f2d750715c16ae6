//! Choosing the tasks to preempt for a guaranteed unit.

use std::collections::BTreeMap;

use allotment_types::{FrameworkId, Resources, Role};

use super::host::HostOccupant;
use super::ledger::covers;
use super::search::{PlacementCandidate, PlannedTask, SearchScope};
use super::{DemandPlanner, PlanningEntry, PreemptionVictim};
use crate::internal::core::demand::{HoldClaim, is_within, quota_charge};

/// The harm of a preemption; less harm sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct PreemptionHarm {
    /// The victim is partly within its role's guarantee.
    straddles_guarantee: bool,
    /// `None` for a revocable task.
    priority: Option<i32>,
    /// Dominant share times milliseconds run.
    lost_work: u128,
}

/// The losses that the victims chosen so far cause to their roles and disruption budgets.
#[derive(Debug, Default)]
struct PreemptionLosses<'a> {
    roles: BTreeMap<Role, Resources>,
    budgets: BTreeMap<(&'a FrameworkId, &'a str), u32>,
}

impl<'a> PreemptionLosses<'a> {
    fn add(&mut self, victim: &HostOccupant<'a>) {
        for node in victim.role.path() {
            self.roles
                .entry(node)
                .or_default()
                .add(&quota_charge(&victim.resources));
        }
        if let Some(budget) = &victim.policy.budget {
            *self.budgets.entry((victim.framework, budget)).or_default() += 1;
        }
    }
}

impl<'a> DemandPlanner<'a> {
    /// Where the unit fits with the least harm. Tasks that are already stopping count as gone.
    pub(super) fn search_victims(
        &self,
        item: &PlanningEntry<'a>,
        pinned: &[HoldClaim],
    ) -> Option<Vec<PlannedTask>> {
        self.search(item, pinned, SearchScope::Best, |candidate| {
            let (harm, placement) = self.victims_on(item, candidate)?;
            Some((
                (
                    !placement.victims.is_empty(),
                    harm.straddles_guarantee,
                    harm.priority,
                    candidate.crowding,
                    harm.lost_work,
                ),
                placement,
            ))
        })
    }

    fn victims_on(
        &self,
        item: &PlanningEntry<'a>,
        candidate: &PlacementCandidate<'_, 'a>,
    ) -> Option<(PreemptionHarm, PlannedTask)> {
        let host = candidate.host;
        let needs = (candidate.take)(&host.total)?;
        self.spend(host.occupants().len() + candidate.earlier.len());
        let mut pool = host.idle_without(|occupant| occupant.stopping);
        let (mut losses, mut gone, mut demanded) = (
            PreemptionLosses::default(),
            Vec::new(),
            needs.plus(&host.claimed),
        );
        for placement in candidate.earlier {
            placement
                .victims
                .iter()
                .for_each(|at| losses.add(&self.hosts[placement.host].occupants()[*at]));
            if placement.host == candidate.at {
                gone.extend(&placement.victims);
                demanded.add(&placement.claim);
            }
        }
        gone.iter()
            .for_each(|at: &usize| pool.add(&host.occupants()[*at].resources));
        let take = |pool: &Resources| (candidate.take)(&pool.minus(&host.claimed));
        let others = host
            .occupants()
            .iter()
            .enumerate()
            .filter(|(at, _)| !gone.contains(at));
        let mut others: Vec<_> = others
            .filter_map(|(at, occupant)| Some((self.harm(item, occupant, &losses)?, at)))
            .collect();
        others.sort_unstable();

        let mut chosen: Vec<(PreemptionHarm, usize)> = Vec::new();
        for (_, at) in others {
            if take(&pool).is_some() {
                break;
            }
            let occupant = &host.occupants()[at];
            let helps = demanded
                .minus(&pool)
                .iter()
                .any(|(name, ..)| occupant.resources.iter().any(|(held, ..)| held == name));
            if let Some(harm) = self.harm(item, occupant, &losses).filter(|_| helps) {
                losses.add(occupant);
                pool.add(&occupant.resources);
                chosen.push((harm, at));
            }
        }
        // A large victim can make smaller ones unnecessary.
        for index in (0..chosen.len()).rev() {
            let without = pool.minus(&host.occupants()[chosen[index].1].resources);
            if take(&without).is_some() {
                pool = without;
                chosen.remove(index);
            }
        }
        let harm = chosen
            .iter()
            .fold(PreemptionHarm::default(), |sum, (harm, _)| PreemptionHarm {
                straddles_guarantee: sum.straddles_guarantee || harm.straddles_guarantee,
                priority: sum.priority.max(harm.priority),
                lost_work: sum.lost_work + harm.lost_work,
            });
        Some((
            harm,
            PlannedTask {
                victims: chosen.into_iter().map(|(_, at)| at).collect(),
                ..PlannedTask::with_claim(take(&pool)?)
            },
        ))
    }

    /// The harm of preempting an occupant for this entry; `None`: it must not be preempted.
    fn harm(
        &self,
        item: &PlanningEntry<'a>,
        occupant: &HostOccupant<'a>,
        losses: &PreemptionLosses<'a>,
    ) -> Option<PreemptionHarm> {
        if occupant.stopping
            || is_within(occupant.role, item.guarantee.as_ref().unwrap_or(item.role))
        {
            return None;
        }
        if let Some(budget) = occupant.policy.budget.as_deref() {
            let key = (occupant.framework, budget);
            if self.disruptions_left(key) <= losses.budgets.get(&key).copied().unwrap_or(0) {
                return None;
            }
        }
        let is_revocable = occupant
            .resources
            .iter()
            .any(|(_, lot, _)| lot.is_revocable());
        let charge = quota_charge(&occupant.resources);
        let mut straddles_guarantee = false;
        for (node, quota, used) in self
            .surviving
            .path(occupant.role)
            .filter(|(node, ..)| !is_revocable && !is_within(item.role, node))
        {
            let used = losses
                .roles
                .get(&node)
                .map_or_else(|| used.clone(), |lost| used.minus(lost));
            if covers(quota, &used, &charge) {
                return None;
            }
            let remaining = used.minus(&charge);
            straddles_guarantee |= charge.scalars().any(|(name, _)| {
                quota
                    .guarantees
                    .get(name)
                    .is_some_and(|amount| remaining.scalar(name) < *amount)
            });
        }
        Some(PreemptionHarm {
            straddles_guarantee,
            priority: (!is_revocable).then_some(occupant.policy.priority),
            lost_work: self.shares.dominant(&occupant.resources)
                * (1 + self.now.since(occupant.launched_at).as_millis()),
        })
    }

    /// How many more occupants a disruption budget can lose. None, unless its minimum is stated.
    fn disruptions_left(&self, key @ (framework, budget): (&'a FrameworkId, &'a str)) -> u32 {
        let minimum = (self.demands.get(framework)).and_then(|demand| demand.budgets.get(budget));
        minimum.map_or(0, |minimum| {
            let running = self.totals.n_running(framework, budget);
            let lost = self.disrupted.get(&key).copied().unwrap_or(0);
            running.saturating_sub(*minimum).saturating_sub(lost)
        })
    }

    pub(super) fn preempt(&mut self, item: &PlanningEntry<'a>, placements: &[PlannedTask]) {
        for placement in placements {
            let host = &mut self.hosts[placement.host];
            let agent = host.id;
            for at in &placement.victims {
                let occupant = &mut host.occupants_mut()[*at];
                occupant.stopping = true;
                self.surviving
                    .release(occupant.role, &quota_charge(&occupant.resources));
                if let Some(budget) = occupant.policy.budget.as_deref() {
                    *self
                        .disrupted
                        .entry((occupant.framework, budget))
                        .or_default() += 1;
                }
                self.plan
                    .victims
                    .extend(occupant.tasks.iter().map(|task| PreemptionVictim {
                        agent: agent.clone(),
                        framework: occupant.framework.clone(),
                        task: (*task).clone(),
                        for_role: item.role.clone(),
                        for_size: item.size.clone(),
                    }));
            }
        }
    }
}
