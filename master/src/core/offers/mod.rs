//! Offers: from an allocation round until they are used, declined, rescinded or expired.
//!
//! - `operations`: resource conversions.
//! - `expiry`: backoff after expired offers. `inverse`: requests to vacate an agent.
//! - `events`: cluster events about offers.
//!
//! [`OfferTracker`] owns the outstanding offers and the schedule of allocation rounds. It reads
//! agents and frameworks and returns events; `routing/offers.rs` sends them and calls the
//! allocator.

pub(super) mod events;
pub(super) mod expiry;
pub(super) mod inverse;
pub(super) mod operations;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use allotment_allocator::{Allocation, Grant, Round};
use allotment_proto::gpus::free_attribute;
use allotment_proto::plan::{PlanReport, PlanVersion};
use allotment_proto::{allot, features, mesos, scheduler};
use allotment_types::{AgentId, FrameworkId, Timestamp};
use prost::Message;

use super::agents::agent::MasterAgent;
use super::agents::gpus::OfferedGpus;
use super::frameworks::framework::MasterFramework;

use super::output::empty_event;
use inverse::{InverseOffers, unavailability_to_wire};

/// The approximate maximum size of the offers in one OFFERS event; clients reject records above 4
/// MiB.
const EVENT_BYTES_MAX: usize = 1024 * 1024;

/// How long an unused offer is filtered if the framework sets no duration (Mesos: 5 s).
///
/// Without a filter, the same framework, still lowest in dominant share, would get the offer back
/// on every round.
const REFUSE_DEFAULT: Duration = Duration::from_secs(5);
/// The maximum duration of a filter (Mesos: 365 days).
const REFUSE_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// The offers and plan updates that a round sends to each framework.
pub(super) type OfferBatches = BTreeMap<FrameworkId, FrameworkOfferBatch>;

#[derive(Debug, Default)]
pub(super) struct FrameworkOfferBatch {
    offers: Vec<mesos::Offer>,
    plan: Option<(PlanReport, PlanVersion)>,
}

/// Resources that a framework may use until `expires_at`.
#[derive(Debug)]
pub(super) struct OutstandingOffer {
    pub(super) grant: Grant,
    pub(super) agent: AgentId,
    pub(super) expires_at: Timestamp,
    /// The whole GPU devices that it promises.
    pub(super) n_gpus: u64,
}

/// How long offers stay valid, and how often allocation rounds run.
#[derive(Debug, Clone, Copy)]
pub(super) struct OfferTiming {
    pub(super) timeout: Duration,
    /// The shortest time between two rounds.
    pub(super) coalesce: Duration,
    /// The longest time between two rounds.
    pub(super) interval: Duration,
}

/// The outstanding offers, and when the next round is due.
#[derive(Debug)]
pub(super) struct OfferTracker {
    /// Offers are numbered; on the wire `<masterId>-O<number>`.
    prefix: String,
    next: u64,
    /// The first offer number that the current step may assign.
    first_in_step: u64,
    /// All offers have the same timeout, so the first one expires first.
    outstanding: BTreeMap<u64, OutstandingOffer>,
    inverse: InverseOffers,
    timeout: Duration,
    coalesce: Duration,
    interval: Duration,
    /// Whether a change requires an allocation round.
    round_requested: bool,
    /// Whether anything but declines has requested it.
    has_news: bool,
    /// When the round was first requested, measured at the end of the requesting step.
    round_requested_since: Option<Timestamp>,
    /// Whether the last round is unfinished. It continues as soon as the queued inputs are
    /// processed.
    unfinished: bool,
    last_round: Option<Timestamp>,
}

