//! Finding agents for one unit: now, or once tasks have ended.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use allotment_types::packing::{Packer, PackingCost, TaskSize};
use allotment_types::{ResourceName, Resources};

pub(super) use super::candidates::SearchScope;
use super::host::{ForecastCertainty, PlanningHost, RoomForecast};
use super::{DemandPlanner, PlanningEntry};
use crate::internal::core::demand::HoldClaim;
use crate::internal::core::demand::devices::free_gpus;

/// The placement of one task.
#[derive(Debug, Clone, Default)]
pub(super) struct PlannedTask {
    pub(super) host: usize,
    pub(super) shape: usize,
    pub(super) claim: Resources,
    pub(super) forecast: RoomForecast,
    pub(super) is_backfill: bool,
    /// Indexes of the host's occupants.
    pub(super) victims: Vec<usize>,
    /// Whether another agent was also possible.
    pub(super) had_choice: bool,
}

impl PlannedTask {
    pub(super) fn with_claim(claim: Resources) -> Self {
        Self {
            claim,
            ..Self::default()
        }
    }
}

/// One task considered on one agent.
pub(super) struct PlacementCandidate<'c, 'a> {
    pub(super) at: usize,
    pub(super) host: &'c PlanningHost<'a>,
    /// Computes the task's claim on a pool, after the unit's earlier tasks on this agent.
    pub(super) take: &'c dyn Fn(&Resources) -> Option<Resources>,
    pub(super) earlier: &'c [PlannedTask],
    /// With `spread`: the entry's tasks in the agent's group, and on the agent.
    pub(super) crowding: (u32, u32),
}

impl<'a> DemandPlanner<'a> {
    /// Places every task of a unit where `cost_of` gives the lowest cost, or none of them. A
    /// non-empty `pinned` fixes each task's agent.
    pub(super) fn search<C: Ord>(
        &self,
        item: &PlanningEntry<'a>,
        pinned: &[HoldClaim],
        scope: SearchScope,
        cost_of: impl Fn(&PlacementCandidate<'_, 'a>) -> Option<(C, PlannedTask)>,
    ) -> Option<Vec<PlannedTask>> {
        let waiting = &item.entry.waiting;
        let mut placements: Vec<PlannedTask> = Vec::new();
        let mut on_host: BTreeMap<usize, (u32, Resources)> = BTreeMap::new();
        for (index, shape) in waiting.hardest_first() {
            let mut in_group: BTreeMap<usize, u32> = BTreeMap::new();
            // Costs in the heap may be stale; the cheapest is evaluated again before it is used.
            let mut heap = BinaryHeap::new();
            let mut scan = pinned.is_empty().then(|| self.scan(shape, scope));
            for copy in 0..shape.copies {
                let evaluate = |at: usize| {
                    self.spend(1);
                    let host = &self.hosts[at];
                    let (group, (capacity, running)) = match &shape.eligible {
                        Some(eligible) => eligible
                            .group_of
                            .get(host.id)
                            .map(|group| (*group, eligible.groups[*group]))?,
                        None => (0, (u32::MAX, 0)),
                    };
                    let planned = item.in_group.get(&(index, group)).unwrap_or(&0)
                        + in_group.get(&group).unwrap_or(&0);
                    if planned >= capacity || !self.is_usable(item, host) {
                        return None;
                    }
                    let (n_here, used) = on_host.get(&at).cloned().unwrap_or_default();
                    let has_groups = shape
                        .eligible
                        .as_ref()
                        .is_some_and(|eligible| eligible.groups.len() > 1);
                    let crowding = (
                        if has_groups {
                            running.saturating_add(planned)
                        } else {
                            0
                        },
                        n_here + item.on_host.get(&at).unwrap_or(&0),
                    );
                    let was_loaded = host.is_loaded();
                    let found = cost_of(&PlacementCandidate {
                        at,
                        host,
                        take: &|pool| shape.claim_on(&pool.minus(&used), item.role, &waiting.team),
                        earlier: &placements,
                        crowding: if waiting.spread { crowding } else { (0, 0) },
                    });
                    if !was_loaded && host.is_loaded() {
                        self.spend(host.occupants().len());
                    }
                    let (cost, placement) = found?;
                    let may_offer = self.allocator.may_offer(item.framework, item.role, host.id);
                    may_offer.then_some((
                        cost,
                        group,
                        PlannedTask {
                            host: at,
                            shape: index,
                            ..placement
                        },
                    ))
                };
                let (group, placement) = if let Some(scan) = &mut scan {
                    scan.begin_task();
                    loop {
                        while let Some(at) = scan.next_host(self, heap.len(), copy) {
                            heap.extend(evaluate(at).map(|(cost, ..)| Reverse((cost, at))));
                        }
                        let Reverse((stale, at)) = heap.pop()?;
                        let Some((cost, group, placement)) = evaluate(at) else {
                            continue;
                        };
                        let (is_best, had_choice) = (cost <= stale, !heap.is_empty());
                        heap.push(Reverse((cost, at)));
                        if is_best {
                            break (
                                group,
                                PlannedTask {
                                    had_choice,
                                    ..placement
                                },
                            );
                        }
                    }
                } else {
                    let (_, group, placement) =
                        evaluate(self.host_index(&pinned.get(placements.len())?.agent)?)?;
                    (group, placement)
                };
                *in_group.entry(group).or_default() += 1;
                let host_usage = on_host.entry(placement.host).or_default();
                *host_usage = (host_usage.0 + 1, host_usage.1.plus(&placement.claim));
                placements.push(placement);
            }
        }
        Some(placements)
    }

