//! A test harness that drives the pure core as a cluster.
//!
//! Every step checks the invariants. The test must consume every message that the master sends to a
//! framework or an agent: any left over at the end fails it.

mod agents;
mod frameworks;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use allotment_allocator::{AllocatorSettings, Drf};
use allotment_master::internal::core::registry::{MasterRegistry, StoreRecord};
use allotment_master::internal::core::{
    ConnId, CoreConfig, CoreRequestId, DetectionConfig, MasterCore, MasterEffect, MasterInput,
    MasterReply, MasterRequest, MasterRequestError, NetworkConfig,
};
use allotment_proto::convert;
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::internal::allot::master_message::Message;
use allotment_proto::mesos;
use allotment_proto::mesos::framework_info::capability;
use allotment_proto::scheduler::{Call, Event, call, event};
use allotment_types::{Effects, Resources, Timestamp};

pub(crate) use agents::record;

pub(crate) const SECOND: Duration = Duration::from_secs(1);

pub(crate) struct CoreTestCluster {
    detection: DetectionConfig,
    module: AllocatorSettings,
    /// Takes effect when the master restarts.
    pub(crate) network: NetworkConfig,
    pub(crate) core: MasterCore,
    pub(crate) now: Timestamp,
    pub(crate) registry: MasterRegistry,
    /// Whether the invariants are checked after every step. A test of a large cluster may instead
    /// check them occasionally.
    pub(crate) checked: bool,
    /// Whether agents respond to the ping that accompanies a launch after a silence.
    pub(crate) agents_answer_pings: bool,
    /// The shortest time between two ticks of `pass`. A test that passes hours raises it.
    pub(crate) tick_min: Duration,
    run: u32,
    next: u64,
    framework_inbox: BTreeMap<ConnId, VecDeque<Event>>,
    agent_inbox: BTreeMap<ConnId, VecDeque<Message>>,
    closed: BTreeMap<ConnId, String>,
    pub(crate) events: Vec<allot::ClusterEvent>,
    /// The changes that watchers of the store would receive.
    pub(crate) store_changes: Vec<StoreRecord>,
    replies: BTreeMap<CoreRequestId, Result<MasterReply, MasterRequestError>>,
}

/// A framework instance, with its info and its current connection.
#[derive(Clone, Debug)]
pub(crate) struct TestFrameworkHandle {
    pub(crate) conn: ConnId,
    pub(crate) id: String,
    pub(crate) info: mesos::FrameworkInfo,
}

/// An agent and its current connection.
#[derive(Clone, Debug)]
pub(crate) struct TestAgentHandle {
    pub(crate) conn: ConnId,
    pub(crate) id: String,
    pub(crate) register: allot::Register,
}

pub(crate) fn resources(text: &str) -> Resources {
    text.parse().unwrap()
}

pub(crate) fn task(id: &str, offer: &mesos::Offer, needs: &str) -> mesos::TaskInfo {
    mesos::TaskInfo {
        name: id.to_owned(),
        task_id: mesos::TaskId {
            value: id.to_owned(),
        },
        agent_id: offer.agent_id.clone(),
        resources: convert::resources_to_wire(&resources(needs), None),
        command: Some(mesos::CommandInfo {
            value: Some("true".to_owned()),
            ..Default::default()
        }),
        ..Default::default()
    }
}

pub(crate) fn offered_resources(offer: &mesos::Offer) -> Resources {
    convert::resources_from_wire(&offer.resources).unwrap()
}

pub(crate) fn launch(tasks: Vec<mesos::TaskInfo>) -> mesos::offer::Operation {
    mesos::offer::Operation {
        r#type: Some(mesos::offer::operation::Type::Launch.into()),
        launch: Some(mesos::offer::operation::Launch { task_infos: tasks }),
        ..Default::default()
    }
}

pub(crate) fn call_of(kind: call::Type) -> Call {
    Call {
        r#type: Some(kind.into()),
        ..Default::default()
    }
}

pub(crate) fn info(name: &str) -> mesos::FrameworkInfo {
    use capability::Type::{MultiRole, PartitionAware, TaskKillingState};
    mesos::FrameworkInfo {
        user: "nobody".to_owned(),
        name: name.to_owned(),
        failover_timeout: Some(3600.0),
        capabilities: [MultiRole, PartitionAware, TaskKillingState]
            .into_iter()
            .map(|kind| mesos::framework_info::Capability {
                r#type: Some(kind.into()),
            })
            .collect(),
        roles: vec![name.to_owned()],
        ..Default::default()
    }
}

