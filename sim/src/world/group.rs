//! Messages between masters, and the membership of their group.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_master::internal::replica::ReplicaInput;
use allotment_proto::allot;
use allotment_raft::store::{InitialRaftState, MemoryDirectory, RaftStore};
use allotment_raft::{MemberInfo, MembershipChange, RaftMemberInput};
use bytes::Bytes;

use super::faults::FaultRecovery;
use super::masters::MasterNode;
use super::{InvariantResult, SimWorld, WorldEvent};
use crate::error::{BrokenInvariant, broken};

/// How often the operator checks whether the next membership change can be made.
const OPERATOR_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a removed master keeps running.
const EXIT_DELAY: Duration = Duration::from_secs(1);
/// The first member ID for replacement masters.
const NEXT_ID: u64 = 100;

/// The next membership change that the masters' operator wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MembershipGoal {
    /// The master with this index becomes a voter.
    Join(usize),
    /// The member with this ID is removed.
    Leave(u64),
    /// The master with this index restarts with an empty disk, as a new member.
    Renew(usize),
}

/// The network between the masters.
#[derive(Debug, Default)]
pub(super) struct MasterMesh {
    /// For each blocked link between two master indices, the number of faults that block it.
    cut: BTreeMap<(usize, usize), u32>,
    /// The number of replacement members so far.
    renewed: u64,
}

impl MasterMesh {
    pub(super) fn cut(&mut self, from: usize, to: usize) {
        *self.cut.entry((from, to)).or_default() += 1;
    }

    pub(super) fn heal(&mut self, from: usize, to: usize) {
        if let Some(cuts) = self.cut.get_mut(&(from, to)) {
            *cuts -= 1;
            if *cuts == 0 {
                self.cut.remove(&(from, to));
            }
        }
    }
}

impl SimWorld {
    /// The first master bootstraps the group, and the others join it.
    pub(super) fn bootstrap_group(&mut self) -> InvariantResult {
        for index in 0..self.masters.len() {
            let Some(node) = self.masters.get_mut(index) else {
                continue;
            };
            let address = MasterNode::address(node.id);
            let first = (index == 0)
                .then(|| InitialRaftState::single_member(node.id, &address, Bytes::new()));
            let directory = Box::new(node.directory.clone());
            RaftStore::create(directory, first).map_err(|error| broken!("{error}"))?;
            if index > 0 {
                self.add_goal(MembershipGoal::Join(index));
            }
            self.start_master(index)?;
        }
        Ok(())
    }

    /// Sends a message to another master.
    pub(super) fn send_raft(&mut self, from: usize, mut message: Box<allot::RaftMessage>) {
        self.bug_injector.alter_raft_message(&mut message);
        let n_copies = match self.lossy {
            0 => 1,
            _ => match self.fault_rng.u8(0..6) {
                0 => 0,
                1 => 2,
                _ => 1,
            },
        };
        for _ in 0..n_copies {
            // Unlike in TCP, messages may be reordered. Raft must tolerate that.
            let at = self.now() + self.net.delay();
            let message = message.clone();
            self.queue.at(at, WorldEvent::Raft { from, message });
        }
        if n_copies == 0 && message.snapshot.is_some() {
            self.report(from, message.to, Some(false));
        }
    }

    /// Delivers a message from another master.
    pub(super) fn on_raft(
        &mut self,
        from: usize,
        message: Box<allot::RaftMessage>,
    ) -> InvariantResult {
        let (to, snapshot) = (message.to, message.snapshot.is_some());
        let found = self.masters.iter().position(|node| node.id == to);
        let found = found.filter(|to| {
            !self.mesh.cut.contains_key(&(from, *to))
                && self.masters.get(*to).is_some_and(|n| n.process.is_some())
        });
        let Some(index) = found else {
            self.report(from, to, snapshot.then_some(false));
            return Ok(());
        };
        if snapshot {
            self.report(from, to, Some(true));
        }
        self.step_replica(index, ReplicaInput::Raft(RaftMemberInput::Message(message)))?;
        self.turn(index)
    }

    /// Reports the result of a send to its sender. Lost messages are reported only sometimes.
    fn report(&mut self, from: usize, to: u64, snapshot: Option<bool>) {
        let input = match snapshot {
            Some(delivered) => RaftMemberInput::SnapshotSent { to, delivered },
            None if self.fault_rng.bool() => RaftMemberInput::Unreachable(to),
            None => return,
        };
        let at = self.now() + self.net.delay();
        let Some(run) = self.masters.get(from).map(|node| node.runs) else {
            return;
        };
        let feedback = WorldEvent::RaftFeedback {
            master: from,
            run,
            input,
        };
        self.queue.at(at, feedback);
    }

