//! A provider whose machines wait in a queue, boot, and then run the agent that they were given.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_pools::core::{ProviderCallError, ProviderMachineId, ProviderTarget};
use allotment_proto::pools::{EPHEMERAL, MACHINE, POOL};
use allotment_providers::contract::{
    ListedMachine, ListedMachineState, ProviderMachine, ProviderVerb,
};

use crate::contention::cluster::ContentionCluster;

/// How the provider treats one pool.
#[derive(Debug, Clone, Default)]
pub(super) struct SimProviderBehaviour {
    pub(super) queue_seconds: f64,
    pub(super) boot_seconds: f64,
    pub(super) rejects_starts: bool,
    /// `start` creates the machine and still reports a failure.
    pub(super) loses_responses: bool,
    /// `start` creates two machines.
    pub(super) duplicates: bool,
    pub(super) fails_listings: bool,
    pub(super) fails_stops: bool,
    pub(super) hostname: Option<&'static str>,
    /// The site's own limit, in place of the pool's lifetime.
    pub(super) lifetime_secs: Option<u64>,
}

/// A machine at the provider. Times are in seconds.
#[derive(Debug)]
pub(super) struct SimProviderInstance {
    pub(super) pool: String,
    pub(super) machine: ProviderMachine,
    pub(super) requested: f64,
    /// When its agent started, and that agent's index.
    pub(super) agent: Option<(f64, usize)>,
    pub(super) ended: Option<f64>,
}

/// The simulated provider. An instance's ID is its index.
#[derive(Debug, Default)]
pub(super) struct SimProvider {
    pub(super) behaviours: BTreeMap<String, SimProviderBehaviour>,
    pub(super) instances: Vec<SimProviderInstance>,
    /// The time, the pool and the machine's name of each `start`.
    pub(super) starts: Vec<(f64, String, String)>,
}

impl SimProvider {
    pub(super) fn start(
        &mut self,
        now: f64,
        target: &ProviderTarget,
        machine: &ProviderMachine,
    ) -> Result<ProviderMachineId, ProviderCallError> {
        assert!(
            self.starts.iter().all(|(.., name)| *name != machine.name),
            "{} again",
            machine.name
        );
        self.starts
            .push((now, target.pool.clone(), machine.name.clone()));
        let behaviour = &self.behaviours[&target.pool];
        if behaviour.rejects_starts {
            return Err(failed(ProviderVerb::Start, "out of capacity"));
        }
        for _ in 0..=usize::from(behaviour.duplicates) {
            self.instances.push(SimProviderInstance {
                pool: target.pool.clone(),
                machine: machine.clone(),
                requested: now,
                agent: None,
                ended: None,
            });
        }
        match behaviour.loses_responses {
            true => Err(failed(ProviderVerb::Start, "timed out")),
            false => Ok(ProviderMachineId((self.instances.len() - 1).to_string())),
        }
    }

    pub(super) fn list(
        &self,
        now: f64,
        target: &ProviderTarget,
    ) -> Result<Vec<ListedMachine>, ProviderCallError> {
        let behaviour = &self.behaviours[&target.pool];
        if behaviour.fails_listings {
            return Err(failed(ProviderVerb::List, "rate limit exceeded"));
        }
        let listed = self.alive(&target.pool).map(|(id, instance)| {
            let is_queued = now < instance.requested + behaviour.queue_seconds;
            ListedMachine {
                id: id.to_string(),
                name: instance.machine.name.clone(),
                state: if is_queued {
                    ListedMachineState::Queued
                } else {
                    ListedMachineState::Running
                },
                reason: is_queued.then(|| "Priority".to_owned()),
            }
        });
        Ok(listed.collect())
    }

    pub(super) fn stop(
        &mut self,
        cluster: &mut ContentionCluster,
        target: &ProviderTarget,
        id: &str,
    ) -> Result<(), ProviderCallError> {
        if self.behaviours[&target.pool].fails_stops {
            return Err(failed(ProviderVerb::Stop, "internal error"));
        }
        self.end(cluster, id.parse().unwrap(), true);
        Ok(())
    }

    pub(super) fn end(&mut self, cluster: &mut ContentionCluster, id: usize, is_clean: bool) {
        let instance = &mut self.instances[id];
        if instance.ended.is_none() {
            instance.ended = Some(cluster.now());
            if let Some((_, agent)) = instance.agent {
                cluster.stop_agent(agent, is_clean);
            }
        }
    }

    /// The instances that exist in the pools whose names begin with `pool`.
    pub(super) fn alive<'a>(
        &'a self,
        pool: &'a str,
    ) -> impl Iterator<Item = (usize, &'a SimProviderInstance)> {
        let all = self.instances.iter().enumerate();
        all.filter(move |(_, it)| it.ended.is_none() && it.pool.starts_with(pool))
    }

    /// Starts the agents of machines that have booted, and ends those whose lifetime has expired.
    pub(super) fn tick(&mut self, cluster: &mut ContentionCluster) {
        let now = cluster.now();
        for id in Vec::from_iter(self.alive("").map(|(id, _)| id)) {
            let instance = &mut self.instances[id];
            let (behaviour, machine) = (&self.behaviours[&instance.pool], &instance.machine);
            let lifetime = behaviour
                .lifetime_secs
                .or(machine.lifetime_secs)
                .map(|secs| secs as f64);
            if let Some((started, _)) = instance.agent {
                if lifetime.is_some_and(|lifetime| now >= started + lifetime) {
                    self.end(cluster, id, true);
                }
            } else if now >= instance.requested + behaviour.queue_seconds + behaviour.boot_seconds {
                let flag = |name| {
                    let mut arguments = machine.arguments.iter();
                    arguments
                        .find_map(|it| it.strip_prefix(name))
                        .unwrap_or_default()
                };
                let labels = [
                    (EPHEMERAL, "true"),
                    (POOL, &instance.pool),
                    (MACHINE, &machine.name),
                ];
                let total = format!("{};disk:10000", flag("--resources="))
                    .parse()
                    .unwrap();
                let end = lifetime.map(|secs| cluster.timestamp() + Duration::from_secs_f64(secs));
                let agent = cluster.start_agent(total, |spec| {
                    let mut spec = spec
                        .registering_as(behaviour.hostname.unwrap_or(&machine.name))
                        .attributes(flag("--attributes="));
                    for (name, value) in labels {
                        spec = spec.attributes(&format!("{name}:{value}"));
                    }
                    match end {
                        Some(end) => spec.expiring_at(end),
                        None => spec,
                    }
                });
                instance.agent = Some((now, agent));
            }
        }
    }
}

fn failed(verb: ProviderVerb, message: &str) -> ProviderCallError {
    ProviderCallError::CommandFailed {
        provider: "simulated".to_owned(),
        verb,
        message: message.to_owned(),
    }
}
