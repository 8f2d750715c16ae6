//! One framework process: the SDK's runtime on virtual time, around a real `Session`.
//!
//! This file starts and stops it. `subscription` turns the session's events into inputs, and
//! `turns` steps the core, commits its records and performs its effects.

mod subscription;
mod turns;

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use allotment_framework_sdk::runtime::{Failure, Framework, Input, InputOf, RequestId, Start};
use allotment_framework_sdk::session::{Session, SuspectAgents};
use allotment_framework_sdk::{Call, Config, Event, Extras, FrameworkId, Role, Timestamp};

use self::turns::Uncommitted;
use crate::edge::{Responses, TestEdge, TestEdgeContext};
use crate::master::VirtualMaster;
use crate::network::{VirtualConnection, VirtualNetwork, VirtualPacket, VirtualPeer, paced};
use crate::{LaunchedTask, TestStorage};

/// How often a replicated storage is tried while no master answers.
const STORE_RETRY: Duration = Duration::from_millis(200);

type EdgeNotice<E> = <<E as TestEdge>::Framework as Framework>::Notice;

/// When a framework crashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum FrameworkCrashPoint {
    /// At once. Steps that are not committed yet are lost.
    Now,
    /// In its next commit, with only some of the atomic groups written, or none.
    DuringCommit,
    /// After its next commit, before any effect that follows it.
    AfterCommit,
}

/// The rest of the cluster, as a process sees it.
pub(crate) struct ProcessEnvironment<'a> {
    pub(crate) network: &'a mut VirtualNetwork,
    pub(crate) master: &'a mut VirtualMaster,
    pub(crate) tasks: &'a [LaunchedTask],
}

/// A process of any framework.
pub(crate) trait AnyProcess: Any {
    fn name(&self) -> &str;
    fn next_deadline(&self) -> Option<Timestamp>;
    fn on_tick(&mut self, world: &mut ProcessEnvironment<'_>);
    fn on_packet(
        &mut self,
        connection: VirtualConnection,
        packet: VirtualPacket,
        world: &mut ProcessEnvironment<'_>,
    );
    fn crash(
        &mut self,
        point: FrameworkCrashPoint,
        downtime: Duration,
        world: &mut ProcessEnvironment<'_>,
    );
    /// Cancels a planned crash, and ends the downtime of an earlier one.
    fn recover(&mut self, now: Timestamp);
}

/// Everything that a crash destroys.
pub(crate) struct ProcessMemory<F: Framework> {
    pub(crate) core: F,
    pub(crate) session: Session,
    /// With the session's number for it.
    connection: Option<(VirtualConnection, u64)>,
    is_subscribed: bool,
    pub(crate) is_serving: bool,
    suspects: SuspectAgents,
    inputs: Vec<InputOf<F>>,
    /// When `inputs` are stepped. Those that arrive until then share the turn.
    turn_at: Option<Timestamp>,
    last_tick: Timestamp,
    notices: BTreeMap<Timestamp, Vec<F::Notice>>,
    uncommitted: VecDeque<Uncommitted<F>>,
    /// When the commit in flight ends, and how many of the steps it has.
    commit: Option<(Timestamp, usize)>,
}

pub(crate) struct VirtualProcess<E: TestEdge> {
    peer: VirtualPeer,
    config: Config,
    pub(crate) edge: E,
    pub(crate) storage: Box<dyn TestStorage<E::Framework>>,
    pub(crate) running: Option<ProcessMemory<E::Framework>>,
    pub(crate) starts_at: Option<Timestamp>,
    planned_crash: Option<(FrameworkCrashPoint, Duration)>,
    /// The reason why the process exited by itself.
    pub(crate) exit_reason: Option<String>,
    /// The latest id, also while the process is down.
    pub(crate) id: Option<FrameworkId>,
    pub(crate) n_starts: usize,
    last_request: RequestId,
    pub(crate) responses: Responses<E::Framework>,
    pub(crate) calls: Vec<(Call, Extras)>,
    pub(crate) events: Vec<Event>,
}

impl<E: TestEdge> VirtualProcess<E> {
    pub(crate) fn new(
        index: usize,
        config: Config,
        edge: E,
        storage: Box<dyn TestStorage<E::Framework>>,
    ) -> Self {
        Self {
            peer: VirtualPeer::Framework(index),
            config,
            edge,
            storage,
            running: None,
            starts_at: Some(Timestamp::ZERO),
            planned_crash: None,
            exit_reason: None,
            id: None,
            n_starts: 0,
            last_request: 0,
            responses: BTreeMap::new(),
            calls: Vec::new(),
            events: Vec::new(),
        }
    }

    pub(crate) fn send(
        &mut self,
        request: <E::Framework as Framework>::Request,
        world: &mut ProcessEnvironment<'_>,
    ) -> RequestId {
        self.last_request += 1;
        let id = self.last_request;
        if self.running.as_ref().is_some_and(|it| it.is_serving) {
            self.responses.insert(id, None);
            self.push(Input::Request(id, request), world);
        } else {
            let failure = Failure::unavailable(format!("no {} leader is known", self.name()));
            self.responses.insert(id, Some(Err(failure)));
        }
        id
    }

