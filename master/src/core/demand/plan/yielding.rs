//! Asking frameworks to end movable tasks that keep a unit from its room or its quota.
//!
//! Nothing is killed. A request is made only when movable tasks are the last obstacle, so that they
//! work while the rest of the room accumulates.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use allotment_types::{FrameworkId, Resources, Role, TaskId};

use super::host::HostOccupant;
use super::search::{PlannedTask, SearchScope};
use super::{DemandPlanner, PlanningEntry};
use crate::internal::core::demand::devices::without_devices;
use crate::internal::core::demand::{DemandEntryId, DemandHold, is_within, quota_charge};

/// A younger task is not asked, so that every start gets some work done.
const AGE_MIN: Duration = Duration::from_secs(5);
/// After this long, a unit gets its room from smaller tasks even if their share is lower. Otherwise
/// they would keep it out for ever, which tasks that end by themselves cannot.
const PATIENCE: Duration = Duration::from_secs(60);

/// A request to end one task.
#[derive(Debug, Clone)]
pub(in crate::internal::core::demand) struct YieldRequest {
    pub(in crate::internal::core::demand) framework: FrameworkId,
    pub(in crate::internal::core::demand) role: Role,
    pub(in crate::internal::core::demand) task: TaskId,
    /// The entry that waits for it.
    pub(in crate::internal::core::demand) for_entry: DemandEntryId,
}

impl<'a> DemandPlanner<'a> {
    /// Where the unit fits once the fewest movable tasks have ended. They are the `victims`.
    pub(super) fn search_yielding(
        &self,
        item: &PlanningEntry<'a>,
        hold: &DemandHold,
        is_new: bool,
    ) -> Option<Vec<PlannedTask>> {
        if self.movable_owners.is_empty() || !(hold.has_asked || item.outcome.cause.is_none()) {
            return None;
        }
        let (reservable, hosts_with_room) = (self.reservable(item), RefCell::new(BTreeMap::new()));
        let fits_elsewhere = |at: usize, occupant: &HostOccupant<'_>| {
            let mut known = hosts_with_room.borrow_mut();
            let size = quota_charge(&without_devices(&occupant.resources));
            let hosts = known
                .entry(size)
                .or_insert_with_key(|size| self.two_hosts_with(size));
            hosts.iter().any(|other| *other != at)
        };
        let search = |pinned| {
            self.search(item, pinned, SearchScope::Best, |candidate| {
                let host = candidate.host;
                if !host.summary.has_movable
                    || (is_new && !reservable(host))
                    || item.entry.timed_out.contains_key(&Some(host.id.clone()))
                {
                    return None;
                }
                self.spend(host.occupants().len() / 4);
                let mut movable: Vec<usize> = (0..host.occupants().len())
                    .filter(|at| {
                        let occupant = &host.occupants()[*at];
                        self.may_ask(item, occupant)
                            && (hold.has_asked
                                || self.has_turn(item, occupant)
                                || fits_elsewhere(candidate.at, occupant))
                    })
                    .collect();
                if movable.is_empty() {
                    return None;
                }
                let take = |pool: &Resources| (candidate.take)(&pool.minus(&host.claimed));
                let mut pool = host.idle_without(|occupant| occupant.stopping);
                movable
                    .iter()
                    .for_each(|at| pool.add(&host.occupants()[*at].resources));
                take(&pool)?;
                // The order is fixed, so that successive plans ask the same tasks.
                movable.retain(|at| {
                    let without = pool.minus(&host.occupants()[*at].resources);
                    let is_needed = take(&without).is_none();
                    if !is_needed {
                        pool = without;
                    }
                    is_needed
                });
                let placement = PlannedTask {
                    victims: movable,
                    ..PlannedTask::with_claim(take(&pool)?)
                };
                Some((placement.victims.len(), placement))
            })
        };
        let in_place = (!hold.claims.is_empty())
            .then(|| search(&hold.claims))
            .flatten();
        let placements = in_place.or_else(|| search(&[]))?;
        (placements
            .iter()
            .any(|placement| !placement.victims.is_empty()))
        .then_some(placements)
    }

    /// Asks the movable tasks of a limited role to end, if that lets the unit start. Returns how many.
    pub(super) fn ask_for_quota(
        &mut self,
        item: &PlanningEntry<'a>,
        hold: &DemandHold,
        limited: &Role,
    ) -> usize {
        if self.movable_owners.is_empty() {
            return 0;
        }
        let (mut ledger, mut movable) = (self.ledger.clone(), Vec::new());
        // Tasks that this plan has preempted are on hosts that it has loaded.
        let hosts = self.hosts.iter().enumerate().filter(|(_, host)| {
            host.summary.has_movable || !host.summary.is_settled || host.is_loaded()
        });
        for (host_at, host) in hosts {
            self.spend(host.occupants().len() / 4);
            let occupants = host.occupants().iter().enumerate();
            for (at, occupant) in occupants.filter(|(_, it)| is_within(it.role, limited)) {
                if occupant.stopping {
                    ledger.release(occupant.role, &quota_charge(&occupant.resources));
                } else if self.may_ask(item, occupant)
                    && (hold.has_asked || self.has_turn(item, occupant))
                {
                    movable.push((host_at, at));
                }
            }
        }
        let mut asked = Vec::new();
        while self.check_quota(item, &ledger).is_err() {
            let Some((host, at)) = movable.pop() else {
                return 0;
            };
            let occupant = &self.hosts[host].occupants()[at];
            ledger.release(occupant.role, &quota_charge(&occupant.resources));
            asked.push((host, at));
        }
        asked
            .iter()
            .for_each(|(host, at)| self.ask(item, *host, *at));
        asked.len()
    }

    /// Records the request for one occupant. No other unit of this plan counts on it.
    pub(super) fn ask(&mut self, item: &PlanningEntry<'a>, host: usize, at: usize) {
        let occupant = &mut self.hosts[host].occupants_mut()[at];
        if std::mem::take(&mut occupant.is_movable) {
            (self.plan.yield_requests).extend(occupant.tasks.iter().map(|task| YieldRequest {
                framework: occupant.framework.clone(),
                role: occupant.role.clone(),
                task: (*task).clone(),
                for_entry: item.id(),
            }));
        }
    }

    /// A framework shares among its own tasks of one role by itself.
    fn may_ask(&self, item: &PlanningEntry<'a>, occupant: &HostOccupant<'a>) -> bool {
        occupant.is_movable
            && !occupant.stopping
            && occupant.launched_at + AGE_MIN <= self.now
            && (occupant.framework, occupant.role) != (item.framework, item.role)
    }

    /// Whether fair sharing gives the occupant's room to the unit.
    fn has_turn(&self, item: &PlanningEntry<'a>, occupant: &HostOccupant<'a>) -> bool {
        let theirs = self.shares.position(occupant.framework, occupant.role);
        if self.movable_owners.contains(&(item.framework, item.role)) {
            // It could be asked in turn, so it must not get ahead.
            return self
                .shares
                .position_with(item.framework, item.role, &item.size)
                < theirs;
        }
        self.shares.position(item.framework, item.role) < theirs
            || (item.entry.since + PATIENCE <= self.now
                && self.shares.dominant(&item.size) > self.shares.dominant(&occupant.resources))
    }

    fn two_hosts_with(&self, size: &Resources) -> Vec<usize> {
        self.spend(self.hosts.len());
        let has_room = |at: &usize| {
            self.hosts[*at]
                .idle
                .minus(&self.hosts[*at].claimed)
                .contains(size)
        };
        (0..self.hosts.len()).filter(has_room).take(2).collect()
    }
}
