//! Chooses the client for which freed resources are accumulated, when its task needs more than is
//! freed at one time. See "What is kept" in `docs/design/allocation.md`.

use allotment_types::{Name, Resources, Timestamp, Value};

use super::books::Books;
use super::bundle::is_unreserved;
use super::eligible::{Offer, Phase, holds_bundle, measure};
use super::order::View;
use super::policy::Policy;
use super::progress::Budget;
use super::roles::Flow;
use super::sizes::{Size, SizeInfo};
use super::slab::Slot;
use super::sums::{Kind, Scalars, Sums};

/// The maximum number of waiting clients compared with the client that is about to get a grant.
const COMPARED_MAX: usize = 64;

/// The maximum number of those for which the agent's suitability is checked.
const LOOKED_AT_MAX: usize = 4;

/// Divides the cluster's accumulation budget for accumulations that are unlikely to complete soon.
const UNLIKELY_PART: u128 = 5;

/// Choosing the beneficiary of an accumulation.
impl Books {
    /// The client and task size for which the agent should accumulate instead of granting to
    /// `client`.
    pub(crate) fn owed(
        &self,
        now: Timestamp,
        policy: &impl Policy,
        (agent, client): (Slot, Slot),
        budget: &mut Budget,
    ) -> Option<(Slot, Size)> {
        if self.agents[agent].accumulation.is_some() {
            return None;
        }
        let compared = self.compared_with(client);
        budget.spend(compared.len() as u64 / 8);
        let mut owed: Vec<(Slot, &Size)> = compared
            .into_iter()
            .filter_map(|other| Some((other, self.waits_for(now, other, agent)?)))
            .filter(|(other, size)| policy.is_owed(self, *other, client, size))
            .collect();
        owed.sort_by(|left, right| policy.compare_owed(self, left.0, right.0));
        let mut owed = owed.into_iter().take(LOOKED_AT_MAX);
        let found = owed.find(|(other, size)| {
            budget.spend(1);
            self.is_good_place(now, agent, *other, size)
        });
        found.map(|(other, size)| (other, Size::clone(size)))
    }

    /// Whether the offer contains unreserved scalars, which could be accumulated for another
    /// client.
    pub(crate) fn is_of_unreserved(&self, agent: Slot, offer: &Offer) -> bool {
        match offer {
            Offer::Whole => !self.agents[agent].free.unreserved().is_empty(),
            Offer::Part(what, _) => what
                .iter()
                .any(|(_, lot, value)| is_unreserved(lot) && matches!(value, Value::Scalar(_))),
        }
    }

    /// The waiting clients that may take precedence over `client`.
    fn compared_with(&self, client: Slot) -> Vec<Slot> {
        let list = &self.accumulations;
        if list.n_waiting() <= COMPARED_MAX {
            return list.waiting().filter(|other| *other != client).collect();
        }
        let mut compared = Vec::new();
        self.walk(View::All, &mut |other, _| {
            // Clients after it in the order cannot take precedence.
            if other == client || compared.len() == COMPARED_MAX {
                return Flow::Stop;
            }
            if list.waits(other) {
                compared.push(other);
            }
            Flow::Next
        });
        compared
    }

    /// Whether a task of this size is likely enough to fit on the agent soon.
    fn is_good_place(&self, now: Timestamp, agent: Slot, client: Slot, size: &SizeInfo) -> bool {
        let Some(case) = self.case(now, Phase::FairShare, agent, client) else {
            return false;
        };
        let role = self.clients[client].role;
        if self.accumulations.of_role(role) >= self.settings.holes_per_role
            || now < case.agent.paused.0
            || self.is_for(&case).is_err()
        {
            return false;
        }
        let total = self.kept_for_accumulation(&case, &case.agent.total.resources);
        if !holds_bundle(&self.within_limits(&case, &total), &size.amounts) {
            return false;
        }
        let free = self.kept_for_accumulation(&case, &case.agent.free.resources);
        let missing = missing_of(&free, size);
        // If nothing is missing, some other rule blocks the client. If none of a missing resource
        // is free, there is nothing to accumulate yet.
        if missing.is_empty() || missing.iter().any(|(name, _)| measure(&free, name) == 0) {
            return false;
        }
        let state = &self.agents[agent];
        let refused = state
            .filters
            .blocked_until(now, client, &state.free.resources);
        if refused.is_some_and(|until| until > now + self.settings.hole_timeout) {
            // The client's filter on this agent outlasts any accumulation.
            return false;
        }
        let mut part = 1;
        let others = self.held_by_those_with_more(agent, client);
        for (name, missing) in missing {
            let Some(kind) = self
                .bundles
                .kinds
                .find(name)
                .filter(|_| *name != Name::PORTS)
            else {
                continue;
            };
            let there = others.get(kind);
            if there == 0 {
                return false;
            }
            if 2 * missing > there {
                part = UNLIKELY_PART;
            }
        }
        self.is_within_budget(&size.scalars, part)
    }

    /// The unreserved amounts on the agent held by clients with a higher share than this one.
    fn held_by_those_with_more(&self, agent: Slot, client: Slot) -> Sums {
        let mut sums = Sums::default();
        for (holder, held) in &self.agents[agent].held {
            if *holder == client {
                continue;
            }
            if self.has_smaller_share(client, *holder) {
                sums.add(held.unreserved());
            }
        }
        sums
    }

    /// Whether the cluster's accumulation budget allows this size. The first accumulation is always
    /// allowed.
    fn is_within_budget(&self, size: &Scalars, part: u128) -> bool {
        let promised = &self.roles.node(super::roles::ROOT).promised;
        if promised.is_zero() {
            return true;
        }
        let percent = u128::from(self.settings.kept_percent);
        let fits = |(kind, amount): &(Kind, u128)| {
            let all = (promised.get(*kind) + amount) * 100 * part;
            all <= self.totals.all(*kind) * percent
        };
        size.iter().all(fits)
    }
}

/// The amount of each resource that the task still needs beyond what is free.
fn missing_of<'a>(free: &Resources, size: &'a SizeInfo) -> Vec<(&'a Name, u128)> {
    let parts = size.amounts.iter().map(|(name, amount)| {
        let wanted = u128::from(amount.thousandths());
        (name, wanted.saturating_sub(measure(free, name)))
    });
    parts.filter(|(_, missing)| *missing > 0).collect()
}
