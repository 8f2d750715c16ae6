//! Scenarios: the services core in a test cluster that moves only when the test says so.
//!
//! Messages take no time, the master allocates only in `offer` and `settle`, and containers start
//! and end only on request. A test can therefore assert between any two steps.
//!
//! - This file: time, offers and restarts. `api`: REST requests.
//! - `agents`, `tasks`: the events of agents and of containers.
//! - `edge`: the core's connection to the cluster. `observe`: the record of its effects.

mod agents;
mod api;
mod edge;
mod observe;
mod tasks;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use allotment_framework_sdk::{Call, Capability, Config, Extras};
use allotment_routes::internal::wire::ServiceDefinition;
use allotment_services::ServicesConfig;
use allotment_services::core::events::MarathonEvent;
use allotment_services::core::health::HealthProbeOutcome;
use allotment_services::core::id::{AppId, AppVersion};
use allotment_services::core::{InstanceProbe, ServicesCore, ServicesInput, ServicesSettings};
use allotment_test_cluster::{Behavior, FrameworkHandle, MasterConfig, TestCluster};
use allotment_types::{AgentId, OfferId, Role, TaskId};

pub(crate) use self::edge::CallFault;
use self::edge::{EdgeState, ScenarioCore, ScenarioEdge};
use self::tasks::ScenarioTask;

pub(crate) const AGENT: &str = "cpus:4; mem:4096; disk:10000; ports:[31000-31099]";

/// How long the master's timers run for one step. It is enough for several allocation rounds.
const ALLOCATION_TIME: Duration = Duration::from_millis(10);
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// No scenario lasts this long.
const NEVER: Duration = Duration::from_secs(10_000_000);

pub(crate) struct ServicesScenario {
    pub(crate) cluster: TestCluster,
    services: FrameworkHandle<ScenarioEdge>,
    edge: ScenarioEdge,
    /// A change to the settings or the store takes effect at the next restart.
    pub(crate) settings: ServicesSettings,
    pub(crate) store: BTreeMap<String, Vec<u8>>,
    /// The master's id for each agent's name. The agent `a1` has the host name `host-a1`.
    pub(crate) agents: BTreeMap<String, AgentId>,
    /// The tasks that were launched, and whose end has not been reported.
    pub(crate) tasks: BTreeMap<TaskId, ScenarioTask>,
    pub(crate) wants_offers: bool,
    pub(crate) revives: usize,
    pub(crate) last_kill_grace: Option<Duration>,
    pub(crate) probes: Vec<InstanceProbe>,
    /// The published events.
    pub(crate) events: Vec<MarathonEvent>,
    /// The pending requests to resolve tags.
    pub(crate) tags: Vec<(AppId, AppVersion, String)>,
    pub(crate) reconciled: Vec<TaskId>,
    /// The readiness reports that the master received, in order.
    pub(crate) readiness: Vec<(TaskId, bool)>,
    /// The names and routes that the master has, by app.
    pub(crate) definitions: BTreeMap<String, ServiceDefinition>,
    /// The accepted requests to vacate an agent.
    pub(crate) vacated: Vec<OfferId>,
    /// The largest environment size in one ACCEPT, in bytes.
    pub(crate) largest_accept: usize,
    /// The extras of the latest launch that had any.
    pub(crate) extras: Extras,
    /// The master's reason for the latest task that it rejected.
    pub(crate) rejection: Option<String>,
    roles: Vec<Role>,
    used_ids: BTreeSet<TaskId>,
    unacknowledged: BTreeSet<bytes::Bytes>,
    unanswered: BTreeSet<OfferId>,
    n_events_seen: usize,
}

impl ServicesScenario {
    /// A cluster without agents and a framework that is subscribed.
    pub(crate) fn new() -> Self {
        Self::with(ServicesConfig::default())
    }

    /// Instances are killed without a shutdown delay.
    pub(crate) fn with(config: ServicesConfig) -> Self {
        Self::with_delay(&ServicesConfig {
            shutdown_delay: Duration::ZERO,
            ..config
        })
    }

    pub(crate) fn with_delay(config: &ServicesConfig) -> Self {
        // The master's timers are mostly paused, so nothing may wait for its heartbeats.
        let master = MasterConfig {
            heartbeat_interval: NEVER,
            agent_ping_interval: NEVER,
            agent_timeout: ALLOCATION_TIME / 2,
            domain: Some("eu/one".parse().unwrap()),
            ..MasterConfig::default()
        };
        let mut cluster = TestCluster::with_master(7, master);
        cluster.disable_latency();
        cluster.pause_master_timers();
        cluster.set_behavior(|_| Behavior::scripted());
        let settings = ServicesSettings::from(config);
        let subscription = Config {
            roles: vec![settings.role.clone()],
            failover_timeout: NEVER,
            suppressed: true,
            capabilities: [Capability::Gpus, Capability::RegionAware].into(),
            ..Config::new("127.0.0.1:5050", "services")
        };
        let edge = ScenarioEdge(Rc::new(RefCell::new(EdgeState {
            settings: settings.clone(),
            stored: Vec::new(),
            fault: None,
            outputs: Vec::new(),
        })));
        let mut world = Self {
            services: cluster.add_framework_with(subscription, edge.clone(), edge.clone()),
            roles: vec![settings.role.clone()],
            cluster,
            edge,
            settings,
            store: BTreeMap::new(),
            agents: BTreeMap::new(),
            tasks: BTreeMap::new(),
            wants_offers: false,
            revives: 0,
            last_kill_grace: None,
            probes: Vec::new(),
            events: Vec::new(),
            tags: Vec::new(),
            reconciled: Vec::new(),
            readiness: Vec::new(),
            definitions: BTreeMap::new(),
            vacated: Vec::new(),
            largest_accept: 0,
            extras: Extras::default(),
            rejection: None,
            used_ids: BTreeSet::new(),
            unacknowledged: BTreeSet::new(),
            unanswered: BTreeSet::new(),
            n_events_seen: 0,
        };
        world.deliver();
        world
    }

