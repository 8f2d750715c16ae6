//! Accumulations: resources freed on one agent are set aside for a client until its task fits.
//!
//! Without them, small tasks would take each core as it is freed, and large tasks would starve. An
//! agent has at most one accumulation, and `beneficiary` chooses its client. In the fair-share
//! phase, other clients get no unreserved resources there. It ends when the task size is granted,
//! when the client stops waiting, or when nothing is freed within the timeout.
//!
//! If more is freed but the task still does not fit, the accumulation is *reviewed*, because shares
//! may have changed. `begin_review` suspends it, and the round picks a client as usual, except that
//! clients that appear to need more than is free get no unreserved resources. The outcomes are:
//!
//! - A client is picked and a beneficiary takes precedence: `start_accumulation` replaces the
//!   accumulation. If the beneficiary is the same, it keeps its start time.
//! - A client is granted unreserved resources: `drop_reviewed_accumulation` discards it.
//! - Neither happens: `end_review` restores it with a new timeout.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_types::Timestamp;
use fixedbitset::FixedBitSet;

use super::bundle::InternedBundle;
use super::eligibility::{AllocationPhase, QuotaCut, divisible_amount};
use super::sizes::SharedTaskSize;
use super::slab::SlabSlot;
use super::state::AllocatorState;
use super::sums::{ScalarSums, fixed};
use crate::{Accumulation, AccumulationProgress};

/// An accumulation on one agent.
#[derive(Debug)]
struct AccumulationEntry {
    client: SlabSlot,
    size: SharedTaskSize,
    /// The agent's free resources at its start or latest review. A review is due when more is free.
    free_when_decided: InternedBundle,
    since: Timestamp,
    until: Timestamp,
}

/// An accumulation that is temporarily lifted while it is under review.
#[derive(Debug)]
struct AccumulationUnderReview {
    agent: SlabSlot,
    entry: AccumulationEntry,
    /// Its index among its client's accumulations, oldest first.
    index: usize,
    /// The total size of the client's newer accumulations.
    later_total: ScalarSums,
}

/// The current accumulations, and the clients that may need one.
#[derive(Debug, Default)]
pub(crate) struct Accumulations {
    by_agent: BTreeMap<SlabSlot, AccumulationEntry>,
    expiries: BTreeSet<(Timestamp, SlabSlot)>,
    by_role: BTreeMap<SlabSlot, u32>,
    /// The active clients whose tasks may need more than is freed at one time.
    waiting: FixedBitSet,
    n_waiting: usize,
    /// Agents whose accumulation ended in this round.
    pub(crate) ended: Vec<SlabSlot>,
    under_review: Option<AccumulationUnderReview>,
}

impl Accumulations {
    /// The agents that have an accumulation.
    pub(crate) fn agents(&self) -> impl Iterator<Item = SlabSlot> + '_ {
        self.by_agent.keys().copied()
    }

    pub(crate) const fn n_waiting(&self) -> usize {
        self.n_waiting
    }

    pub(crate) fn waiting(&self) -> impl Iterator<Item = SlabSlot> + '_ {
        self.waiting.ones().map(super::changes::slot_from_index)
    }

    pub(crate) fn is_waiting(&self, client: SlabSlot) -> bool {
        self.waiting.contains(client as usize)
    }

    /// The number of accumulations for clients of a role.
    pub(crate) fn count_for_role(&self, role: SlabSlot) -> u32 {
        self.by_role.get(&role).copied().unwrap_or(0)
    }

    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        self.expiries.first().map(|(at, _)| *at)
    }
}

/// Starting and ending accumulations.
impl AllocatorState {
    /// Whether the settings allow accumulations.
    pub(crate) const fn accumulations_enabled(&self) -> bool {
        self.settings.kept_percent > 0 && self.settings.holes_per_role > 0
    }

