//! Calls to a pool's provider, and their results.
//!
//! `start` is never repeated for a name. If its result is lost, a listing settles the question.
//! A failed listing settles nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_framework_sdk::Timestamp;
use allotment_providers::contract::{ListedMachine, ListedMachineState, poll_interval};

use super::machine::PoolMachinePhase;
use super::pool::{AgentPool, PoolBackoff, Removal};
use super::{PoolsEffect, ProviderCallError, ProviderMachineId, ProviderTarget};

/// How long a provider's command may run.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The most calls of `start`, and the most of `stop`, that run at once for one pool.
pub(super) const CALLS_MAX: u32 = 8;
/// Some clouds list a new machine only after a while.
const LISTING_DELAY: Duration = Duration::from_secs(15);
/// After this long, an unlisted request of the previous controller has probably failed.
const INTERRUPTED_AFTER: Duration = Duration::from_secs(5);
/// `stop` is repeated this often while the machine is still listed.
const STOP_RETRY_INTERVAL: Duration = Duration::from_secs(10);

impl AgentPool {
    pub(super) fn target(&self) -> ProviderTarget {
        ProviderTarget {
            pool: self.name.clone(),
            owner: self.record.owner.clone(),
            provider: self.spec().provider.clone(),
            options: self.spec().options.clone(),
        }
    }

    /// Shared schedulers dislike frequent queries, so the interval is short only during changes. It
    /// grows to a minute while requests wait at the site.
    fn listing_interval(&self) -> Duration {
        let changing = (self.machines.values()).filter(|it| {
            it.phase() == PoolMachinePhase::Stopping || it.connected_agent().is_none()
        });
        let waits = changing.map(|it| match it.phase() {
            PoolMachinePhase::Queued => it.age(self.listing.ended).as_secs(),
            _ => 0,
        });
        let waited = waits.chain(self.record.removal.map(|_| 0)).min();
        Duration::from_secs(match (waited, self.machines.is_empty()) {
            (Some(_), _) if self.spec().provider == "local" => 1,
            (Some(waited), _) => (waited / 10).clamp(5, 60),
            (None, false) => 30,
            (None, true) => 300,
        })
    }

    /// The provider has checked the option.
    fn poll_interval(&self) -> Duration {
        poll_interval(&self.spec().options).unwrap_or_default()
    }

    /// Starts the calls of `stop` and `list` that are due.
    pub(super) fn call_provider(&mut self, now: Timestamp, effects: &mut Vec<PoolsEffect>) {
        if self.record.removal == Some(Removal::Forget) {
            return;
        }
        let running = self.count(|it| it.is_busy && it.phase() == PoolMachinePhase::Stopping);
        let is_forced = self.record.removal == Some(Removal::Force);
        let due = self.machines.values_mut().filter(|it| {
            it.phase() == PoolMachinePhase::Stopping
                && it.record.id.is_some()
                && !it.is_busy
                // An agent can register after its machine was given up.
                && (is_forced || it.connected_agent().is_none() || it.is_drained())
                && now >= it.next_stop
                && !(it.was_stopped && it.is_absent)
        });
        let ids = due
            .take(CALLS_MAX.saturating_sub(running) as usize)
            .filter_map(|machine| {
                machine.is_busy = true;
                machine.record.id.clone()
            });
        for id in Vec::from_iter(ids) {
            let target = self.target();
            effects.push(PoolsEffect::Stop { target, id });
        }
        let next = (self.listing.ended + self.listing_interval()).max(self.listing.backoff.until);
        if self.listing.began.is_none() && now >= next.max(self.listing.allowed_at) {
            self.listing.began = Some(now);
            effects.push(PoolsEffect::List(self.target()));
        }
    }

    pub(super) fn on_started(
        &mut self,
        now: Timestamp,
        number: u64,
        id: Result<ProviderMachineId, ProviderCallError>,
    ) {
        let Some(machine) = self.machines.get_mut(&number) else {
            return;
        };
        machine.is_busy = false;
        match id {
            Ok(id) => {
                (machine.record.id, machine.is_dirty) = (Some(id), true);
                (machine.settled_at, machine.is_absent) = (now + LISTING_DELAY, false);
                let cause = machine.record.cause.clone();
                self.advance(now, number, PoolMachinePhase::Queued, &cause);
            }
            // The machine may exist all the same.
            Err(error) => {
                (machine.settled_at, machine.is_absent) = (now, false);
                self.listing.ended = Timestamp::ZERO;
                self.lose(now, number, &error.to_string());
            }
        }
    }

