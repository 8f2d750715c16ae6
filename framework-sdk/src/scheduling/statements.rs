//! The demand statements that report waiting work to the master.
//!
//! A role's entries are paged: the master gets [`ENTRIES_MAX`] more than twice the number that it has
//! found unable to start. Beyond the master's limit, the entries that it reports as blocked make way
//! for the others, and are checked again in turn.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_types::{Role, Timestamp};

use super::calls::{DemandUpdate, SchedulingCall};
use crate::demand::{Demands, ENTRIES_MAX, Waiting};
use crate::plan::{Plan, WaitReason};

/// The kinds of wait reason that mark an entry as blocked: waiting for tasks to finish does not
/// resolve them.
const BLOCKED: [&str; 4] = ["occupied", "too-large", "no-agent", "exceeds-quota"];
/// How long a blocked entry stays out of the statement before it is checked again.
const RECHECK_AFTER: Duration = Duration::from_secs(30);
/// How long the master may take to report that a stated entry is still blocked.
const REPORTED_WITHIN: Duration = Duration::from_secs(2);

#[derive(Debug)]
struct BlockedEntry {
    reason: WaitReason,
    /// When the master last reported it.
    reported: Timestamp,
    /// The time since which the entry has been stated again without being reported as blocked.
    unreported_since: Option<Timestamp>,
}

#[derive(Debug, Default)]
pub(super) struct Statements {
    pub(super) demands: Demands,
    /// The roles whose statement may be out of date.
    pub(super) stale: BTreeSet<Role>,
    /// The roles that want offers.
    pub(super) active: BTreeSet<Role>,
    /// For each role with too many entries, its blocked entries by key.
    blocked: BTreeMap<Role, BTreeMap<String, BlockedEntry>>,
    /// The roles whose workload may have left out entries.
    paged: BTreeSet<Role>,
    /// The entries to ask for beyond the first page.
    n_further: usize,
    recheck_at: Option<Timestamp>,
    /// For each role with delayed entries, when the first of them can start.
    delayed: BTreeMap<Role, Timestamp>,
}

/// The demand that a workload reports for one role.
pub(super) struct CollectedDemand {
    pub(super) entries: Vec<Waiting>,
    /// The role needs offers for something other than tasks.
    pub(super) needs_offers: bool,
}

impl Statements {
    pub(super) fn entries_needed(&self) -> usize {
        let n_blocked = self.blocked.values().map(BTreeMap::len).max();
        ENTRIES_MAX + 1 + self.n_further + n_blocked.unwrap_or(0)
    }

    pub(super) fn remembered_reason(&self, key: &str) -> Option<&WaitReason> {
        let entry = self.blocked.values().find_map(|role| role.get(key))?;
        Some(&entry.reason)
    }

    /// Marks the roles whose choice of entries depends on the master's reasons.
    pub(super) fn on_reasons(&mut self, plan: &Plan) {
        let n_further = (2 * plan.reasons.len()).min(plan.entries_max() - ENTRIES_MAX);
        if std::mem::replace(&mut self.n_further, n_further) < n_further {
            self.stale.extend(self.paged.iter().cloned());
        }
        self.stale.extend(self.blocked.keys().cloned());
    }