    /// Packs for the mix of the waiting and the running tasks.
    fn packing_cost(&self, at: usize, task: &Resources) -> PackingCost {
        let (packer, scarcities) = self.packer.get_or_init(|| {
            let running = self.totals.sizes();
            let packer = Packer::new(self.waiting_sizes.iter().copied().chain(running));
            let rooms = self.hosts.iter().map(|it| (&*it.idle, free_gpus(&it.idle)));
            let scarcities = packer.scarcities(rooms, self.agent_lists.len(), |list, at| {
                self.agent_lists[list]
                    .group_of
                    .contains_key(self.hosts[at].id)
            });
            self.spend(scarcities.len());
            (packer, scarcities)
        });
        let (idle, scarcity) = (&self.hosts[at].idle, scarcities.get(at).copied());
        let (gpus, size) = (free_gpus(idle), TaskSize::of(task));
        packer.cost_with_scarcity(idle, &gpus, size, scarcity.unwrap_or_default())
    }

    /// Whether neither maintenance nor a recent decline rules the agent out.
    fn is_usable(&self, item: &PlanningEntry<'_>, host: &PlanningHost<'_>) -> bool {
        host.leaves_at
            .zip(item.entry.waiting.required_lifetime())
            .is_none_or(|(at, needed)| self.now + needed <= at)
            && !item.entry.declined.contains_key(host.id)
    }

    /// Where the unit can start now, at the lowest packing cost.
    pub(super) fn search_now(
        &self,
        item: &PlanningEntry<'a>,
        pinned: &[HoldClaim],
    ) -> Option<Vec<PlannedTask>> {
        let scope = if item.is_replacement() {
            SearchScope::BestIdleOrHeld
        } else {
            SearchScope::BestIdle
        };
        self.search(item, pinned, scope, |candidate| {
            let host = candidate.host;
            (candidate.take)(&host.idle)?;
            let placement = (candidate.take)(&host.idle.minus(&host.claimed))
                .map(PlannedTask::with_claim)
                .or_else(|| {
                    let run_time = item.entry.waiting.run_time;
                    let take = |room: Option<Resources>| (candidate.take)(&room?);
                    let claim = take(host.backfill_room(self.now, run_time, item.owner()))
                        .or_else(|| take(host.lent_room(self.now, run_time)))
                        .or_else(|| Self::borrow_held_room(item, candidate))?;
                    Some(PlannedTask {
                        is_backfill: true,
                        ..PlannedTask::with_claim(claim)
                    })
                })?;
            let wastes_gpus = !item.entry.waiting.spread
                && placement.claim.scalar(&ResourceName::GPUS).is_zero()
                && !host.idle.scalar(&ResourceName::GPUS).is_zero();
            // Reserved agents are the best place for backfill and the worst for anything else.
            let intrudes = !placement.is_backfill
                && self.held_before.contains(host.id)
                && !item.held.contains(host.id);
            let packing = self.packing_cost(candidate.at, &placement.claim);
            let roomiest = (item.entry.waiting.spread)
                .then(|| (packing.stranded_gpus(), Reverse(host.idle.cpus())));
            let cost = (
                !item.held.contains(host.id),
                wastes_gpus,
                intrudes,
                candidate.crowding,
                !placement.is_backfill,
                roomiest,
                packing,
            );
            self.may_claim(item, host).then_some((cost, placement))
        })
    }

    /// Where the unit is expected to fit first.
    pub(super) fn search_later(
        &self,
        item: &PlanningEntry<'a>,
        pinned: &[HoldClaim],
        allows: impl Fn(&PlanningHost<'a>) -> bool,
    ) -> Option<Vec<PlannedTask>> {
        let is_spreading = self.is_spreading(item);
        self.search(item, pinned, SearchScope::BestNearby, |candidate| {
            let host = candidate.host;
            if !self.may_claim(item, host)
                || !allows(host)
                || item.entry.timed_out.contains_key(&Some(host.id.clone()))
            {
                return None;
            }
            self.spend(host.summary.n_occupants / 4);
            let (forecast, claim) = host.forecast(candidate.take)?;
            let crowding = is_spreading.then_some(candidate.crowding);
            // The fewest tasks to wait for may be one of the entry's own, whose room its next unit
            // takes anyway. It would then never gain on its rivals, so it builds on idle room.
            let idle = (item.entry.waiting.count > 1
                && forecast.certainty != ForecastCertainty::Declared)
                .then(|| Reverse(host.idle.cpus().saturating_sub(host.claimed.cpus())));
            let cost = (crowding, forecast.at, candidate.crowding, idle, forecast);
            Some((
                cost,
                PlannedTask {
                    forecast,
                    ..PlannedTask::with_claim(claim)
                },
            ))
        })
    }

    /// Whether the unit would fit if each agent had `pool` free.
    pub(super) fn would_fit(
        &self,
        item: &PlanningEntry<'a>,
        scope: SearchScope,
        pool: impl Fn(&PlanningHost<'a>) -> Resources,
    ) -> bool {
        self.search(item, &[], scope, |candidate| {
            Some((
                (),
                PlannedTask::with_claim((candidate.take)(&pool(candidate.host))?),
            ))
        })
        .is_some()
    }

    /// Whether the unit may use this agent. Only guarantees override the allocation module's
    /// accumulations for other frameworks.
    fn may_claim(&self, item: &PlanningEntry<'_>, host: &PlanningHost<'_>) -> bool {
        item.guarantee.is_some()
            || !self.accumulating.contains(host.id)
            || item.held.contains(host.id)
    }
}