    /// Starts an accumulation for `client`, replacing any that is under review. If that one had the
    /// same agent and client, its start time and its index among the client's accumulations are
    /// kept.
    pub(crate) fn start_accumulation(
        &mut self,
        now: Timestamp,
        client: SlabSlot,
        agent: SlabSlot,
        size: SharedTaskSize,
    ) {
        let before = self.accumulations.under_review.take();
        let before = before.filter(|r| (r.agent, r.entry.client) == (agent, client));
        let entry = AccumulationEntry {
            client,
            size,
            free_when_decided: InternedBundle::clone(&self.agents[agent].free),
            since: before.as_ref().map_or(now, |reviewed| reviewed.entry.since),
            until: now + self.settings.hole_timeout,
        };
        self.insert_accumulation(agent, entry, before.map(|reviewed| reviewed.index));
    }

    /// Inserts an accumulation at index `at` among its client's, or last if `None`.
    fn insert_accumulation(
        &mut self,
        agent: SlabSlot,
        entry: AccumulationEntry,
        at: Option<usize>,
    ) {
        let size = &entry.size;
        let state = &mut self.clients[entry.client];
        if let Some(subscription) = &mut state.subscription {
            let at = at
                .unwrap_or(subscription.accumulation_agents.len())
                .min(subscription.accumulation_agents.len());
            subscription.accumulation_agents.insert(at, agent);
        }
        state.accumulating.add(&size.scalars);
        let role = state.role;
        self.roles.update_accumulating(role, &size.scalars, true);
        *self.accumulations.by_role.entry(role).or_default() += 1;
        self.accumulations.expiries.insert((entry.until, agent));
        self.agents[agent].accumulation = Some(entry.client);
        self.accumulations.by_agent.insert(agent, entry);
        self.mark_accumulation_for_guarantees(agent);
    }

    /// Marks an agent with an accumulation for re-examination, because an unsatisfied guarantee
    /// takes precedence over the accumulation.
    pub(crate) fn mark_accumulation_for_guarantees(&mut self, agent: SlabSlot) {
        let marked = self.roles.n_guaranteed > 0 && self.agents[agent].accumulation.is_some();
        self.pending_changes
            .limited_by_guarantees
            .grow(agent as usize + 1);
        self.pending_changes
            .limited_by_guarantees
            .set(agent as usize, marked);
    }

    fn remove_accumulation(&mut self, agent: SlabSlot) -> Option<AccumulationEntry> {
        let entry = self.accumulations.by_agent.remove(&agent)?;
        self.accumulations.expiries.remove(&(entry.until, agent));
        let state = &mut self.clients[entry.client];
        if let Some(subscription) = &mut state.subscription {
            subscription.accumulation_agents.retain(|at| *at != agent);
        }
        state.accumulating.subtract(&entry.size.scalars);
        let role = state.role;
        self.roles
            .update_accumulating(role, &entry.size.scalars, false);
        if let Some(n) = self.accumulations.by_role.get_mut(&role) {
            *n -= 1;
            if *n == 0 {
                self.accumulations.by_role.remove(&role);
            }
        }
        self.agents[agent].accumulation = None;
        Some(entry)
    }

    /// Ends the agent's accumulation, if it has one.
    pub(crate) fn end_accumulation(&mut self, agent: SlabSlot) {
        if self.remove_accumulation(agent).is_some() {
            self.accumulations.ended.push(agent);
            self.on_resources_freed(agent);
        }
    }

    pub(crate) fn end_accumulations_of(&mut self, client: SlabSlot) {
        let subscription = self.clients[client].subscription.as_mut();
        let agents =
            subscription.map(|subscription| std::mem::take(&mut subscription.accumulation_agents));
        for agent in agents.unwrap_or_default() {
            self.end_accumulation(agent);
        }
    }