impl OfferTracker {
    pub(super) fn new(master_id: &str, timing: OfferTiming) -> Self {
        Self {
            prefix: format!("{master_id}-O"),
            next: 0,
            first_in_step: 0,
            outstanding: BTreeMap::new(),
            inverse: InverseOffers::default(),
            timeout: timing.timeout,
            coalesce: timing.coalesce,
            interval: timing.interval,
            round_requested: false,
            has_news: false,
            round_requested_since: None,
            unfinished: false,
            last_round: None,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.outstanding.len()
    }

    pub(super) fn get(&self, number: u64) -> Option<&OutstandingOffer> {
        self.outstanding.get(&number)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &OutstandingOffer)> {
        self.outstanding
            .iter()
            .map(|(number, offer)| (*number, offer))
    }

    /// The offers with higher numbers than `after`.
    pub(super) fn after(
        &self,
        after: Option<u64>,
    ) -> impl Iterator<Item = (u64, &OutstandingOffer)> {
        let later = self
            .outstanding
            .range(after.map_or(0, |number| number + 1)..);
        later.map(|(number, offer)| (*number, offer))
    }

    /// The offers that were made at least `age` ago, oldest first.
    pub(super) fn older_than(
        &self,
        now: Timestamp,
        age: Duration,
    ) -> impl Iterator<Item = (u64, &OutstandingOffer)> {
        self.iter()
            .take_while(move |(_, offer)| offer.expires_at + age <= now + self.timeout)
    }

    /// The number of an offer id of this master run.
    pub(super) fn parse_number(&self, id: &str) -> Option<u64> {
        let digits = id.strip_prefix(&self.prefix)?;
        // An id has only one valid spelling: `+7` and `007` are not offers.
        if !digits.starts_with(|c: char| c.is_ascii_digit())
            || (digits.len() > 1 && digits.starts_with('0'))
        {
            return None;
        }
        digits.parse().ok()
    }

    pub(super) fn id(&self, number: u64) -> String {
        // Allocate once: a round formats ten thousand ids.
        let mut id = String::with_capacity(self.prefix.len() + 20);
        id.push_str(&self.prefix);
        let _ = write!(id, "{number}");
        id
    }

    /// Marks the start of a step.
    pub(super) fn begin_step(&mut self) {
        self.first_in_step = self.next;
    }

    pub(super) fn end_step(&mut self, now: Timestamp) {
        if self.round_requested {
            self.round_requested_since.get_or_insert(now);
        }
    }

    /// The offers made in the latest step.
    pub(super) fn made_in_step(&self) -> impl Iterator<Item = (u64, &OutstandingOffer)> {
        let fresh = self.outstanding.range(self.first_in_step..);
        fresh.map(|(number, offer)| (*number, offer))
    }

    /// Returns an unused offer number.
    pub(super) fn next_number(&mut self) -> u64 {
        let number = self.next;
        self.next += 1;
        number
    }

    pub(super) fn next_expiry(&self) -> Option<Timestamp> {
        self.outstanding
            .first_key_value()
            .map(|(_, offer)| offer.expires_at)
    }

    /// The oldest offer, if it has expired by `now`.
    pub(super) fn first_expired(&self, now: Timestamp) -> Option<u64> {
        let (number, offer) = self.outstanding.first_key_value()?;
        (offer.expires_at <= now).then_some(*number)
    }

    /// Requests an allocation round. Changes in quick succession share one round.
    pub(super) fn request_round(&mut self) {
        (self.round_requested, self.has_news) = (true, true);
    }

    /// Requests a round for declined resources, which the planner counts as free anyway.
    pub(super) fn request_round_after_decline(&mut self) {
        self.round_requested = true;
    }

    /// Whether only declines have requested the coming round.
    pub(super) const fn follows_only_declines(&self) -> bool {
        self.round_requested && !self.has_news
    }

    /// The time of the next round. `wake` gives the earliest deadline of the allocator and the planner.
    pub(super) fn next_round(
        &self,
        now: Timestamp,
        wake: impl FnOnce() -> Option<Timestamp>,
    ) -> Timestamp {
        let Some(last) = self.last_round else {
            return now;
        };
        if self.unfinished {
            return last;
        }
        let soonest = last + self.coalesce;
        if self.round_requested {
            return soonest;
        }
        let regular = last + self.interval;
        wake().map_or(regular, |at| at.max(soonest).min(regular))
    }

    /// Starts the round that was scheduled for `due`. Returns how long ago it was requested or due.
    pub(super) fn begin_round(&mut self, now: Timestamp, due: Option<Timestamp>) -> Duration {
        let due = due.filter(|_| !self.round_requested);
        let since = self.round_requested_since.take().or(due);
        (self.round_requested, self.has_news) = (false, false);
        self.last_round = Some(now);
        now.since(since.unwrap_or(now))
    }

    pub(super) fn end_round(&mut self, round: &Round) {
        self.unfinished = round.unfinished;
    }

    /// Turns an allocation into an outstanding offer, and adds its wire form to `outgoing`.
    pub(super) fn create_offer(
        &mut self,
        now: Timestamp,
        (mut allocation, gpus): (Allocation, OfferedGpus),
        agent: &MasterAgent,
        framework: &MasterFramework,
        outgoing: &mut OfferBatches,
    ) -> (u64, &OutstandingOffer) {
        let number = self.next_number();
        let resources = match gpus.shown {
            Some(shown) => std::mem::replace(&mut allocation.resources, shown),
            None => allocation.resources.clone(),
        };
        let mut wire = offer_to_wire(self.id(number), &allocation, agent, framework);
        wire.attributes
            .extend(gpus.devices.as_ref().map(free_attribute));
        let Allocation {
            framework,
            role,
            agent,
            ..
        } = allocation;
        outgoing
            .entry(framework.clone())
            .or_default()
            .offers
            .push(wire);
        let offer = OutstandingOffer {
            grant: Grant {
                framework,
                role,
                resources,
            },
            agent,
            expires_at: now + self.timeout,
            n_gpus: gpus.n_promised,
        };
        (number, self.outstanding.entry(number).or_insert(offer))
    }

    /// Removes an outstanding offer.
    pub(super) fn take(&mut self, number: u64) -> Option<OutstandingOffer> {
        self.outstanding.remove(&number)
    }

    pub(super) fn rescind_event(&self, number: u64) -> scheduler::Event {
        let mut event = empty_event(scheduler::event::Type::Rescind);
        event.rescind = Some(scheduler::event::Rescind {
            offer_id: self.wire_id(number),
        });
        event
    }

    fn wire_id(&self, number: u64) -> mesos::OfferId {
        mesos::OfferId {
            value: self.id(number),
        }
    }
}

impl FrameworkOfferBatch {
    /// The plan report that accompanies the offers.
    pub(super) fn report(&mut self, version: PlanVersion) -> &mut PlanReport {
        &mut self
            .plan
            .get_or_insert_with(|| (PlanReport::default(), version))
            .0
    }