    /// Marks the roles that time has made stale. Returns whether a delay has ended.
    pub(super) fn advance(&mut self, now: Timestamp) -> bool {
        if self.recheck_at.take_if(|at| *at <= now).is_some() {
            self.stale.extend(self.blocked.keys().cloned());
        }
        let due = self.delayed.iter().filter(|(_, at)| **at <= now);
        let due: Vec<Role> = due.map(|(role, _)| role.clone()).collect();
        self.stale.extend(due.iter().cloned());
        !due.is_empty()
    }

    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        self.delayed.values().copied().chain(self.recheck_at).min()
    }

    /// The roles in which work waits, now or after a delay.
    pub(super) fn waiting_roles(&self) -> impl Iterator<Item = &Role> {
        self.active.iter().chain(self.delayed.keys())
    }

    pub(super) fn mark_waiting_roles_stale(&mut self) {
        let roles = self.active.iter().chain(self.delayed.keys());
        self.stale.extend(roles.cloned());
    }

    /// Records whether a role wants offers, and until when its entries are delayed.
    pub(super) fn record(&mut self, now: Timestamp, role: &Role, demand: &mut CollectedDemand) {
        let entries = &mut demand.entries;
        entries.retain(|entry| entry.count > 0);
        for entry in entries.iter_mut() {
            entry.not_before.take_if(|at| *at <= now);
        }
        match entries.iter().filter_map(|entry| entry.not_before).min() {
            Some(at) => self.delayed.insert(role.clone(), at),
            None => self.delayed.remove(role),
        };
        if demand.needs_offers || entries.iter().any(|entry| entry.not_before.is_none()) {
            self.active.insert(role.clone());
        } else {
            self.active.remove(role);
        }
    }

    /// The call that states a role's entries, unless the master knows them.
    pub(super) fn statement_call(
        &mut self,
        now: Timestamp,
        plan: &Plan,
        role: &Role,
        demand: CollectedDemand,
    ) -> Option<SchedulingCall> {
        let CollectedDemand {
            mut entries,
            needs_offers,
        } = demand;
        // A task that asks for nothing cannot be stated, and takes any offer.
        let n_entries = entries.len();
        let is_empty = |shape: &crate::demand::Shape| shape.resources.is_empty();
        entries.retain(|entry| !entry.tasks.iter().any(is_empty));
        self.demands.keep_offers = needs_offers || entries.len() < n_entries;
        if entries.len() > plan.entries_max() {
            self.select_entries(now, plan, role, &mut entries);
        } else {
            self.blocked.remove(role);
        }
        if n_entries < self.entries_needed() {
            self.paged.remove(role);
        } else if let Some(last) = entries.last_mut() {
            self.paged.insert(role.clone());
            last.ahead.get_or_insert(last.count);
            last.has_sequel = true;
        }
        let parts = self.demands.state_at(now, role, entries)?;
        Some(SchedulingCall::Demand(DemandUpdate(Box::new(parts))))
    }

    /// Keeps the entries that are not blocked, and then the blocked ones that are due for a check.
    fn select_entries(
        &mut self,
        now: Timestamp,
        plan: &Plan,
        role: &Role,
        entries: &mut Vec<Waiting>,
    ) {
        let blocked = self.blocked.entry(role.clone()).or_default();
        for reason in plan
            .reasons
            .iter()
            .filter(|item| item.role == role.as_str())
        {
            if BLOCKED.contains(&reason.kind.as_str()) {
                let entry = BlockedEntry {
                    reason: reason.clone(),
                    reported: now,
                    unreported_since: None,
                };
                blocked.insert(reason.key.clone(), entry);
            } else {
                blocked.remove(&reason.key);
            }
        }
        let keys: BTreeSet<&str> = entries.iter().map(|entry| entry.key.as_str()).collect();
        blocked.retain(|key, entry| {
            let is_cleared = (entry.unreported_since).is_some_and(|at| at + REPORTED_WITHIN <= now);
            keys.contains(key.as_str()) && !is_cleared
        });
        let mut order: Vec<usize> = (0..entries.len()).collect();
        order.sort_by_cached_key(|index| {
            let entry = blocked.get(&entries[*index].key);
            entry.map(|item| now.since(item.reported) < RECHECK_AFTER)
        });
        let chosen: BTreeSet<usize> = order.into_iter().take(plan.entries_max()).collect();
        let mut indexes = 0..;
        entries.retain(|entry| {
            let is_chosen = indexes.next().is_some_and(|index| chosen.contains(&index));
            if let Some(item) = blocked.get_mut(&entry.key) {
                let is_unreported = is_chosen && item.reported < now;
                item.unreported_since = is_unreported.then(|| item.unreported_since.unwrap_or(now));
            }
            is_chosen
        });
        if !blocked.is_empty() {
            self.recheck_at.get_or_insert(now + RECHECK_AFTER);
        }
    }
}
