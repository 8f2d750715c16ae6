//! Runs allocation rounds, and keeps the allocator, agents and frameworks in step with the offers.

use std::collections::BTreeMap;

use allotment_allocator::{Allocation, Grant, InverseAllocation, Recovery};
use allotment_proto::{mesos, scheduler};
use allotment_types::{
    AgentId, FrameworkId, Ranges, ResourceName, ResourceValue, Resources, Timestamp,
};

use crate::internal::core::MasterCore;
use crate::internal::core::offers::events::OfferOutcome;
use crate::internal::core::offers::inverse::{InverseOfferDecision, InverseOfferResponse};
use crate::internal::core::offers::{
    FrameworkOfferBatch, OfferBatches, OutstandingOffer, refuse_for,
};
use crate::internal::core::output::{EventSubject, empty_event};
use crate::internal::core::timers::MasterTimer;

impl MasterCore {
    /// Rounds run only while there are frameworks, and agents to offer or roles to report.
    pub(in crate::internal::core) fn can_offer(&self) -> bool {
        let has_supply = !self.agent_conns.is_empty() || self.demand.has_had_pools();
        (has_supply || self.demand.has_unreported_roles()) && !self.framework_conns.is_empty()
    }

    /// When the next allocation round is due.
    pub(in crate::internal::core) fn next_round(&self) -> Option<Timestamp> {
        if !self.can_offer() {
            return None;
        }
        let wake = || {
            self.allocator
                .next_deadline()
                .into_iter()
                .chain(self.demand.wake())
                .min()
        };
        Some(self.offers.next_round(self.out.now, wake))
    }

    /// Runs an allocation round and sends the resulting offers, in one OFFERS event per framework.
    pub(in crate::internal::core) fn allocate(&mut self) {
        let now = self.out.now;
        let due = self.next_round();
        let is_planned = self.offers.follows_only_declines() && self.demand.is_plan_fresh(now);
        self.out.activity.round_wait = self.offers.begin_round(now, due);
        self.out.activity.rounds += 1;
        self.out.counters.allocation_runs += 1;
        let mut outgoing = OfferBatches::new();
        if !is_planned {
            self.plan_round(&mut outgoing);
        }
        let mut round = self.allocator.allocate(now);
        self.enforce_division(&mut round.allocations, &mut outgoing);
        self.offers.end_round(&round);
        self.out.counters.allocation_evaluations += round.looks;
        self.out.counters.allocation_runs_unfinished += u64::from(round.unfinished);
        for allocation in round.allocations {
            self.make_offer(allocation, false, &mut outgoing);
        }
        self.report_plan(&mut outgoing);
        for (id, batch) in outgoing {
            self.send_offers(&id, batch);
        }
        self.send_inverse_offers(round.inverse);
    }

    /// Records an allocation as an offer, and returns its number.
    pub(in crate::internal::core) fn make_offer(
        &mut self,
        allocation: Allocation,
        is_earmarked: bool,
        outgoing: &mut OfferBatches,
    ) -> Option<u64> {
        let now = self.out.now;
        let framework = self.frameworks.get_mut(&allocation.framework)?;
        let agent = self.agents.get_mut(&allocation.agent)?;
        let mut gpus = self.demand.offer_gpus(agent, &allocation, is_earmarked);
        let withheld = self.network.withheld_ports();
        if !withheld.is_empty() {
            let shown = gpus
                .shown
                .get_or_insert_with(|| allocation.resources.clone());
            *shown = without_ports(shown, &withheld);
        }
        agent.gpus.n_promised += gpus.n_promised;
        let (number, offer) =
            self.offers
                .create_offer(now, (allocation, gpus), agent, framework, outgoing);
        let Grant {
            framework: id,
            role,
            resources,
        } = &offer.grant;
        agent.offered.add(resources);
        agent.offers.insert(number);
        framework.offers.insert(number);
        let role_allocation = framework.role_allocations.entry(role.clone()).or_default();
        role_allocation.offered.add(resources);
        let hostname = || agent.hostname.to_string();
        let summary = &mut framework.offer_summary;
        if let Some(due) = summary.add(
            now,
            OfferOutcome::Sent,
            1,
            resources,
            &offer.agent,
            hostname,
        ) {
            self.timers.set(due, MasterTimer::OfferSummary(id.clone()));
        }
        Some(number)
    }

    fn send_offers(&mut self, framework: &FrameworkId, batch: FrameworkOfferBatch) {
        let Some(conn) = self.frameworks.get(framework).and_then(|f| f.conn()) else {
            return;
        };
        self.out.counters.offers_sent += batch.n_offers();
        for event in batch.into_events() {
            self.out.send_framework(conn, event);
        }
    }

