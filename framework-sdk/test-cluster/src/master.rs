//! The real master core, and the registry from which its successors start.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_allocator::ModuleConstructor;
use allotment_master::internal::core::registry::MasterRegistry;
use allotment_master::internal::core::{
    CoreConfig, CoreRequestId, DetectionConfig, MasterCore, MasterEffect, MasterInput, MasterReply,
    MasterRequest, MasterRequestError,
};
use allotment_master::{FailureDetection, MasterConfig};
use allotment_proto::{convert, mesos};
use allotment_types::Timestamp;

use crate::network::{VirtualConnection, VirtualNetwork, VirtualPacket, VirtualPeer, paced};

/// A full check costs as much as many steps, and a broken invariant stays broken.
const STEPS_PER_CHECK: u32 = 32;

pub(crate) struct VirtualMaster {
    config: MasterConfig,
    module: ModuleConstructor,
    registry: MasterRegistry,
    /// `None` during a failover.
    core: Option<MasterCore>,
    starts_at: Timestamp,
    n_starts: u32,
    last_tick: Timestamp,
    connections: BTreeSet<VirtualConnection>,
    n_unchecked: u32,
    pub(crate) are_timers_paused: bool,
}

impl std::fmt::Debug for VirtualMaster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut master = f.debug_struct("VirtualMaster");
        master.field("core", &self.core).finish_non_exhaustive()
    }
}

impl VirtualMaster {
    pub(crate) fn new(config: MasterConfig, module: ModuleConstructor, now: Timestamp) -> Self {
        let mut master = Self {
            config,
            module,
            registry: MasterRegistry::default(),
            core: None,
            starts_at: now,
            n_starts: 0,
            last_tick: Timestamp::ZERO,
            connections: BTreeSet::new(),
            n_unchecked: 0,
            are_timers_paused: false,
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
        let settings = &self.config;
        let config = CoreConfig {
            info: mesos::MasterInfo {
                id: format!("m{}", self.n_starts),
                domain: settings.domain.as_ref().map(convert::domain_to_wire),
                ..Default::default()
            },
            heartbeat_interval: settings.heartbeat_interval,
            agent_ping_interval: settings.agent_ping_interval,
            agent_ping_misses: settings.agent_ping_misses,
            agent_timeout: settings.agent_timeout,
            detection: DetectionConfig {
                announces: true,
                is_fast: settings.failure_detection == FailureDetection::Fast,
            },
            offer_timeout: settings.offer_timeout,
            allocation_coalesce: settings.allocation_coalesce,
            allocation_interval: settings.allocation_interval,
            preempt_after: settings.preempt_after,
            network: settings.network.clone(),
        };
        let allocator = (self.module)();
        self.core = Some(MasterCore::new(
            config,
            now,
            self.registry.clone(),
            allocator,
        ));
    }

    pub(crate) fn crash(&mut self, downtime: Duration, network: &mut VirtualNetwork) {
        self.check();
        self.core = None;
        self.starts_at = network.now + downtime;
        for connection in std::mem::take(&mut self.connections) {
            reset(connection, network);
        }
    }

    pub(crate) fn disconnect(&mut self, peer: VirtualPeer, network: &mut VirtualNetwork) {
        while let Some(&connection) = self.connections.iter().find(|it| it.peer == peer) {
            self.on_input(connection, connection.closed(), network);
            let (reason, clean) = ("connection reset".to_owned(), false);
            network.send(connection, VirtualPacket::Closed { reason, clean });
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        match &self.core {
            Some(_) if self.are_timers_paused => None,
            Some(core) => paced(core.next_deadline(), self.last_tick),
            None => Some(self.starts_at),
        }
    }

    pub(crate) fn on_tick(&mut self, network: &mut VirtualNetwork) {
        self.start(network.now);
        self.last_tick = network.now;
        self.step(MasterInput::Tick, network);
    }

    pub(crate) fn on_input(
        &mut self,
        connection: VirtualConnection,
        input: MasterInput,
        network: &mut VirtualNetwork,
    ) {
        let is_open = match input {
            MasterInput::AgentOpened { .. } | MasterInput::FrameworkOpened { .. } => {
                if !self.is_up() {
                    return reset(connection, network);
                }
                network.send(connection, VirtualPacket::Opened);
                self.connections.insert(connection)
            }
            MasterInput::AgentClosed { .. } | MasterInput::FrameworkClosed { .. } => {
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
        request: MasterRequest,
        network: &mut VirtualNetwork,
    ) -> Option<Result<MasterReply, MasterRequestError>> {
        let id = CoreRequestId(0);
        self.step(MasterInput::Request { id, request }, network)
    }

    /// Checks the invariants, if anything has happened since the last check.
    pub(crate) fn check(&mut self) {
        if std::mem::take(&mut self.n_unchecked) > 0
            && let Some(Err(broken)) = self.core.as_ref().map(MasterCore::check)
        {
            panic!("an invariant of the master is broken: {broken}");
        }
    }

    fn step(
        &mut self,
        input: MasterInput,
        network: &mut VirtualNetwork,
    ) -> Option<Result<MasterReply, MasterRequestError>> {
        let effects = self.core.as_mut()?.step(network.now, input);
        for record in effects.persist {
            self.registry.apply(record);
        }
        let mut answer = None;
        for effect in effects.then {
            let (conn, packet) = match effect {
                MasterEffect::ToFramework { conn, event } => (conn, VirtualPacket::Event(event)),
                MasterEffect::ToAgent { conn, message } => {
                    (conn, VirtualPacket::Message(Box::new(message)))
                }
                MasterEffect::CloseFramework { conn, reason }
                | MasterEffect::CloseAgent { conn, reason } => {
                    let clean = true;
                    (conn, VirtualPacket::Closed { reason, clean })
                }
                MasterEffect::Reply { reply, .. } => {
                    answer = Some(reply);
                    continue;
                }
                MasterEffect::Publish(_)
                | MasterEffect::StoreChanged(_)
                | MasterEffect::Changed(_) => continue,
            };
            // The smallest key with this id.
            let peer = VirtualPeer::Agent(0);
            let found = self
                .connections
                .range(VirtualConnection { id: conn, peer }..);
            if let Some(connection) = found.copied().next().filter(|it| it.id == conn) {
                if matches!(packet, VirtualPacket::Closed { .. }) {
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

fn reset(connection: VirtualConnection, network: &mut VirtualNetwork) {
    let (reason, clean) = ("the master is down".to_owned(), false);
    network.send(connection, VirtualPacket::Closed { reason, clean });
}