    /// Ends the accumulations that exceed the client's reported number of tasks, newest first.
    pub(crate) fn end_surplus_accumulations(&mut self, client: SlabSlot) {
        let Some(subscription) = &self.clients[client].subscription else {
            return;
        };
        if subscription.accumulation_agents.is_empty() {
            return;
        }
        let mut left: Vec<(&SharedTaskSize, usize)> =
            match (&subscription.demand, &subscription.pending) {
                (Some(demand), _) if demand.demand.hole => {
                    vec![(&demand.size, demand.remaining as usize)]
                }
                (Some(_), _) => Vec::new(),
                (None, Some(pending)) => pending.iter().map(|(s, n)| (s, *n as usize)).collect(),
                (None, None) => return,
            };
        let mut surplus = subscription.accumulation_agents.clone();
        surplus.retain(|agent| {
            let size = self.accumulation_size(*agent);
            let mut places = left.iter_mut();
            match places.find(|(of, n)| *n > 0 && size == Some(*of)) {
                Some((_, n)) => {
                    *n -= 1;
                    false
                }
                None => true,
            }
        });
        for agent in surplus {
            self.end_accumulation(agent);
        }
    }

    /// Ends accumulations on agents where nothing was freed within the timeout. Such an agent gets
    /// no new one for the same duration, doubled on each further failure.
    pub(crate) fn expire_accumulations(&mut self, now: Timestamp) {
        while let Some((until, agent)) = self.accumulations.expiries.first().copied()
            && until <= now
        {
            self.end_accumulation(agent);
            let backoff = &mut self.agents[agent].accumulation_backoff;
            backoff.retry_at =
                until + exponential_backoff(self.settings.hole_timeout, backoff.n_failures);
            backoff.n_failures += 1;
        }
    }

    /// Suspends the agent's accumulation to decide it again, if more was freed there since the last
    /// decision and its client's task still cannot be granted.
    ///
    /// Returns whether it did. [`Self::end_review`] must follow.
    pub(crate) fn begin_review(&mut self, now: Timestamp, agent: SlabSlot) -> bool {
        let Some(entry) = self.accumulations.by_agent.get(&agent) else {
            return false;
        };
        let free = &self.agents[agent].free;
        if entry.free_when_decided.contains(&free.resources) {
            return false;
        }
        let case = self.candidate(now, AllocationPhase::FairShare, agent, entry.client);
        let fits = case.is_some_and(|case| {
            self.eligible_resources(&case, &mut QuotaCut::default())
                .is_ok()
        });
        // No review is needed: the accumulation stays, so that its client gets the grant.
        if fits {
            let seen = InternedBundle::clone(free);
            if let Some(entry) = self.accumulations.by_agent.get_mut(&agent) {
                entry.free_when_decided = seen;
            }
            return false;
        }
        let agents = self.clients[entry.client]
            .subscription
            .as_ref()
            .map(|w| &w.accumulation_agents);
        let mut others = agents.into_iter().flatten();
        let index = others.by_ref().take_while(|index| **index != agent).count();
        let mut later_total = ScalarSums::default();
        for other in others {
            if let Some(size) = self.accumulation_size(*other) {
                later_total.add(&size.scalars);
            }
        }
        let entry = self.remove_accumulation(agent);
        self.accumulations.under_review = entry.map(|entry| AccumulationUnderReview {
            agent,
            entry,
            index,
            later_total,
        });
        true
    }

    /// Drops the accumulation under review, because another client got the resources.
    pub(crate) fn drop_reviewed_accumulation(&mut self) {
        self.accumulations.under_review = None;
    }

    /// Restores the accumulation under review, unless it was dropped or replaced.
    ///
    /// `decided` is false if the budget ran out during the review. The accumulation then keeps its
    /// old timeout, and the next call reviews it again.
    pub(crate) fn end_review(&mut self, now: Timestamp, decided: bool) {
        if let Some(reviewed) = self.accumulations.under_review.take() {
            let AccumulationUnderReview {
                agent,
                entry,
                index,
                ..
            } = reviewed;
            let (free_when_decided, until) = if decided {
                let free = InternedBundle::clone(&self.agents[agent].free);
                (free, now + self.settings.hole_timeout)
            } else {
                (InternedBundle::clone(&entry.free_when_decided), entry.until)
            };
            self.insert_accumulation(
                agent,
                AccumulationEntry {
                    free_when_decided,
                    until,
                    ..entry
                },
                Some(index),
            );
        }
    }