    /// Removes an outstanding offer. The caller must recover or use its resources, which now have
    /// no holder.
    pub(in crate::internal::core) fn take_offer(
        &mut self,
        number: u64,
    ) -> Option<OutstandingOffer> {
        let offer = self.offers.take(number)?;
        if let Some(agent) = self.agents.get_mut(&offer.agent) {
            agent.offers.remove(&number);
            agent.gpus.n_promised = agent.gpus.n_promised.saturating_sub(offer.n_gpus);
            agent.offered.subtract(&offer.grant.resources);
        }
        if let Some(framework) = self.frameworks.get_mut(&offer.grant.framework) {
            framework.offers.remove(&number);
            if let Some(role_allocation) = framework.role_allocations.get_mut(&offer.grant.role) {
                role_allocation.offered.subtract(&offer.grant.resources);
            }
        }
        Some(offer)
    }

    /// Returns resources to the allocator.
    pub(in crate::internal::core) fn recover_resources(
        &mut self,
        agent: &AgentId,
        grant: &Grant,
        recovery: Recovery,
    ) {
        if grant.resources.is_empty() {
            return;
        }
        self.allocator.recover(self.out.now, agent, grant, recovery);
        self.demand.on_room_freed(agent);
        self.offers.request_round();
    }

    /// Withdraws an offer without notifying its framework.
    pub(in crate::internal::core) fn withdraw_offer(&mut self, number: u64) {
        if let Some(offer) = self.take_offer(number) {
            self.recover_resources(&offer.agent, &offer.grant, Recovery::Rescinded);
        }
    }

    /// Rescinds an offer and notifies its framework.
    pub(in crate::internal::core) fn rescind_offer(&mut self, number: u64) {
        self.demand.keep_room(number);
        let Some(offer) = self.take_offer(number) else {
            return;
        };
        self.recover_resources(&offer.agent, &offer.grant, Recovery::Rescinded);
        let Grant {
            framework,
            resources,
            ..
        } = &offer.grant;
        self.record_offer_outcome(
            framework,
            &offer.agent,
            OfferOutcome::Rescinded,
            1,
            resources,
        );
        self.send_rescind(framework, number);
    }

    /// Sends a framework the RESCIND event for an offer.
    pub(in crate::internal::core) fn send_rescind(&mut self, framework: &FrameworkId, number: u64) {
        let framework = self.frameworks.get(framework);
        if let Some(conn) = framework.and_then(|f| f.conn()) {
            self.out
                .send_framework(conn, self.offers.rescind_event(number));
        }
    }

    pub(in crate::internal::core) fn rescind_offers_of_agent(&mut self, agent: &AgentId) {
        let numbers = self.agents.get(agent).map(|a| a.offers.clone());
        for number in numbers.unwrap_or_default() {
            self.rescind_offer(number);
        }
    }

    pub(in crate::internal::core) fn withdraw_offers_of_framework(
        &mut self,
        framework: &FrameworkId,
    ) {
        let numbers = self.frameworks.get(framework).map(|f| f.offers.clone());
        for number in numbers.unwrap_or_default() {
            self.withdraw_offer(number);
        }
    }

    /// Rescinds the offers that have timed out, and filters their resources for the framework's
    /// backoff period.
    pub(in crate::internal::core) fn expire_offers(&mut self) {
        let now = self.out.now;
        while let Some(number) = self.offers.first_expired(now) {
            self.out.counters.offers_expired += 1;
            let Some(offer) = self.take_offer(number) else {
                return;
            };
            let id = &offer.grant.framework;
            let Some(framework) = self.frameworks.get_mut(id) else {
                continue;
            };
            let timeout = self.config.offer_timeout;
            let refuse_for = framework
                .expiry_backoffs
                .record_expiry(now, &offer.agent, timeout);
            let declined = Recovery::Declined {
                refuse_for,
                used_some: false,
            };
            self.recover_resources(&offer.agent, &offer.grant, declined);
            let outcome = OfferOutcome::Expired { refuse_for };
            self.record_offer_outcome(id, &offer.agent, outcome, 1, &offer.grant.resources);
            self.send_rescind(id, number);
        }
    }

    pub(in crate::internal::core) fn on_offer_response(&mut self, id: &FrameworkId) {
        if let Some(framework) = self.frameworks.get_mut(id) {
            framework.expiry_backoffs.reset();
            framework.used_last_offer = false;
        }
    }

    /// Records the outcome of `n_offers` offers of one agent, and schedules its event.
    pub(in crate::internal::core) fn record_offer_outcome(
        &mut self,
        framework: &FrameworkId,
        agent: &AgentId,
        outcome: OfferOutcome,
        n_offers: usize,
        resources: &Resources,
    ) {
        let Some(entry) = self.frameworks.get_mut(framework) else {
            return;
        };
        let summary = &mut entry.offer_summary;
        if let Some(due) = summary.add(self.out.now, outcome, n_offers, resources, agent, || {
            let entry = self.agents.get(agent);
            entry.map_or_else(|| agent.to_string(), |entry| entry.hostname.to_string())
        }) {
            self.timers
                .set(due, MasterTimer::OfferSummary(framework.clone()));
        }
    }

