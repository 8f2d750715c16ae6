//! Applies the master's view to the machines, and builds the requests to the master.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_framework_sdk::Timestamp;
use allotment_framework_sdk::proto::allot;
use allotment_framework_sdk::types::Random;

use super::PoolsCore;
use super::error::ProvisioningCallError;
use super::machine::{MachineRecord, PoolMachine, PoolMachinePhase};
use super::pool::{AgentPool, PoolBackoff, Removal};
use super::spec::ORPHAN_TIME;

/// An agent that stays for this long shows that the pool works.
const PROVEN_AFTER: Duration = Duration::from_secs(10);
/// A slow call is followed by a pause this many times as long, to spare the master of a large cluster.
const PACE: u32 = 5;
/// The time for a changed model to reach the frameworks, and for their verdicts to come back.
const MODEL_DELAY: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(1);

impl PoolsCore {
    pub(super) fn sync_request(&self) -> allot::SyncPoolsRequest {
        let open = self.pools.values().filter(|it| it.record.removal.is_none());
        let mut request = allot::SyncPoolsRequest {
            pools: open
                .map(|it| it.model(&self.settings.assumed_attributes))
                .collect(),
            notes: self.notes.clone(),
            ..allot::SyncPoolsRequest::default()
        };
        for machine in self.pools.values().flat_map(|pool| pool.machines.values()) {
            let Some(agent) = &machine.agent else {
                continue;
            };
            // Only the provider knows that a machine is gone, and with it its tasks.
            if machine.phase() == PoolMachinePhase::Stopping
                && machine.is_absent
                && !agent.connected
            {
                request.remove.push(agent.id.clone());
            } else if machine.phase() >= PoolMachinePhase::Retiring && agent.active {
                request.deactivate.push(agent.id.clone());
            } else if machine.is_expendable {
                request.deactivate_if_empty.push(agent.id.clone());
            }
        }
        request
    }

    pub(super) fn on_synced(
        &mut self,
        now: Timestamp,
        view: Result<allot::SyncPoolsResponse, ProvisioningCallError>,
    ) {
        let took = now.since(self.sync_began.take().unwrap_or(now));
        self.next_sync = now
            + (took * PACE)
                .min(PAUSE_MAX)
                .max(self.settings.poll_interval);
        let view = match view {
            Ok(view) => view,
            Err(error) => {
                self.next_sync = self.next_sync.max(now + Duration::from_secs(1));
                self.master_error = Some(error);
                return;
            }
        };
        (self.master_error, self.has_view) = (None, true);
        let is_recovering = view.recovering();
        self.masters = view.masters;
        let mut by_pool: BTreeMap<String, Vec<allot::PoolAgent>> = BTreeMap::new();
        for agent in view.agents {
            by_pool.entry(agent.pool.clone()).or_default().push(agent);
        }
        for pool in self.pools.values_mut() {
            let before = pool.record.learned.clone();
            pool.attach(now, by_pool.remove(&pool.name).unwrap_or_default());
            if pool.record.learned != before {
                pool.model_known_at = now + MODEL_DELAY;
            }
            for number in Vec::from_iter(pool.machines.keys().copied()) {
                pool.review(now, number);
            }
        }
        if !is_recovering {
            self.scale(now, &view.demand);
        }
    }
}

impl AgentPool {
    /// Gives each machine its agent.
    fn attach(&mut self, now: Timestamp, agents: Vec<allot::PoolAgent>) {
        self.machines.values_mut().for_each(|it| it.agent = None);
        for agent in agents {
            let Some(number) = self.number_of(&agent.machine) else {
                continue;
            };
            // It registered after it was given up, and may have tasks by now.
            let machine = self.machines.entry(number).or_insert_with(|| PoolMachine {
                record: MachineRecord {
                    phase: PoolMachinePhase::Retiring,
                    since_ms: now.as_millis(),
                    cause: "it registered after the pool had given it up".to_owned(),
                    ..MachineRecord::default()
                },
                is_dirty: true,
                ..PoolMachine::default()
            });
            // After a restart with a new id, the master has the old agent too.
            if machine.connected_agent().is_some() {
                continue;
            }
            // A short task can pass between two views, and a short idle time then ends the machine.
            let has_lasted = machine.age(now) >= PROVEN_AFTER
                || agent.idle_seconds >= self.record.spec.idle_secs as f64;
            let is_working = agent.connected
                && machine.phase() == PoolMachinePhase::Running
                && (agent.tasks > 0 || has_lasted);
            if is_working && !std::mem::replace(&mut machine.is_proven, true) {
                self.backoff = PoolBackoff::default();
            }
            let is_current = machine.record.generation == self.record.generation;
            let teaches = !agent.attributes.is_empty() || self.record.learned.is_none();
            let is_new = machine.phase() < PoolMachinePhase::Running;
            machine.agent = Some(agent.clone());
            if agent.connected && is_current && teaches {
                self.learn(&agent);
            }
            if agent.connected && is_current && is_new {
                self.learn_lifetime(&agent);
            }
            if agent.connected {
                self.advance(
                    now,
                    number,
                    PoolMachinePhase::Running,
                    "its agent has registered",
                );
            }
        }
    }

