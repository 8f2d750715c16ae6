//! A whole cluster on virtual time: masters, machines, frameworks, and the streams between them.
//!
//! The world performs the effects that the cores request, and passes all traffic to the checks. It
//! decides only delays and faults, both from the seed.

mod disk;
mod faults;
mod group;
mod leader;
mod masters;
mod operators;
mod outputs;
mod peers;
mod separate_cluster;
mod service;
mod setup;
mod store;
mod upgrade;
mod views;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use allotment_allocator::Allocator;
use allotment_framework_sdk::Config;
use allotment_framework_sdk::session::{self, Session};
use allotment_master::internal::core::CoreRequestId;
use allotment_proto::allot;
use allotment_types::{AgentId, FrameworkId, Resources, Timestamp};
use bytes::Bytes;
use fastrand::Rng;

use super::actors::agent::AgentActor;
use super::actors::agent_core::RealAgent;
use super::actors::agent_model::AgentModel;
use super::actors::elastic::ElasticFramework;
use super::actors::framework::FrameworkActor;
use super::actors::spark::SparkActor;
use super::checks::allocator::InstrumentedAllocator;
use super::checks::registry::RegistryChecks;
use super::checks::tasks::TaskChecks;
use super::clock::SkewedClock;
use super::experiments::lab::ScenarioTenant;
use super::faults::injected_bug::{BugInjector, InjectedBug};
use super::faults::{MachineDisruption, SimFault};
use super::module::AllocatorSetup;
use super::network::streams::{DownstreamMessage, SimNetwork, SimPeer, UpstreamMessage};
use super::queue::{EventHandle, SimEventQueue};
use super::rng;
use super::trace::RunTrace;
use crate::error::{BrokenInvariant, SimulationError, broken};
use faults::FaultRecovery;
use group::{MasterMesh, MembershipGoal};
use masters::MasterNode;
use operators::SimOperatorRequest;
use outputs::OutputFetch;
pub(crate) use setup::{FAILOVER_TIMEOUT, FrameworkSlot, WorldSetup};

/// More events than this at one instant indicate a loop that makes no progress.
const SAME_INSTANT_MAX: u64 = 200_000;
/// Ten times the steps of the busiest runs. This stops a self-sustaining message exchange, which
/// would never end.
const STEPS_MAX: u64 = 5_000_000;

/// The maximum clock drift in parts per million. A crystal is ten times better, and the masters'
/// lease tolerates five times as much.
const DRIFT_MAX: i32 = 10_000;

/// A scheduled event.
#[derive(Debug)]
enum WorldEvent {
    /// A component's deadline is due.
    Wake(SimComponent),
    /// A message reaches the master over a stream.
    Up(u64, UpstreamMessage),
    /// A message reaches the peer's end of a stream.
    Down(u64, DownstreamMessage),
    /// A fault starts.
    Fault(SimFault),
    /// A fault ends.
    FaultEnded(FaultRecovery),
    /// The stream of this peer breaks.
    Cut(SimPeer),
    /// The stream's peer looks up the leader. The second field is the attempt number.
    Seek(u64, u32),
    /// The write of this run of a master is durable.
    Written { master: usize, run: u32 },
    /// This run of a master has encoded its registry.
    Encoded {
        master: usize,
        run: u32,
        state: Bytes,
    },
    /// A message of one master reaches another.
    Raft {
        from: usize,
        message: Box<allot::RaftMessage>,
    },
    /// A run of a master receives the result of something that it sent.
    RaftFeedback {
        master: usize,
        run: u32,
        input: allotment_raft::RaftMemberInput,
    },
    /// The operator of the masters works on its next goal.
    Operate,
    /// The operator of the cluster works on its next request.
    Administer,
    /// The framework's process with this number starts, as soon as it can read its persisted state.
    FrameworkRestart(usize, u64),
    /// A commit reaches the master, from this framework's process of that number.
    StoreRequested(usize, u64),
    /// The response to a commit arrives.
    StoreAnswered {
        framework: usize,
        process: u64,
        done: bool,
    },
    /// A job's output transfer completes, if its agent is available.
    Fetched(OutputFetch),
    /// Samples the utilisation.
    Sample,
}

