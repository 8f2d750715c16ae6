//! One master, its agents, and a record of every task that is kept independently of both.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_allocator::Drf;
use allotment_framework_sdk::session;
use allotment_master::core::{
    ConnId, CoreConfig, CoreRequestId, MasterCore, MasterEffect, MasterInput, MasterReply,
    MasterRequest,
};
use allotment_proto::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::allot::master_message::Message;
use allotment_proto::{allot, mesos};
use allotment_types::{Fixed, ResourceName, Resources, TaskId, Timestamp};
use fastrand::Rng;

use super::frameworks::ContentionFrameworks;
use crate::actors::agent::AgentAction;
use crate::actors::agent_model::{AgentModel, lifetime};
use crate::actors::agent_setup::machine_resources;
use crate::queue::SimEventQueue;

/// Agents' connections are numbered from here; those of frameworks from 0.
const FIRST_AGENT: usize = 100;

enum ContentionPacket {
    Up(Box<MasterInput>),
    Down(Box<MasterEffect>),
    Wake,
}

/// One task. Times are in seconds.
#[derive(Debug, Clone)]
pub(super) struct ContentionTaskRun {
    pub(super) name: String,
    pub(super) role: String,
    pub(super) agent: usize,
    pub(super) cpus: u64,
    pub(super) start: f64,
    /// When the task ends by itself; infinite for a service.
    pub(super) due: f64,
    pub(super) end: Option<f64>,
    pub(super) preempted_at: Option<f64>,
}

pub(super) struct ContentionCluster {
    queue: SimEventQueue<ContentionPacket>,
    rng: Rng,
    /// The last arrival on each connection and direction, which keeps messages in order.
    arrivals: BTreeMap<(u64, bool), Timestamp>,
    master: MasterCore,
    pub(super) agents: Vec<AgentModel>,
    /// The agents that have not been stopped.
    running: BTreeSet<usize>,
    /// The attributes and the lifetime of the agents that have any.
    declared: BTreeMap<usize, (Vec<mesos::Attribute>, Option<f64>)>,
    pub(super) frameworks: ContentionFrameworks,
    pub(super) runs: BTreeMap<TaskId, ContentionTaskRun>,
}

impl ContentionCluster {
    /// Agents `m0`, `m1`, … with these numbers of cores.
    pub(super) fn new(seed: u64, cores: &[u64]) -> Self {
        let defaults = allotment_master::MasterConfig::default();
        let config = CoreConfig {
            info: mesos::MasterInfo {
                id: "m".to_owned(),
                ..Default::default()
            },
            heartbeat_interval: defaults.heartbeat_interval,
            agent_ping_interval: defaults.agent_ping_interval,
            agent_ping_misses: defaults.agent_ping_misses,
            agent_timeout: defaults.agent_timeout,
            detection: allotment_master::core::DetectionConfig::default(),
            offer_timeout: defaults.offer_timeout,
            allocation_coalesce: defaults.allocation_coalesce,
            allocation_interval: defaults.allocation_interval,
            preempt_after: None,
            network: defaults.network,
        };
        let mut cluster = Self {
            queue: SimEventQueue::default(),
            rng: Rng::with_seed(seed),
            arrivals: BTreeMap::new(),
            master: MasterCore::new(
                config,
                Timestamp::ZERO,
                Default::default(),
                Box::new(Drf::default()),
            ),
            agents: Vec::new(),
            running: BTreeSet::new(),
            declared: BTreeMap::new(),
            frameworks: ContentionFrameworks::new(seed),
            runs: BTreeMap::new(),
        };
        cores.iter().for_each(|cores| cluster.add_agent(*cores));
        cluster.advance(1.0);
        cluster
    }

    pub(super) fn add_agent(&mut self, cores: u64) {
        let total = machine_resources(cores).with_scalar(ResourceName::DISK, Fixed::units(10_000));
        self.start_agent(format!("m{}", self.agents.len()), total, Vec::new(), None);
    }

    /// Returns the agent's index.
    pub(super) fn start_agent(
        &mut self,
        hostname: String,
        total: Resources,
        attributes: Vec<mesos::Attribute>,
        lifetime_seconds: Option<f64>,
    ) -> usize {
        let (agent, rng) = (self.agents.len(), self.rng.fork());
        self.agents
            .push(AgentModel::new(hostname, total, rng, self.queue.now()));
        self.running.insert(agent);
        self.declared.insert(agent, (attributes, lifetime_seconds));
        agent
    }

    /// Stops an agent and its tasks. With `unregisters`, it notifies the master first.
    pub(super) fn stop_agent(&mut self, agent: usize, unregisters: bool) {
        let (conn, now) = (ConnId((FIRST_AGENT + agent) as u64), self.now());
        if unregisters && self.agents[agent].is_registered() {
            let message = Some(AgentMessageKind::Unregister(allot::Unregister {}));
            self.perform(
                agent,
                vec![AgentAction::Send(Box::new(allot::AgentMessage { message }))],
            );
        }
        self.running.remove(&agent);
        self.send(
            conn,
            ContentionPacket::Up(Box::new(MasterInput::AgentClosed { conn })),
        );
        for run in self.runs.values_mut().filter(|run| run.agent == agent) {
            run.end.get_or_insert(now);
        }
    }

    pub(super) fn timestamp(&self) -> Timestamp {
        self.queue.now()
    }

    pub(super) fn now(&self) -> f64 {
        self.queue.now().as_secs_f64()
    }

