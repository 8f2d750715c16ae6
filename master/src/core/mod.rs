//! The master as a state machine: inputs in, effects out, with no sockets, clock or randomness.
//!
//! - `dispatch`: routes each input; start reading there. [`io`]: inputs and effects. `output`:
//!   collects the output of one step. `timers`: scheduled deadlines. `event_history`: the latest
//!   cluster events.
//! - `agents`, `frameworks`, `offers`, `tasks`: the lifecycle of each.
//! - `demand`: waiting tasks, and reservation, backfill and preemption for them.
//! - [`network`]: the endpoint table, from which agents resolve names and balance load.
//! - `operator`: operator commands. `views`: operator queries and explanations.
//! - [`state`]: the whole state in pages, and its changes, for Mesos' operator API.
//! - [`registry`]: the durable state. `store`: the key-value store in it.
//! - [`accounting`]: allocated and used resource hours.
//! - `routing`: calls the components (`offers`, `demand`, `network`, `store`, `accounting`), which
//!   cannot see [`MasterCore`], and carries out their decisions. `tables`: their read-only input.
//! - `attempts`: finds the newest of several subscriptions or registrations.
//! - `check`: the invariants. `tally`: sums over agents. `text`: formatting for messages.
//! - `indexed_map`: the map of agents and tasks. `resource_cache`: parses equal resources once.
//!
//! The allocation module decides the offers; see [`allotment_allocator`].
//!
//! The *core* is this state machine, and the *edge* is the I/O code around it. A *step* processes
//! one input. A *round* is one run of the allocation module. A framework has *Mesos semantics* if
//! its subscription set `Call.mesos_semantics`, which selects Mesos' behaviour where the native API
//! differs.

pub mod accounting;
mod agents;
mod attempts;
mod check;
mod demand;
mod dispatch;
mod event_history;
mod frameworks;
mod indexed_map;
mod invariant_error;
pub mod io;
pub mod network;
mod offers;
mod operator;
mod output;
pub mod registry;
mod resource_cache;
mod routing;
pub mod state;
mod store;
mod tables;
mod tally;
mod tasks;
mod text;
mod timers;
mod views;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use allotment_allocator::Allocator;
use allotment_proto::internal::allot;
use allotment_proto::mesos;
use allotment_types::{AgentId, Effects, FrameworkId, Timestamp};
use bytes::Bytes;

use agents::agent::{AgentState, MasterAgent};
pub use agents::detection::DetectionConfig;
use agents::detection::FailureDetector;
pub(crate) use agents::detection::REREGISTRATIONS_PER_SEC;
use agents::gone::GoneAgents;
use agents::liveness;
use agents::register::AgentSession;
use demand::ClusterDemand;
pub(crate) use demand::KEPT_ROOM_NAMESPACE;
use frameworks::feedback::OperationFeedbackIndex;
use frameworks::framework::{FrameworkState, MasterFramework, ValidatedFrameworkInfo};
use indexed_map::IndexedMap;
pub use invariant_error::CoreInvariantError;
pub use io::{
    ConnId, CoreRequestId, MasterEffect, MasterInput, MasterReply, MasterRequest,
    MasterRequestError,
};
use network::MasterNetworkState;
pub use network::NetworkConfig;
use resource_cache::ResourceCache;

use offers::{OfferTiming, OfferTracker};
pub use operator::command::MesosOperatorCommand;
pub(crate) use operator::limits::NAMESPACE as LIMITS_NAMESPACE;
pub use operator::limits::StoredLimits;
use operator::machines::MachineMaintenanceSchedule;
use operator::maintenance;
use operator::recovery::AllocationRecoveryWait;
use operator::shares::RoleWeightsAndQuotas;
use output::{EventSubject, StepOutput};
use registry::{MasterRegistry, RegistryRecord};
use store::RegistryKvStore;
use tables::ClusterTables;
use tally::ScalarTotals;
use tasks::task;
use timers::{MasterTimer, MasterTimers};
pub(crate) use views::activity::ActivityCounts;
pub use views::metrics::{MasterCounters, MasterMetrics, NetworkMetrics};
pub use views::rows;

