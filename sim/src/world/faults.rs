//! Injects faults and ends them.

use std::collections::VecDeque;
use std::time::Duration;

use allotment_master::replica;

use super::group::Goal;
use super::operators::{Order, Undo};
use super::{Checked, Happening, Part, World};
use crate::actors::task_kinds::Make;
use crate::faults::injected_bug::InjectedBug;
use crate::faults::{CrashPoint, Fault, Whom};
use crate::network::streams::{Down, Peer, Up, Wall, Way};

/// The end of a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Relief {
    /// Message delays return to normal.
    FastNetwork,
    /// Messages are no longer lost or duplicated.
    Lossless,
    /// One direction of a partition heals.
    Unblock(Wall, Way),
    /// The link from one master to another heals.
    Heal(usize, usize),
    /// A paused master resumes.
    Resume(usize),
    /// A slow reader resumes reading.
    Reads(Peer),
    /// The peer's end of a half open stream breaks.
    PeerReset(u64),
    /// The messages held on a half-open stream are delivered, followed by its close.
    Unstall(u64),
    /// An operator reverts a request.
    Order(Undo),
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

impl World {
    pub(super) fn on_fault(&mut self, fault: Fault) -> Checked {
        let now = self.now();
        self.faults += 1;
        self.trace.note_fault(now, || fault.to_string());
        match fault {
            Fault::CutStream(peer) => self.cut_peer(peer, Duration::from_secs(2)),
            Fault::Partition {
                peer,
                from,
                to_master,
                from_master,
                lasts,
            } => {
                let wall = match from {
                    Some(whom) => Wall::Between(peer, self.place_of(whom)),
                    None => Wall::Peer(peer),
                };
                for way in Fault::ways(to_master, from_master) {
                    self.net.block(wall, way);
                    self.relieve(lasts, Relief::Unblock(wall, way));
                }
            }
            Fault::HalfOpen { peer, lasts } => {
                let stream = self.stream_of(peer);
                let may = |stream: &u64| self.net.has_spoken(*stream) || self.counts_attempts(peer);
                if let Some(stream) = stream.filter(may) {
                    self.half_open(stream, lasts);
                }
            }
            Fault::LateReturn { peer, lasts } => {
                if self.counts_attempts(peer) {
                    self.late.insert(peer, lasts);
                    self.cut_peer(peer, Duration::from_secs(2));
                }
            }
            Fault::Flapping(peer) => {
                for i in 0..6 {
                    let at = now + Duration::from_millis(1700) * i;
                    self.queue.at(at, Happening::Cut(peer));
                }
            }
            Fault::SlowNetwork(lasts) => {
                self.net.slowness = 50;
                self.relieve(lasts, Relief::FastNetwork);
            }
            Fault::Lossy(lasts) => {
                self.lossy += 1;
                self.relieve(lasts, Relief::Lossless);
            }
            Fault::SlowReader { peer, lasts } => {
                self.net.block(Wall::Peer(peer), Way::FromMaster);
                self.relieve(lasts, Relief::Reads(peer));
            }
            Fault::MasterCrash {
                master,
                at,
                down,
                clock_jumps,
            } => self.on_master_crash(self.place_of(master), at, down, clock_jumps),
            Fault::MastersCrash { down, clock_jumps } => {
                for master in 0..self.masters.len() {
                    self.on_master_crash(master, CrashPoint::Idle, down, clock_jumps);
                }
            }
            Fault::MasterPause { master, lasts } => self.pause(self.place_of(master), lasts),
            Fault::MasterCut {
                master,
                hears,
                is_heard,
                peers,
                lasts,
            } => self.isolate(self.place_of(master), (hears, is_heard), peers, lasts),
            Fault::MasterReplaced { master, running } => {
                self.replace(self.place_of(master), running)?;
            }
            Fault::Resign => {
                if let Some(leader) = self.acting() {
                    if self.saboteur.is(InjectedBug::LedTwice) {
                        return self.lead_twice(leader);
                    }
                    let input = allotment_raft::Input::Resign;
                    self.step_replica(leader, replica::Input::Raft(input))?;
                    self.turn(leader)?;
                }
            }
            Fault::SlowDisk { master, lasts } => {
                let place = self.place_of(master);
                if let Some(node) = self.masters.get_mut(place) {
                    node.disk.slow_until = now + lasts;
                }
            }
            Fault::FullDisk { master, lasts } => {
                let place = self.place_of(master);
                if let Some(node) = self.masters.get_mut(place) {
                    node.disk.full_until = now + lasts;
                }
            }
            Fault::FrameworkCrash { framework, at } => self.on_framework_crash(framework, at)?,
            Fault::FrameworkLeaves(i) => self.leave(i),
            Fault::OperatorRemoves(i) => self.operator_removes(i)?,
            Fault::OperatorKills(pick) => self.operator_kills(pick)?,
            Fault::OperatorLimits {
                framework,
                cpus,
                lasts,
            } => {
                self.order(Order::Limit(framework, Some(cpus)));
                self.relieve(lasts, Relief::Order(Undo::Limit(framework)));
            }
            Fault::OperatorWeighs { framework, weight } => {
                self.order(Order::Weight(framework, weight));
            }
            Fault::OperatorDrains { machine, lasts } => {
                let agent = self.machines.get(machine).and_then(|node| node.actor.id());
                if let Some(agent) = agent {
                    self.order(Order::Drain(agent));
                    self.relieve(lasts, Relief::Order(Undo::Drains));
                }
            }
            Fault::AgentCrash {
                machine,
                down,
                torn,
            } => self.crash_agent(machine, down, torn),
            Fault::AgentMoves { machine, down } => {
                if let Some(node) = self.machines.get_mut(machine) {
                    node.actor.move_port();
                }
                self.crash_agent(machine, down, false);
            }
            Fault::Makes { framework, make } => {
                self.measured |= make == Make::Large;
                if let Some(node) = self.frameworks.get_mut(framework) {
                    node.actor.makes(make);
                }
            }
            Fault::Ambush {
                framework,
                after,
                blow,
            } => self.ambushes.push((framework, after, blow)),
            Fault::ForgetsOffers { framework, lasts } => {
                if let Some(node) = self.frameworks.get_mut(framework) {
                    node.forgets_until = now + lasts;
                    // The fix for such a bug involves restarting the framework.
                    let cut = Happening::Cut(Peer::Framework(framework));
                    self.queue.at(now + lasts, cut);
                }
            }
            Fault::OtherCluster { master, lasts } => self.go_astray(self.place_of(master), lasts),
            Fault::PowerLoss { machine, down } => self.lose_power(machine, down)?,
            Fault::Reimage { machine, cpus } => self.reimage(machine, cpus),
            Fault::Upgrade(node) => self.upgrade(node)?,
        }
        Ok(())
    }

