//! Injects faults and ends them.

use std::collections::VecDeque;
use std::time::Duration;

use allotment_master::internal::replica;

use super::group::MembershipGoal;
use super::operators::{OperatorUndo, SimOperatorRequest};
use super::{InvariantResult, SimComponent, SimWorld, WorldEvent};
use crate::actors::task_kinds::TaskProfile;
use crate::faults::injected_bug::InjectedBug;
use crate::faults::{MasterTarget, SimCrashPoint, SimFault};
use crate::network::streams::{
    DownstreamMessage, PartitionScope, SimPeer, StreamDirection, UpstreamMessage,
};

/// The end of a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FaultRecovery {
    /// Message delays return to normal.
    FastNetwork,
    /// Messages are no longer lost or duplicated.
    Lossless,
    /// One direction of a partition heals.
    Unblock(PartitionScope, StreamDirection),
    /// The link from one master to another heals.
    Heal(usize, usize),
    /// A paused master resumes.
    Resume(usize),
    /// A slow reader resumes reading.
    Reads(SimPeer),
    /// The peer's end of a half open stream breaks.
    PeerReset(u64),
    /// The messages held on a half-open stream are delivered, followed by its close.
    Unstall(u64),
    /// An operator reverts a request.
    Order(OperatorUndo),
    /// A master restarts from its durable state.
    MasterBack(usize),
    /// A master that leads a separate cluster rejoins the original one.
    BroughtHome(usize),
    /// The process of a removed master exits.
    Farewell(usize, u32),
}

/// How many messages may queue for a peer that does not read. The real master's limit is larger;
/// this one is low so that runs reach it.
const UNREAD_MAX: usize = 100;

