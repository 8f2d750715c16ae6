//! The real master core, and the registry from which its successors start.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_allocator::Drf;
use allotment_master::core::registry::Registry;
use allotment_master::core::{
    Core, CoreConfig, Detection, Effect, Input, Refusal, Reply, Request, RequestId,
};
use allotment_master::{Config, FailureDetection};
use allotment_proto::{convert, mesos};
use allotment_types::Timestamp;

use crate::network::{Connection, Network, Packet, Peer, paced};

/// A full check costs as much as many steps, and a broken invariant stays broken.
const STEPS_PER_CHECK: u32 = 32;

#[derive(Debug)]
pub(crate) struct Master {
    config: Config,
    registry: Registry,
    /// `None` during a failover.
    core: Option<Core>,
    starts_at: Timestamp,
    n_starts: u32,
    last_tick: Timestamp,
    connections: BTreeSet<Connection>,
    n_unchecked: u32,
}

impl Master {
    pub(crate) fn new(config: Config, now: Timestamp) -> Self {
        let mut master = Self {
            config,
            registry: Registry::default(),
            core: None,
            starts_at: now,
            n_starts: 0,
            last_tick: Timestamp::ZERO,
            connections: BTreeSet::new(),
            n_unchecked: 0,
        };
        master.start(now);
        master
    }

    pub(crate) const fn is_up(&self) -> bool {
        self.core.is_some()
    }

    /// Starts the next leader, unless there is one.
    pub(crate) fn start(&mut self, now: Timestamp) {
        if self.is_up() {
            return;
        }
        self.n_starts += 1;
        let given = &self.config;
        let config = CoreConfig {
            info: mesos::MasterInfo {
                id: format!("m{}", self.n_starts),
                domain: given.domain.as_ref().map(convert::domain_to_wire),
                ..Default::default()
            },
            heartbeat_interval: given.heartbeat_interval,
            agent_ping_interval: given.agent_ping_interval,
            agent_ping_misses: given.agent_ping_misses,
            agent_timeout: given.agent_timeout,
            detection: Detection {
                announces: true,
                is_fast: given.failure_detection == FailureDetection::Fast,
            },
            offer_timeout: given.offer_timeout,
            allocation_coalesce: given.allocation_coalesce,
            allocation_interval: given.allocation_interval,
            preempt_after: given.preempt_after,
            network: given.network.clone(),
        };
        let allocator = Box::new(Drf::default());
        self.core = Some(Core::new(config, now, self.registry.clone(), allocator));
    }

    pub(crate) fn crash(&mut self, downtime: Duration, network: &mut Network) {
        self.check();
        self.core = None;
        self.starts_at = network.now + downtime;
        for connection in std::mem::take(&mut self.connections) {
            reset(connection, network);
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        match &self.core {
            Some(core) => paced(core.next_deadline(), self.last_tick),
            None => Some(self.starts_at),
        }
    }

    pub(crate) fn on_tick(&mut self, network: &mut Network) {
        self.start(network.now);
        self.last_tick = network.now;
        self.step(Input::Tick, network);
    }

    pub(crate) fn on_input(&mut self, connection: Connection, input: Input, network: &mut Network) {
        let is_open = match input {
            Input::AgentOpened { .. } | Input::FrameworkOpened { .. } => {
                if !self.is_up() {
                    return reset(connection, network);
                }
                network.send(connection, Packet::Opened);
                self.connections.insert(connection)
            }
            Input::AgentClosed { .. } | Input::FrameworkClosed { .. } => {
                self.connections.remove(&connection)
            }
            _ => self.connections.contains(&connection),
        };
        if is_open {
            self.step(input, network);
        }
    }

    /// `None` during a failover.
    pub(crate) fn ask(
        &mut self,
        request: Request,
        network: &mut Network,
    ) -> Option<Result<Reply, Refusal>> {
        let id = RequestId(0);
        self.step(Input::Request { id, request }, network)
    }

    /// Checks the invariants, if anything has happened since the last check.
    pub(crate) fn check(&mut self) {
        if std::mem::take(&mut self.n_unchecked) > 0
            && let Some(Err(broken)) = self.core.as_ref().map(Core::check)
        {
            panic!("an invariant of the master is broken: {broken}");
        }
    }

    fn step(&mut self, input: Input, network: &mut Network) -> Option<Result<Reply, Refusal>> {
        let effects = self.core.as_mut()?.step(network.now, input);
        for record in effects.persist {
            self.registry.apply(record);
        }
        let mut answer = None;
        for effect in effects.then {
            let (conn, packet) = match effect {
                Effect::ToFramework { conn, event } => (conn, Packet::Event(event)),
                Effect::ToAgent { conn, message } => (conn, Packet::Message(Box::new(message))),
                Effect::CloseFramework { conn, reason } | Effect::CloseAgent { conn, reason } => {
                    let clean = true;
                    (conn, Packet::Closed { reason, clean })
                }
                Effect::Reply { reply, .. } => {
                    answer = Some(reply);
                    continue;
                }
                Effect::Publish(_) | Effect::StoreChanged(_) | Effect::Changed(_) => continue,
            };
            // The smallest key with this id.
            let peer = Peer::Agent(0);
            let found = self.connections.range(Connection { id: conn, peer }..);
            if let Some(connection) = found.copied().next().filter(|it| it.id == conn) {
                if matches!(packet, Packet::Closed { .. }) {
                    self.connections.remove(&connection);
                }
                network.send(connection, packet);
            }
        }
        self.n_unchecked += 1;
        if self.n_unchecked >= STEPS_PER_CHECK {
            self.check();
        }
        answer
    }
}

fn reset(connection: Connection, network: &mut Network) {
    let (reason, clean) = ("the master is down".to_owned(), false);
    network.send(connection, Packet::Closed { reason, clean });
}