/// A component that has deadlines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SimComponent {
    Master(usize),
    Machine(usize),
    Framework(usize),
}

struct MachineNode {
    actor: AgentActor,
    stream: Option<u64>,
    wake: Option<EventHandle>,
    clock: SkewedClock,
    /// The latest term in which a master sent it a message.
    term: u64,
    /// Whether it runs the older version of the wire protocol.
    older: bool,
}

struct FrameworkNode {
    config: Config,
    session: Session,
    actor: FrameworkActor,
    /// The number of its current process.
    process: u64,
    /// The pending commit to the store, retried until it is durable.
    commit: Option<allot::StoreCommitRequest>,
    /// The session's connection number, and the corresponding stream.
    link: Option<(u64, u64)>,
    wake: Option<EventHandle>,
    id: Option<FrameworkId>,
    /// When it last received a successful message from a master.
    last_contact_at: Timestamp,
    /// Until this time, it ignores the offers that it receives.
    forgets_until: Timestamp,
    /// Whether its process has crashed and not yet restarted.
    is_down: bool,
    /// Whether its process exited permanently, or never existed.
    gone: bool,
    /// Whether an operator removed it.
    removed: bool,
    /// Whether it runs the older version of the wire protocol.
    older: bool,
}

/// The cluster.
pub(crate) struct SimWorld {
    seed: u64,
    queue: SimEventQueue<WorldEvent>,
    net: SimNetwork,
    mesh: MasterMesh,
    pub(crate) trace: RunTrace,
    masters: Vec<MasterNode>,
    /// The Raft tick interval.
    tick: Duration,
    module: AllocatorSetup,
    offer_timeout: Option<Duration>,
    bug: InjectedBug,
    /// An allocation module for masters that do not lead.
    idle: InstrumentedAllocator,
    registry_checks: RegistryChecks,
    /// The goals of the masters' operator, in order.
    goals: VecDeque<MembershipGoal>,
    next_request: u64,
    /// The cluster operators' requests, in order. The first may be in flight, with its request ID
    /// and its age in polls.
    operator_requests: VecDeque<SimOperatorRequest>,
    request_in_flight: Option<(CoreRequestId, u32)>,
    /// The drained agents, earliest first.
    drained: VecDeque<AgentId>,
    /// The core limit of each role, as acknowledged to operators.
    limits: BTreeMap<String, u64>,
    machines: Vec<MachineNode>,
    frameworks: Vec<FrameworkNode>,
    pub(crate) task_checks: TaskChecks,
    checked: bool,
    bug_injector: BugInjector,
    instant: (Timestamp, u64),
    pub(crate) faults: u64,
    /// The number of active faults that drop and duplicate messages.
    lossy: u32,
    /// The delay of each of these peers' next stream.
    late: BTreeMap<SimPeer, Duration>,
    /// The disruptions, with their delays, that await the start of a framework's next task.
    pending_disruptions: Vec<(usize, Duration, MachineDisruption)>,
    /// Whether messages can be large enough that their size must be checked.
    checks_message_size: bool,
    fault_rng: Rng,
    sample_every: Option<Duration>,
    pub(crate) samples: Vec<UtilizationSample>,
}

/// The cluster at one instant.
#[derive(Debug, Clone)]
pub(crate) struct UtilizationSample {
    pub(crate) at: Timestamp,
    pub(crate) in_use: Resources,
    /// Per framework, the desired and the running instances.
    pub(crate) instances: Vec<(usize, usize)>,
    /// Tasks that wait for an offer.
    pub(crate) waiting: usize,
}

type InvariantResult = Result<(), BrokenInvariant>;

