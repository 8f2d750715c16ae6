//! Offers: from an allocation round until they are used, declined, rescinded or expired.
//!
//! - `operations`: resources change.
//! - `silence`: nobody answers. `inverse`: offers to leave an agent.
//! - `events`: what people hear of offers.

pub(super) mod events;
pub(super) mod inverse;
pub(super) mod operations;
pub(super) mod silence;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use allotment_allocator::{Allocation, Grant, Recovery};
use allotment_proto::{allot, features, mesos, scheduler};
use allotment_types::{AgentId, FrameworkId, Timestamp};
use prost::Message;

use super::Core;
use super::agents::agent::Agent;
use super::frameworks::framework::Framework;
use super::operator::maintenance::unavailability_to_wire;
use super::out::event_of;
use super::timers::Timer;
use events::Fate;

/// One OFFERS event carries about this many bytes of offers at most; clients refuse records
/// above 4 MiB.
const EVENT_BYTES_MAX: usize = 1024 * 1024;

/// How long an unused offer is withheld when the framework does not say (Mesos: 5 s). Without
/// it, the same framework, still lowest in dominant share, would get it back on every round.
const REFUSE_DEFAULT: Duration = Duration::from_secs(5);
/// The longest a filter lasts (Mesos: 365 days).
const REFUSE_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// What a round sends to each framework.
pub(super) type Outgoing = BTreeMap<FrameworkId, RoundNews>;

#[derive(Debug, Default)]
pub(super) struct RoundNews {
    offers: Vec<mesos::Offer>,
    pub(super) plan: Option<Box<allot::PlanUpdate>>,
}

/// Resources that a framework may use until `expires_at`.
#[derive(Debug)]
pub(super) struct Offer {
    pub(super) grant: Grant,
    pub(super) agent: AgentId,
    pub(super) expires_at: Timestamp,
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
pub(super) struct Offers {
    /// Offers are numbered; on the wire `<masterId>-O<number>`.
    prefix: String,
    next: u64,
    /// The first number that the step under way may give.
    first_fresh: u64,
    /// Every offer stands equally long, so the first one expires first.
    outstanding: BTreeMap<u64, Offer>,
    timeout: Duration,
    coalesce: Duration,
    interval: Duration,
    /// There is news that a round should look at.
    wanted: bool,
    /// Since when, from the end of the step that brought the news.
    wanted_since: Option<Timestamp>,
    /// The last round is not over: it goes on as soon as the inputs that wait were taken.
    unfinished: bool,
    last_round: Option<Timestamp>,
}

impl Offers {
    pub(super) fn new(master_id: &str, timing: OfferTiming) -> Self {
        Self {
            prefix: format!("{master_id}-O"),
            next: 0,
            first_fresh: 0,
            outstanding: BTreeMap::new(),
            timeout: timing.timeout,
            coalesce: timing.coalesce,
            interval: timing.interval,
            wanted: false,
            wanted_since: None,
            unfinished: false,
            last_round: None,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.outstanding.len()
    }

    pub(super) fn get(&self, number: u64) -> Option<&Offer> {
        self.outstanding.get(&number)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &Offer)> {
        self.outstanding
            .iter()
            .map(|(number, offer)| (*number, offer))
    }

    /// The offers with higher numbers than `after`.
    pub(super) fn after(&self, after: Option<u64>) -> impl Iterator<Item = (u64, &Offer)> {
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
    ) -> impl Iterator<Item = (u64, &Offer)> {
        self.iter()
            .take_while(move |(_, offer)| offer.expires_at + age <= now + self.timeout)
    }

    /// The number of an offer id of this master run.
    pub(super) fn number(&self, id: &str) -> Option<u64> {
        let digits = id.strip_prefix(&self.prefix)?;
        // One id, one spelling: `+7` and `007` are no offers.
        if !digits.starts_with(|c: char| c.is_ascii_digit())
            || (digits.len() > 1 && digits.starts_with('0'))
        {
            return None;
        }
        digits.parse().ok()
    }

    pub(super) fn id(&self, number: u64) -> String {
        // In one piece: a round names ten thousand of them.
        let mut id = String::with_capacity(self.prefix.len() + 20);
        id.push_str(&self.prefix);
        let _ = write!(id, "{number}");
        id
    }

    /// Another step begins.
    pub(super) fn begin_step(&mut self) {
        self.first_fresh = self.next;
    }

    pub(super) fn end_step(&mut self, now: Timestamp) {
        if self.wanted {
            self.wanted_since.get_or_insert(now);
        }
    }

    /// What the latest step offered.
    pub(super) fn fresh(&self) -> impl Iterator<Item = (u64, &Offer)> {
        let fresh = self.outstanding.range(self.first_fresh..);
        fresh.map(|(number, offer)| (*number, offer))
    }

    /// A number that no offer had yet.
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

    /// An offer that should have been answered by `now`, the oldest first.
    pub(super) fn first_expired(&self, now: Timestamp) -> Option<u64> {
        let (number, offer) = self.outstanding.first_key_value()?;
        (offer.expires_at <= now).then_some(*number)
    }

    /// Asks for a round; news in quick succession share one.
    pub(super) fn want_round(&mut self) {
        self.wanted = true;
    }
}

impl Core {
    /// Rounds run only while there are agents and frameworks.
    pub(super) fn can_offer(&self) -> bool {
        let has_supply = !self.agent_conns.is_empty() || self.demand.has_had_pools();
        has_supply && !self.framework_conns.is_empty()
    }