pub(crate) fn register(hostname: &str, has: &str) -> allot::Register {
    allot::Register {
        agent: mesos::AgentInfo {
            hostname: hostname.to_owned(),
            resources: convert::resources_to_wire(&resources(has), None),
            ..Default::default()
        },
        url: format!("http://{hostname}:5051"),
        version: "0.1.0".to_owned(),
        boot_id: "boot".to_owned(),
        ..Default::default()
    }
}

fn core(
    run: u32,
    now: Timestamp,
    registry: MasterRegistry,
    module: AllocatorSettings,
    preempt_after: Option<Duration>,
    (detection, network): (DetectionConfig, NetworkConfig),
) -> MasterCore {
    let mut timeouts = allotment_master::MasterConfig::default();
    if detection.is_fast {
        timeouts.detect_fast();
    }
    let config = CoreConfig {
        info: mesos::MasterInfo {
            id: format!("m{run}"),
            hostname: Some("master.example".to_owned()),
            ..Default::default()
        },
        heartbeat_interval: 15 * SECOND,
        agent_ping_interval: timeouts.agent_ping_interval,
        agent_ping_misses: timeouts.agent_ping_misses,
        agent_timeout: timeouts.agent_timeout,
        detection,
        offer_timeout: 300 * SECOND,
        allocation_coalesce: Duration::from_millis(1),
        allocation_interval: SECOND,
        preempt_after,
        network,
    };
    MasterCore::new(config, now, registry, Box::new(Drf::new(module)))
}

impl CoreTestCluster {
    pub(crate) fn new() -> Self {
        Self::with_module(AllocatorSettings::default())
    }

    /// A master that preempts tasks to meet quota guarantees.
    pub(crate) fn with_preemption(after: Duration) -> Self {
        let mut cluster = Self::new();
        let module = AllocatorSettings::default();
        cluster.core = core(
            1,
            cluster.now,
            MasterRegistry::default(),
            module,
            Some(after),
            (cluster.detection, NetworkConfig::default()),
        );
        cluster
    }

    /// A master with fast failure detection.
    pub(crate) fn with_fast_detection() -> Self {
        let mut cluster = Self::new();
        cluster.detection = DetectionConfig {
            announces: true,
            is_fast: true,
        };
        cluster.master_restarts();
        cluster
    }

    /// A master with these allocation module settings.
    pub(crate) fn with_module(module: AllocatorSettings) -> Self {
        let now = Timestamp::from_secs(1_000_000);
        Self {
            core: core(
                1,
                now,
                MasterRegistry::default(),
                module.clone(),
                None,
                Default::default(),
            ),
            network: NetworkConfig::default(),
            detection: DetectionConfig::default(),
            module,
            now,
            registry: MasterRegistry::default(),
            checked: true,
            agents_answer_pings: true,
            tick_min: Duration::ZERO,
            run: 1,
            next: 0,
            framework_inbox: BTreeMap::new(),
            agent_inbox: BTreeMap::new(),
            closed: BTreeMap::new(),
            events: Vec::new(),
            store_changes: Vec::new(),
            replies: BTreeMap::new(),
        }
    }

    /// Replaces the master with a new one on the same registry. All connections are closed.
    pub(crate) fn master_restarts(&mut self) {
        self.run += 1;
        let registry = self.registry.clone();
        self.core = core(
            self.run,
            self.now,
            registry,
            self.module.clone(),
            None,
            (self.detection, self.network.clone()),
        );
        self.framework_inbox.clear();
        self.agent_inbox.clear();
    }

    // ---- time and steps ----

    pub(crate) fn step(&mut self, input: MasterInput) {
        let Effects { persist, then } = self.core.step(self.now, input);
        for record in persist {
            self.registry.apply(record);
        }
        for effect in then {
            self.on_effect(effect);
        }
        if self.checked {
            self.check();
        }
    }

    pub(crate) fn check(&self) {
        if let Err(wrong) = self.core.check() {
            panic!("invariant broken: {wrong}");
        }
    }

    fn on_effect(&mut self, effect: MasterEffect) {
        match effect {
            MasterEffect::ToFramework { conn, event } => {
                self.framework_inbox
                    .entry(conn)
                    .or_default()
                    .push_back(*event);
            }
            MasterEffect::ToAgent { conn, message } => {
                let message = message.message.unwrap();
                self.agent_inbox.entry(conn).or_default().push_back(message);
            }
            MasterEffect::CloseFramework { conn, reason }
            | MasterEffect::CloseAgent { conn, reason } => {
                assert_eq!(self.closed.insert(conn, reason), None, "closed twice");
            }
            MasterEffect::Reply { to, reply } => {
                assert!(self.replies.insert(to, reply).is_none(), "replied twice");
            }
            MasterEffect::Publish(event) => self.events.push((*event).clone()),
            MasterEffect::Changed(change) => panic!("{change:?} without an observer"),
            MasterEffect::StoreChanged(change) => self.store_changes.push((*change).clone()),
        }
    }

