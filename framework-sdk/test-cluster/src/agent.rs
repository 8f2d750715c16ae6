//! The real agent core, over containers that only follow a [`Behavior`].

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use allotment_agent::core::shared::SharedVolumeCommand;
use allotment_agent::core::{
    AgentCore, AgentCoreSettings, AgentEffect, AgentInput, CheckProbe, CheckProbeResult,
    Checkpoint, ContainerId, ContainerLaunch, ContainerOutcome, Record,
};
use allotment_master::core::MasterInput;
use allotment_proto::allot::{self, agent_message, master_message};
use allotment_proto::mesos::agent_info::Feature;
use allotment_types::{AgentId, Timestamp};

use crate::TestAgentSpec;
use crate::network::{VirtualConnection, VirtualNetwork, VirtualPacket, VirtualPeer, paced};
use crate::tasks::{Behavior, LaunchedTaskLog};

const SIGKILL: i32 = 9;
const SIGTERM: i32 = 15;
/// How long a container takes to exit after a signal that it obeys.
const EXIT_DELAY: Duration = Duration::from_millis(20);

#[derive(Debug)]
struct VirtualContainer {
    /// Its index in [`LaunchedTaskLog`]. Executors and hooks have none.
    task: Option<usize>,
    behavior: Behavior,
    starts_at: Option<Timestamp>,
    ends: Option<(Timestamp, ContainerOutcome)>,
}

impl VirtualContainer {
    fn next_deadline(&self) -> Option<Timestamp> {
        let ends_at = self.ends.as_ref().map(|(at, _)| *at);
        self.starts_at.into_iter().chain(ends_at).min()
    }
}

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
    containers: BTreeMap<ContainerId, VirtualContainer>,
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
            containers: BTreeMap::new(),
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
        for container in std::mem::take(&mut self.containers).into_values() {
            tasks.on_ended(container.task, now);
        }
    }

    /// Makes a task's main process exit. Returns false if it does not run here.
    pub(crate) fn exit(&mut self, task: usize, code: i32, now: Timestamp) -> bool {
        let mut all = self.containers.values_mut();
        let found = all.find(|it| it.task == Some(task) && it.starts_at.is_none());
        found.is_some_and(|container| {
            container.ends = Some((now, exited(Some(code), None)));
            true
        })
    }

    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        let core_deadline = paced(self.core.as_ref()?.next_deadline(), self.last_tick);
        let result = self.results.front().map(|_| Timestamp::ZERO);
        let containers = self
            .containers
            .values()
            .map(VirtualContainer::next_deadline);
        containers.chain([core_deadline, result]).flatten().min()
    }

    pub(crate) fn on_tick(&mut self, network: &mut VirtualNetwork, tasks: &mut LaunchedTaskLog) {
        let now = network.now;
        self.last_tick = now;
        self.containers.retain(|id, container| {
            if let Some((_, outcome)) = container.ends.take_if(|(at, _)| *at <= now) {
                tasks.on_ended(container.task, now);
                self.results.push_back(ended(id.clone(), outcome));
                return false;
            }
            if container.starts_at.take_if(|at| *at <= now).is_some() {
                if let (None, Some((after, code))) = (&container.ends, container.behavior.exit) {
                    container.ends = Some((now + after, exited(Some(code), None)));
                }
                tasks.on_started(container.task, now);
                self.results.push_back(AgentInput::Started {
                    container: id.clone(),
                    pid: 1,
                    address: None,
                });
            }
            true
        });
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
                AgentEffect::Start(launch) => self.start(*launch, now, tasks),
                AgentEffect::Terminate(container) => self.signal(&container, SIGTERM, now),
                AgentEffect::Destroy(container) => self.signal(&container, SIGKILL, now),
                AgentEffect::Probe {
                    container,
                    kind,
                    probe,
                    ..
                } => {
                    let task = self.containers.get(&container).and_then(|it| it.task);
                    let probed = probed(&probe, tasks.is_healthy(task));
                    self.results.push_back(AgentInput::Probed {
                        container,
                        kind,
                        probed,
                    });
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
            register
                .agent
                .features
                .push(allotment_proto::features::GROUP_CONTROL_NUMBER);
        }
        if let Some((connection, _)) = self.connection {
            let conn = connection.id;
            network.send_up(connection, MasterInput::AgentMessage { conn, message });
        }
    }

    fn start(&mut self, launch: ContainerLaunch, now: Timestamp, tasks: &mut LaunchedTaskLog) {
        let sandbox = &launch.sandbox;
        let task = sandbox.task().filter(|_| launch.nested.is_none());
        let task = task.and_then(|task| tasks.find(&sandbox.framework, task, self.hostname()));
        let behavior = match task {
            Some(task) => {
                tasks.note_gpus(task, &launch.environment);
                tasks.behavior_of(task)
            }
            None if launch.nested.is_some() => Behavior::exits(Duration::ZERO, 0),
            None => Behavior::runs_until_killed(),
        };
        let at = now + behavior.start_delay;
        let ends = behavior.launch_error.clone().map(|message| {
            let step = allot::LaunchStep::Other;
            (at, ContainerOutcome::NotStarted { step, message })
        });
        let container = VirtualContainer {
            task,
            behavior,
            starts_at: ends.is_none().then_some(at),
            ends,
        };
        self.containers.insert(launch.container, container);
    }

    fn signal(&mut self, id: &ContainerId, signal: i32, now: Timestamp) {
        let Some(container) = self.containers.get_mut(id) else {
            return;
        };
        let at = now + EXIT_DELAY;
        let is_ignored = signal == SIGTERM && container.behavior.ignores_sigterm;
        if !is_ignored
            && container
                .ends
                .as_ref()
                .is_none_or(|(ends_at, _)| at < *ends_at)
        {
            container.ends = Some((at, exited(None, Some(signal))));
        }
    }
}

fn probed(probe: &CheckProbe, is_healthy: bool) -> CheckProbeResult {
    match probe {
        CheckProbe::Command(_) => CheckProbeResult::Exited {
            code: i32::from(!is_healthy),
            output: String::new(),
        },
        _ if !is_healthy => CheckProbeResult::Refused,
        CheckProbe::Http { .. } => CheckProbeResult::Http(200),
        CheckProbe::Tcp { .. } | CheckProbe::Request(_) => CheckProbeResult::Connected,
    }
}

fn exited(code: Option<i32>, signal: Option<i32>) -> ContainerOutcome {
    ContainerOutcome::Exited {
        exit: allot::TaskExit {
            code,
            signal,
            ..Default::default()
        },
        out_of_memory: None,
        disk_full: false,
        disk_exceeded: None,
    }
}

fn ended(container: ContainerId, outcome: ContainerOutcome) -> AgentInput {
    AgentInput::Ended {
        container,
        outcome,
        sandbox: allot::SandboxSummary::default(),
    }
}