    /// When the next allocation round is due.
    pub(super) fn next_round(&self) -> Option<Timestamp> {
        if !self.can_offer() {
            return None;
        }
        let Some(last) = self.offers.last_round else {
            return Some(self.out.now);
        };
        if self.offers.unfinished {
            return Some(last);
        }
        let soonest = last + self.offers.coalesce;
        if self.offers.wanted {
            return Some(soonest);
        }
        let regular = last + self.offers.interval;
        let filter = self
            .allocator
            .next_deadline()
            .into_iter()
            .chain(self.demand.wake())
            .min()
            .map(|at| at.max(soonest));
        Some(filter.map_or(regular, |at| at.min(regular)))
    }

    /// Runs a round and sends what it decided, one OFFERS event per framework.
    pub(super) fn allocate(&mut self) {
        let now = self.out.now;
        let due = self.next_round().filter(|_| !self.offers.wanted);
        let since = self.offers.wanted_since.take().or(due);
        self.out.activity.round_wait = now.since(since.unwrap_or(now));
        self.out.activity.rounds += 1;
        self.offers.wanted = false;
        self.offers.last_round = Some(now);
        self.out.counters.allocation_runs += 1;
        let mut outgoing = Outgoing::new();
        self.plan_round(&mut outgoing);
        let round = self.allocator.allocate(now);
        self.offers.unfinished = round.unfinished;
        self.out.counters.allocation_looks += round.looks;
        self.out.counters.allocation_runs_unfinished += u64::from(round.unfinished);
        for allocation in round.allocations {
            self.make_offer(allocation, &mut outgoing);
        }
        self.report_plan(&mut outgoing);
        for (id, news) in outgoing {
            self.send_offers(&id, news);
        }
        self.send_inverse_offers(round.inverse);
    }

    /// Records an allocation as an offer, and returns its number.
    pub(super) fn make_offer(
        &mut self,
        allocation: Allocation,
        outgoing: &mut Outgoing,
    ) -> Option<u64> {
        let now = self.out.now;
        let framework = self.frameworks.get_mut(&allocation.framework)?;
        let agent = self.agents.get_mut(&allocation.agent)?;
        let number = self.offers.next_number();
        let wire = offer_to_wire(self.offers.id(number), &allocation, agent, framework);
        let Allocation {
            framework: id,
            role,
            agent: agent_id,
            resources,
        } = allocation;
        agent.offered.add(&resources);
        agent.offers.insert(number);
        framework.offers.insert(number);
        let held = framework.held.entry(role.clone()).or_default();
        held.offered.add(&resources);
        let hostname = || agent.hostname.to_string();
        let news = &mut framework.offer_news;
        if let Some(due) = news.add(now, Fate::Sent, 1, &resources, &agent_id, hostname) {
            self.timers.set(due, Timer::OfferNews(id.clone()));
        }
        let offer = Offer {
            grant: Grant {
                framework: id.clone(),
                role,
                resources,
            },
            agent: agent_id,
            expires_at: now + self.offers.timeout,
        };
        self.offers.outstanding.insert(number, offer);
        outgoing.entry(id).or_default().offers.push(wire);
        Some(number)
    }