    pub(super) fn n_offers(&self) -> u64 {
        self.offers.len() as u64
    }

    /// Splits the offers into OFFERS events of about [`EVENT_BYTES_MAX`] at most. The first event
    /// carries the plan update.
    pub(super) fn into_events(self) -> Vec<scheduler::Event> {
        let Self { offers, plan } = self;
        let (mut events, mut batch) = (Vec::new(), Vec::new());
        let mut bytes = plan.as_ref().map_or(0, |(plan, _)| plan.encoded_len());
        for offer in offers {
            let len = offer.encoded_len();
            if bytes + len > EVENT_BYTES_MAX && bytes > 0 {
                events.push(offers_event(std::mem::take(&mut batch), None));
                bytes = 0;
            }
            bytes += len;
            batch.push(offer);
        }
        events.push(offers_event(batch, None));
        if let Some((report, version)) = plan {
            report.attach(&mut events[0], version);
        }
        events
    }
}

pub(super) fn refuse_for(filters: Option<&mesos::Filters>) -> Duration {
    let seconds = filters.map_or(REFUSE_DEFAULT.as_secs_f64(), mesos::Filters::refuse_seconds);
    if seconds.is_nan() || seconds < 0.0 {
        return REFUSE_DEFAULT;
    }
    Duration::try_from_secs_f64(seconds).map_or(REFUSE_MAX, |d| d.min(REFUSE_MAX))
}

pub(super) fn offers_event(
    offers: Vec<mesos::Offer>,
    plan: Option<Box<allot::PlanUpdate>>,
) -> scheduler::Event {
    let mut event = empty_event(scheduler::event::Type::Offers);
    event.plan = plan;
    event.offers = Some(scheduler::event::Offers { offers });
    event
}

pub(super) fn offer_to_wire(
    id: String,
    allocation: &Allocation,
    agent: &MasterAgent,
    framework: &MasterFramework,
) -> mesos::Offer {
    let role = &allocation.role;
    mesos::Offer {
        id: mesos::OfferId { value: id },
        framework_id: (&allocation.framework).into(),
        agent_id: (&allocation.agent).into(),
        hostname: agent.info.hostname.clone(),
        url: agent.wire_url.clone(),
        domain: agent.info.domain.clone(),
        resources: framework.resources_to_wire(&allocation.resources, role),
        attributes: (agent.info.attributes.iter().cloned())
            .chain(features::attribute(&agent.info))
            .collect(),
        executor_ids: (agent.executors.keys())
            .filter(|(owner, _)| *owner == framework.id)
            .map(|(_, executor)| executor.into())
            .collect(),
        unavailability: agent.maintenance.unavailability.map(unavailability_to_wire),
        allocation_info: framework.capabilities.multi_role.then(|| {
            mesos::resource::AllocationInfo {
                role: Some(role.as_str().to_owned()),
            }
        }),
    }
}