impl SimWorld {
    pub(super) fn on_fault(&mut self, fault: SimFault) -> InvariantResult {
        let now = self.now();
        self.faults += 1;
        self.trace.note_fault(now, || fault.to_string());
        match fault {
            SimFault::CutStream(peer) => self.cut_peer(peer, Duration::from_secs(2)),
            SimFault::Partition {
                peer,
                from,
                to_master,
                from_master,
                lasts,
            } => {
                let scope = match from {
                    Some(target) => PartitionScope::Between(peer, self.master_index(target)),
                    None => PartitionScope::Peer(peer),
                };
                for direction in SimFault::blocked_directions(to_master, from_master) {
                    self.net.block(scope, direction);
                    self.schedule_recovery(lasts, FaultRecovery::Unblock(scope, direction));
                }
            }
            SimFault::HalfOpen { peer, lasts } => {
                let stream = self.stream_of(peer);
                let may =
                    |stream: &u64| self.net.has_delivered(*stream) || self.counts_attempts(peer);
                if let Some(stream) = stream.filter(may) {
                    self.half_open(stream, lasts);
                }
            }
            SimFault::DelayedReconnect { peer, lasts } => {
                if self.counts_attempts(peer) {
                    self.late.insert(peer, lasts);
                    self.cut_peer(peer, Duration::from_secs(2));
                }
            }
            SimFault::Flapping(peer) => {
                for i in 0..6 {
                    let at = now + Duration::from_millis(1700) * i;
                    self.queue.at(at, WorldEvent::Cut(peer));
                }
            }
            SimFault::SlowNetwork(lasts) => {
                self.net.slowness = 50;
                self.schedule_recovery(lasts, FaultRecovery::FastNetwork);
            }
            SimFault::Lossy(lasts) => {
                self.lossy += 1;
                self.schedule_recovery(lasts, FaultRecovery::Lossless);
            }
            SimFault::SlowReader { peer, lasts } => {
                self.net
                    .block(PartitionScope::Peer(peer), StreamDirection::FromMaster);
                self.schedule_recovery(lasts, FaultRecovery::Reads(peer));
            }
            SimFault::MasterCrash {
                master,
                at,
                down,
                clock_jumps,
            } => self.on_master_crash(self.master_index(master), at, down, clock_jumps),
            SimFault::MastersCrash { down, clock_jumps } => {
                for master in 0..self.masters.len() {
                    self.on_master_crash(master, SimCrashPoint::Idle, down, clock_jumps);
                }
            }
            SimFault::MasterPause { master, lasts } => self.pause(self.master_index(master), lasts),
            SimFault::MasterCut {
                master,
                can_receive,
                can_send,
                peers,
                lasts,
            } => self.isolate(
                self.master_index(master),
                (can_receive, can_send),
                peers,
                lasts,
            ),
            SimFault::MasterReplaced { master, running } => {
                self.replace(self.master_index(master), running)?;
            }
            SimFault::Resign => {
                if let Some(leader) = self.acting_leader() {
                    if self.bug_injector.is_active(InjectedBug::LedTwice) {
                        return self.lead_twice(leader);
                    }
                    let input = allotment_raft::RaftMemberInput::Resign;
                    self.step_replica(leader, replica::ReplicaInput::Raft(input))?;
                    self.turn(leader)?;
                }
            }
            SimFault::SlowDisk { master, lasts } => {
                let index = self.master_index(master);
                if let Some(node) = self.masters.get_mut(index) {
                    node.disk.slow_until = now + lasts;
                }
            }
            SimFault::FullDisk { master, lasts } => {
                let index = self.master_index(master);
                if let Some(node) = self.masters.get_mut(index) {
                    node.disk.full_until = now + lasts;
                }
            }
            SimFault::FrameworkCrash { framework, at } => self.on_framework_crash(framework, at)?,
            SimFault::FrameworkLeaves(i) => self.leave(i),
            SimFault::OperatorRemoves(i) => self.operator_removes(i)?,
            SimFault::OperatorKills(pick) => self.operator_kills(pick)?,
            SimFault::OperatorLimits {
                framework,
                cpus,
                lasts,
            } => {
                self.queue_operator_request(SimOperatorRequest::Limit(framework, Some(cpus)));
                self.schedule_recovery(lasts, FaultRecovery::Order(OperatorUndo::Limit(framework)));
            }
            SimFault::OperatorSetsWeight { framework, weight } => {
                self.queue_operator_request(SimOperatorRequest::Weight(framework, weight));
            }
            SimFault::OperatorDrains { machine, lasts } => {
                let agent = self.machines.get(machine).and_then(|node| node.actor.id());
                if let Some(agent) = agent {
                    self.queue_operator_request(SimOperatorRequest::Drain(agent));
                    self.schedule_recovery(lasts, FaultRecovery::Order(OperatorUndo::Drains));
                }
            }
            SimFault::AgentCrash {
                machine,
                down,
                torn,
            } => self.crash_agent(machine, down, torn),
            SimFault::AgentMoves { machine, down } => {
                if let Some(node) = self.machines.get_mut(machine) {
                    node.actor.move_port();
                }
                self.crash_agent(machine, down, false);
            }
            SimFault::SetTaskProfile { framework, profile } => {
                self.checks_message_size |= profile == TaskProfile::Large;
                if let Some(node) = self.frameworks.get_mut(framework) {
                    node.actor.set_task_profile(profile);
                }
            }
            SimFault::DisruptAfterTaskStart {
                framework,
                after,
                disruption,
            } => self
                .pending_disruptions
                .push((framework, after, disruption)),
            SimFault::ForgetsOffers { framework, lasts } => {
                if let Some(node) = self.frameworks.get_mut(framework) {
                    node.forgets_until = now + lasts;
                    // The fix for such a bug involves restarting the framework.
                    let cut = WorldEvent::Cut(SimPeer::Framework(framework));
                    self.queue.at(now + lasts, cut);
                }
            }
            SimFault::OtherCluster { master, lasts } => {
                self.start_separate_cluster(self.master_index(master), lasts)
            }
            SimFault::PowerLoss { machine, down } => self.lose_power(machine, down)?,
            SimFault::Reimage { machine, cpus } => self.reimage(machine, cpus),
            SimFault::Upgrade(node) => self.upgrade(node)?,
        }
        Ok(())
    }

    /// Breaks the peer's end soon, and delivers the stream's messages later.
    pub(super) fn half_open(&mut self, stream: u64, lasts: Duration) {
        self.net.stall(stream, true);
        self.schedule_recovery(lasts / 4, FaultRecovery::PeerReset(stream));
        self.schedule_recovery(lasts, FaultRecovery::Unstall(stream));
    }

    pub(super) fn schedule_recovery(&mut self, after: Duration, relief: FaultRecovery) {
        self.queue
            .at(self.now() + after, WorldEvent::FaultEnded(relief));
    }

