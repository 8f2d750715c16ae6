//! Decides which of the planned starts get offers of their own, so that contended room is divided as
//! planned. An ordinary offer would give all free room of an agent to one framework in one role.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_types::{Resources, Role};

use super::{DemandPlanner, PlanningEntry, QuotaBlock, UNITS_MAX, WaitCause};
use crate::internal::core::demand::summary::MainAmounts;
use crate::internal::core::demand::{DemandHold, is_within};

/// How long other frameworks wait for one to use its offers and state the rest of its work.
pub(in crate::internal::core::demand) const SEQUEL_TIMEOUT: Duration = Duration::from_secs(1);
/// With more starts than this, a large cluster is filled by ordinary offers. That is much faster, and
/// wrong by at most one of its many agents.
const LARGE_DIVISION_MAX: usize = 1024;

/// The progress of the division during one plan.
#[derive(Debug, Default)]
pub(super) struct DivisionProgress {
    /// Several frameworks or roles have stated work that can run, and the module has a share policy.
    pub(super) has_rivals: bool,
    /// Further rivals may be about to return to this new leader.
    pub(super) awaits_returns: bool,
    pub(super) n_starts: usize,
    /// The number of units that were planned before the order became unknown.
    pub(super) n_in_known_order: Option<usize>,
}

/// The room that is wanted by units which the plan could not start.
#[derive(Debug, Default)]
pub(super) struct ContendedRoom {
    /// The sizes of their tasks, without those that cover another one.
    sizes: Vec<MainAmounts>,
    /// The roles whose limits they share with other frameworks or sub-roles.
    limits: BTreeSet<Role>,
}

impl<'a> DemandPlanner<'a> {
    pub(super) const fn may_divide(&self) -> bool {
        self.division.has_rivals
            && !(self.is_large() && self.division.n_starts > LARGE_DIVISION_MAX)
    }

    /// Whether all units of the entry that one plan can serve have room, and more work follows them.
    pub(super) fn awaits_sequel(&self, item: &PlanningEntry<'a>) -> bool {
        let waiting = &item.entry.waiting;
        let is_exhausted = (waiting.has_sequel && item.n_started >= waiting.ahead)
            || (item.n_started == UNITS_MAX && waiting.count.min(waiting.startable) > UNITS_MAX);
        is_exhausted
            && !self.is_large()
            && self.division.n_in_known_order.is_none()
            && self.now < item.first_start.unwrap_or(item.entry.since) + SEQUEL_TIMEOUT
    }

    /// Notes that it is the turn of a unit which this plan does not know.
    pub(super) fn end_known_order(&mut self) {
        self.division
            .n_in_known_order
            .get_or_insert(self.units.len());
    }

    /// Leaves the rest of the division to the next plan, provided that this one makes progress.
    pub(super) fn on_work_limit(&mut self) {
        if !self.is_large() && self.division.n_starts > 0 {
            self.end_known_order();
        }
    }

    /// Leaves contended room to a later plan while rivals may return, except for the first `n_held`
    /// units, which had their room already.
    pub(super) fn postpone_until_returns(&mut self, items: &[PlanningEntry<'a>], n_held: usize) {
        if !self.division.awaits_returns
            || self.is_large()
            || self.allocator.share_policy().is_none()
        {
            return;
        }
        self.division.has_rivals = true;
        if self.contended_room(items).is_some() {
            self.division.n_in_known_order = Some(n_held);
        }
    }

    /// `None` if ordinary offers will do.
    pub(super) fn contended_room(&self, items: &[PlanningEntry<'a>]) -> Option<ContendedRoom> {
        if !self.may_divide() {
            return None;
        }
        let live = || items.iter().filter(|item| item.is_rival());
        let is_short = self.is_demand_above_idle(live());
        let (mut room, mut limits) = (ContendedRoom::default(), BTreeSet::new());
        for item in live() {
            let waiting = &item.entry.waiting;
            let wants_more = match &item.outcome.cause {
                Some(WaitCause::Quota(QuotaBlock::Limit { role, .. })) => {
                    limits.insert(role);
                    false
                }
                Some(WaitCause::Quota(QuotaBlock::Guarantees { .. })) => true,
                Some(_) => item.outcome.is_contending(),
                None if item.n_planned < waiting.count.min(waiting.startable) => is_short,
                None => waiting.has_sequel && waiting.ahead >= waiting.count,
            };
            for shape in waiting.shapes.iter().filter(|_| wants_more) {
                let size = shape.amounts;
                if !room.sizes.iter().any(|known| size.covers(*known)) {
                    room.sizes.retain(|known| !known.covers(size));
                    room.sizes.push(size);
                }
            }
        }
        let shared = limits
            .into_iter()
            .filter(|root| has_several_clients(live().filter(|item| is_within(item.role, root))));
        room.limits = shared.cloned().collect();
        (!room.sizes.is_empty() || !room.limits.is_empty()).then_some(room)
    }

    fn is_demand_above_idle<'i>(&self, items: impl Iterator<Item = &'i PlanningEntry<'i>>) -> bool {
        let idle: Resources = self.totals.idle_charge();
        let mut left: Vec<Option<u128>> = self.shares.amounts(&idle).map(Some).collect();
        for item in items {
            let count = u128::from(item.entry.waiting.count.min(item.entry.waiting.startable));
            for (left, amount) in left.iter_mut().zip(self.shares.amounts(&item.size)) {
                *left = left.and_then(|left| left.checked_sub(amount * count));
            }
        }
        left.contains(&None)
    }

    /// Whether an ordinary offer could give the room or quota of this start to a unit behind it.
    pub(super) fn is_contended(&self, room: &ContendedRoom, start: &DemandHold) -> bool {
        let mut hosts = start
            .claims
            .iter()
            .filter_map(|claim| self.host_index(&claim.agent));
        (room.limits.iter()).any(|root| is_within(&start.entry.role, root))
            || hosts.any(|at| {
                (room.sizes.iter()).any(|size| self.hosts[at].summary.idle_amounts.covers(*size))
            })
    }
}

pub(super) fn has_several_clients<'i>(items: impl Iterator<Item = &'i PlanningEntry<'i>>) -> bool {
    let mut leaves = items.map(|item| item.leaf);
    leaves
        .next()
        .is_some_and(|first| leaves.any(|leaf| leaf != first))
}