    pub(super) fn on_stopped(
        &mut self,
        now: Timestamp,
        id: &ProviderMachineId,
        result: Result<(), ProviderCallError>,
    ) {
        self.listing.orphans.retain(|orphan| orphan != id);
        let mut machines = self.machines.values_mut();
        let found = machines.find(|it| {
            it.is_busy
                && it.phase() == PoolMachinePhase::Stopping
                && it.record.id.as_ref() == Some(id)
        });
        if let Some(machine) = found {
            (machine.is_busy, machine.next_stop) = (
                false,
                now.max(self.listing.allowed_at) + STOP_RETRY_INTERVAL,
            );
            machine.reason = result.as_ref().err().map(ToString::to_string);
            if result.is_ok() && !std::mem::replace(&mut machine.was_stopped, true) {
                (machine.settled_at, machine.is_absent) = (now, false);
                self.listing.ended = Timestamp::ZERO;
            }
        }
        if let Err(error) = result {
            self.log(now, format!("cannot stop {id}: {error}"));
        }
    }

    pub(super) fn on_listed(
        &mut self,
        now: Timestamp,
        listed: Result<Vec<ListedMachine>, ProviderCallError>,
        effects: &mut Vec<PoolsEffect>,
    ) {
        let began = self.listing.began.take().unwrap_or(now);
        self.listing.ended = now;
        self.listing.allowed_at = now + self.poll_interval();
        let mut listed = match listed {
            Ok(listed) => listed,
            Err(error) => {
                self.listing.is_empty = false;
                return self.listing.backoff.fail(now, &error.to_string());
            }
        };
        // A provider that lists too much must not make us stop machines of others.
        listed.retain(|it| self.number_of(&it.name).is_some());
        self.listing.backoff = PoolBackoff::default();
        self.listing.is_empty = listed.is_empty() && self.machines.values().all(|it| !it.is_busy);
        let mut seen = BTreeSet::new();
        for entry in listed {
            let number = self.number_of(&entry.name).filter(|number| {
                let id = self.machines.get(number).map(|it| it.record.id.as_ref());
                id.is_some_and(|id| id.is_none_or(|id| id.0 == entry.id))
            });
            if let Some(number) = number {
                seen.insert(number);
                self.on_seen(now, number, entry);
            } else if self.listing.orphans.len() < CALLS_MAX as usize
                && !self.listing.orphans.iter().any(|id| id.0 == entry.id)
            {
                self.log(
                    now,
                    format!("stopping {} ({}), which is unknown", entry.name, entry.id),
                );
                let (target, id) = (self.target(), ProviderMachineId(entry.id));
                self.listing.orphans.push(id.clone());
                effects.push(PoolsEffect::Stop { target, id });
            }
        }
        let absent = self.machines.iter_mut().filter_map(|(number, machine)| {
            machine.is_absent =
                !seen.contains(number) && !machine.is_busy && began >= machine.settled_at;
            // An agent that responds is the better evidence.
            (machine.is_absent && machine.connected_agent().is_none()).then_some(*number)
        });
        for number in Vec::from_iter(absent) {
            self.lose(now, number, "the provider no longer lists it");
        }
        // Work must not wait for such a machine. It still counts until it can no longer appear.
        let interrupted = self.machines.iter().filter(|(_, it)| {
            it.phase() == PoolMachinePhase::Requested
                && !it.is_busy
                && it.age(began) >= INTERRUPTED_AFTER
        });
        for number in Vec::from_iter(interrupted.map(|(number, _)| *number)) {
            let cause = "the controller was restarted while it was being requested";
            self.advance(now, number, PoolMachinePhase::Stopping, cause);
        }
    }

    fn on_seen(&mut self, now: Timestamp, number: u64, entry: ListedMachine) {
        let Some(machine) = self.machines.get_mut(&number) else {
            return;
        };
        // The running `start` reports the id itself.
        if machine.record.id.is_none() && !machine.is_busy {
            (machine.record.id, machine.is_dirty) = (Some(ProviderMachineId(entry.id)), true);
        }
        machine.settled_at = machine.settled_at.min(now);
        machine.is_listed_queued = entry.state == ListedMachineState::Queued;
        if machine.phase() != PoolMachinePhase::Stopping {
            machine.reason.clone_from(&entry.reason);
        }
        let cause = machine.record.cause.clone();
        match entry.state {
            ListedMachineState::Queued => {
                self.advance(now, number, PoolMachinePhase::Queued, &cause)
            }
            ListedMachineState::Running => {
                self.advance(now, number, PoolMachinePhase::Booting, &cause)
            }
            ListedMachineState::Ended => {
                let reason = entry.reason.map(|it| format!(": {it}")).unwrap_or_default();
                self.lose(now, number, &format!("the machine has ended{reason}"));
            }
        }
    }
}