impl SimWorld {
    pub(crate) fn new(setup: WorldSetup) -> Result<Self, SimulationError> {
        let seed = setup.seed;
        let mut skews = rng::stream(seed, "clocks");
        let mut starts = rng::stream(seed, "starts");
        let mut start = || Timestamp::from_millis(starts.u64(0..2000));
        let machines = setup.machines.into_iter().enumerate().map(|(i, total)| {
            let rng = rng::stream(seed, &format!("machine-{i}"));
            let clock = skewed(&mut skews, 300);
            let (name, at) = (format!("m{i}"), clock.local(start()));
            let actor = if setup.real_agents {
                AgentActor::Real(Box::new(RealAgent::new(&name, total, rng, at, setup.bug)))
            } else {
                AgentActor::Model(Box::new(AgentModel::new(name, total, rng, at)))
            };
            MachineNode {
                actor,
                stream: None,
                wake: None,
                clock,
                term: 0,
                older: false,
            }
        });
        let machines = machines.collect();
        let mut frameworks = Vec::new();
        for (i, slot) in setup.frameworks.into_iter().enumerate() {
            let config = Config {
                name: slot.name,
                roles: vec![slot.role],
                failover_timeout: slot.failover_timeout,
                suppressed: slot.suppressed,
                ..Config::default()
            };
            let jitter = rng::stream(seed, &format!("session-{i}")).u64(..);
            let session = Session::new(&config, jitter)?;
            frameworks.push(FrameworkNode {
                config,
                session,
                actor: slot.actor,
                process: 0,
                commit: None,
                link: None,
                wake: None,
                id: None,
                last_contact_at: Timestamp::ZERO,
                forgets_until: Timestamp::ZERO,
                is_down: false,
                gone: slot.absent,
                removed: false,
                older: false,
            });
        }
        let mut clocks = rng::stream(seed, "master-clocks");
        let masters = (0..setup.masters)
            .map(|index| MasterNode::new(seed, index, skewed(&mut clocks, 60)))
            .collect();
        let idle = InstrumentedAllocator::new(setup.module.build(), InjectedBug::None, false);
        let mut world = Self {
            seed,
            queue: SimEventQueue::default(),
            net: SimNetwork::new(rng::stream(seed, "net"), setup.delay),
            mesh: MasterMesh::default(),
            trace: RunTrace::new(setup.trace),
            masters,
            tick: setup.election_timeout / masters::ELECTION_TICKS,
            module: setup.module,
            offer_timeout: setup.offer_timeout,
            bug: setup.bug,
            idle,
            registry_checks: RegistryChecks::default(),
            goals: VecDeque::new(),
            next_request: 0,
            operator_requests: VecDeque::new(),
            request_in_flight: None,
            drained: VecDeque::new(),
            limits: BTreeMap::new(),
            machines,
            frameworks,
            task_checks: TaskChecks::default(),
            checked: setup.checked,
            bug_injector: BugInjector::new(setup.bug),
            instant: (Timestamp::ZERO, 0),
            faults: 0,
            lossy: 0,
            late: BTreeMap::new(),
            pending_disruptions: Vec::new(),
            checks_message_size: false,
            fault_rng: rng::stream(seed, "mischief"),
            sample_every: None,
            samples: Vec::new(),
        };
        world.bootstrap_group()?;
        for i in 0..world.machines.len() {
            world.rearm(SimComponent::Machine(i));
        }
        for i in 0..world.frameworks.len() {
            world.rearm(SimComponent::Framework(i));
        }
        Ok(world)
    }

    pub(crate) fn now(&self) -> Timestamp {
        self.queue.now()
    }

    pub(crate) fn actors(&self) -> impl Iterator<Item = &ElasticFramework> {
        self.frameworks.iter().filter_map(|f| f.actor.elastic())
    }

    pub(crate) fn spark(&self) -> Option<&SparkActor> {
        self.frameworks.iter().find_map(|f| f.actor.spark())
    }

    pub(crate) fn tenants(&self) -> impl Iterator<Item = &ScenarioTenant> {
        self.frameworks.iter().filter_map(|f| f.actor.tenant())
    }

    #[cfg(test)]
    pub(crate) fn batch_jobs_launched(&self) -> u64 {
        let batches = self.frameworks.iter().filter_map(|f| f.actor.batch());
        batches
            .map(super::actors::batch::BatchActor::n_launched)
            .sum()
    }

    /// The machines that the master knows, with their resources.
    pub(crate) fn machines(&self) -> impl Iterator<Item = (AgentId, Resources)> {
        let known = self.machines.iter();
        known.filter_map(|node| Some((node.actor.id()?, node.actor.total().clone())))
    }