/// How long a new connection may take to subscribe or register.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);

/// How many removed frameworks are remembered with their tasks (Mesos: 50).
const COMPLETED_FRAMEWORKS_MAX: usize = 50;

/// How many ids of removed frameworks are barred from subscribing again.
const TOMBSTONES_MAX: usize = 1000;

/// The core's configuration; see [`crate::MasterConfig`] for the meaning of each setting.
#[derive(Debug, Clone, PartialEq)]
pub struct CoreConfig {
    /// The master's description, as sent to frameworks. Its `id` identifies this run of the master
    /// and prefixes every id that it assigns.
    pub info: mesos::MasterInfo,
    /// The time between two heartbeats to a framework.
    pub heartbeat_interval: Duration,
    /// The time between two pings to an agent.
    pub agent_ping_interval: Duration,
    /// How many unanswered pings end a session.
    pub agent_ping_misses: u32,
    /// How long an agent may be silent.
    pub agent_timeout: Duration,
    /// How suspect agents are handled.
    pub detection: DetectionConfig,
    /// How long an offer stays valid.
    pub offer_timeout: Duration,
    /// The minimum time between two rounds.
    pub allocation_coalesce: Duration,
    /// The maximum time between two rounds.
    pub allocation_interval: Duration,
    /// How long a role may stay below its guarantee before preemption starts. `None` disables
    /// preemption.
    pub preempt_after: Option<Duration>,
    /// Virtual IP ranges and the tunnel's port.
    pub network: NetworkConfig,
}

/// A removed framework, with the tasks it ran.
#[derive(Debug)]
struct CompletedFramework {
    id: FrameworkId,
    name: String,
    row: state::MasterFrameworkRow,
    ended: VecDeque<task::EndedTask>,
}

/// The master's state.
#[derive(Debug)]
pub struct MasterCore {
    config: CoreConfig,
    started_at: Timestamp,
    allocator: Box<dyn Allocator>,
    out: StepOutput,
    timers: MasterTimers,
    frameworks: BTreeMap<FrameworkId, MasterFramework>,
    /// Connections of frameworks; `None` until they subscribe.
    framework_conns: BTreeMap<ConnId, Option<FrameworkId>>,
    agents: IndexedMap<AgentId, MasterAgent>,
    /// Connections of agents; `None` until they register.
    agent_conns: BTreeMap<ConnId, Option<AgentSession>>,
    resource_cache: ResourceCache,
    /// Agents that operators removed.
    gone_agents: GoneAgents,
    failure_detector: FailureDetector,
    offers: OfferTracker,
    ahead: tasks::ahead::TasksAhead,
    operation_feedback: OperationFeedbackIndex,
    machines: MachineMaintenanceSchedule,
    network: MasterNetworkState,
    /// How many subscribers of the operator API want [`MasterEffect::Changed`].
    n_observers: usize,
    demand: ClusterDemand,
    shares: RoleWeightsAndQuotas,
    limits: allotment_proto::limits::UsageLimits,
    /// Set while offers are paused after a restart.
    recovery: Option<AllocationRecoveryWait>,
    store: RegistryKvStore,
    accounting: accounting::UsageAccounting,
    completed_frameworks: VecDeque<CompletedFramework>,
    /// The resource usage of recently ended tasks, oldest first.
    recent_runs: VecDeque<rows::TaskRunRecord>,
    /// Ids that may not subscribe again, oldest first.
    tombstones: VecDeque<FrameworkId>,
    barred_frameworks: BTreeSet<FrameworkId>,
    next_framework: u64,
    next_agent: u64,
}

