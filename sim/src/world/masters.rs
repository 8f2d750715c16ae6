//! The simulated masters: each process wraps the real replica, which leads or follows, and the real
//! core while it leads.
//!
//! This module does what `master/src/edge` does with sockets, threads and a clock: records are
//! proposed and their effects held back (`Leadership`), and no input is handled and no message sent
//! without a lease.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use allotment_allocator::Allocator;
use allotment_master::internal::core::registry::MasterRegistry;
use allotment_master::internal::core::{self as master, CoreConfig, CoreRequestId, MasterCore};
use allotment_master::internal::replica::leadership::Leadership;
use allotment_master::internal::replica::{RegistryReplica, ReplicaEffect, ReplicaInput, entry};
use allotment_proto::mesos;
use allotment_raft::store::{MemoryDirectory, RaftStore};
use allotment_raft::{RaftMemberInput, RaftWrite};
use allotment_types::Timestamp;

use super::disk::SimMasterDisk;
use super::faults::FaultRecovery;
use super::{InvariantResult, SimComponent, SimWorld, WorldEvent};
use crate::checks::allocator::InstrumentedAllocator;
use crate::checks::ledger::{LedgerInput, ResourceLedger};
use crate::clock::SkewedClock;
use crate::error::broken;
use crate::faults::SimCrashPoint;
use crate::faults::injected_bug::InjectedBug;
use crate::queue::EventHandle;
use crate::rng;

/// The election timeout in ticks, as in the real master.
pub(super) const ELECTION_TICKS: u32 = 12;
/// A log longer than this is replaced by a snapshot. The real limit is larger; this one is low so
/// that runs reach it.
const COMPACT_BYTES: usize = 24 * 1024;
/// How much of the log is kept in memory for masters that lag a little.
const KEEP_BYTES: usize = 4 * 1024;

/// One master's machine: its disk, its clock, and its process if that is running.
pub(super) struct MasterNode {
    /// The ID of the member that owns the disk.
    pub(super) id: u64,
    pub(super) directory: MemoryDirectory,
    pub(super) process: Option<SimMasterProcess>,
    /// The number of processes started so far.
    pub(super) runs: u32,
    /// While the process is paused: since when, and the events held for it.
    pub(super) paused: Option<(Timestamp, VecDeque<WorldEvent>)>,
    pub(super) clock: SkewedClock,
    /// How far its clock jumps at the next restart, in seconds.
    pub(super) clock_jumps: i32,
    pub(super) disk: SimMasterDisk,
    /// The point at which it next crashes while leading, and how long it stays down.
    pub(super) crash: Option<(SimCrashPoint, Duration)>,
    pub(super) wake: Option<EventHandle>,
    /// Whether it leads a separate cluster. Only its responses to leader lookups are simulated.
    pub(super) in_separate_cluster: bool,
    /// Whether it runs the older version of the wire protocol and the records.
    pub(super) older: bool,
}

/// A running master process.
pub(super) struct SimMasterProcess {
    pub(super) replica: RegistryReplica,
    pub(super) store: RaftStore,
    /// The writes queued for the disk, and the writes in progress.
    pub(super) writes: Vec<RaftWrite>,
    pub(super) writing: Vec<RaftWrite>,
    /// The epoch of the leadership that holds the lease, and its expiry on the master's clock.
    pub(super) lease: (u64, Timestamp),
    pub(super) leadership: Option<Leadership>,
    pub(super) allocator: InstrumentedAllocator,
    /// The offers and launches of this leadership.
    pub(super) ledger: ResourceLedger,
    /// The handled inputs not yet passed to the ledger, each with whether it has effects. The
    /// ledger follows what is sent, and their effects are still held back.
    pub(super) unrecorded_inputs: VecDeque<(Option<LedgerInput>, bool)>,
    /// The inputs queued for the core.
    pub(super) backlog: VecDeque<master::MasterInput>,
    /// The commits that await a reply, each with its framework and process number.
    pub(super) commits: BTreeMap<CoreRequestId, (usize, u64)>,
    /// Whether the core has handled an input since the accounts were last compared.
    pub(super) stepped: bool,
    /// The steps since the last full comparison of the accounts.
    pub(super) unchecked: u32,
}

impl MasterNode {
    pub(super) fn new(seed: u64, index: usize, clock: SkewedClock) -> Self {
        Self {
            id: u64::try_from(index).unwrap_or(u64::MAX).saturating_add(1),
            directory: MemoryDirectory::default(),
            process: None,
            runs: 0,
            paused: None,
            clock,
            clock_jumps: 0,
            disk: SimMasterDisk::new(rng::stream(seed, &format!("disk-{index}"))),
            crash: None,
            wake: None,
            in_separate_cluster: false,
            older: false,
        }
    }