    pub(in crate::internal::core) fn on_offer_events_due(&mut self, id: &FrameworkId) {
        let now = self.out.now;
        let Some(framework) = self.frameworks.get_mut(id) else {
            return;
        };
        for summary in framework.offer_summary.take_due(now, &framework.info.name) {
            let subject = EventSubject {
                agent: summary.agent.as_ref(),
                framework: Some(id),
                task: None,
            };
            self.out
                .publish_offers(summary.kind, subject, summary.message);
        }
    }

    /// Sends a round's inverse offers, in one event per framework.
    fn send_inverse_offers(&mut self, round: Vec<InverseAllocation>) {
        let since = self.out.now;
        let mut by_framework: BTreeMap<FrameworkId, Vec<mesos::InverseOffer>> = BTreeMap::new();
        for allocation in round {
            let Some(agent) = self.agents.get_mut(&allocation.agent) else {
                continue;
            };
            let framework = allocation.framework.clone();
            let (wire, answer) = self.offers.make_inverse(since, allocation, agent);
            agent.inverse_responses.insert(framework.clone(), answer);
            by_framework.entry(framework).or_default().push(wire);
        }
        for (id, inverse_offers) in by_framework {
            if let Some(conn) = self.frameworks.get(&id).and_then(|f| f.conn()) {
                let mut event = empty_event(scheduler::event::Type::InverseOffers);
                event.inverse_offers = Some(scheduler::event::InverseOffers { inverse_offers });
                self.out.send_framework(conn, event);
            }
        }
    }

    /// Handles ACCEPT_INVERSE_OFFERS and DECLINE_INVERSE_OFFERS. Unknown inverse offers were
    /// rescinded while the response was in flight.
    pub(in crate::internal::core) fn on_inverse_answer(
        &mut self,
        id: &FrameworkId,
        offers: &[mesos::OfferId],
        filters: Option<&mesos::Filters>,
        decision: InverseOfferDecision,
    ) {
        let since = self.out.now;
        let refused_until = since + refuse_for(filters);
        for offer in offers {
            let Some(agent_id) = self.offers.take_inverse(id, offer) else {
                continue;
            };
            let Some(agent) = self.agents.get_mut(&agent_id) else {
                continue;
            };
            let answer = InverseOfferResponse::new(decision, since);
            let before = agent.inverse_responses.insert(id.clone(), answer);
            self.allocator
                .answer_inverse(&agent_id, id, Some(refused_until));
            if before.is_none_or(|before| before.decision() != decision) {
                let verb = match decision {
                    InverseOfferDecision::Accepted => "agreed to vacate",
                    InverseOfferDecision::Declined => "declined to vacate",
                    InverseOfferDecision::Pending => "was asked to vacate",
                };
                let name = self.frameworks.get(id).map_or("", |f| &f.info.name);
                let subject = EventSubject {
                    agent: Some(&agent_id),
                    framework: Some(id),
                    task: None,
                };
                let message = format!("framework {name} {verb} agent {}", agent.hostname);
                self.out.publish("inverse-offer-answered", subject, message);
            }
        }
    }

    /// Rescinds an agent's inverse offers, because its maintenance was cancelled or the agent is
    /// gone.
    pub(in crate::internal::core) fn rescind_inverse_offers_of_agent(&mut self, agent: &AgentId) {
        for (number, (framework, _)) in self.offers.remove_inverse(|_, a| a == agent) {
            self.allocator.answer_inverse(agent, &framework, None);
            if let Some(conn) = self.frameworks.get(&framework).and_then(|f| f.conn()) {
                self.out
                    .send_framework(conn, self.offers.rescind_inverse_event(number));
            }
        }
    }

    /// Withdraws a disconnected framework's inverse offers. They are sent again when it
    /// resubscribes.
    pub(in crate::internal::core) fn withdraw_inverse_offers_of_framework(
        &mut self,
        id: &FrameworkId,
    ) {
        for (_, (_, agent)) in self.offers.remove_inverse(|framework, _| framework == id) {
            self.allocator.answer_inverse(&agent, id, None);
        }
    }
}

/// The resources without these ports, whether they are reserved or not.
fn without_ports(resources: &Resources, ports: &Ranges) -> Resources {
    let mut rest = resources.clone();
    for (name, lot, _) in resources
        .iter()
        .filter(|(name, ..)| **name == ResourceName::PORTS)
    {
        let value = ResourceValue::Ranges(ports.clone());
        rest = rest.minus(&Resources::EMPTY.with(name.clone(), lot.clone(), value));
    }
    rest
}
