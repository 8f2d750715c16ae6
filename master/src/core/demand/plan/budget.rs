//! Limits on reserved room. It stays idle while it accumulates, so holds are rationed.

use std::collections::BTreeMap;

use allotment_types::{FrameworkId, Resources, Role};

use super::order::SHARE_SCALE;
use super::{DemandPlanner, PlanningEntry, PlanningHost};
use crate::internal::core::demand::statement::WaitingUnits;

/// Every plan reviews every hold. On a large cluster the budget therefore also ends at this many,
/// and guaranteed units are exempt from it only up to the second number.
const HOLDS_MAX: usize = 256;
const GUARANTEED_HOLDS_MAX: usize = 4 * HOLDS_MAX;

#[derive(Debug, Default)]
pub(super) struct HoldBudget<'a> {
    /// The size of all holds on agents.
    reserved: Resources,
    n_holds: usize,
    /// The entry of each hold, by framework and role.
    holders: BTreeMap<(&'a FrameworkId, &'a Role), Vec<&'a WaitingUnits>>,
    /// Entries that got no hold. Their rivals behind them get none on the agents that they could use.
    refused: Vec<&'a WaitingUnits>,
    /// Those of them that could use every agent.
    refused_everywhere: Vec<&'a WaitingUnits>,
}

impl<'a> HoldBudget<'a> {
    pub(super) fn add_hold(&mut self, item: &PlanningEntry<'a>, is_on_agents: bool) {
        if is_on_agents {
            self.reserved.add(&item.size);
            self.n_holds += 1;
        }
        self.holders
            .entry((item.framework, item.role))
            .or_default()
            .push(&item.entry.waiting);
    }

    fn holds_of(&self, item: &PlanningEntry<'a>) -> &[&'a WaitingUnits] {
        self.holders
            .get(&(item.framework, item.role))
            .map_or(&[], Vec::as_slice)
    }
}

impl<'a> DemandPlanner<'a> {
    /// Records that it was the turn of a unit which got no hold.
    pub(super) fn refuse_later_holds(&mut self, item: &PlanningEntry<'a>) {
        let waiting = &item.entry.waiting;
        if item.n_planned >= waiting.ahead || self.is_refused_everywhere(item) {
            return;
        }
        if self.hosts.iter().all(|host| could_use(waiting, host)) {
            self.budget.refused_everywhere.push(waiting);
        }
        self.budget.refused.push(waiting);
    }

    fn is_refused_everywhere(&self, item: &PlanningEntry<'a>) -> bool {
        (self.budget.refused_everywhere.iter()).any(|it| is_rival_of(it, &item.entry.waiting))
    }

    /// A quick test that spares the entries deep in a queue a search of all agents.
    pub(super) fn may_hold_any(&self, item: &PlanningEntry<'a>) -> bool {
        item.guarantee.is_some() || (self.allows_another(item) && !self.is_refused_everywhere(item))
    }

    /// Selects the agents on which the unit may get a new hold. Beyond the budget, those are the
    /// agents for which its framework and role have no hold yet.
    pub(super) fn reservable(
        &self,
        item: &PlanningEntry<'a>,
    ) -> impl Fn(&PlanningHost<'a>) -> bool {
        let has_fewer_holds = |max: usize| !self.is_large() || self.budget.n_holds < max;
        let is_guaranteed = item.guarantee.is_some() && has_fewer_holds(GUARANTEED_HOLDS_MAX);
        let is_allowed = self.allows_another(item);
        let is_in_budget = has_fewer_holds(HOLDS_MAX)
            && self.shares.dominant(&self.budget.reserved.plus(&item.size)) * 100
                <= SHARE_SCALE * u128::from(self.settings.reserved_percent);
        let item_holds = if is_in_budget || self.is_exempt_replica(item) {
            &[]
        } else {
            self.budget.holds_of(item)
        };
        move |host| {
            is_guaranteed
                || (is_allowed
                    && !item_holds
                        .iter()
                        .chain(&self.budget.refused)
                        .any(|earlier| {
                            could_use(earlier, host) && is_rival_of(earlier, &item.entry.waiting)
                        }))
        }
    }

    /// Quota is reserved only for the first waiting unit of a framework and role.
    pub(super) fn may_hold_quota(&self, item: &PlanningEntry<'a>) -> bool {
        self.allows_another(item) && self.budget.holds_of(item).is_empty()
    }

    fn allows_another(&self, item: &PlanningEntry<'a>) -> bool {
        item.n_planned < item.entry.waiting.ahead
            && self.settings.reserved_percent > 0
            && self.budget.holds_of(item).len() < self.settings.holds_per_role as usize
    }
}

/// A deep queue for GPUs must not keep every wide task without GPUs from its hold.
fn is_rival_of(earlier: &WaitingUnits, later: &WaitingUnits) -> bool {
    !earlier.needs_gpus() || later.needs_gpus()
}

pub(super) fn could_use(waiting: &WaitingUnits, host: &PlanningHost<'_>) -> bool {
    waiting.shapes.iter().any(|shape| {
        host.is_large_enough(shape)
            && shape
                .eligible
                .as_ref()
                .is_none_or(|eligible| eligible.group_of.contains_key(host.id))
    })
}
