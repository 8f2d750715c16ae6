//! The real agent core, with its disk and its connection.

use std::collections::VecDeque;

use allotment_agent::internal::core::shared::SharedVolumeCommand;
use allotment_agent::internal::core::{
    AgentCore, AgentCoreSettings, AgentEffect, AgentInput, Checkpoint, ContainerOutcome, Record,
};
use allotment_master::internal::core::MasterInput;
use allotment_proto::internal::allot::{self, agent_message, master_message};
use allotment_proto::mesos::agent_info::Feature;
use allotment_types::{AgentId, Timestamp};

use crate::TestAgentSpec;
use crate::containers::{SIGKILL, SIGTERM, VirtualContainers, ended};
use crate::network::{VirtualConnection, VirtualNetwork, VirtualPacket, VirtualPeer, paced};
use crate::tasks::LaunchedTaskLog;

#[derive(Debug)]
pub(crate) struct VirtualAgent {
    peer: VirtualPeer,
    /// The unique name by which the test knows the agent.
    name: String,
    settings: AgentCoreSettings,
    /// `None` while the machine is off.
    core: Option<AgentCore>,
    disk: Vec<Record>,
    /// With the core's number for it.
    connection: Option<(VirtualConnection, u64)>,
    pub(crate) containers: VirtualContainers,
    /// Results of effects, which the next tick delivers.
    results: VecDeque<AgentInput>,
    last_tick: Timestamp,
    /// The latest id, also while the machine is off.
    pub(crate) id: Option<AgentId>,
}

impl VirtualAgent {
    pub(crate) fn new(index: usize, TestAgentSpec { name, mut settings }: TestAgentSpec) -> Self {
        let host = u32::try_from(index + 1).unwrap_or(0);
        settings.ip = Some(std::net::Ipv4Addr::from_bits(0x0a00_0000 + host).into());
        Self {
            peer: VirtualPeer::Agent(index),
            name,
            settings,
            core: None,
            disk: Vec::new(),
            connection: None,
            containers: VirtualContainers::default(),
            results: VecDeque::new(),
            last_tick: Timestamp::ZERO,
            id: None,
        }
    }

    pub(crate) fn hostname(&self) -> &str {
        &self.name
    }

    pub(crate) fn is_registered(&self) -> bool {
        (self.core.as_ref()).is_some_and(|core| core.overview().registered)
    }

    pub(crate) fn n_unacknowledged(&self) -> usize {
        (self.core.as_ref()).map_or(0, |core| core.overview().updates_pending)
    }

    /// Starts the machine from its disk, unless it runs.
    pub(crate) fn boot(&mut self, network: &mut VirtualNetwork, tasks: &mut LaunchedTaskLog) {
        if self.core.is_some() {
            return;
        }
        let mut checkpoint = Checkpoint::default();
        for record in std::mem::take(&mut self.disk) {
            let _orphaned = checkpoint.apply(record);
        }
        for earlier in checkpoint.containers() {
            let message = "the machine was restarted".to_owned();
            let ended = ended(earlier.container, ContainerOutcome::Restarted { message });
            self.results.push_back(ended);
        }
        let seed = network.random.next_u64();
        self.settings.boot_id = format!("boot-{seed}");
        let (core, step) = AgentCore::recover(self.settings.clone(), checkpoint, seed, network.now)
            .unwrap_or_else(|error| panic!("agent {} cannot start: {error}", self.hostname()));
        self.disk = core.snapshot();
        self.core = Some(core);
        self.perform(step.then, network, tasks);
    }

