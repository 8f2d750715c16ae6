//! One pool: its definition, its machines, its provider's health, and its recent decisions.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use allotment_framework_sdk::proto::attributes::Attributes;
use allotment_framework_sdk::proto::pools::{ENDS_AT, EPHEMERAL, MACHINE, POOL, SUBMIT_HOST};
use allotment_framework_sdk::proto::{allot, convert, mesos};
use allotment_framework_sdk::types::ExponentialBackoff;
use allotment_framework_sdk::{Fixed, ResourceName, Resources, Timestamp};
use serde::{Deserialize, Serialize};

use super::ids::{PoolOwnerId, ProviderMachineId};
use super::machine::{PoolMachine, PoolMachinePhase};
use super::spec::PoolSpec;
use super::view::{DemandView, PoolEvent};

const RETRY: ExponentialBackoff =
    ExponentialBackoff::new(Duration::from_secs(2), Duration::from_secs(300));
const EVENTS_MAX: usize = 20;
/// The disk of a model whose pool declares none, until an agent has shown its own: 1 TiB.
const ASSUMED_DISK_MIB: u64 = 1 << 20;
/// The most time from an agent's start to its first task that a lifetime must allow for.
const STARTUP_MAX: Duration = Duration::from_secs(30);

/// How a pool is removed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Removal {
    /// Each agent is stopped when it is empty.
    #[default]
    Graceful,
    /// All machines are stopped now.
    Force,
    /// The provider is not asked.
    Forget,
}

/// The facts that the pool's agents report about themselves.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LearnedAgentFacts {
    /// The `allot.*` attributes.
    pub(super) attributes: BTreeMap<String, String>,
    pub(super) disk_mib: Option<u64>,
    /// The site may allow less than the pool's own lifetime.
    pub(super) lifetime_secs: Option<u64>,
}

/// The durable part of a pool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PoolRecord {
    pub(super) spec: PoolSpec,
    /// The start of its machines' names.
    pub(super) owner: PoolOwnerId,
    /// How many machines it has requested. Their numbers start at 1 and are never reused.
    pub(super) n_requested: u64,
    /// Grows when a new definition changes the agents.
    pub(super) generation: u32,
    pub(super) removal: Option<Removal>,
    /// `None` until an agent of this generation has registered.
    pub(super) learned: Option<LearnedAgentFacts>,
}

/// Failures in a row, with exponential backoff.
#[derive(Debug, Default)]
pub(super) struct PoolBackoff {
    pub(super) n_failures: u32,
    pub(super) until: Timestamp,
    pub(super) error: Option<String>,
}