    /// Runs code of the edge, and then performs its calls and notices.
    pub(crate) fn with_edge<T>(
        &mut self,
        world: &mut ProcessEnvironment<'_>,
        run: impl FnOnce(&mut E, &mut TestEdgeContext<'_, E::Framework>) -> T,
    ) -> T {
        let (result, output) = self.run_edge(world, run);
        self.apply(output, world);
        result
    }

    fn run_edge<T>(
        &mut self,
        world: &mut ProcessEnvironment<'_>,
        run: impl FnOnce(&mut E, &mut TestEdgeContext<'_, E::Framework>) -> T,
    ) -> (T, EdgeOutput<EdgeNotice<E>>) {
        let mut context = TestEdgeContext {
            world: ProcessEnvironment {
                network: world.network,
                master: world.master,
                tasks: world.tasks,
            },
            responses: &mut self.responses,
            calls: Vec::new(),
            notices: Vec::new(),
        };
        let result = run(&mut self.edge, &mut context);
        let TestEdgeContext { calls, notices, .. } = context;
        (result, EdgeOutput { calls, notices })
    }

    fn apply(&mut self, output: EdgeOutput<EdgeNotice<E>>, world: &mut ProcessEnvironment<'_>) {
        let Some(running) = &mut self.running else {
            return;
        };
        for (delay, notice) in output.notices {
            let due = running.notices.entry(world.network.now + delay);
            due.or_default().push(notice);
        }
        for (call, extras) in output.calls {
            self.call(call, extras, world);
        }
    }

    fn reaches_storage(&self, world: &ProcessEnvironment<'_>) -> bool {
        !self.storage.is_replicated()
            || (world.master.is_up() && !world.network.is_partitioned(self.peer))
    }

    fn start(&mut self, world: &mut ProcessEnvironment<'_>) {
        let now = world.network.now;
        if !self.reaches_storage(world) {
            self.starts_at = Some(now + STORE_RETRY);
            return;
        }
        let (settings, output) = self.run_edge(world, E::start);
        let start = Start {
            role: (self.config.roles.first().cloned()).unwrap_or_else(Role::star),
            seed: world.network.random.next_u64(),
            now,
        };
        let core = E::Framework::load(settings, start, self.storage.load())
            .unwrap_or_else(|error| panic!("{} cannot load its state: {error:#}", self.name()));
        self.running = Some(ProcessMemory {
            session: self.new_session(core.id().cloned(), world),
            core,
            connection: None,
            is_subscribed: false,
            is_serving: !self.storage.is_replicated(),
            suspects: SuspectAgents::default(),
            inputs: Vec::new(),
            turn_at: None,
            last_tick: Timestamp::ZERO,
            notices: BTreeMap::new(),
            uncommitted: VecDeque::new(),
            commit: None,
        });
        (self.starts_at, self.exit_reason) = (None, None);
        self.n_starts += 1;
        self.apply(output, world);
    }

    /// Drops the core, and fails the requests that wait. Without a downtime it stays down.
    fn stop(&mut self, downtime: Option<Duration>, world: &mut ProcessEnvironment<'_>) {
        self.disconnect(world);
        self.running = None;
        self.starts_at = downtime.map(|downtime| world.network.now + downtime);
        for waiting in self.responses.values_mut().filter(|it| it.is_none()) {
            *waiting = Some(Err(Failure::unavailable(
                "leadership lost: the request may have been applied, so check before retrying",
            )));
        }
    }
}

struct EdgeOutput<Notice> {
    calls: Vec<(Call, Extras)>,
    notices: Vec<(Duration, Notice)>,
}

impl<E: TestEdge> AnyProcess for VirtualProcess<E> {
    fn name(&self) -> &str {
        &self.config.name
    }

    fn next_deadline(&self) -> Option<Timestamp> {
        let Some(running) = &self.running else {
            return self.starts_at;
        };
        let deadlines = [
            running.session.next_deadline(),
            paced(running.core.next_deadline(), running.last_tick),
            running.turn_at,
            running.notices.keys().next().copied(),
            running.commit.map(|(at, _)| at),
        ];
        deadlines.into_iter().flatten().min()
    }

    fn on_tick(&mut self, world: &mut ProcessEnvironment<'_>) {
        if self.running.is_none() {
            return self.start(world);
        }
        self.tick_session(world);
        self.finish_commit(world);
        self.turn(world);
    }

    fn on_packet(
        &mut self,
        connection: VirtualConnection,
        packet: VirtualPacket,
        world: &mut ProcessEnvironment<'_>,
    ) {
        self.receive(connection, packet, world);
    }

    fn crash(
        &mut self,
        point: FrameworkCrashPoint,
        downtime: Duration,
        world: &mut ProcessEnvironment<'_>,
    ) {
        if point != FrameworkCrashPoint::Now {
            self.planned_crash = Some((point, downtime));
        } else if self.exit_reason.is_none() {
            self.stop(Some(downtime), world);
        }
    }

    fn recover(&mut self, now: Timestamp) {
        self.planned_crash = None;
        self.starts_at = self.starts_at.map(|at| at.min(now));
    }
}
