//! The real agent core, over containers that only follow a [`Behavior`].

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use allotment_agent::core::shared::SharedOrder;
use allotment_agent::core::{
    Checkpoint, ContainerId, Core, Effect, ExecutorSettings, ExitPolicy, Input, Launch, LogBound,
    Outcome, Probe, Probed, Record, Settings,
};
use allotment_master::core::Input as MasterInput;
use allotment_proto::allot::{self, agent_message, master_message};
use allotment_proto::attributes::Attributes;
use allotment_proto::mesos::agent_info::Feature;
use allotment_types::{AgentId, Timestamp};

use crate::network::{Connection, Network, Packet, Peer, paced};
use crate::parse;
use crate::tasks::{Behavior, Tasks};

const SIGKILL: i32 = 9;
const SIGTERM: i32 = 15;
/// How long a container takes to exit after a signal that it obeys.
const EXIT_DELAY: Duration = Duration::from_millis(20);

/// Describes an agent, in the syntax of the flags of `allot agent`.
#[derive(Debug, Clone)]
pub struct AgentSpec(Settings);

impl AgentSpec {
    /// An agent with resources such as `cpus:4;mem:4096;ports:[31000-31999]`.
    #[track_caller]
    pub fn new(hostname: &str, resources: &str) -> Self {
        let defaults = allotment_agent::Config::default();
        Self(Settings {
            hostname: hostname.to_owned(),
            address: (hostname.to_owned(), 5051),
            ip: None,
            boot_id: String::new(),
            resources: parse(resources),
            oversubscription: None,
            attributes: Vec::new(),
            domain: None,
            n_masters: 1,
            reconnect_min: defaults.reconnect_min,
            reconnect_max: defaults.reconnect_max,
            kill_grace: defaults.kill_grace,
            gc_delay: defaults.gc_delay,
            gc_headroom_permille: 100,
            work_dir: "/work".to_owned(),
            environment: Vec::new(),
            tasks_outlive_agent: true,
            log_bound: LogBound {
                size_max: None,
                files_max: 0,
            },
            executors: ExecutorSettings::default(),
            exit: ExitPolicy::default(),
        })
    }

    /// Adds attributes, such as `rack:r1;generation:3`.
    #[must_use]
    #[track_caller]
    pub fn attributes(mut self, text: &str) -> Self {
        let attributes: Attributes = parse(text);
        self.0.attributes.extend(attributes.to_wire());
        self
    }

    /// Sets the fault domain, as `region/zone`.
    #[must_use]
    #[track_caller]
    pub fn domain(mut self, text: &str) -> Self {
        self.0.domain = Some(parse(text));
        self
    }
}

#[derive(Debug)]
struct Container {
    /// Its index in [`Tasks`]. Executors and hooks have none.
    task: Option<usize>,
    behavior: Behavior,
    starts_at: Option<Timestamp>,
    ends: Option<(Timestamp, Outcome)>,
}

impl Container {
    fn next_deadline(&self) -> Option<Timestamp> {
        let ends_at = self.ends.as_ref().map(|(at, _)| *at);
        self.starts_at.into_iter().chain(ends_at).min()
    }
}

#[derive(Debug)]
pub(crate) struct Agent {
    peer: Peer,
    settings: Settings,
    /// `None` while the machine is off.
    core: Option<Core>,
    disk: Vec<Record>,
    /// With the core's number for it.
    connection: Option<(Connection, u64)>,
    containers: BTreeMap<ContainerId, Container>,
    /// Results of effects, which the next tick delivers.
    results: VecDeque<Input>,
    last_tick: Timestamp,
    /// The latest id, also while the machine is off.
    pub(crate) id: Option<AgentId>,
}