impl PoolBackoff {
    pub(super) fn fail(&mut self, now: Timestamp, error: &str) {
        self.error = Some(error.to_owned());
        // Requests that were made together fail together.
        if now >= self.until {
            self.until = now + RETRY.delay(self.n_failures);
            self.n_failures += 1;
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct PoolListingState {
    /// When the running `list` began.
    pub(super) began: Option<Timestamp>,
    /// When the last one ended. Zero asks for another at once.
    pub(super) ended: Timestamp,
    /// The earliest time for the next one that the option `poll-interval` allows.
    pub(super) allowed_at: Timestamp,
    pub(super) backoff: PoolBackoff,
    /// The last one succeeded and was empty.
    pub(super) is_empty: bool,
    /// The provider ids of unknown machines for which `stop` is running.
    pub(super) orphans: Vec<ProviderMachineId>,
}

#[derive(Debug, Default)]
pub(super) struct AgentPool {
    pub(super) name: String,
    pub(super) record: PoolRecord,
    pub(super) is_dirty: bool,
    pub(super) machines: BTreeMap<u64, PoolMachine>,
    /// The backoff for starting machines.
    pub(super) backoff: PoolBackoff,
    pub(super) listing: PoolListingState,
    pub(super) events: VecDeque<PoolEvent>,
    /// Its latest decision about each waiting entry.
    pub(super) demand: Vec<DemandView>,
    pub(super) n_failed: u64,
    /// Until then, the demand may have been judged by an earlier model.
    pub(super) model_known_at: Timestamp,
}

impl AgentPool {
    pub(super) const fn spec(&self) -> &PoolSpec {
        &self.record.spec
    }

    pub(super) fn machine_name(&self, number: u64) -> String {
        format!("{}-{number}", self.record.owner)
    }

    /// The number in a machine's name, if the name is of this pool.
    pub(super) fn number_of(&self, name: &str) -> Option<u64> {
        let number = name.strip_prefix(&self.record.owner.0)?.strip_prefix('-')?;
        number
            .parse()
            .ok()
            .filter(|it: &u64| it.to_string() == number)
    }

    pub(super) fn count(&self, selects: impl Fn(&PoolMachine) -> bool) -> u32 {
        let selected = self.machines.values().filter(|machine| selects(machine));
        u32::try_from(selected.count()).unwrap_or(u32::MAX)
    }

    pub(super) fn log(&mut self, now: Timestamp, text: String) {
        tracing::info!(pool = self.name, "{text}");
        if self.events.len() == EVENTS_MAX {
            self.events.pop_front();
        }
        let time = now.as_secs_f64();
        self.events.push_back(PoolEvent { time, text });
    }

    /// Moves a machine to a later phase, and records why.
    pub(super) fn advance(
        &mut self,
        now: Timestamp,
        number: u64,
        phase: PoolMachinePhase,
        cause: &str,
    ) {
        let Some(machine) = self
            .machines
            .get_mut(&number)
            .filter(|it| it.phase() < phase)
        else {
            return;
        };
        machine.enter(now, phase, cause);
        if phase >= PoolMachinePhase::Running {
            let name = self.machine_name(number);
            self.log(now, format!("{name} is {}: {cause}", phase.as_str()));
        }
    }

    /// Stops a machine. Unless its agent has worked, that is a failure, and the pool backs off.
    pub(super) fn lose(&mut self, now: Timestamp, number: u64, cause: &str) {
        let machine = self.machines.get(&number);
        if machine.is_some_and(|it| it.phase() <= PoolMachinePhase::Running && !it.is_proven) {
            tracing::warn!(pool = self.name, number, cause, "a machine failed");
            self.backoff.fail(now, cause);
            self.n_failed += 1;
        }
        self.advance(now, number, PoolMachinePhase::Stopping, cause);
    }

    /// Records what an agent of the current generation reports.
    pub(super) fn learn(&mut self, agent: &allot::PoolAgent) {
        let mut learned = self.record.learned.clone().unwrap_or_default();
        if !agent.attributes.is_empty() {
            learned.attributes = built_in(&agent.attributes);
        }
        if agent.tasks == 0 && learned.disk_mib.is_none() {
            let unused = convert::resources_from_wire(&agent.unused).unwrap_or_default();
            learned.disk_mib = Some(unused.disk().whole());
        }
        self.is_dirty |= self.record.learned.as_ref() != Some(&learned);
        self.record.learned = Some(learned);
    }

    /// Records the lifetime of an agent that has just registered.
    pub(super) fn learn_lifetime(&mut self, agent: &allot::PoolAgent) {
        let seen = agent
            .remaining_seconds
            .map(|it| Duration::from_secs_f64(it).as_secs());
        // Every change of the model makes all frameworks evaluate their constraints again.
        let is_close = |(seen, known): (u64, u64)| (known..=known + known / 20).contains(&seen);
        if let Some(learned) = &mut self.record.learned
            && learned.lifetime_secs != seen
            && !seen.zip(learned.lifetime_secs).is_some_and(is_close)
        {
            (learned.lifetime_secs, self.is_dirty) = (seen, true);
        }
    }

    /// The resources of a new agent.
    pub(super) fn resources(&self) -> Resources {
        let declared: Resources = self.spec().resources_in(0).parse().unwrap_or_default();
        if self.spec().declares(&ResourceName::DISK) {
            return declared;
        }
        let learned = self.record.learned.as_ref().and_then(|it| it.disk_mib);
        declared.with_scalar(
            ResourceName::DISK,
            Fixed::units(learned.unwrap_or(ASSUMED_DISK_MIB)),
        )
    }

    /// The longest task that a new agent takes.
    pub(super) fn usable_lifetime(&self) -> Option<Duration> {
        let learned = self.record.learned.as_ref().and_then(|it| it.lifetime_secs);
        let shortest = self.spec().lifetime_secs.into_iter().chain(learned).min();
        let lifetime = Duration::from_secs(shortest?);
        Some(lifetime - (lifetime / 10).min(STARTUP_MAX))
    }

    /// A new agent as frameworks should see it. `assumed` stands in for what is not learned yet.
    pub(super) fn model(&self, assumed: &[mesos::Attribute]) -> allot::PoolModel {
        let spec = self.spec();
        let mut attributes: Attributes = spec.attributes.parse().unwrap_or_default();
        let learned = self.record.learned.as_ref().map(|it| it.attributes.clone());
        let learned = learned.filter(|it| !it.is_empty());
        let mut assumed = built_in(assumed);
        assumed.retain(|name, _| name != SUBMIT_HOST || spec.provider == "slurm");
        for (name, text) in &learned.unwrap_or(assumed) {
            attributes.push_text(name, text);
        }
        attributes.push_text(EPHEMERAL, "true");
        attributes.push_text(POOL, &self.name);
        let domain = spec.domain.as_ref().and_then(|it| it.parse().ok());
        allot::PoolModel {
            name: self.name.clone(),
            resources: convert::resources_to_wire(&self.resources(), None),
            attributes: attributes.to_wire(),
            roles: spec.roles.clone(),
            lifetime_seconds: self.usable_lifetime().map(|time| time.as_secs_f64()),
            domain: domain.as_ref().map(convert::domain_to_wire),
        }
    }
}

/// The attributes that an agent adds by itself, and that all agents of a pool share.
fn built_in(attributes: &[mesos::Attribute]) -> BTreeMap<String, String> {
    let individual = [POOL, MACHINE, ENDS_AT, EPHEMERAL];
    let is_shared = |name: &str| name.starts_with("allot.") && !individual.contains(&name);
    let shared = attributes.iter().filter(|it| is_shared(&it.name));
    shared
        .filter_map(|it| Some((it.name.clone(), it.text.as_ref()?.value.clone())))
        .collect()
}