    /// The address of the member with this ID.
    pub(super) fn address(id: u64) -> String {
        format!("m{id}:5050")
    }

    /// Whether the master is running and not paused.
    pub(super) fn is_up(&self) -> bool {
        self.process.is_some() && self.paused.is_none()
    }
}

impl SimMasterProcess {
    /// Whether this process's core holds a valid lease now.
    fn may_act(&self, local: Timestamp) -> bool {
        let (epoch, until) = self.lease;
        self.leadership
            .as_ref()
            .is_some_and(|leadership| leadership.epoch == epoch && local < until)
    }
}

impl SimWorld {
    pub(super) fn process(&mut self, master: usize) -> Option<&mut SimMasterProcess> {
        self.masters.get_mut(master)?.process.as_mut()
    }

    /// Whether a master's core may act now.
    pub(super) fn may_act(&self, master: usize) -> bool {
        let Some(node) = self.masters.get(master).filter(|node| node.is_up()) else {
            return false;
        };
        let Some(process) = &node.process else {
            return false;
        };
        let ignores_lease =
            self.bug_injector.is_active(InjectedBug::LeaseIgnored) && process.leadership.is_some();
        ignores_lease || process.may_act(node.clock.local(self.now()))
    }

    /// The master that leads and may act, if there is one.
    pub(super) fn acting_leader(&self) -> Option<usize> {
        (0..self.masters.len()).find(|master| self.may_act(*master))
    }

    /// The leader to which this master would redirect peers.
    pub(super) fn believed_leader(&self, master: usize) -> Option<usize> {
        let process = self.masters.get(master)?.process.as_ref()?;
        if process.leadership.is_some() {
            return Some(master);
        }
        let leader = process.replica.member().status().leader?;
        self.masters.iter().position(|node| node.id == leader)
    }

    /// Starts a master's process, which recovers from its disk.
    pub(super) fn start_master(&mut self, master: usize) -> InvariantResult {
        let now = self.now();
        let tick = self.tick;
        let Some(node) = self.masters.get_mut(master) else {
            return Ok(());
        };
        if node.process.is_some() {
            return Ok(());
        }
        node.runs += 1;
        node.paused = None;
        node.clock = node.clock.jumped(std::mem::take(&mut node.clock_jumps));
        let opened = RaftStore::open(Box::new(node.directory.clone()));
        let opened = opened.map_err(|error| {
            broken!("a disk is readable after a crash: master {master}: {error}")
        })?;
        let Some((store, recovered)) = opened else {
            return Err(broken!("the disk of master {master} holds a store"));
        };
        let config = allotment_raft::RaftMemberConfig {
            id: node.id,
            tick,
            election_ticks: ELECTION_TICKS,
            seed: rng::stream(self.seed, &format!("member-{master}-{}", node.runs)).u64(..),
            compact_bytes: COMPACT_BYTES,
            keep_bytes: KEEP_BYTES,
        };
        let created = RegistryReplica::new(config, node.clock.local(now), recovered);
        let (replica, effects) =
            created.map_err(|error| broken!("a master keeps running: master {master}: {error}"))?;
        node.process = Some(SimMasterProcess {
            replica,
            store,
            writes: Vec::new(),
            writing: Vec::new(),
            lease: (0, Timestamp::ZERO),
            leadership: None,
            allocator: self.idle.clone(),
            ledger: ResourceLedger::default(),
            unrecorded_inputs: VecDeque::new(),
            backlog: VecDeque::new(),
            commits: BTreeMap::new(),
            stepped: false,
            unchecked: 0,
        });
        self.trace.note(now, || format!("master {master} starts"));
        self.perform_replica(master, effects)?;
        self.turn(master)
    }

    /// Crashes a master, losing its memory. It restarts after `down`, or not by itself if that is
    /// `None`.
    pub(super) fn crash_master(&mut self, master: usize, down: Option<Duration>) {
        let now = self.now();
        self.trace.note(now, || {
            format!("master {master} crashes and is down for {down:?}")
        });
        self.tear(master);
        let Some(node) = self.masters.get_mut(master) else {
            return;
        };
        let commits = node.process.take().map(|process| process.commits);
        node.crash = None;
        node.paused = None;
        if let Some(ticket) = node.wake.take() {
            self.queue.cancel(ticket);
        }
        for stream in self.net.intact_streams(master) {
            self.cut(stream, Duration::from_millis(50));
        }
        for (framework, process) in commits.unwrap_or_default().into_values() {
            self.answer_store(framework, process, false);
        }
        if let Some(down) = down {
            self.queue.at(
                now + down,
                WorldEvent::FaultEnded(FaultRecovery::MasterBack(master)),
            );
        }
    }

