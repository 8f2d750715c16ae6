//! Limits on reserved room. It stays idle while it accumulates, so holds are rationed.

use std::collections::BTreeMap;

use allotment_types::{FrameworkId, Resources, Role};

use super::order::WHOLE;
use super::{Host, Line, Planner};
use crate::core::demand::statement::Waiting;

#[derive(Debug, Default)]
pub(super) struct Budget<'a> {
    /// The size of all holds on agents.
    reserved: Resources,
    /// The entry of each hold, by framework and role.
    holders: BTreeMap<(&'a FrameworkId, &'a Role), Vec<&'a Waiting>>,
    /// Entries that got no hold. Units behind them get none on the agents that they could use.
    refused: Vec<&'a Waiting>,
    /// The units that remain are not next in their frameworks' order.
    pub(super) is_closed: bool,
}

impl<'a> Budget<'a> {
    pub(super) fn count(&mut self, line: &Line<'a>, is_on_agents: bool) {
        if is_on_agents {
            self.reserved.add(&line.size);
        }
        self.holders
            .entry((line.framework, line.role))
            .or_default()
            .push(&line.entry.waiting);
    }

    pub(super) fn refuse(&mut self, line: &Line<'a>) {
        self.refused.push(&line.entry.waiting);
    }

    fn holds_of(&self, line: &Line<'a>) -> &[&'a Waiting] {
        self.holders
            .get(&(line.framework, line.role))
            .map_or(&[], Vec::as_slice)
    }
}

impl<'a> Planner<'a> {
    /// Selects the agents on which the unit may get a new hold. Beyond the budget, those are the
    /// agents for which its framework and role have no hold yet.
    pub(super) fn reservable(&self, line: &Line<'a>) -> impl Fn(&Host<'a>) -> bool {
        let (is_guaranteed, is_allowed) = (line.guarantee.is_some(), self.allows_another(line));
        let is_in_budget = self.shares.dominant(&self.budget.reserved.plus(&line.size)) * 100
            <= WHOLE * u128::from(self.settings.reserved_percent);
        let own = if is_in_budget {
            &[]
        } else {
            self.budget.holds_of(line)
        };
        move |host| {
            is_guaranteed
                || (is_allowed
                    && !own
                        .iter()
                        .chain(&self.budget.refused)
                        .any(|earlier| could_use(earlier, host)))
        }
    }

    /// Quota is reserved only for the first waiting unit of a framework and role.
    pub(super) fn may_hold_quota(&self, line: &Line<'a>) -> bool {
        self.allows_another(line) && self.budget.holds_of(line).is_empty()
    }

    fn allows_another(&self, line: &Line<'a>) -> bool {
        !self.budget.is_closed
            && self.settings.reserved_percent > 0
            && self.budget.holds_of(line).len() < self.settings.holds_per_role as usize
    }
}

fn could_use(waiting: &Waiting, host: &Host<'_>) -> bool {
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