    /// Runs the master's next turn, after the coalescing delay.
    pub(crate) fn turn(&mut self) {
        self.now = self.now + Duration::from_millis(1);
        self.step(MasterInput::Tick);
    }

    /// Advances time, and runs every deadline on the way. The `alive` agents respond to pings.
    /// Heartbeats and pings are discarded.
    pub(crate) fn pass(&mut self, time: Duration, alive: &[&TestAgentHandle]) {
        let end = self.now + time;
        while let Some(at) = self.core.next_deadline().filter(|at| *at <= end) {
            self.now = (self.now + self.tick_min).clamp(at, end);
            self.step(MasterInput::Tick);
            for ag in alive {
                self.answer_pings(ag);
            }
            self.discard_heartbeats();
        }
        self.now = end;
    }

    pub(crate) fn answer_pings(&mut self, ag: &TestAgentHandle) {
        let inbox = self.agent_inbox.entry(ag.conn).or_default();
        let pings: Vec<u64> = inbox
            .iter()
            .filter_map(|m| match m {
                Message::Ping(ping) => Some(ping.sequence),
                _ => None,
            })
            .collect();
        for sequence in pings {
            self.agent_sends(ag, AgentMessageKind::Pong(allot::Pong { sequence }));
        }
    }

    fn discard_heartbeats(&mut self) {
        for inbox in self.framework_inbox.values_mut() {
            inbox.retain(|event| event.r#type() != event::Type::Heartbeat);
        }
        for inbox in self.agent_inbox.values_mut() {
            inbox.retain(|message| !matches!(message, Message::Ping(_)));
        }
    }

    pub(crate) fn conn(&mut self) -> ConnId {
        self.next += 1;
        ConnId(self.next)
    }

    // ---- frameworks ----

    // ---- events that frameworks receive ----

    // ---- agents ----

    // ---- messages that agents receive ----

    // ---- for generated histories ----

    pub(crate) fn was_closed(&mut self, conn: ConnId) -> bool {
        self.closed.remove(&conn).is_some()
    }

    pub(crate) fn closed(&mut self, conn: ConnId) -> String {
        self.closed.remove(&conn).expect("the stream is closed")
    }

    // ---- operators ----

    pub(crate) fn ask(
        &mut self,
        request: MasterRequest,
    ) -> Result<MasterReply, MasterRequestError> {
        self.next += 1;
        let id = CoreRequestId(self.next);
        self.step(MasterInput::Request { id, request });
        self.replies.remove(&id).expect("a reply")
    }

    pub(crate) fn why(&mut self, subject: &str) -> allot::WhyResponse {
        let subject = subject.to_owned();
        match self.ask(MasterRequest::Why(allot::WhyRequest {
            subject,
            kind: None,
        })) {
            Ok(MasterReply::Why(why)) => why,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn tasks(&mut self, ended: bool) -> Vec<(String, String)> {
        let request = allot::ListTasksRequest {
            ended,
            ..Default::default()
        };
        match self.ask(MasterRequest::ListTasks(request)) {
            Ok(MasterReply::Tasks(tasks)) => tasks.into_iter().map(|t| (t.id, t.state)).collect(),
            other => panic!("{other:?}"),
        }
    }

    /// The total, allocated and offered CPUs of an agent.
    pub(crate) fn cpus(&mut self, ag: &TestAgentHandle) -> [f64; 3] {
        let Ok(MasterReply::Agents(agents)) = self.ask(MasterRequest::ListAgents) else {
            panic!("no agents");
        };
        let view = agents.into_iter().find(|a| a.id == ag.id).unwrap();
        [view.total, view.allocated, view.offered].map(|resources| {
            let cpus = resources.scalars.iter().find(|s| s.name == "cpus");
            cpus.map_or(0.0, |s| s.value)
        })
    }

    // ---- final checks ----

    /// Asserts that the test has consumed every message.
    pub(crate) fn assert_no_messages_left(&self) {
        for (conn, inbox) in &self.framework_inbox {
            assert!(
                inbox.is_empty(),
                "framework on {conn:?} also heard {inbox:?}"
            );
        }
        for (conn, inbox) in &self.agent_inbox {
            assert!(inbox.is_empty(), "agent on {conn:?} also heard {inbox:?}");
        }
        assert!(self.closed.is_empty(), "also closed: {:?}", self.closed);
    }
}

impl Drop for CoreTestCluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.assert_no_messages_left();
        }
    }
}