    /// Handles a deadline of the replica or of the core.
    pub(super) fn wake_master(&mut self, master: usize) -> InvariantResult {
        let now = self.now();
        let Some(node) = self.masters.get_mut(master) else {
            return Ok(());
        };
        node.wake = None;
        let local = node.clock.local(now);
        let due = |p: &SimMasterProcess| p.replica.next_deadline() <= local;
        if node.process.as_ref().is_some_and(due) {
            self.step_replica(master, ReplicaInput::Raft(RaftMemberInput::Tick))?;
        }
        self.turn(master)
    }

    pub(super) fn step_replica(&mut self, master: usize, input: ReplicaInput) -> InvariantResult {
        let now = self.now();
        let Some(node) = self.masters.get_mut(master) else {
            return Ok(());
        };
        let local = node.clock.local(now);
        let Some(process) = &mut node.process else {
            return Ok(());
        };
        let effects = process.replica.step(local, input);
        self.perform_replica(master, effects)
    }

    pub(super) fn perform_replica(
        &mut self,
        master: usize,
        effects: Vec<ReplicaEffect>,
    ) -> InvariantResult {
        let now = self.now();
        for effect in effects {
            // The previous effect may have crashed the master.
            let Some(node) = self.masters.get_mut(master) else {
                return Ok(());
            };
            let run = node.runs;
            let Some(process) = &mut node.process else {
                return Ok(());
            };
            match effect {
                ReplicaEffect::Send(message) => self.send_raft(master, message),
                ReplicaEffect::Write(write) => {
                    process.writes.push(write);
                    self.start_write(master)?;
                }
                ReplicaEffect::Encode(mut registry, time) => {
                    if self.bug_injector.is_active(InjectedBug::SnapshotIncomplete) {
                        registry.agents.pop_last();
                    }
                    let state = entry::encode_registry(*registry, time);
                    let at = now + Duration::from_millis(20);
                    self.queue
                        .at(at, WorldEvent::Encoded { master, run, state });
                }
                ReplicaEffect::Lead {
                    epoch,
                    term,
                    registry,
                    time,
                } => self.on_lead(master, epoch, term, *registry, time)?,
                ReplicaEffect::Follow => {
                    process.lease.1 = Timestamp::ZERO;
                    self.step_down(master);
                }
                ReplicaEffect::Committed { epoch, sequence } => {
                    if let Some(leadership) = &mut process.leadership {
                        leadership.on_committed(epoch, sequence);
                        self.registry_checks
                            .on_committed(now, leadership.term, sequence);
                    }
                }
                ReplicaEffect::Lease(until) => process.lease.1 = until,
                ReplicaEffect::Changed => self.on_members_changed(master),
                ReplicaEffect::MessageRejected(reason) => {
                    return Err(broken!(
                        "masters can decode each other's messages: {reason}"
                    ));
                }
                ReplicaEffect::Failed(error) => {
                    return Err(broken!("a master keeps running: master {master}: {error}"));
                }
            }
        }
        Ok(())
    }

    /// Starts a leadership, with a new core and an empty ledger.
    fn on_lead(
        &mut self,
        master: usize,
        epoch: u64,
        term: u64,
        registry: MasterRegistry,
        time: Timestamp,
    ) -> InvariantResult {
        let now = self.now();
        self.trace.note(now, || {
            format!("master {master} is the leader in term {term}")
        });
        self.registry_checks.on_lead(master, term, &registry)?;
        if !self.registry_checks.is_superseded(term) {
            self.task_checks.on_new_master();
        }
        let info = mesos::MasterInfo {
            id: format!("M{}", self.registry_checks.n_leaderships()),
            ip: 0x0100_007f,
            port: 5050,
            hostname: Some(format!("master{master}")),
            version: Some(allotment_proto::VERSION.to_owned()),
            ..Default::default()
        };
        let defaults = allotment_master::MasterConfig::default();
        let offer_timeout = self.offer_timeout.unwrap_or(defaults.offer_timeout);
        let config = CoreConfig {
            info,
            heartbeat_interval: defaults.heartbeat_interval,
            agent_ping_interval: defaults.agent_ping_interval,
            agent_ping_misses: defaults.agent_ping_misses,
            agent_timeout: defaults.agent_timeout,
            detection: allotment_master::internal::core::DetectionConfig::default(),
            offer_timeout,
            allocation_coalesce: defaults.allocation_coalesce,
            allocation_interval: defaults.allocation_interval,
            preempt_after: defaults.preempt_after,
            network: defaults.network,
        };
        let allocator = InstrumentedAllocator::new(self.module.build(), self.bug, self.checked);
        let module = Box::new(allocator.clone()) as Box<dyn Allocator>;
        let core = MasterCore::new(config, time, registry, module);
        let Some(node) = self.masters.get_mut(master) else {
            return Ok(());
        };
        let local = node.clock.local(now);
        let Some(process) = &mut node.process else {
            return Ok(());
        };
        process.leadership = Some(Leadership::new(core, term, epoch, (time, local)));
        process.lease.0 = epoch;
        process.allocator = allocator;
        process.ledger = ResourceLedger::new(self.limits.clone(), offer_timeout);
        process.unrecorded_inputs.clear();
        process.backlog.clear();
        Ok(())
    }