    pub(super) fn advance(&mut self, seconds: f64) {
        let end = self.queue.now() + Duration::from_secs_f64(seconds);
        while self.queue.now() < end {
            for (conn, input) in std::mem::take(&mut self.frameworks.outbox) {
                self.send(conn, ContentionPacket::Up(Box::new(input)));
            }
            let deadlines = self
                .running
                .iter()
                .map(|agent| self.agents[*agent].next_deadline())
                .chain([self.master.next_deadline(), self.frameworks.next_deadline()]);
            let wake = self.queue.at(
                deadlines
                    .flatten()
                    .fold(end, Timestamp::min)
                    .max(self.queue.now()),
                ContentionPacket::Wake,
            );
            let packet = self.queue.pop_until(end).unwrap();
            self.queue.cancel(wake);
            self.frameworks.now = self.queue.now();
            match packet {
                ContentionPacket::Up(input) => drop(self.step_master(*input)),
                ContentionPacket::Down(effect) => self.deliver(*effect),
                ContentionPacket::Wake => self.tick(),
            }
        }
        self.master.check().unwrap();
    }

    pub(super) fn request(&mut self, request: MasterRequest) -> MasterReply {
        self.step_master(MasterInput::Request {
            id: CoreRequestId(0),
            request,
        })
        .unwrap()
    }

    fn tick(&mut self) {
        let now = self.queue.now();
        if self.master.next_deadline().is_some_and(|at| at <= now) {
            self.step_master(MasterInput::Tick);
            self.master.check_some(&Default::default()).unwrap();
        }
        for agent in self.running.clone() {
            let actions = self.agents[agent].on_tick(now);
            self.perform(agent, actions);
        }
        self.frameworks.tick();
    }

    fn send(&mut self, conn: ConnId, packet: ContentionPacket) {
        let last = self
            .arrivals
            .entry((conn.0, matches!(packet, ContentionPacket::Up(_))))
            .or_default();
        *last = (*last).max(self.queue.now() + Duration::from_micros(self.rng.u64(100..5000)));
        self.queue.at(*last, packet);
    }

    fn step_master(&mut self, input: MasterInput) -> Option<MasterReply> {
        let mut answer = None;
        let is_tick = input == MasterInput::Tick;
        for effect in self.master.step(self.queue.now(), input).then {
            if let MasterEffect::ToAgent { message, .. } = &effect
                && let Some(Message::Kill(kill)) = &message.message
                && is_tick
            {
                let now = self.now();
                self.runs
                    .get_mut(&TaskId::try_from(&kill.task_id).unwrap())
                    .unwrap()
                    .preempted_at = Some(now);
            }
            if let MasterEffect::ToAgent { message, conn } = &effect
                && let Some(Message::Launch(launch)) = &message.message
            {
                launch
                    .tasks
                    .iter()
                    .for_each(|task| self.record(index(*conn) - FIRST_AGENT, task));
            }
            match effect {
                MasterEffect::ToFramework { conn, .. } | MasterEffect::ToAgent { conn, .. } => {
                    self.send(conn, ContentionPacket::Down(Box::new(effect)))
                }
                MasterEffect::Reply { reply, .. } => answer = Some(reply.unwrap()),
                MasterEffect::CloseAgent { conn, .. }
                    if !self.running.contains(&(index(conn) - FIRST_AGENT)) => {}
                MasterEffect::CloseAgent { reason, .. }
                | MasterEffect::CloseFramework { reason, .. } => {
                    panic!("closed: {reason}")
                }
                _ => {}
            }
        }
        answer
    }

    fn record(&mut self, agent: usize, task: &mesos::TaskInfo) {
        let run = ContentionTaskRun {
            name: task.name.clone(),
            role: task.resources[0]
                .allocation_info
                .as_ref()
                .unwrap()
                .role()
                .to_owned(),
            agent,
            cpus: allotment_proto::convert::resources_from_wire(&task.resources)
                .unwrap()
                .cpus()
                .whole(),
            start: self.now(),
            due: self.now() + lifetime(task).map_or(f64::INFINITY, |time| time.as_secs_f64()),
            end: (!self.running.contains(&agent)).then(|| self.now()),
            preempted_at: None,
        };
        self.runs
            .insert(TaskId::try_from(&task.task_id).unwrap(), run);
    }

    fn deliver(&mut self, effect: MasterEffect) {
        match effect {
            MasterEffect::ToFramework { conn, event } => self.frameworks.step_session(
                index(conn),
                session::Input::Received {
                    connection: 1,
                    event,
                },
            ),
            MasterEffect::ToAgent { conn, message } => {
                let agent = index(conn) - FIRST_AGENT;
                if self.running.contains(&agent) {
                    let actions = self.agents[agent].on_message(self.queue.now(), message);
                    self.perform(agent, actions);
                }
            }
            other => panic!("{other:?} is no message"),
        }
    }

    fn perform(&mut self, agent: usize, actions: Vec<AgentAction>) {
        let conn = ConnId((FIRST_AGENT + agent) as u64);
        for act in actions {
            match act {
                AgentAction::Connect => {
                    self.step_master(MasterInput::AgentOpened { conn });
                    let actions = self.agents[agent].on_connected();
                    self.perform(agent, actions);
                }
                AgentAction::Send(mut message) => {
                    if let Some(AgentMessageKind::Register(register)) = &mut message.message {
                        (register.agent.attributes, register.remaining_seconds) =
                            self.declared[&agent].clone();
                    }
                    let message = *message;
                    self.send(
                        conn,
                        ContentionPacket::Up(Box::new(MasterInput::AgentMessage { conn, message })),
                    );
                }
                AgentAction::Ended { key } => {
                    self.runs.get_mut(&key.1).unwrap().end = Some(self.now())
                }
                _ => {}
            }
        }
    }
}

fn index(conn: ConnId) -> usize {
    conn.0.try_into().unwrap()
}