    /// Cuts the power: containers end, and the master is not notified.
    pub(crate) fn power_off(&mut self, now: Timestamp, tasks: &mut LaunchedTaskLog) {
        (self.core, self.connection) = (None, None);
        self.results.clear();
        self.containers.end_all(now, tasks);
    }

    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        let core_deadline = paced(self.core.as_ref()?.next_deadline(), self.last_tick);
        let result = self.results.front().map(|_| Timestamp::ZERO);
        [self.containers.next_deadline(), core_deadline, result]
            .into_iter()
            .flatten()
            .min()
    }

    pub(crate) fn on_tick(&mut self, network: &mut VirtualNetwork, tasks: &mut LaunchedTaskLog) {
        let now = network.now;
        self.last_tick = now;
        self.containers.on_tick(now, tasks, &mut self.results);
        for input in std::mem::take(&mut self.results) {
            self.step(input, network, tasks);
        }
        self.step(AgentInput::Tick, network, tasks);
    }

    pub(crate) fn on_packet(
        &mut self,
        (connection, packet): (VirtualConnection, VirtualPacket),
        network: &mut VirtualNetwork,
        tasks: &mut LaunchedTaskLog,
    ) {
        let Some((_, session)) = self
            .connection
            .filter(|(current, _)| *current == connection)
        else {
            return;
        };
        let input = match packet {
            VirtualPacket::Opened => AgentInput::Connected { session },
            VirtualPacket::Closed { .. } => {
                self.connection = None;
                AgentInput::Disconnected { session }
            }
            VirtualPacket::Message(message) => {
                match &message.message {
                    Some(master_message::Message::Launch(launch)) => {
                        tasks.on_launch(launch, self.hostname(), network.now);
                    }
                    Some(master_message::Message::Kill(kill)) => {
                        tasks.on_kill(kill, self.hostname(), network.now);
                    }
                    Some(master_message::Message::Registered(registered)) => {
                        self.id = AgentId::try_from(&registered.agent_id).ok();
                    }
                    _ => {}
                }
                let message = *message;
                AgentInput::Master { session, message }
            }
            VirtualPacket::ToMaster(_) | VirtualPacket::Event(_) => {
                unreachable!("not for an agent")
            }
        };
        self.step(input, network, tasks);
    }

    pub(crate) fn step(
        &mut self,
        input: AgentInput,
        network: &mut VirtualNetwork,
        tasks: &mut LaunchedTaskLog,
    ) {
        if let Some(core) = &mut self.core {
            let effects = core.step(network.now, input);
            self.disk.extend(effects.persist);
            self.perform(effects.then, network, tasks);
        }
    }

    fn perform(
        &mut self,
        effects: Vec<AgentEffect>,
        network: &mut VirtualNetwork,
        tasks: &mut LaunchedTaskLog,
    ) {
        let now = network.now;
        for effect in effects {
            match effect {
                AgentEffect::Connect { session, .. } => {
                    self.disconnect(network);
                    self.connection = Some((network.connect(self.peer), session));
                }
                AgentEffect::Disconnect { session, .. } if self.is_current(session) => {
                    self.disconnect(network);
                }
                AgentEffect::Send { session, message } if self.is_current(session) => {
                    self.send(*message, network);
                }
                AgentEffect::Start(launch) => {
                    self.containers.start(*launch, &self.name, now, tasks)
                }
                AgentEffect::Terminate(container) => {
                    self.containers.signal(&container, SIGTERM, now)
                }
                AgentEffect::Destroy(container) => self.containers.signal(&container, SIGKILL, now),
                AgentEffect::Probe {
                    container,
                    kind,
                    probe,
                    ..
                } => {
                    self.results
                        .extend(self.containers.probe(container, kind, probe, tasks));
                }
                AgentEffect::Shared {
                    run,
                    command: SharedVolumeCommand::Replace(files),
                } => {
                    let answer = allot::FilesReplaced {
                        volume: files.volume,
                        id: files.id,
                        error: None,
                    };
                    self.results
                        .push_back(AgentInput::FilesReplaced { run, answer });
                }
                AgentEffect::Stopped => {
                    self.disconnect(network);
                    return self.power_off(now, tasks);
                }
                // The rest acts on files, cgroups and custom executors, which do not exist here.
                _ => {}
            }
        }
    }

    fn is_current(&self, session: u64) -> bool {
        self.connection
            .is_some_and(|(_, current)| current == session)
    }

    pub(crate) fn disconnect(&mut self, network: &mut VirtualNetwork) {
        if let Some((connection, _)) = self.connection.take() {
            network.close(connection);
        }
    }

    fn send(&self, mut message: allot::AgentMessage, network: &mut VirtualNetwork) {
        // As the agent's edge does.
        if let Some(agent_message::Message::Register(register)) = &mut message.message {
            use Feature::{Groups, ResizeVolume, Startup, Wrapper};
            let features = [Startup, ResizeVolume, Groups, Wrapper];
            register.agent.features.extend(features.map(i32::from));
            use allotment_proto::internal::allot::AgentFeature::{GroupControl, JobNode};
            (register.agent.features).extend([GroupControl, JobNode].map(i32::from));
        }
        if let Some((connection, _)) = self.connection {
            let conn = connection.id;
            network.send_up(connection, MasterInput::AgentMessage { conn, message });
        }
    }
}