    /// Retires or stops a machine that has reached its end.
    fn review(&mut self, now: Timestamp, number: u64) {
        if let Some(cause) = self.failure(now, number) {
            self.lose(now, number, &cause);
        }
        if let Some(cause) = self.retirement(number) {
            let is_registered = self.machines[&number].phase() >= PoolMachinePhase::Running;
            let is_patient = is_registered && self.record.removal < Some(Removal::Force);
            let phase = if is_patient {
                PoolMachinePhase::Retiring
            } else {
                PoolMachinePhase::Stopping
            };
            self.advance(now, number, phase, cause);
        }
        let (machine, idle) = (&self.machines[&number], self.spec().idle_secs);
        let is_idle = |agent: &allot::PoolAgent| agent.idle_seconds >= idle as f64;
        if machine.is_drained() && machine.phase() == PoolMachinePhase::Retiring {
            let cause = machine.record.cause.clone();
            self.advance(now, number, PoolMachinePhase::Stopping, &cause);
        } else if machine.is_drained() && machine.agent.as_ref().is_some_and(is_idle) {
            self.advance(
                now,
                number,
                PoolMachinePhase::Stopping,
                &format!("it was idle for {idle} s"),
            );
        }
    }

    /// Why a machine is of no more use, whatever ran on it.
    fn failure(&mut self, now: Timestamp, number: u64) -> Option<String> {
        let spec = &self.record.spec;
        let machine = self.machines.get_mut(&number)?;
        let age = machine.age(now).as_secs();
        let reason = machine.reason.as_ref().map(|it| format!(" ({it})"));
        match (machine.phase(), &machine.agent) {
            (PoolMachinePhase::Queued, _) if age >= spec.queue_timeout_secs => Some(format!(
                "it was still queued after {age} s{}; check the pool's options and lifetime",
                reason.unwrap_or_default()
            )),
            (PoolMachinePhase::Booting, _) if age >= spec.start_timeout_secs => Some(format!(
                "its agent did not register within {age} s; check that it can reach the masters \
                 (--agent-master), or raise --start-timeout"
            )),
            (PoolMachinePhase::Running | PoolMachinePhase::Retiring, None) => {
                Some("its agent has left".to_owned())
            }
            (PoolMachinePhase::Running | PoolMachinePhase::Retiring, Some(agent)) => {
                let is_useless = agent.unreachable && agent.volumes == 0;
                let since = machine.useless_since.unwrap_or(now);
                machine.useless_since = is_useless.then_some(since);
                // A new leader does not know the tasks of an agent that has not come back.
                (is_useless && now.since(since) >= ORPHAN_TIME)
                    .then(|| "its agent is unreachable".to_owned())
            }
            _ => None,
        }
    }

    /// Why a machine should take no more tasks.
    fn retirement(&self, number: u64) -> Option<&'static str> {
        let machine = self.machines.get(&number)?;
        let remaining = machine.agent.as_ref().and_then(|it| it.remaining_seconds);
        // Machines that started together retire at different times: with 5 to 10 % left.
        let percent = 5 + Random::new(number).below(6);
        let closing = self
            .usable_lifetime()
            .map(|it| it.as_secs_f64() * percent as f64 / 100.0);
        if self.record.removal.is_some() {
            Some("the pool is being removed")
        } else if machine.record.generation != self.record.generation {
            Some("the pool's definition has changed")
        } else if remaining
            .zip(closing)
            .is_some_and(|(left, closing)| left < closing)
        {
            Some("its lifetime is about to end")
        } else if self.is_surplus(number) {
            Some("the pool's maximum was lowered")
        } else {
            None
        }
    }

    /// Whether the older machines already make up the maximum.
    fn is_surplus(&self, number: u64) -> bool {
        let max = self.spec().max as usize;
        let older = self.machines.range(..number);
        self.machines.len() > max && older.filter(|(_, it)| it.is_capacity()).count() >= max
    }
}