    /// The leader's allocation module, for queries, or an empty module if there is no leader.
    pub(crate) fn allocator(&self) -> &dyn Allocator {
        let leader = self
            .acting_leader()
            .and_then(|master| self.masters.get(master));
        let process = leader.and_then(|node| node.process.as_ref());
        process.map_or(&self.idle, |process| &process.allocator)
    }

    /// Whether every job has been submitted and has finished.
    pub(crate) fn batch_is_done(&self) -> bool {
        self.spark().is_none_or(|spark| spark.n_unfinished() == 0)
            && self.actors().all(|actor| {
                actor.is_script_finished() && actor.jobs().iter().all(|job| job.done.is_some())
            })
    }

    pub(crate) fn schedule(&mut self, at: Timestamp, fault: SimFault) {
        self.queue.at(at, WorldEvent::Fault(fault));
    }

    pub(crate) fn sample_every(&mut self, every: Duration) {
        self.sample_every = Some(every);
        self.queue.at(self.queue.now(), WorldEvent::Sample);
    }

    /// Runs until `end`, or until an invariant is violated.
    pub(crate) fn run_until(&mut self, end: Timestamp) -> InvariantResult {
        while let Some(event) = self.queue.pop_until(end) {
            self.trace.step();
            if self.checked && self.trace.steps() > STEPS_MAX {
                return Err(broken!(
                    "work is bounded: more than {STEPS_MAX} events, the last one {event:?}"
                ));
            }
            if self.instant.0 == self.now() {
                self.instant.1 += 1;
                if self.instant.1 > SAME_INSTANT_MAX {
                    return Err(broken!(
                        "time advances: more than {SAME_INSTANT_MAX} events happened at one \
                         instant, the last one {event:?}"
                    ));
                }
            } else {
                self.instant = (self.now(), 0);
            }
            self.on_event(event)?;
            if self.checked {
                self.check()?;
            }
        }
        Ok(())
    }

    /// Holds events for a paused process until it resumes.
    fn held_by_pause(&mut self, event: WorldEvent) -> Option<WorldEvent> {
        let at = match &event {
            WorldEvent::Wake(SimComponent::Master(master))
            | WorldEvent::Written { master, .. }
            | WorldEvent::Encoded { master, .. }
            | WorldEvent::RaftFeedback { master, .. } => Some(*master),
            WorldEvent::Up(stream, _) => self.net.master(*stream),
            WorldEvent::Raft { message, .. } => {
                self.masters.iter().position(|node| node.id == message.to)
            }
            _ => None,
        };
        let Some(at) = at else {
            return Some(event);
        };
        match self
            .masters
            .get_mut(at)
            .map(|node| (&mut node.paused, &mut node.wake))
        {
            Some((Some((_, held)), wake)) => {
                if matches!(event, WorldEvent::Wake(_)) {
                    *wake = None;
                }
                held.push_back(event);
                None
            }
            _ => Some(event),
        }
    }

    fn on_event(&mut self, event: WorldEvent) -> InvariantResult {
        let Some(event) = self.held_by_pause(event) else {
            return Ok(());
        };
        match event {
            WorldEvent::Wake(component) => self.wake(component),
            WorldEvent::Up(stream, up) => self.on_up(stream, up),
            WorldEvent::Down(stream, down) => self.on_down(stream, down),
            WorldEvent::Fault(fault) => self.on_fault(fault),
            WorldEvent::FaultEnded(relief) => self.on_recovery(relief),
            WorldEvent::Cut(peer) => {
                self.cut_peer(peer, Duration::from_millis(500));
                Ok(())
            }
            WorldEvent::Seek(stream, tries) => self.on_seek(stream, tries),
            WorldEvent::Written { master, run } => self.on_written(master, run),
            WorldEvent::Encoded { master, run, state } => {
                let snapshot_input = allotment_raft::RaftMemberInput::SnapshotMade(state);
                self.on_raft_feedback(master, run, snapshot_input)
            }
            WorldEvent::Raft { from, message } => self.on_raft(from, message),
            WorldEvent::RaftFeedback { master, run, input } => {
                self.on_raft_feedback(master, run, input)
            }
            WorldEvent::Operate => self.operate(),
            WorldEvent::Administer => self.administer(),
            WorldEvent::FrameworkRestart(i, process) => self.start_framework(i, process),
            WorldEvent::StoreRequested(i, process) => self.on_commit_received(i, process),
            WorldEvent::StoreAnswered {
                framework,
                process,
                done,
            } => self.on_store_answered(framework, process, done),
            WorldEvent::Fetched(fetch) => self.on_fetched(fetch),
            WorldEvent::Sample => {
                self.sample();
                Ok(())
            }
        }
    }

