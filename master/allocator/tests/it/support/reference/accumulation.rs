//! Accumulations for tasks that need more than is freed at one time (contract: "What is kept").

use std::cmp::Ordering;
use std::collections::BTreeMap;

use allotment_allocator::{Accumulation, Amounts};
use allotment_types::{AgentId, ResourceName, Resources, Timestamp};

use super::quota::{is_unreserved_amount, sum};
use super::ratio::ReferenceRatio;
use super::round::{ReferencePhase, ReferenceRoundState, amount_for_demand};
use super::sizes::measured;
use super::{ReferenceAgent, ReferenceAllocator, ReferenceClient};

/// An accumulation on one agent.
#[derive(Debug, Clone)]
pub(super) struct ReferenceAccumulation {
    pub(super) agent: AgentId,
    pub(super) client: ReferenceClient,
    pub(super) bundle: Amounts,
    pub(super) until: Timestamp,
    /// The agent's free resources when this was last decided.
    free_when_decided: Resources,
}

impl ReferenceAccumulation {
    pub(super) fn to_accumulation(&self) -> Accumulation {
        Accumulation {
            agent: self.agent.clone(),
            framework: self.client.0.clone(),
            role: self.client.1.clone(),
            bundle: self.bundle.clone(),
            until: self.until,
        }
    }
}

impl ReferenceAllocator {
    /// Ends the accumulations that are no longer needed.
    pub(super) fn end_accumulations(&mut self) {
        let mut left: BTreeMap<ReferenceClient, Vec<(Amounts, u32)>> = BTreeMap::new();
        let mut kept = Vec::new();
        for accumulation in &self.accumulations {
            let client = &accumulation.client;
            let mut agents = self.agents.iter().filter(|agent| agent.active);
            if !self.accepts_offers(client) || !agents.any(|agent| agent.id == accumulation.agent) {
                continue;
            }
            if let Some(said) = self.client(client).and_then(|state| state.reported_sizes()) {
                let left = left.entry(client.clone()).or_insert(said);
                let place = left
                    .iter_mut()
                    .find(|(bundle, n)| *bundle == accumulation.bundle && *n > 0);
                let Some((_, n)) = place else {
                    continue;
                };
                *n -= 1;
            }
            kept.push(accumulation.clone());
        }
        self.accumulations = kept;
    }

    pub(super) fn expire_accumulations(&mut self, now: Timestamp) {
        let timeout = self.settings.hole_timeout;
        for accumulation in std::mem::take(&mut self.accumulations) {
            if now < accumulation.until {
                self.accumulations.push(accumulation);
            } else if let Some(agent) = self.agent_mut(&accumulation.agent) {
                let (paused, in_vain) = &mut agent.accumulation_backoff;
                let times = 1_u32.checked_shl(*in_vain).unwrap_or(u32::MAX);
                *paused = accumulation.until + timeout.saturating_mul(times);
                *in_vain += 1;
            }
        }
    }

    /// Reviews the agent's accumulation if more was freed since the last decision and the task
    /// still does not fit.
    pub(super) fn begin_review(
        &mut self,
        now: Timestamp,
        at: usize,
        progress: &ReferenceRoundState,
    ) {
        let agent = &self.agents[at];
        let free = agent.free();
        let kept = self.accumulations.iter();
        let Some(place) = kept.clone().position(|kept| kept.agent == agent.id) else {
            return;
        };
        let kept = &self.accumulations[place];
        if kept.free_when_decided.contains(&free) {
            return;
        }
        let granted = self.bundle(
            now,
            ReferencePhase::FairShare,
            agent,
            &kept.client,
            progress,
        );
        if granted.is_some() {
            self.accumulations[place].free_when_decided = free;
        } else {
            self.under_review = Some((place, self.accumulations.remove(place)));
        }
    }

    /// Restores the accumulation under review if no other client took the resources.
    pub(super) fn end_review(&mut self, now: Timestamp, at: usize) {
        if let Some((place, kept)) = self.under_review.take() {
            let kept = ReferenceAccumulation {
                free_when_decided: self.agents[at].free(),
                until: now + self.settings.hole_timeout,
                ..kept
            };
            self.accumulations.insert(place, kept);
        }
    }