    /// Delivers the result of one of its own actions to a run of a master.
    pub(super) fn on_raft_feedback(
        &mut self,
        master: usize,
        run: u32,
        input: RaftMemberInput,
    ) -> InvariantResult {
        if self
            .masters
            .get(master)
            .is_some_and(|node| node.runs == run)
        {
            self.step_replica(master, ReplicaInput::Raft(input))?;
            self.turn(master)?;
        }
        Ok(())
    }

    /// Queues a membership change for the operator.
    pub(super) fn add_goal(&mut self, goal: MembershipGoal) {
        if self.goals.is_empty() {
            self.queue
                .at(self.now() + OPERATOR_POLL_INTERVAL, WorldEvent::Operate);
        }
        self.goals.push_back(goal);
    }

    /// Whether no membership change is pending and all masters are running.
    pub(super) fn is_group_healthy(&self) -> bool {
        self.goals.is_empty() && self.masters.iter().all(MasterNode::is_up)
    }

    /// Works on the operator's pending goals.
    pub(super) fn operate(&mut self) -> InvariantResult {
        while let Some(goal) = self.goals.front().copied() {
            if !self.is_reached(goal)? {
                self.queue
                    .at(self.now() + OPERATOR_POLL_INTERVAL, WorldEvent::Operate);
                return Ok(());
            }
            let now = self.now();
            self.trace.note(now, || format!("reached: {goal:?}"));
            self.goals.pop_front();
        }
        Ok(())
    }

    /// Whether a goal is reached. If not, requests the missing change from the leader.
    fn is_reached(&mut self, goal: MembershipGoal) -> Result<bool, BrokenInvariant> {
        if let MembershipGoal::Renew(index) = goal {
            self.renew(index)?;
            return Ok(true);
        }
        let Some(leader) = self.acting_leader() else {
            return Ok(false);
        };
        let now = self.now();
        let joining = match goal {
            MembershipGoal::Join(index) => self.masters.get(index).map(|node| node.id),
            MembershipGoal::Leave(_) | MembershipGoal::Renew(_) => None,
        };
        let Some(node) = self.masters.get_mut(leader) else {
            return Ok(false);
        };
        let local = node.clock.local(now);
        let Some(process) = &mut node.process else {
            return Ok(false);
        };
        let member = process.replica.member();
        let change = match (goal, joining) {
            (MembershipGoal::Leave(id), _) if !member.members().members.contains_key(&id) => {
                return Ok(true);
            }
            (MembershipGoal::Leave(id), _) => MembershipChange::Remove(id),
            (_, Some(id)) => {
                let peers = member.status().peers;
                if peers.iter().any(|peer| peer.id == id && peer.voter) {
                    return Ok(true);
                }
                if member.members().members.contains_key(&id) {
                    // The leader promotes it by itself once it has caught up.
                    return Ok(false);
                }
                let info = MemberInfo {
                    address: MasterNode::address(id),
                    keep_learner: false,
                };
                MembershipChange::Add { id, info }
            }
            (_, None) => return Ok(true),
        };
        // A change that is rejected now is requested again later.
        if let Ok(effects) = process.replica.change(local, &change) {
            self.perform_replica(leader, effects)?;
            self.turn(leader)?;
        }
        Ok(false)
    }

    /// Replaces a master's disk and starts a new member in its place.
    fn renew(&mut self, index: usize) -> InvariantResult {
        self.mesh.renewed += 1;
        self.renew_as(index, NEXT_ID + self.mesh.renewed)
    }

    pub(super) fn renew_as(&mut self, index: usize, id: u64) -> InvariantResult {
        if self.process(index).is_some() {
            self.crash_master(index, None);
        }
        let Some(node) = self.masters.get_mut(index) else {
            return Ok(());
        };
        node.id = id;
        node.directory = MemoryDirectory::default();
        let directory = Box::new(node.directory.clone());
        RaftStore::create(directory, None).map_err(|error| broken!("{error}"))?;
        self.start_master(index)
    }

    /// Makes a removed master exit, after a delay that lets the others learn of the removal.
    pub(super) fn on_members_changed(&mut self, master: usize) {
        let Some(node) = self.masters.get(master) else {
            return;
        };
        let removed = node
            .process
            .as_ref()
            .is_some_and(|p| p.replica.member().members().removed.contains(&node.id));
        if removed {
            let at = self.now() + EXIT_DELAY;
            let exit = FaultRecovery::Farewell(master, node.runs);
            self.queue.at(at, WorldEvent::FaultEnded(exit));
        }
    }
}