    fn sample(&mut self) {
        let instances = |actor: &ElasticFramework| (actor.instances_wanted(), actor.instances_up());
        self.samples.push(UtilizationSample {
            at: self.now(),
            in_use: self.task_checks.in_use(),
            instances: self.actors().map(instances).collect(),
            waiting: self
                .actors()
                .map(ElasticFramework::waiting)
                .chain(self.spark().map(SparkActor::waiting))
                .sum(),
        });
        if let Some(every) = self.sample_every {
            self.queue.at(self.now() + every, WorldEvent::Sample);
        }
    }

    fn wake(&mut self, component: SimComponent) -> InvariantResult {
        let now = self.now();
        match component {
            SimComponent::Master(master) => self.wake_master(master),
            SimComponent::Machine(i) => {
                let Some(node) = self.machines.get_mut(i) else {
                    return Ok(());
                };
                node.wake = None;
                let acts = node.actor.on_tick(node.clock.local(now));
                self.perform_agent_actions(i, acts)
            }
            SimComponent::Framework(i) => {
                let Some(node) = self.frameworks.get_mut(i) else {
                    return Ok(());
                };
                node.wake = None;
                if node.gone || node.is_down {
                    return Ok(());
                }
                let mut inputs = Vec::new();
                if node.session.next_deadline().is_some_and(|at| at <= now) {
                    inputs.push((session::Input::Tick, None));
                }
                if node.actor.next_deadline().is_some_and(|at| at <= now) {
                    let actions = node.actor.on_tick(now)?;
                    inputs.extend(self.perform_framework_actions(i, actions)?);
                }
                self.session_steps(i, inputs)
            }
        }
    }

    /// Schedules a component's next deadline. An early wake-up is harmless, so the existing one is
    /// kept if the deadline moved later.
    fn rearm(&mut self, component: SimComponent) {
        let now = self.now();
        let (deadline, held) = match component {
            SimComponent::Master(master) => {
                let held = self.masters.get(master).and_then(|node| node.wake);
                (self.master_deadline(master), held)
            }
            SimComponent::Machine(i) => match self.machines.get(i) {
                Some(node) => {
                    let deadline = node.actor.next_deadline();
                    (deadline.map(|at| node.clock.global(at)), node.wake)
                }
                None => return,
            },
            SimComponent::Framework(i) => match self.frameworks.get(i) {
                Some(node) if node.gone || node.is_down => return,
                Some(node) => {
                    let session = node.session.next_deadline();
                    let actor = node.actor.next_deadline();
                    (session.into_iter().chain(actor).min(), node.wake)
                }
                None => return,
            },
        };
        let Some(at) = deadline.map(|at| at.max(now)) else {
            return;
        };
        if held.is_some_and(|ticket| ticket.due() <= at) {
            return;
        }
        if let Some(ticket) = held {
            self.queue.cancel(ticket);
        }
        let ticket = Some(self.queue.at(at, WorldEvent::Wake(component)));
        match component {
            SimComponent::Master(master) => {
                if let Some(node) = self.masters.get_mut(master) {
                    node.wake = ticket;
                }
            }
            SimComponent::Machine(i) => {
                if let Some(node) = self.machines.get_mut(i) {
                    node.wake = ticket;
                }
            }
            SimComponent::Framework(i) => {
                if let Some(node) = self.frameworks.get_mut(i) {
                    node.wake = ticket;
                }
            }
        }
    }
}

/// A clock with a random skew of at most `seconds`, and a small drift.
fn skewed(rng: &mut Rng, seconds: i32) -> SkewedClock {
    let clock = SkewedClock::off_by(rng.i32(-seconds..=seconds));
    clock.drifting(rng.i32(-DRIFT_MAX..=DRIFT_MAX))
}