    /// Starts an accumulation instead of a grant to `client` if another client takes precedence.
    /// Returns whether it did.
    pub(super) fn try_accumulate_for_other(
        &mut self,
        now: Timestamp,
        at: usize,
        client: &ReferenceClient,
        bundle: &Resources,
    ) -> bool {
        let agent = &self.agents[at];
        let mut unreserved = bundle.iter();
        let keeps = self.settings.kept_percent > 0 && self.settings.holes_per_role > 0;
        if !keeps
            || !unreserved.any(|(_, lot, value)| is_unreserved_amount(lot, value))
            || self.accumulations.iter().any(|kept| kept.agent == agent.id)
        {
            return false;
        }
        let order = self.clients_in_order().into_iter();
        let waiting = order.filter(|other| self.client(other).is_some_and(|s| s.may_wait()));
        let mut owed: Vec<(ReferenceClient, Amounts)> = waiting
            .take(64)
            .filter(|other| other != client)
            .filter_map(|other| {
                let size = self.awaited_size(now, &other, agent)?;
                self.is_underserved(&other, client, &size)
                    .then_some((other, size))
            })
            .collect();
        owed.sort_by(|a, b| self.compare_with_accumulating(&a.0, &b.0));
        let mut first = owed.into_iter().take(4);
        let refuses = |other: &ReferenceClient| {
            let filters = self.filters.iter();
            let mut ours = filters.filter(|f| f.client == *other && f.agent == agent.id);
            let long = now + self.settings.hole_timeout;
            let free = agent.free().filter(|_, lot| !lot.is_shared());
            ours.any(|f| f.until > long && f.refused.contains(&free))
        };
        let good = |(other, size): &(ReferenceClient, Amounts)| {
            !refuses(other) && self.is_suitable_for_accumulation(agent, other, size)
        };
        let Some((other, size)) =
            first.find(|owed| now >= agent.accumulation_backoff.0 && good(owed))
        else {
            return false;
        };
        let before = self
            .under_review
            .as_ref()
            .filter(|(_, kept)| kept.client == other);
        let place = before.map_or(self.accumulations.len(), |(place, _)| *place);
        let kept = ReferenceAccumulation {
            agent: agent.id.clone(),
            client: other,
            bundle: size,
            until: now + self.settings.hole_timeout,
            free_when_decided: agent.free(),
        };
        self.accumulations.insert(place, kept);
        true
    }

    fn is_underserved(
        &self,
        client: &ReferenceClient,
        other: &ReferenceClient,
        size: &Amounts,
    ) -> bool {
        let (mine, theirs) = self.sides(client, other);
        let (weight, their_weight) = (self.weight_of(&mine), self.weight_of(&theirs));
        let theirs = self.share_of(|c| theirs.covers(c));
        let compare = |share: ReferenceRatio| share.cmp_weighted(weight, theirs, their_weight);
        compare(self.share_of(|c| mine.covers(c))).is_lt()
            && (compare(self.share_with_accumulating(client, &mine, size)).is_le()
                || self
                    .share_with_accumulating(client, &mine, &Amounts::new())
                    .numerator
                    == 0)
    }

    fn compare_with_accumulating(&self, a: &ReferenceClient, b: &ReferenceClient) -> Ordering {
        let (l, r) = self.sides(a, b);
        let share = |client, side| self.share_with_accumulating(client, side, &Amounts::new());
        share(a, &l)
            .cmp_weighted(self.weight_of(&l), share(b, &r), self.weight_of(&r))
            .then_with(|| self.compare_sides(&l, &r))
    }