impl MasterCore {
    /// Creates a master that starts at `now` and recovers its state from the registry.
    pub fn new(
        config: CoreConfig,
        now: Timestamp,
        mut registry: MasterRegistry,
        allocator: Box<dyn Allocator>,
    ) -> Self {
        let store = RegistryKvStore::new(
            std::mem::take(&mut registry.store),
            registry.store_version,
            now,
        );
        let mut core = Self {
            network: MasterNetworkState::new(
                &config.network,
                config.info.port,
                store.entries(network::NAMESPACE),
            ),
            offers: OfferTracker::new(
                &config.info.id,
                OfferTiming {
                    timeout: config.offer_timeout,
                    coalesce: config.allocation_coalesce,
                    interval: config.allocation_interval,
                },
            ),
            demand: ClusterDemand::new(registry.preemption.as_ref(), config.preempt_after),
            config,
            started_at: now,
            allocator,
            out: StepOutput::new(now),
            timers: MasterTimers::default(),
            ahead: BTreeMap::new(),
            frameworks: BTreeMap::new(),
            framework_conns: BTreeMap::new(),
            agents: IndexedMap::default(),
            resource_cache: ResourceCache::default(),
            agent_conns: BTreeMap::new(),
            gone_agents: GoneAgents::default(),
            failure_detector: FailureDetector::default(),
            operation_feedback: OperationFeedbackIndex::default(),
            machines: MachineMaintenanceSchedule::new(
                registry.machines.clone().unwrap_or_default(),
            ),
            n_observers: 0,
            shares: RoleWeightsAndQuotas::from_registry(&registry),
            limits: operator::limits::restore(&store),
            recovery: None,
            store,
            accounting: accounting::UsageAccounting::default(),
            completed_frameworks: VecDeque::new(),
            recent_runs: VecDeque::new(),
            tombstones: VecDeque::new(),
            barred_frameworks: BTreeSet::new(),
            next_framework: 0,
            next_agent: 0,
        };
        core.apply_shares();
        core.demand
            .restore_kept_rooms(now, core.store.entries(KEPT_ROOM_NAMESPACE));

        let mut removed = Vec::new();
        for (id, record) in registry.frameworks {
            match record.removed_at {
                Some(at) => removed.push((at, id)),
                None => core.recover_framework(id, record),
            }
        }
        removed.sort_unstable();
        for (_, id) in removed {
            core.barred_frameworks.insert(id.clone());
            core.tombstones.push_back(id);
        }
        for (id, record) in registry.agents {
            match record.gone_since {
                Some(since) => {
                    core.gone_agents
                        .add(id, Timestamp::from_nanos(since), record.is_banned())
                }
                None => core.recover_agent(id, record),
            }
        }
        for (id, record) in &registry.maintenance {
            core.recover_maintenance(id, record);
        }
        core.recover_network();
        core.pause_for_recovery();
        (core.demand).await_returns(ClusterTables::new(now, &core.agents, &core.frameworks));
        core.out.publish(
            "master-started",
            EventSubject::default(),
            format!(
                "master {} started; it recovered {} agents and {} frameworks from the registry",
                core.config.info.id,
                core.agents.len(),
                core.frameworks.len()
            ),
        );
        core
    }

