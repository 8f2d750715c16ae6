//! Limits on reserved room. It stays idle while it accumulates, so holds are rationed.

use std::collections::BTreeMap;

use allotment_types::{FrameworkId, Resources, Role};

use super::order::SHARE_SCALE;
use super::{DemandPlanner, PlanningEntry, PlanningHost};
use crate::core::demand::statement::WaitingUnits;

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
    /// Entries that got no hold. Units behind them get none on the agents that they could use.
    refused: Vec<&'a WaitingUnits>,
    /// The units that remain are not next in their frameworks' order.
    pub(super) is_closed: bool,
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

    pub(super) fn refuse(&mut self, item: &PlanningEntry<'a>) {
        self.refused.push(&item.entry.waiting);
    }

    fn holds_of(&self, item: &PlanningEntry<'a>) -> &[&'a WaitingUnits] {
        self.holders
            .get(&(item.framework, item.role))
            .map_or(&[], Vec::as_slice)
    }
}

impl<'a> DemandPlanner<'a> {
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
                        .any(|earlier| could_use(earlier, host)))
        }
    }

    /// Quota is reserved only for the first waiting unit of a framework and role.
    pub(super) fn may_hold_quota(&self, item: &PlanningEntry<'a>) -> bool {
        self.allows_another(item) && self.budget.holds_of(item).is_empty()
    }

    fn allows_another(&self, item: &PlanningEntry<'a>) -> bool {
        !self.budget.is_closed
            && self.settings.reserved_percent > 0
            && self.budget.holds_of(item).len() < self.settings.holds_per_role as usize
    }
}

fn could_use(waiting: &WaitingUnits, host: &PlanningHost<'_>) -> bool {
    waiting.shapes.iter().any(|shape| {
        shape
            .eligible
            .as_ref()
            .is_none_or(|eligible| eligible.group_of.contains_key(host.id))
            && shape
                .resources
                .scalars()
                .all(|(name, amount)| amount <= host.total.scalar(name))
    })
}