    fn is_suitable_for_accumulation(
        &self,
        agent: &ReferenceAgent,
        client: &ReferenceClient,
        size: &Amounts,
    ) -> bool {
        let of_role = self.accumulations.iter().filter(|k| k.client.1 == client.1);
        let of_role = u32::try_from(of_role.count()).expect("few agents");
        if of_role >= self.settings.holes_per_role || !self.would_fit(agent, client, size) {
            return false;
        }
        let missing = self.missing(agent, client, size);
        let each = |name: &ResourceName| u128::from(size[name].thousandths());
        if missing.iter().any(|(name, missing)| *missing == each(name)) {
            // There is nothing to accumulate yet.
            return false;
        }
        let mut part = 1;
        for (name, missing) in missing
            .iter()
            .filter(|(name, _)| **name != ResourceName::PORTS)
        {
            let theirs = agent.held.iter().filter(|(holder, _)| {
                let (mine, side) = self.sides(client, holder);
                let share = |side: &super::order::ReferenceSide| self.share_of(|c| side.covers(c));
                let (weight, their_weight) = (self.weight_of(&mine), self.weight_of(&side));
                share(&mine)
                    .cmp_weighted(weight, share(&side), their_weight)
                    .is_lt()
            });
            let there: u128 = theirs
                .map(|(_, held)| sum(held, name, is_unreserved_amount))
                .sum();
            if there == 0 {
                return false;
            }
            if 2 * missing > there {
                part = 5;
            }
        }
        !missing.is_empty() && self.is_within_budget(size, part)
    }

    fn is_within_budget(&self, size: &Amounts, part: u128) -> bool {
        let promised = |name: &ResourceName| -> u128 {
            let kept = self.accumulations.iter();
            let amounts = kept.filter_map(|kept| kept.bundle.get(name));
            amounts.map(|amount| u128::from(amount.thousandths())).sum()
        };
        let percent = u128::from(self.settings.kept_percent);
        let measured = measured(size);
        let mut names = measured.iter();
        let mut kept = self.accumulations.iter();
        // Ports are not measured.
        kept.all(|kept| has_no_scalars(&kept.bundle))
            || names.all(|(name, amount)| {
                let totals = self.agents.iter().map(|agent| &agent.spec.total);
                let total: u128 = totals.map(|total| sum(total, name, |_, _| true)).sum();
                (promised(name) + amount) * 100 * part <= total * percent
            })
    }

    /// Whether the bundle would fit if nothing were held there.
    fn would_fit(
        &self,
        agent: &ReferenceAgent,
        client: &ReferenceClient,
        bundle: &Amounts,
    ) -> bool {
        let Some(total) = self.open_to(client, agent, &agent.spec.total) else {
            return false;
        };
        let plain = total.filter(|_, lot| !lot.is_revocable());
        bundle.iter().all(|(name, each)| {
            let all = amount_for_demand(&plain, name);
            let reserved = plain.filter(|_, lot| !lot.reservations().is_empty());
            let reserved = amount_for_demand(&reserved, name);
            let unreserved = all - reserved;
            let room = self.limit_room(&client.1, name).unwrap_or(u128::MAX);
            // Limits apply to scalars only, never to ports.
            reserved + unreserved.min(room) >= u128::from(each.thousandths())
        })
    }

    /// What of the bundle is not free on the agent.
    fn missing(
        &self,
        agent: &ReferenceAgent,
        client: &ReferenceClient,
        bundle: &Amounts,
    ) -> BTreeMap<ResourceName, u128> {
        let free = self
            .open_to(client, agent, &agent.free())
            .unwrap_or_default()
            .filter(|_, lot| !lot.is_revocable());
        let parts = bundle.iter().map(|(name, each)| {
            let each = u128::from(each.thousandths());
            (
                name.clone(),
                each.saturating_sub(amount_for_demand(&free, name)),
            )
        });
        parts.filter(|(_, missing)| *missing > 0).collect()
    }
}

fn has_no_scalars(bundle: &Amounts) -> bool {
    measured(bundle).is_empty()
}

/// Whether the resources contain one bundle.
pub(super) fn contains_bundle(resources: &Resources, bundle: &Amounts) -> bool {
    let mut bundle = bundle.iter();
    bundle.all(|(name, each)| amount_for_demand(resources, name) >= u128::from(each.thousandths()))
}