    pub(super) fn on_recovery(&mut self, relief: FaultRecovery) -> InvariantResult {
        let now = self.now();
        self.trace.note(now, || format!("relief: {relief:?}"));
        match relief {
            FaultRecovery::FastNetwork => self.net.slowness = 1,
            FaultRecovery::Lossless => self.lossy = self.lossy.saturating_sub(1),
            FaultRecovery::Unblock(scope, direction) => return self.unblock(scope, direction),
            FaultRecovery::Reads(peer) => {
                return self.unblock(PartitionScope::Peer(peer), StreamDirection::FromMaster);
            }
            FaultRecovery::Heal(from, to) => self.mesh.heal(from, to),
            FaultRecovery::Resume(master) => return self.resume(master),
            FaultRecovery::PeerReset(stream) => {
                let closed = DownstreamMessage::Closed {
                    reason: "connection reset".to_owned(),
                    clean: false,
                };
                return self.on_down(stream, closed);
            }
            FaultRecovery::Unstall(stream) => {
                self.net.stall(stream, false);
                self.release(stream)?;
                return self.on_up(stream, UpstreamMessage::Closed);
            }
            FaultRecovery::Order(undo) => self.undo(undo),
            FaultRecovery::MasterBack(master) => return self.start_master(master),
            FaultRecovery::BroughtHome(master) => self.rejoin_cluster(master),
            FaultRecovery::Farewell(master, run) => {
                if self
                    .masters
                    .get(master)
                    .is_some_and(|node| node.runs == run)
                {
                    self.crash_master(master, None);
                }
            }
        }
        Ok(())
    }

    fn unblock(&mut self, scope: PartitionScope, direction: StreamDirection) -> InvariantResult {
        for stream in self.net.unblock(scope, direction) {
            self.release(stream)?;
        }
        Ok(())
    }

    pub(super) fn release(&mut self, stream: u64) -> InvariantResult {
        for up in self.net.released_up(stream) {
            self.on_up(stream, up)?;
        }
        for down in self.net.released_down(stream) {
            self.on_down(stream, down)?;
        }
        Ok(())
    }

    /// Disconnects a peer with too many queued messages, as the master's I/O layer does.
    pub(super) fn bound_unread(&mut self, stream: u64) -> InvariantResult {
        if self.net.n_held_down(stream) <= UNREAD_MAX {
            return Ok(());
        }
        let now = self.now();
        self.trace.note(now, || {
            format!("stream {stream} is closed: its receiver is not reading")
        });
        self.cut(stream, Duration::from_secs(1));
        Ok(())
    }

    /// The index of the master that a fault targets.
    fn master_index(&self, target: MasterTarget) -> usize {
        match target {
            MasterTarget::Index(index) => index,
            MasterTarget::Leader => self.acting_leader().unwrap_or_default(),
        }
    }

    pub(super) fn on_master_crash(
        &mut self,
        master: usize,
        at: SimCrashPoint,
        down: Duration,
        clock_jumps: i32,
    ) {
        let Some(node) = self.masters.get_mut(master) else {
            return;
        };
        let Some(process) = &node.process else {
            return;
        };
        node.clock_jumps = clock_jumps;
        match at {
            SimCrashPoint::BeforeSync
            | SimCrashPoint::AfterSync
            | SimCrashPoint::AfterEffects(_)
                if process.leadership.is_some() =>
            {
                node.crash = Some((at, down));
            }
            _ => self.crash_master(master, Some(down)),
        }
    }

    fn pause(&mut self, master: usize, lasts: Duration) {
        let now = self.now();
        if let Some(node) = self.masters.get_mut(master)
            && node.is_up()
        {
            node.paused = Some((now, VecDeque::new()));
            self.schedule_recovery(lasts, FaultRecovery::Resume(master));
        }
    }

    /// Resumes a paused master. It continues its interrupted work before it handles the held
    /// events.
    fn resume(&mut self, master: usize) -> InvariantResult {
        let now = self.now();
        let Some(node) = self.masters.get_mut(master) else {
            return Ok(());
        };
        let Some((since, held)) = node.paused.take() else {
            return Ok(());
        };
        if self.bug_injector.is_active(InjectedBug::LeaseFrozen)
            && let Some(process) = &mut node.process
        {
            process.lease.1 = process.lease.1 + now.since(since);
        }
        self.turn(master)?;
        for event in held {
            self.on_event(event)?;
        }
        self.turn(master)
    }

    fn isolate(
        &mut self,
        master: usize,
        (can_receive, can_send): (bool, bool),
        peers: bool,
        lasts: Duration,
    ) {
        for other in (0..self.masters.len()).filter(|other| *other != master) {
            let links = [(!can_receive, other, master), (!can_send, master, other)];
            for (_, from, to) in links.into_iter().filter(|(cut, ..)| *cut) {
                self.mesh.cut(from, to);
                self.schedule_recovery(lasts, FaultRecovery::Heal(from, to));
            }
        }
        if peers {
            let scope = PartitionScope::Master(master);
            for direction in SimFault::blocked_directions(!can_receive, !can_send) {
                self.net.block(scope, direction);
                self.schedule_recovery(lasts, FaultRecovery::Unblock(scope, direction));
            }
        }
    }

