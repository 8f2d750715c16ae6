//! What a member does about a disk that is stalled, damaged, or was reverted to an older image.

use std::collections::BTreeMap;

use allotment_types::Timestamp;
use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, StateRole};

use super::{RaftEffect, RaftMember};

/// For how many election timeouts a leader's disk may lag behind a quorum without progress.
const STALL_TIMEOUTS: u64 = 4;
/// The same while it writes a snapshot, which can be large.
const COMPACTION_STALL_TIMEOUTS: u64 = 16;
/// For how many election timeouts after a restart a member waits to hear from every voter.
const COLD_START_TIMEOUTS: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct DiskWatch {
    /// The last durable entry, and the tick since which committed entries have waited behind it.
    stalled: Option<(u64, u64)>,
    /// The next snapshot replaces the files, even if it has no newer entry.
    pub(super) must_rewrite: bool,
    has_known_leader: bool,
    /// The term and index of each candidate's last entry, until a leader is known.
    candidates: BTreeMap<u64, (u64, u64)>,
}

impl RaftMember {
    /// Replaces the stored log and snapshot with the state in memory, because they are damaged.
    pub fn rewrite_store(&mut self, now: Timestamp) -> Vec<RaftEffect> {
        let mut out = Vec::new();
        self.disk.must_rewrite = self.applied > 0;
        self.drain(now, &mut out);
        out
    }

    /// A leader applies an entry only when its own disk has it, so a stalled disk stops all writes.
    /// The entries are committed without it, which shows that the others' disks work.
    pub(super) fn resign_if_stalled(&mut self) {
        let raft = &self.node.raft;
        self.disk.has_known_leader |= raft.leader_id != INVALID_ID;
        let (persisted, now) = (raft.raft_log.persisted, self.ticks);
        if raft.state != StateRole::Leader || raft.raft_log.committed <= persisted {
            self.disk.stalled = None;
            return;
        }
        let unchanged = self.disk.stalled.filter(|(entry, _)| *entry == persisted);
        let (_, since) = *self
            .disk
            .stalled
            .insert(unchanged.unwrap_or((persisted, now)));
        let timeouts = match self.outstanding.iter().any(|it| it.compact.is_some()) {
            true => COMPACTION_STALL_TIMEOUTS,
            false => STALL_TIMEOUTS,
        };
        if now - since >= timeouts * u64::from(self.config.election_ticks) {
            self.disk.stalled = None;
            self.transfer_leadership();
        }
    }

    /// After a power failure of all machines, this member's disk may have lost an entry that only one
    /// other has. So for a while it votes only for the best log among all voters.
    pub(super) fn defers_vote(&mut self, message: &Message) -> bool {
        let is_request = matches!(
            message.get_msg_type(),
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
        );
        let is_late = self.ticks >= COLD_START_TIMEOUTS * u64::from(self.config.election_ticks);
        if !is_request || is_late || self.disk.has_known_leader {
            return false;
        }
        let (candidates, log) = (&mut self.disk.candidates, (message.log_term, message.index));
        candidates.insert(message.from, log);
        let mut others = self
            .voters
            .voters
            .iter()
            .filter(|id| **id != self.config.id);
        others.any(|id| candidates.get(id).is_none_or(|other| *other > log))
    }
}
