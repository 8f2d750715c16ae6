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
    newer_total: ScalarSums,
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
        self.expiries.first().map(|(until, _)| *until)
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
        let previous = self.accumulations.under_review.take();
        let previous = previous.filter(|r| (r.agent, r.entry.client) == (agent, client));
        let entry = AccumulationEntry {
            client,
            size,
            free_when_decided: InternedBundle::clone(&self.agents[agent].free),
            since: previous
                .as_ref()
                .map_or(now, |reviewed| reviewed.entry.since),
            until: now + self.settings.hole_timeout,
        };
        self.insert_accumulation(agent, entry, previous.map(|reviewed| reviewed.index));
    }

    /// Inserts an accumulation at index `index` among its client's, or last if `None`.
    fn insert_accumulation(
        &mut self,
        agent: SlabSlot,
        entry: AccumulationEntry,
        index: Option<usize>,
    ) {
        let size = &entry.size;
        let client_state = &mut self.clients[entry.client];
        if let Some(subscription) = &mut client_state.subscription {
            let index = index
                .unwrap_or(subscription.accumulation_agents.len())
                .min(subscription.accumulation_agents.len());
            subscription.accumulation_agents.insert(index, agent);
        }
        client_state.accumulating.add(&size.scalars);
        let role = client_state.role;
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
        let client_state = &mut self.clients[entry.client];
        if let Some(subscription) = &mut client_state.subscription {
            subscription
                .accumulation_agents
                .retain(|other_agent| *other_agent != agent);
        }
        client_state.accumulating.subtract(&entry.size.scalars);
        let role = client_state.role;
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
        let mut unmatched_tasks: Vec<(&SharedTaskSize, usize)> =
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
            let mut vacancies = unmatched_tasks.iter_mut();
            match vacancies.find(|(task_size, n)| *n > 0 && size == Some(*task_size)) {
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
        let candidate = self.candidate(now, AllocationPhase::FairShare, agent, entry.client);
        let fits = candidate.is_some_and(|candidate| {
            self.eligible_resources(&candidate, &mut QuotaCut::default())
                .is_ok()
        });
        // No review is needed: the accumulation stays, so that its client gets the grant.
        if fits {
            let current_free = InternedBundle::clone(free);
            if let Some(entry) = self.accumulations.by_agent.get_mut(&agent) {
                entry.free_when_decided = current_free;
            }
            return false;
        }
        let agents = self.clients[entry.client]
            .subscription
            .as_ref()
            .map(|subscription| &subscription.accumulation_agents);
        let mut others = agents.into_iter().flatten();
        let index = others.by_ref().take_while(|index| **index != agent).count();
        let mut newer_total = ScalarSums::default();
        for other in others {
            if let Some(size) = self.accumulation_size(*other) {
                newer_total.add(&size.scalars);
            }
        }
        let entry = self.remove_accumulation(agent);
        self.accumulations.under_review = entry.map(|entry| AccumulationUnderReview {
            agent,
            entry,
            index,
            newer_total,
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
        let client_state = &self.clients[client];
        let waits = client_state.sort_key.is_some()
            && client_state
                .subscription
                .as_ref()
                .is_some_and(|subscription| subscription.may_wait());
        let accumulations = &mut self.accumulations;
        accumulations.waiting.grow(client as usize + 1);
        if accumulations.waiting.contains(client as usize) != waits {
            accumulations.waiting.set(client as usize, waits);
            accumulations.n_waiting = if waits {
                accumulations.n_waiting + 1
            } else {
                accumulations.n_waiting - 1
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
        let accumulations = &self.accumulations;
        let entry = match &accumulations.under_review {
            Some(reviewed) if reviewed.agent == agent => Some(&reviewed.entry),
            _ => accumulations.by_agent.get(&agent),
        };
        let entry = entry.filter(|entry| entry.client == client);
        entry.map(|entry| &entry.size)
    }

    /// The total of the client's accumulations that are newer than the one under review. They must
    /// not count against the client in that review.
    pub(crate) fn accumulating_after_reviewed(&self, client: SlabSlot) -> Option<&ScalarSums> {
        let reviewed = self.accumulations.under_review.as_ref();
        let reviewed = reviewed.filter(|reviewed| reviewed.entry.client == client);
        reviewed.map(|reviewed| &reviewed.newer_total)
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
        let mut accumulations: Vec<AccumulationProgress> = agents
            .filter_map(|agent| self.accumulation_on(*agent))
            .collect();
        accumulations.sort_by(|a, b| a.accumulation.agent.cmp(&b.accumulation.agent));
        accumulations
    }

    /// The accumulation on an agent, if any.
    pub(crate) fn accumulation_on(&self, agent: SlabSlot) -> Option<AccumulationProgress> {
        let entry = self.accumulations.by_agent.get(&agent)?;
        let client_state = &self.clients[entry.client];
        let candidate =
            self.candidate(entry.since, AllocationPhase::FairShare, agent, entry.client)?;
        let free = self.accumulable_part(&candidate, &candidate.agent.free.resources);
        let gathered_amounts = entry.size.amounts.iter().map(|(name, amount)| {
            let free = fixed(divisible_amount(&free, name));
            (name.clone(), free.min(*amount))
        });
        Some(AccumulationProgress {
            gathered: gathered_amounts.collect(),
            since: entry.since,
            accumulation: Accumulation {
                agent: self.agents[agent].id.clone(),
                framework: self.frameworks[client_state.framework].id.clone(),
                role: self.role_of(entry.client)?.clone(),
                bundle: entry.size.amounts.clone(),
                until: entry.until,
            },
        })
    }
}