    /// Replaces a member's disk, one at a time: a group that loses a majority of its disks is lost,
    /// and no invariant could be expected of it.
    fn replace(&mut self, master: usize, running: bool) -> InvariantResult {
        let now = self.now();
        if !self.is_group_healthy() || self.masters.len() < 3 {
            self.trace
                .note(now, || "skipped: another master is missing".to_owned());
            return Ok(());
        }
        let Some(old) = self.masters.get(master).map(|node| node.id) else {
            return Ok(());
        };
        if !running {
            self.crash_master(master, None);
        }
        if self.bug_injector.is_active(InjectedBug::DiskEmptied) {
            return self.renew_as(master, old);
        }
        self.add_goal(MembershipGoal::Leave(old));
        self.add_goal(MembershipGoal::Renew(master));
        self.add_goal(MembershipGoal::Join(master));
        Ok(())
    }

    fn on_framework_crash(&mut self, i: usize, at: SimCrashPoint) -> InvariantResult {
        match at {
            SimCrashPoint::BeforeSync | SimCrashPoint::AfterSync => {
                if let Some(node) = self.frameworks.get_mut(i) {
                    node.actor.die_at(at);
                }
                Ok(())
            }
            SimCrashPoint::Idle | SimCrashPoint::AfterEffects(_) => self.kill_framework(i),
        }
    }

    /// Ends a framework's process without restarting it.
    fn leave(&mut self, i: usize) {
        let Some(node) = self.frameworks.get_mut(i).filter(|node| !node.gone) else {
            return;
        };
        node.gone = true;
        node.commit = None;
        let wake = node.wake.take();
        let link = node.link.take();
        if let Some(ticket) = wake {
            self.queue.cancel(ticket);
        }
        if let Some((_, stream)) = link {
            self.peer_closes(stream);
        }
    }

    pub(super) fn crash_agent(&mut self, machine: usize, down: Duration, torn: bool) {
        let now = self.now();
        let Some(node) = self.machines.get_mut(machine) else {
            return;
        };
        node.actor.crash(node.clock.local(now), down, torn);
        // The kernel closes the streams of a process that ended.
        let stream = node.stream.take_if(|_| !torn);
        if let Some(stream) = stream {
            self.peer_closes(stream);
        }
        self.rearm(SimComponent::Machine(machine));
    }

    fn lose_power(&mut self, machine: usize, down: Duration) -> InvariantResult {
        let now = self.now();
        self.cut_peer(SimPeer::Agent(machine), Duration::from_secs(20));
        let Some(node) = self.machines.get_mut(machine) else {
            return Ok(());
        };
        node.stream = None;
        let actions = node.actor.lose_power(node.clock.local(now), down);
        self.task_checks.on_forgotten(machine);
        self.perform_agent_actions(machine, actions)
    }

    fn reimage(&mut self, i: usize, cpus: u64) {
        let now = self.now();
        let Some(node) = self.machines.get_mut(i) else {
            return;
        };
        node.actor.reimage(node.clock.local(now), cpus);
        let stream = node.stream.take();
        if let Some(stream) = stream {
            self.cut(stream, Duration::from_secs(2));
        }
        self.task_checks.on_reimaged(i);
        self.rearm(SimComponent::Machine(i));
    }

    fn stream_of(&self, peer: SimPeer) -> Option<u64> {
        match peer {
            SimPeer::Agent(i) => self.machines.get(i).and_then(|m| m.stream),
            SimPeer::Framework(i) => self.frameworks.get(i).and_then(|f| f.link.map(|l| l.1)),
        }
    }

    pub(super) fn cut_peer(&mut self, peer: SimPeer, noticed_within: Duration) {
        if let Some(stream) = self.stream_of(peer) {
            self.cut(stream, noticed_within);
        }
    }

    pub(super) fn cut(&mut self, stream: u64, noticed_within: Duration) {
        let now = self.now();
        if let Some((master, peer)) = self.net.cut(now, stream, noticed_within) {
            self.queue
                .at(master, WorldEvent::Up(stream, UpstreamMessage::Closed));
            let closed = DownstreamMessage::Closed {
                reason: "connection reset".to_owned(),
                clean: false,
            };
            self.queue.at(peer, WorldEvent::Down(stream, closed));
        }
    }
}
