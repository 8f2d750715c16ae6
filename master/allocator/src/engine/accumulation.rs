//! Accumulations: resources freed on one agent are set aside for a client until its task fits.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_types::Timestamp;
use fixedbitset::FixedBitSet;

use super::books::Books;
use super::bundle::Bundle;
use super::eligible::{Cut, Phase, measure};
use super::sizes::Size;
use super::slab::Slot;
use super::sums::{Sums, fixed};
use crate::{Accumulation, Kept};

/// An accumulation on one agent.
#[derive(Debug)]
struct Entry {
    client: Slot,
    size: Size,
    /// The agent's free resources when this was last decided. It is reviewed once more is free.
    seen: Bundle,
    since: Timestamp,
    until: Timestamp,
}

/// An accumulation that is temporarily lifted while it is under review.
#[derive(Debug)]
struct Reviewed {
    agent: Slot,
    entry: Entry,
    /// Its index among its client's accumulations. `later` is the total size of those after it.
    at: usize,
    later: Sums,
}

/// The current accumulations, and the clients that may need one.
#[derive(Debug, Default)]
pub(crate) struct Accumulations {
    by_agent: BTreeMap<Slot, Entry>,
    ends: BTreeSet<(Timestamp, Slot)>,
    by_role: BTreeMap<Slot, u32>,
    /// The active clients whose tasks may need more than is freed at one time.
    waiting: FixedBitSet,
    n_waiting: usize,
    /// Agents whose accumulation ended in this round.
    pub(crate) ended: Vec<Slot>,
    reviewed: Option<Reviewed>,
}

impl Accumulations {
    /// The agents that have an accumulation.
    pub(crate) fn agents(&self) -> impl Iterator<Item = Slot> + '_ {
        self.by_agent.keys().copied()
    }

    pub(crate) const fn n_waiting(&self) -> usize {
        self.n_waiting
    }

    pub(crate) fn waiting(&self) -> impl Iterator<Item = Slot> + '_ {
        self.waiting.ones().map(super::news::slot)
    }

    pub(crate) fn waits(&self, client: Slot) -> bool {
        self.waiting.contains(client as usize)
    }

    /// The number of accumulations for clients of a role.
    pub(crate) fn of_role(&self, role: Slot) -> u32 {
        self.by_role.get(&role).copied().unwrap_or(0)
    }

    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        self.ends.first().map(|(at, _)| *at)
    }
}

/// Starting and ending accumulations.
impl Books {
    /// Whether the settings allow accumulations.
    pub(crate) const fn keeps_any(&self) -> bool {
        self.settings.kept_percent > 0 && self.settings.holes_per_role > 0
    }

    pub(crate) fn keep_accumulation(
        &mut self,
        now: Timestamp,
        client: Slot,
        agent: Slot,
        size: Size,
    ) {
        let before = self.accumulations.reviewed.take();
        let before = before.filter(|r| (r.agent, r.entry.client) == (agent, client));
        let entry = Entry {
            client,
            size,
            seen: Bundle::clone(&self.agents[agent].free),
            since: before.as_ref().map_or(now, |reviewed| reviewed.entry.since),
            until: now + self.settings.hole_timeout,
        };
        self.enter(agent, entry, before.map(|reviewed| reviewed.at));
    }

    /// Inserts an accumulation at index `at` among its client's, or last if `None`.
    fn enter(&mut self, agent: Slot, entry: Entry, at: Option<usize>) {
        let size = &entry.size;
        let state = &mut self.clients[entry.client];
        if let Some(wants) = &mut state.wants {
            let at = at.unwrap_or(wants.kept.len()).min(wants.kept.len());
            wants.kept.insert(at, agent);
        }
        state.promised.add(&size.scalars);
        let role = state.role;
        self.roles.promise(role, &size.scalars, true);
        *self.accumulations.by_role.entry(role).or_default() += 1;
        self.accumulations.ends.insert((entry.until, agent));
        self.agents[agent].accumulation = Some(entry.client);
        self.accumulations.by_agent.insert(agent, entry);
        self.note_kept_from_guarantees(agent);
    }