    fn send_offers(&mut self, framework: &FrameworkId, RoundNews { offers, mut plan }: RoundNews) {
        let Some(conn) = self.frameworks.get(framework).and_then(|f| f.conn()) else {
            return;
        };
        let mut batch = Vec::new();
        let mut bytes = plan.as_ref().map_or(0, |plan| plan.encoded_len());
        for offer in offers {
            let len = offer.encoded_len();
            if bytes + len > EVENT_BYTES_MAX && bytes > 0 {
                self.out
                    .send_framework(conn, offers_event(std::mem::take(&mut batch), plan.take()));
                bytes = 0;
            }
            bytes += len;
            batch.push(offer);
            self.out.counters.offers_sent += 1;
        }
        self.out.send_framework(conn, offers_event(batch, plan));
    }

    /// Takes an offer off the books; its resources are now nobody's and must be recovered or
    /// used by the caller.
    pub(super) fn take_offer(&mut self, number: u64) -> Option<Offer> {
        let offer = self.offers.outstanding.remove(&number)?;
        if let Some(agent) = self.agents.get_mut(&offer.agent) {
            agent.offers.remove(&number);
            agent.offered.subtract(&offer.grant.resources);
        }
        if let Some(framework) = self.frameworks.get_mut(&offer.grant.framework) {
            framework.offers.remove(&number);
            if let Some(held) = framework.held.get_mut(&offer.grant.role) {
                held.offered.subtract(&offer.grant.resources);
            }
        }
        Some(offer)
    }

    /// Makes resources free again.
    pub(super) fn recover(&mut self, agent: &AgentId, grant: &Grant, recovery: Recovery) {
        if grant.resources.is_empty() {
            return;
        }
        self.allocator.recover(self.out.now, agent, grant, recovery);
        self.offers.want_round();
    }

    /// Takes an offer back without telling its framework.
    pub(super) fn withdraw_offer(&mut self, number: u64) {
        if let Some(offer) = self.take_offer(number) {
            self.recover(&offer.agent, &offer.grant, Recovery::Rescinded);
        }
    }

    /// Takes an offer back and tells its framework.
    pub(super) fn rescind_offer(&mut self, number: u64) {
        self.demand.keep_room(number);
        let Some(offer) = self.take_offer(number) else {
            return;
        };
        self.recover(&offer.agent, &offer.grant, Recovery::Rescinded);
        let Grant {
            framework,
            resources,
            ..
        } = &offer.grant;
        self.note_offers(framework, &offer.agent, Fate::Rescinded, 1, resources);
        self.tell_rescinded(framework, number);
    }

    /// Tells a framework that an offer is gone.
    pub(super) fn tell_rescinded(&mut self, framework: &FrameworkId, number: u64) {
        let framework = self.frameworks.get(framework);
        if let Some(conn) = framework.and_then(|f| f.conn()) {
            let mut event = event_of(scheduler::event::Type::Rescind);
            event.rescind = Some(scheduler::event::Rescind {
                offer_id: mesos::OfferId {
                    value: self.offers.id(number),
                },
            });
            self.out.send_framework(conn, event);
        }
    }

    pub(super) fn rescind_offers_of_agent(&mut self, agent: &AgentId) {
        let numbers = self.agents.get(agent).map(|a| a.offers.clone());
        for number in numbers.unwrap_or_default() {
            self.rescind_offer(number);
        }
    }

    pub(super) fn withdraw_offers_of_framework(&mut self, framework: &FrameworkId) {
        let numbers = self.frameworks.get(framework).map(|f| f.offers.clone());
        for number in numbers.unwrap_or_default() {
            self.withdraw_offer(number);
        }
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
    let mut event = event_of(scheduler::event::Type::Offers);
    event.plan = plan;
    event.offers = Some(scheduler::event::Offers { offers });
    event
}

pub(super) fn offer_to_wire(
    id: String,
    allocation: &Allocation,
    agent: &Agent,
    framework: &Framework,
) -> mesos::Offer {
    let role = &allocation.role;
    mesos::Offer {
        id: mesos::OfferId { value: id },
        framework_id: (&allocation.framework).into(),
        agent_id: (&allocation.agent).into(),
        hostname: agent.info.hostname.clone(),
        url: agent.wire_url.clone(),
        domain: agent.info.domain.clone(),
        resources: framework.write(&allocation.resources, role),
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