    /// Updates the client's membership in the set of waiting clients.
    pub(crate) fn update_waiting(&mut self, client: SlabSlot) {
        let state = &self.clients[client];
        let waits =
            state.sort_key.is_some() && state.subscription.as_ref().is_some_and(|w| w.may_wait());
        let list = &mut self.accumulations;
        list.waiting.grow(client as usize + 1);
        if list.waiting.contains(client as usize) != waits {
            list.waiting.set(client as usize, waits);
            list.n_waiting = if waits {
                list.n_waiting + 1
            } else {
                list.n_waiting - 1
            };
        }
    }
}

/// Exponential backoff: `time`, doubled for each previous failure.
pub(crate) fn exponential_backoff(time: Duration, n_failures: u32) -> Duration {
    time.saturating_mul(1_u32.checked_shl(n_failures).unwrap_or(u32::MAX))
}

/// Queries about accumulations.
impl AllocatorState {
    /// The task size of this client's accumulation on the agent, including one under review. It
    /// must fit before the client gets a fair-share grant there.
    pub(crate) fn accumulation_size_for(
        &self,
        agent: SlabSlot,
        client: SlabSlot,
    ) -> Option<&SharedTaskSize> {
        let list = &self.accumulations;
        let entry = match &list.under_review {
            Some(reviewed) if reviewed.agent == agent => Some(&reviewed.entry),
            _ => list.by_agent.get(&agent),
        };
        let entry = entry.filter(|entry| entry.client == client);
        entry.map(|entry| &entry.size)
    }

    /// The total of the client's accumulations that are newer than the one under review. They must
    /// not count against the client in that review.
    pub(crate) fn accumulating_after_reviewed(&self, client: SlabSlot) -> Option<&ScalarSums> {
        let reviewed = self.accumulations.under_review.as_ref();
        let reviewed = reviewed.filter(|reviewed| reviewed.entry.client == client);
        reviewed.map(|reviewed| &reviewed.later_total)
    }

    pub(crate) const fn is_under_review(&self) -> bool {
        self.accumulations.under_review.is_some()
    }

    /// The task size that the agent's accumulation waits for.
    pub(crate) fn accumulation_size(&self, agent: SlabSlot) -> Option<&SharedTaskSize> {
        Some(&self.accumulations.by_agent.get(&agent)?.size)
    }

    /// The current accumulations, sorted by agent.
    pub(crate) fn all_accumulations(&self) -> Vec<AccumulationProgress> {
        let agents = self.accumulations.by_agent.keys();
        let mut all: Vec<AccumulationProgress> = agents
            .filter_map(|agent| self.accumulation_on(*agent))
            .collect();
        all.sort_by(|a, b| a.accumulation.agent.cmp(&b.accumulation.agent));
        all
    }

    /// The accumulation on an agent, if any.
    pub(crate) fn accumulation_on(&self, agent: SlabSlot) -> Option<AccumulationProgress> {
        let entry = self.accumulations.by_agent.get(&agent)?;
        let state = &self.clients[entry.client];
        let case = self.candidate(entry.since, AllocationPhase::FairShare, agent, entry.client)?;
        let free = self.accumulable_part(&case, &case.agent.free.resources);
        let gathered_amounts = entry.size.amounts.iter().map(|(name, amount)| {
            let free = fixed(divisible_amount(&free, name));
            (name.clone(), free.min(*amount))
        });
        Some(AccumulationProgress {
            gathered: gathered_amounts.collect(),
            since: entry.since,
            accumulation: Accumulation {
                agent: self.agents[agent].id.clone(),
                framework: self.frameworks[state.framework].id.clone(),
                role: self.role_of(entry.client)?.clone(),
                bundle: entry.size.amounts.clone(),
                until: entry.until,
            },
        })
    }
}