impl Agent {
    pub(crate) fn new(index: usize, AgentSpec(mut settings): AgentSpec) -> Self {
        let host = u32::try_from(index + 1).unwrap_or(0);
        settings.ip = Some(std::net::Ipv4Addr::from_bits(0x0a00_0000 + host).into());
        Self {
            peer: Peer::Agent(index),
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
        &self.settings.hostname
    }

    pub(crate) fn is_registered(&self) -> bool {
        (self.core.as_ref()).is_some_and(|core| core.overview().registered)
    }

    pub(crate) fn n_unacknowledged(&self) -> usize {
        (self.core.as_ref()).map_or(0, |core| core.overview().updates_pending)
    }

    /// Starts the machine from its disk, unless it runs.
    pub(crate) fn boot(&mut self, network: &mut Network, tasks: &mut Tasks) {
        if self.core.is_some() {
            return;
        }
        let mut checkpoint = Checkpoint::default();
        for record in std::mem::take(&mut self.disk) {
            let _orphaned = checkpoint.apply(record);
        }
        for earlier in checkpoint.containers() {
            let message = "the machine was restarted".to_owned();
            let ended = ended(earlier.container, Outcome::Restarted { message });
            self.results.push_back(ended);
        }
        let seed = network.random.next_u64();
        self.settings.boot_id = format!("boot-{seed}");
        let (core, step) = Core::recover(self.settings.clone(), checkpoint, seed, network.now)
            .unwrap_or_else(|error| panic!("agent {} cannot start: {error}", self.hostname()));
        self.disk = core.snapshot();
        self.core = Some(core);
        self.perform(step.then, network, tasks);
    }

    /// Cuts the power: containers end, and the master is not notified.
    pub(crate) fn power_off(&mut self, now: Timestamp, tasks: &mut Tasks) {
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
        let own = paced(self.core.as_ref()?.next_deadline(), self.last_tick);
        let result = self.results.front().map(|_| Timestamp::ZERO);
        let containers = self.containers.values().map(Container::next_deadline);
        containers.chain([own, result]).flatten().min()
    }

    pub(crate) fn on_tick(&mut self, network: &mut Network, tasks: &mut Tasks) {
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
                self.results.push_back(Input::Started {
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
        self.step(Input::Tick, network, tasks);
    }

    pub(crate) fn on_packet(
        &mut self,
        (connection, packet): (Connection, Packet),
        network: &mut Network,
        tasks: &mut Tasks,
    ) {
        let Some((_, session)) = self.connection.filter(|(own, _)| *own == connection) else {
            return;
        };
        let input = match packet {
            Packet::Opened => Input::Connected { session },
            Packet::Closed { .. } => {
                self.connection = None;
                Input::Disconnected { session }
            }
            Packet::Message(message) => {
                match &message.message {
                    Some(master_message::Message::Launch(launch)) => {
                        tasks.on_launch(launch, self.hostname(), network.now);
                    }
                    Some(master_message::Message::Registered(registered)) => {
                        self.id = AgentId::try_from(&registered.agent_id).ok();
                    }
                    _ => {}
                }
                let message = *message;
                Input::Master { session, message }
            }
            Packet::ToMaster(_) | Packet::Event(_) => unreachable!("not for an agent"),
        };
        self.step(input, network, tasks);
    }

    pub(crate) fn step(&mut self, input: Input, network: &mut Network, tasks: &mut Tasks) {
        if let Some(core) = &mut self.core {
            let effects = core.step(network.now, input);
            self.disk.extend(effects.persist);
            self.perform(effects.then, network, tasks);
        }
    }

    fn perform(&mut self, effects: Vec<Effect>, network: &mut Network, tasks: &mut Tasks) {
        let now = network.now;
        for effect in effects {
            match effect {
                Effect::Connect { session, .. } => {
                    self.disconnect(network);
                    self.connection = Some((network.connect(self.peer), session));
                }
                Effect::Disconnect { session, .. } if self.is_current(session) => {
                    self.disconnect(network);
                }
                Effect::Send { session, message } if self.is_current(session) => {
                    self.send(*message, network);
                }
                Effect::Start(launch) => self.start(*launch, now, tasks),
                Effect::Terminate(container) => self.signal(&container, SIGTERM, now),
                Effect::Destroy(container) => self.signal(&container, SIGKILL, now),
                Effect::Probe {
                    container,
                    which,
                    probe,
                    ..
                } => {
                    let task = self.containers.get(&container).and_then(|it| it.task);
                    let probed = probed(&probe, tasks.is_healthy(task));
                    self.results.push_back(Input::Probed {
                        container,
                        which,
                        probed,
                    });
                }
                Effect::Shared {
                    run,
                    order: SharedOrder::Replace(files),
                } => {
                    let answer = allot::FilesReplaced {
                        volume: files.volume,
                        id: files.id,
                        error: None,
                    };
                    self.results.push_back(Input::FilesReplaced { run, answer });
                }
                Effect::Stopped => {
                    self.disconnect(network);
                    return self.power_off(now, tasks);
                }
                // The rest acts on files, cgroups and custom executors, which do not exist here.
                _ => {}
            }
        }
    }

    fn is_current(&self, session: u64) -> bool {
        self.connection.is_some_and(|(_, own)| own == session)
    }

    fn disconnect(&mut self, network: &mut Network) {
        if let Some((connection, _)) = self.connection.take() {
            network.close(connection);
        }
    }

    fn send(&self, mut message: allot::AgentMessage, network: &mut Network) {
        // As the agent's edge does.
        if let Some(agent_message::Message::Register(register)) = &mut message.message {
            use Feature::{Groups, ResizeVolume, Startup, Wrapper};
            let features = [Startup, ResizeVolume, Groups, Wrapper];
            register.agent.features = features.map(i32::from).to_vec();
        }
        if let Some((connection, _)) = self.connection {
            let conn = connection.id;
            network.send_up(connection, MasterInput::AgentMessage { conn, message });
        }
    }

    fn start(&mut self, launch: Launch, now: Timestamp, tasks: &mut Tasks) {
        let sandbox = &launch.sandbox;
        let task = sandbox.task().filter(|_| launch.nested.is_none());
        let task = task.and_then(|task| tasks.find(&sandbox.framework, task, self.hostname()));
        let behavior = match task {
            Some(task) => tasks.behavior_of(task),
            None if launch.nested.is_some() => Behavior::exits(Duration::ZERO, 0),
            None => Behavior::runs_until_killed(),
        };
        let at = now + behavior.start_delay;
        let ends = behavior.launch_error.clone().map(|message| {
            let step = allot::LaunchStep::Other;
            (at, Outcome::NotStarted { step, message })
        });
        let container = Container {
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
        if !is_ignored && container.ends.as_ref().is_none_or(|(own, _)| at < *own) {
            container.ends = Some((at, exited(None, Some(signal))));
        }
    }
}

fn probed(probe: &Probe, is_healthy: bool) -> Probed {
    match probe {
        Probe::Command(_) => Probed::Exited {
            code: i32::from(!is_healthy),
            output: String::new(),
        },
        _ if !is_healthy => Probed::Refused,
        Probe::Http { .. } => Probed::Http(200),
        Probe::Tcp { .. } | Probe::Request(_) => Probed::Connected,
    }
}

fn exited(code: Option<i32>, signal: Option<i32>) -> Outcome {
    Outcome::Exited {
        exit: allot::TaskExit {
            code,
            signal,
            ..Default::default()
        },
        memory: None,
        disk_full: false,
        disk: None,
    }
}

fn ended(container: ContainerId, outcome: Outcome) -> Input {
    Input::Ended {
        container,
        outcome,
        sandbox: allot::SandboxSummary::default(),
    }
}
