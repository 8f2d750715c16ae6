//! A member's status, backups, and the initial state of a group.

use super::apply::snapshot_of;
use super::*;
use crate::members::MemberInfo;
use crate::store::{self, InitialRaftState};

/// A member's role in its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaftRole {
    /// The elected leader.
    Leader,
    /// A voter that follows the leader.
    Follower,
    /// A voter that requests votes.
    Candidate,
    /// A member that replicates the log but does not vote.
    Learner,
}

/// The status of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    /// Its role.
    pub role: RaftRole,
    /// Its current term.
    pub term: u64,
    /// The leader, if there is one.
    pub leader: Option<u64>,
    /// The last entry that is committed here.
    pub committed: u64,
    /// The last entry in the log.
    pub last: u64,
    /// All members, ordered by id.
    pub peers: Vec<RaftPeerStatus>,
}

impl MemberStatus {
    /// The voter whose election timeout expires first if the leader is lost. `None` without a
    /// leader or another voter.
    pub fn successor(&self) -> Option<u64> {
        let leader = self.leader?;
        let voters: Vec<u64> = self
            .peers
            .iter()
            .filter(|p| p.voter)
            .map(|p| p.id)
            .collect();
        let others = voters.iter().copied().filter(|id| *id != leader);
        others.min_by_key(|id| succession_rank(&voters, leader, *id))
    }
}

/// The status of one member as seen by another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftPeerStatus {
    /// Its id.
    pub id: u64,
    /// Its address.
    pub address: String,
    /// Whether it is a voter.
    pub voter: bool,
    /// Known only to the leader: the member's last entry, and whether it responded recently.
    pub progress: Option<(u64, bool)>,
}

impl RaftMember {
    /// The status of this member.
    pub fn status(&self) -> MemberStatus {
        let raft = &self.node.raft;
        let leads = raft.state == StateRole::Leader;
        let role = match raft.state {
            StateRole::Leader => RaftRole::Leader,
            StateRole::Candidate | StateRole::PreCandidate => RaftRole::Candidate,
            StateRole::Follower if self.voters.voters.contains(&self.config.id) => {
                RaftRole::Follower
            }
            StateRole::Follower => RaftRole::Learner,
        };
        let peers = self.members.members.iter().map(|(id, member)| {
            let matched = raft.prs().get(*id).map_or(0, |progress| progress.matched);
            RaftPeerStatus {
                id: *id,
                address: member.address.clone(),
                voter: self.voters.voters.contains(id),
                progress: leads.then(|| (matched, self.is_active(*id))),
            }
        });
        MemberStatus {
            role,
            term: raft.term,
            leader: Some(raft.leader_id).filter(|id| *id != 0),
            committed: raft.raft_log.committed,
            last: raft.raft_log.last_index(),
            peers: peers.collect(),
        }
    }

    /// The membership as of the last entry applied.
    pub fn members(&self) -> &RaftMembers {
        &self.members
    }

    /// This member's id.
    pub fn id(&self) -> u64 {
        self.config.id
    }

    /// The Raft metadata for a backup of the application's current state.
    pub fn backup_frame(&self) -> BackupFrame {
        BackupFrame {
            index: self.applied,
            term: self.node.store().term(self.applied).unwrap_or_default(),
            voters: self.voters.clone(),
            members: self.members.clone(),
        }
    }
}

/// The Raft metadata of a backup, without the application's state.
#[derive(Debug, Clone)]
pub struct BackupFrame {
    index: u64,
    term: u64,
    voters: ConfState,
    members: RaftMembers,
}

impl BackupFrame {
    /// Encodes the backup. `clusters` lists the cluster that it was taken from, and that cluster's
    /// predecessors.
    pub fn encode(self, application: Bytes, clusters: Vec<String>) -> Vec<u8> {
        let snapshot = snapshot_of(
            self.index,
            self.term,
            self.voters,
            &self.members,
            application,
            clusters,
        );
        store::encode_snapshot(&snapshot)
    }
}

impl InitialRaftState {
    /// A group of one member, reached at `address`, with this `application` state.
    pub fn single_member(id: u64, address: &str, application: Bytes) -> Self {
        let mut members = RaftMembers::default();
        let info = MemberInfo {
            address: address.to_owned(),
            keep_learner: false,
        };
        members.members.insert(id, info);
        let voters = ConfState {
            voters: vec![id],
            ..ConfState::default()
        };
        // This state is entry 1, so that a joining member needs a snapshot and learns the
        // membership from it.
        Self(snapshot_of(1, 1, voters, &members, application, Vec::new()))
    }

    /// Decodes a backup into the application's state and the clusters recorded in it.
    ///
    /// # Errors
    /// A description of the defect in the bytes.
    pub fn decode_backup(
        backup: Vec<u8>,
    ) -> Result<(Bytes, Vec<String>), store::SnapshotDecodeError> {
        let snapshot = store::decode_snapshot(backup)?;
        let state = allot::RaftState::decode(snapshot.data)?;
        Ok((state.application, state.clusters))
    }
}