    /// Marks an agent with an accumulation for re-examination, because an unsatisfied guarantee
    /// takes precedence over the accumulation.
    pub(crate) fn note_kept_from_guarantees(&mut self, agent: Slot) {
        let kept = self.roles.n_guaranteed > 0 && self.agents[agent].accumulation.is_some();
        self.news.bound.grow(agent as usize + 1);
        self.news.bound.set(agent as usize, kept);
    }

    fn forget_accumulation(&mut self, agent: Slot) -> Option<Entry> {
        let entry = self.accumulations.by_agent.remove(&agent)?;
        self.accumulations.ends.remove(&(entry.until, agent));
        let state = &mut self.clients[entry.client];
        if let Some(wants) = &mut state.wants {
            wants.kept.retain(|at| *at != agent);
        }
        state.promised.subtract(&entry.size.scalars);
        let role = state.role;
        self.roles.promise(role, &entry.size.scalars, false);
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
    pub(crate) fn end_accumulation(&mut self, agent: Slot) {
        if self.forget_accumulation(agent).is_some() {
            self.accumulations.ended.push(agent);
            self.more_is_free(agent);
        }
    }

    pub(crate) fn end_accumulations_of(&mut self, client: Slot) {
        let wants = self.clients[client].wants.as_mut();
        let kept = wants.map(|wants| std::mem::take(&mut wants.kept));
        for agent in kept.unwrap_or_default() {
            self.end_accumulation(agent);
        }
    }

    /// Ends the accumulations that exceed the client's reported number of tasks, newest first.
    pub(crate) fn end_surplus(&mut self, client: Slot) {
        let Some(wants) = &self.clients[client].wants else {
            return;
        };
        if wants.kept.is_empty() {
            return;
        }
        let mut left: Vec<(&Size, usize)> = match (&wants.demand, &wants.pending) {
            (Some(asked), _) if asked.demand.hole => vec![(&asked.size, asked.left as usize)],
            (Some(_), _) => Vec::new(),
            (None, Some(pending)) => pending.iter().map(|(s, n)| (s, *n as usize)).collect(),
            (None, None) => return,
        };
        let mut surplus = wants.kept.clone();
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
    pub(crate) fn end_accumulations(&mut self, now: Timestamp) {
        while let Some((until, agent)) = self.accumulations.ends.first().copied()
            && until <= now
        {
            self.end_accumulation(agent);
            let (paused, in_vain) = &mut self.agents[agent].paused;
            *paused = until + growing(self.settings.hole_timeout, *in_vain);
            *in_vain += 1;
        }
    }

    /// Opens an agent's accumulation to other clients if more was freed there since the last
    /// decision and its client's task still cannot be granted.
    ///
    /// Returns whether it did. [`Self::end_review`] must follow.
    pub(crate) fn begin_review(&mut self, now: Timestamp, agent: Slot) -> bool {
        let Some(entry) = self.accumulations.by_agent.get(&agent) else {
            return false;
        };
        let free = &self.agents[agent].free;
        if entry.seen.contains(&free.resources) {
            return false;
        }
        let case = self.case(now, Phase::FairShare, agent, entry.client);
        let fits = case.is_some_and(|case| self.judge(&case, &mut Cut::default()).is_ok());
        if fits {
            let seen = Bundle::clone(free);
            if let Some(entry) = self.accumulations.by_agent.get_mut(&agent) {
                entry.seen = seen;
            }
            return false;
        }
        let kept = self.clients[entry.client].wants.as_ref().map(|w| &w.kept);
        let mut others = kept.into_iter().flatten();
        let at = others.by_ref().take_while(|at| **at != agent).count();
        let mut later = Sums::default();
        for other in others {
            if let Some(size) = self.accumulation_size(*other) {
                later.add(&size.scalars);
            }
        }
        let entry = self.forget_accumulation(agent);
        self.accumulations.reviewed = entry.map(|entry| Reviewed {
            agent,
            entry,
            at,
            later,
        });
        true
    }

    /// Drops the accumulation under review, because another client got the resources.
    pub(crate) fn lose_reviewed(&mut self) {
        self.accumulations.reviewed = None;
    }

    /// Restores the accumulation under review if no other client took the resources. `decided` is
    /// false if the agent's evaluation is not finished.
    pub(crate) fn end_review(&mut self, now: Timestamp, decided: bool) {
        if let Some(reviewed) = self.accumulations.reviewed.take() {
            let Reviewed {
                agent, entry, at, ..
            } = reviewed;
            let (seen, until) = if decided {
                let free = Bundle::clone(&self.agents[agent].free);
                (free, now + self.settings.hole_timeout)
            } else {
                (Bundle::clone(&entry.seen), entry.until)
            };
            self.enter(
                agent,
                Entry {
                    seen,
                    until,
                    ..entry
                },
                Some(at),
            );
        }
    }

    /// Updates the client's membership in the set of waiting clients.
    pub(crate) fn list_waiting(&mut self, client: Slot) {
        let state = &self.clients[client];
        let waits = state.place.is_some() && state.wants.as_ref().is_some_and(|w| w.may_wait());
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
pub(crate) fn growing(time: Duration, in_vain: u32) -> Duration {
    time.saturating_mul(1_u32.checked_shl(in_vain).unwrap_or(u32::MAX))
}

/// Queries about accumulations.
impl Books {
    /// What must fit on the agent before this client is granted anything there.
    pub(crate) fn size_kept_for(&self, agent: Slot, client: Slot) -> Option<&Size> {
        let list = &self.accumulations;
        let entry = match &list.reviewed {
            Some(reviewed) if reviewed.agent == agent => Some(&reviewed.entry),
            _ => list.by_agent.get(&agent),
        };
        let entry = entry.filter(|entry| entry.client == client);
        entry.map(|entry| &entry.size)
    }

    /// The total of the client's accumulations that are newer than the one under review. They must
    /// not count against the client in that review.
    pub(crate) fn promised_later(&self, client: Slot) -> Option<&Sums> {
        let reviewed = self.accumulations.reviewed.as_ref();
        let reviewed = reviewed.filter(|reviewed| reviewed.entry.client == client);
        reviewed.map(|reviewed| &reviewed.later)
    }

    pub(crate) const fn is_under_review(&self) -> bool {
        self.accumulations.reviewed.is_some()
    }

    /// What must fit on the agent before its accumulation is granted.
    pub(crate) fn accumulation_size(&self, agent: Slot) -> Option<&Size> {
        Some(&self.accumulations.by_agent.get(&agent)?.size)
    }

    /// The current accumulations, sorted by agent.
    pub(crate) fn kept_accumulations(&self) -> Vec<Kept> {
        let agents = self.accumulations.by_agent.keys();
        let mut kept: Vec<Kept> = agents.filter_map(|agent| self.kept_on(*agent)).collect();
        kept.sort_by(|a, b| a.accumulation.agent.cmp(&b.accumulation.agent));
        kept
    }

    /// The accumulation on an agent, if any.
    pub(crate) fn kept_on(&self, agent: Slot) -> Option<Kept> {
        let entry = self.accumulations.by_agent.get(&agent)?;
        let state = &self.clients[entry.client];
        let case = self.case(entry.since, Phase::FairShare, agent, entry.client)?;
        let free = self.kept_for_accumulation(&case, &case.agent.free.resources);
        let there = entry.size.amounts.iter().map(|(name, amount)| {
            let free = fixed(measure(&free, name));
            (name.clone(), free.min(*amount))
        });
        Some(Kept {
            gathered: there.collect(),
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