    pub(crate) fn core(&self) -> &ServicesCore {
        &self.cluster.core(self.services).unwrap().core
    }

    pub(crate) fn core_mut(&mut self) -> &mut ServicesCore {
        &mut self.scenario_core().core
    }

    fn scenario_core(&mut self) -> &mut ScenarioCore {
        self.cluster.core_mut(self.services).unwrap()
    }

    /// Gives the core an input directly, as its I/O layer does.
    pub(crate) fn step(&mut self, input: ServicesInput) {
        self.cluster.notify(self.services, input);
        self.deliver();
    }

    pub(crate) fn set_fault(&mut self, fault: Option<CallFault>) {
        self.edge.0.borrow_mut().fault = fault;
    }

    /// Advances time, without offers.
    pub(crate) fn pass(&mut self, time: Duration) {
        self.cluster.run_for(time);
        self.observe();
    }

    /// Delivers the messages in flight, and the responses to them.
    fn deliver(&mut self) {
        self.pass(Duration::ZERO);
    }

    /// Lets the master run its allocation rounds and timeouts.
    fn allocate(&mut self) {
        self.cluster.resume_master_timers();
        self.pass(ALLOCATION_TIME);
        self.cluster.pause_master_timers();
    }

    /// Makes the master offer the free resources, even if the core has declined or suppressed them.
    pub(crate) fn offer(&mut self) {
        self.cluster.with_edge(self.services, |_, context| {
            // The master offers nothing to a role that has stated that no task waits.
            for role in self.roles.iter().cloned() {
                context.call(Call::Demand { role, demand: None });
            }
            context.call(Call::Revive);
        });
        self.allocate();
        if !self.wants_offers {
            self.cluster
                .with_edge(self.services, |_, it| it.call(Call::Suppress));
        }
    }

    /// As [`Self::offer`], but the offers arrive one by one, in the order of these agents.
    pub(crate) fn offer_in_order(&mut self, names: &[String]) {
        self.scenario_core().offer_order = names.iter().map(|it| self.agents[it].clone()).collect();
        self.offer();
        self.scenario_core().offer_order.clear();
    }

    /// Runs offers, launches, kills and successful probes until nothing changes.
    pub(crate) fn settle(&mut self) {
        for _ in 0..200 {
            let before = (self.used_ids.len(), self.tasks.len());
            self.allocate();
            self.launches_run();
            self.probes_end(&HealthProbeOutcome::Status(200));
            self.kills_end();
            if before == (self.used_ids.len(), self.tasks.len()) {
                return;
            }
        }
        panic!("the cluster never settles");
    }

    /// Makes an offer, and another one a second later. While the master reports a wait reason for an
    /// app, the core starts only one instance per agent on an ordinary offer. The master earmarks
    /// the room for the others after that second.
    pub(crate) fn offer_until_earmarked(&mut self) {
        self.offer();
        self.pass(Duration::from_secs(1));
        self.allocate();
    }

    /// Runs the cluster for this many seconds.
    pub(crate) fn run_for(&mut self, seconds: u64) {
        let start = self.cluster.now();
        for second in 1..=seconds {
            self.pass((start + Duration::from_secs(second)).since(self.cluster.now()));
            self.settle();
        }
    }

    /// The process dies and another takes over from the store.
    pub(crate) fn restart(&mut self) {
        self.edge.0.borrow_mut().settings = self.settings.clone();
        self.edge.0.borrow_mut().stored = self.store.clone().into_iter().collect();
        self.probes.clear();
        self.tags.clear();
        self.reconciled.clear();
        self.wants_offers = false;
        self.roles = vec![self.settings.role.clone()];
        self.cluster.restart(self.services);
        self.reconnect();
    }

    /// The framework loses its connection to the master, until [`Self::reconnect`].
    pub(crate) fn disconnect(&mut self) {
        self.cluster.disconnect_framework(self.services);
        self.cluster
            .run_until(Duration::ZERO, |it| !it.is_subscribed(self.services));
        self.cluster.partition_framework(self.services);
        self.deliver();
    }

    pub(crate) fn reconnect(&mut self) {
        self.cluster.heal_framework(self.services);
        self.cluster
            .run_until(RECONNECT_TIMEOUT, |it| it.is_subscribed(self.services));
        self.deliver();
    }

    /// Answers the latest request to resolve a tag.
    pub(crate) fn tag_is(&mut self, digest: Option<&str>) {
        let (app, version, _) = self.tags.pop().expect("a question about a tag");
        self.step(ServicesInput::Tag {
            app,
            version,
            digest: digest.map(str::to_owned),
        });
    }
}