    const fn tables(&self) -> ClusterTables<'_> {
        ClusterTables::new(self.out.now, &self.agents, &self.frameworks)
    }

    fn recover_framework(&mut self, id: FrameworkId, record: registry::FrameworkRecord) {
        // The record was valid when it was written. If it no longer is, the framework must
        // subscribe again.
        let Ok(checked) = ValidatedFrameworkInfo::new(&record.info) else {
            return;
        };
        let now = self.out.now;
        // If the clock was set back since, that must not extend the failover timeout.
        let since = record.disconnected_since.map_or(now, Timestamp::from_nanos);
        let since = since.min(now);
        // The master's own downtime does not count against the framework.
        let until =
            (since + checked.failover_timeout).max(now + self.framework_reconnect_timeout());
        let state = FrameworkState::Recovered { since, until };
        let mut framework = MasterFramework::new(id.clone(), record.info, checked, state);
        framework.registered = true;
        self.allocator.add_framework(&id, framework.spec());
        self.allocator.deactivate_framework(&id);
        self.timers.set(until, MasterTimer::Failover(id.clone()));
        self.frameworks.insert(id, framework);
    }

    fn recover_agent(&mut self, id: AgentId, record: registry::AgentRecord) {
        let now = self.out.now;
        let state = match record.unreachable_since {
            Some(since) => {
                let since = Timestamp::from_nanos(since).min(now);
                // Give frameworks time to return and ask about its tasks.
                let forget_at = (since + liveness::EMPTY_AGENT_RETENTION)
                    .max(now + self.framework_reconnect_timeout());
                self.timers
                    .set(forget_at, MasterTimer::ForgetAgent(id.clone()));
                AgentState::Unreachable { since }
            }
            None => {
                let until = now + self.config.agent_timeout;
                self.set_agent_timeout(&id, until);
                self.failure_detector.n_recovered += 1;
                self.review_agents_soon();
                AgentState::Recovering { since: now, until }
            }
        };
        let mut agent = MasterAgent::new(id.clone(), record.info, record.url, state);
        agent.version = record.version;
        agent.operations = record.operations;
        // So that its next registration is listed as a re-registration.
        agent.registered_at = Some(self.out.now);
        self.agents.insert(id.clone(), agent);
        self.recover_operations(&id);
    }

    fn recover_maintenance(&mut self, id: &AgentId, record: &registry::MaintenanceRecord) {
        if let Some(agent) = self.agents.get_mut(id) {
            agent.maintenance = maintenance::MaintenanceState::from_record(record);
            if let Some(at) = agent.maintenance.window_end() {
                self.timers
                    .set(at, MasterTimer::MaintenanceOver(id.clone()));
            }
            if let Some(at) = agent.maintenance.drain.deadline {
                self.timers.set(at, MasterTimer::DrainDeadline(id.clone()));
            }
        }
    }

    /// Processes one input.
    ///
    /// Allocation rounds and timers run only on [`MasterInput::Tick`]. Send one whenever
    /// [`Self::next_deadline`] is reached, at the latest after the inputs that were already queued.
    pub fn step(
        &mut self,
        now: Timestamp,
        input: MasterInput,
    ) -> Effects<RegistryRecord, MasterEffect> {
        self.step_buffered(now, input);
        self.take_effects()
    }

    /// Like [`Self::step`], but the effects of many steps collect until [`Self::take_effects`].
    pub(crate) fn step_buffered(&mut self, now: Timestamp, input: MasterInput) {
        self.out.now = self.out.now.max(now);
        self.offers.begin_step();
        self.on_input(input);
        self.apply_network_changes();
        if self.can_offer() {
            self.offers.end_step(self.out.now);
        }
    }

    pub(crate) fn take_effects(&mut self) -> Effects<RegistryRecord, MasterEffect> {
        self.out.take()
    }

    /// Sets whether the launches and new states of tasks are published as they happen, which is the
    /// default. Turn it off while nobody follows the events: a replay has them either way.
    pub fn set_publishes_task_events(&mut self, publishes: bool) {
        self.out.publishes_tasks = publishes;
    }

    /// From now on, a message that many agents get is encoded once, and left out of its effects. The
    /// caller must pass every message to an agent to [`Self::take_shared_part`], in order.
    pub(crate) fn share_agent_messages(&mut self) {
        self.out.share_agent_messages();
    }

    /// The encoded fields that were left out of `message`, if any.
    pub(crate) fn take_shared_part(&mut self, message: &allot::MasterMessage) -> Bytes {
        self.out.take_shared_part(message)
    }

    /// When the next [`MasterInput::Tick`] matters; may lie in the past when a round is due.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        let round = self.next_round();
        let (timer, offer) = (self.timers.next(), self.offers.next_expiry());
        [
            timer,
            offer,
            self.store.next_expiry(),
            self.network.next_deadline(),
            round,
        ]
        .into_iter()
        .flatten()
        .min()
    }
}