    /// For an injected bug: the leader steps down and starts another leadership in the same term,
    /// from the applied state.
    pub(super) fn lead_twice(&mut self, master: usize) -> InvariantResult {
        let now = self.now();
        let Some(node) = self.masters.get(master) else {
            return Ok(());
        };
        let local = node.clock.local(now);
        let Some(process) = &node.process else {
            return Ok(());
        };
        let Some(leadership) = &process.leadership else {
            return Ok(());
        };
        let duplicate = ReplicaEffect::Lead {
            epoch: leadership.epoch,
            term: leadership.term,
            registry: Box::new(process.replica.registry().clone()),
            time: leadership.time_at(local),
        };
        self.perform_replica(master, vec![ReplicaEffect::Follow, duplicate])
    }

    /// Drops the core and all of its pending inputs and effects.
    fn step_down(&mut self, master: usize) {
        let now = self.now();
        self.trace
            .note(now, || format!("master {master} is no longer the leader"));
        let Some(process) = self.process(master) else {
            return;
        };
        process.leadership = None;
        process.backlog.clear();
        process.unrecorded_inputs.clear();
        let commits = std::mem::take(&mut process.commits);
        for stream in self.net.intact_streams(master) {
            self.master_closes(
                stream,
                "this master is no longer the leader".to_owned(),
                false,
            );
        }
        for (framework, process) in commits.into_values() {
            self.answer_store(framework, process, false);
        }
    }

    /// Queues an input for the core, if this master leads.
    pub(super) fn enqueue_input(
        &mut self,
        master: usize,
        input: master::MasterInput,
    ) -> InvariantResult {
        if let Some(process) = self.process(master)
            && process.leadership.is_some()
        {
            process.backlog.push_back(input);
        }
        self.turn(master)
    }

    /// Performs committed effects and handles queued inputs, as far as the lease and capacity
    /// allow.
    pub(super) fn turn(&mut self, master: usize) -> InvariantResult {
        loop {
            self.act(master)?;
            if !self.may_act(master) {
                break;
            }
            let now = self.now();
            let Some(node) = self.masters.get_mut(master) else {
                break;
            };
            let local = node.clock.local(now);
            let Some(process) = &mut node.process else {
                break;
            };
            let Some(leadership) = process
                .leadership
                .as_ref()
                .filter(|leadership| leadership.has_room())
            else {
                break;
            };
            let time = leadership.time_at(local);
            let due = leadership.core.next_deadline().is_some_and(|at| at <= time);
            let input = match process.backlog.pop_front() {
                Some(input) => input,
                None if due && !self.are_timers_broken() => master::MasterInput::Tick,
                None => break,
            };
            self.step_core(master, input)?;
        }
        self.rearm(SimComponent::Master(master));
        Ok(())
    }

    /// Whether the injected bug has stopped the master's timers.
    pub(super) fn are_timers_broken(&self) -> bool {
        self.bug_injector.is_active(InjectedBug::TimersForgotten)
            && self.now() > Timestamp::from_secs(200)
    }

    /// The master's next deadline.
    pub(super) fn master_deadline(&self, master: usize) -> Option<Timestamp> {
        let node = self.masters.get(master).filter(|node| node.is_up())?;
        let process = node.process.as_ref()?;
        let mut at = process.replica.next_deadline();
        let leadership = process
            .leadership
            .as_ref()
            .filter(|leadership| leadership.has_room());
        if let Some(leadership) =
            leadership.filter(|_| self.may_act(master) && !self.are_timers_broken())
            && let Some(core) = leadership.core.next_deadline()
        {
            at = at.min(leadership.machine_time(core));
        }
        Some(node.clock.global(at))
    }
}