    /// Breaks the peer's end soon, and delivers the stream's messages later.
    pub(super) fn half_open(&mut self, stream: u64, lasts: Duration) {
        self.net.stall(stream, true);
        self.relieve(lasts / 4, Relief::PeerReset(stream));
        self.relieve(lasts, Relief::Unstall(stream));
    }

    pub(super) fn relieve(&mut self, after: Duration, relief: Relief) {
        self.queue.at(self.now() + after, Happening::Relief(relief));
    }

    pub(super) fn on_relief(&mut self, relief: Relief) -> Checked {
        let now = self.now();
        self.trace.note(now, || format!("relief: {relief:?}"));
        match relief {
            Relief::FastNetwork => self.net.slowness = 1,
            Relief::Lossless => self.lossy = self.lossy.saturating_sub(1),
            Relief::Unblock(wall, way) => return self.unblock(wall, way),
            Relief::Reads(peer) => return self.unblock(Wall::Peer(peer), Way::FromMaster),
            Relief::Heal(from, to) => self.mesh.heal(from, to),
            Relief::Resume(master) => return self.resume(master),
            Relief::PeerReset(stream) => {
                let closed = Down::Closed {
                    reason: "connection reset".to_owned(),
                    clean: false,
                };
                return self.on_down(stream, closed);
            }
            Relief::Unstall(stream) => {
                self.net.stall(stream, false);
                self.release(stream)?;
                return self.on_up(stream, Up::Closed);
            }
            Relief::Order(undo) => self.undo(undo),
            Relief::MasterBack(master) => return self.start_master(master),
            Relief::BroughtHome(master) => self.bring_home(master),
            Relief::Farewell(master, run) => {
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

    fn unblock(&mut self, wall: Wall, way: Way) -> Checked {
        for stream in self.net.unblock(wall, way) {
            self.release(stream)?;
        }
        Ok(())
    }

    pub(super) fn release(&mut self, stream: u64) -> Checked {
        for up in self.net.released_up(stream) {
            self.on_up(stream, up)?;
        }
        for down in self.net.released_down(stream) {
            self.on_down(stream, down)?;
        }
        Ok(())
    }

    /// Disconnects a peer with too many queued messages, as the master's I/O layer does.
    pub(super) fn bound_unread(&mut self, stream: u64) -> Checked {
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
    fn place_of(&self, whom: Whom) -> usize {
        match whom {
            Whom::Place(place) => place,
            Whom::Leader => self.acting().unwrap_or_default(),
        }
    }

    pub(super) fn on_master_crash(
        &mut self,
        master: usize,
        at: CrashPoint,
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
            CrashPoint::BeforeSync | CrashPoint::AfterSync | CrashPoint::AfterEffects(_)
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
            self.relieve(lasts, Relief::Resume(master));
        }
    }

    /// Resumes a paused master. It continues its interrupted work before it handles the held
    /// events.
    fn resume(&mut self, master: usize) -> Checked {
        let now = self.now();
        let Some(node) = self.masters.get_mut(master) else {
            return Ok(());
        };
        let Some((since, held)) = node.paused.take() else {
            return Ok(());
        };
        if self.saboteur.is(InjectedBug::LeaseFrozen)
            && let Some(process) = &mut node.process
        {
            process.lease.1 = process.lease.1 + now.since(since);
        }
        self.turn(master)?;
        for happening in held {
            self.happen(happening)?;
        }
        self.turn(master)
    }

    fn isolate(
        &mut self,
        master: usize,
        (hears, is_heard): (bool, bool),
        peers: bool,
        lasts: Duration,
    ) {
        for other in (0..self.masters.len()).filter(|other| *other != master) {
            let ways = [(!hears, other, master), (!is_heard, master, other)];
            for (_, from, to) in ways.into_iter().filter(|(cut, ..)| *cut) {
                self.mesh.cut(from, to);
                self.relieve(lasts, Relief::Heal(from, to));
            }
        }
        if peers {
            let wall = Wall::Master(master);
            for way in Fault::ways(!hears, !is_heard) {
                self.net.block(wall, way);
                self.relieve(lasts, Relief::Unblock(wall, way));
            }
        }
    }

    /// Replaces a member's disk, one at a time: a group that loses a majority of its disks is lost,
    /// and no invariant could be expected of it.
    fn replace(&mut self, master: usize, running: bool) -> Checked {
        let now = self.now();
        if !self.is_whole() || self.masters.len() < 3 {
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
        if self.saboteur.is(InjectedBug::DiskEmptied) {
            return self.renew_as(master, old);
        }
        self.want(Goal::Leave(old));
        self.want(Goal::Renew(master));
        self.want(Goal::Join(master));
        Ok(())
    }

    fn on_framework_crash(&mut self, i: usize, at: CrashPoint) -> Checked {
        match at {
            CrashPoint::BeforeSync | CrashPoint::AfterSync => {
                if let Some(node) = self.frameworks.get_mut(i) {
                    node.actor.die_at(at);
                }
                Ok(())
            }
            CrashPoint::Idle | CrashPoint::AfterEffects(_) => self.kill_framework(i),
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
        self.rearm(Part::Machine(machine));
    }

    fn lose_power(&mut self, machine: usize, down: Duration) -> Checked {
        let now = self.now();
        self.cut_peer(Peer::Agent(machine), Duration::from_secs(20));
        let Some(node) = self.machines.get_mut(machine) else {
            return Ok(());
        };
        node.stream = None;
        let acts = node.actor.lose_power(node.clock.local(now), down);
        self.task_checks.on_forgotten(machine);
        self.perform_acts(machine, acts)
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
        self.rearm(Part::Machine(i));
    }

    fn stream_of(&self, peer: Peer) -> Option<u64> {
        match peer {
            Peer::Agent(i) => self.machines.get(i).and_then(|m| m.stream),
            Peer::Framework(i) => self.frameworks.get(i).and_then(|f| f.link.map(|l| l.1)),
        }
    }

    pub(super) fn cut_peer(&mut self, peer: Peer, noticed_within: Duration) {
        if let Some(stream) = self.stream_of(peer) {
            self.cut(stream, noticed_within);
        }
    }

    pub(super) fn cut(&mut self, stream: u64, noticed_within: Duration) {
        let now = self.now();
        if let Some((master, peer)) = self.net.cut(now, stream, noticed_within) {
            self.queue.at(master, Happening::Up(stream, Up::Closed));
            let closed = Down::Closed {
                reason: "connection reset".to_owned(),
                clean: false,
            };
            self.queue.at(peer, Happening::Down(stream, closed));
        }
    }
}
