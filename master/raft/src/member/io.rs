//! A member's configuration, inputs and effects.

use std::time::Duration;

use allotment_proto::allot;
use allotment_types::Timestamp;
use bytes::Bytes;
use raft::eraftpb::{Entry, HardState, Snapshot};

/// The configuration of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftMemberConfig {
    /// Its id. Must not be 0.
    pub id: u64,
    /// The unit of all timeouts.
    pub tick: Duration,
    /// The number of ticks without a leader after which an election may begin. The actual timeout
    /// is up to twice that, depending on the seed. At least 5.
    pub election_ticks: u32,
    /// The seed of the election timeouts. Each member must have a different one.
    pub seed: u64,
    /// A snapshot is made when the log holds this many bytes more than `keep_bytes`.
    pub compact_bytes: usize,
    /// How much of the log is kept in memory below a snapshot, for members that lag slightly.
    pub keep_bytes: usize,
}

/// An input of a member.
#[derive(Debug, Clone, PartialEq)]
pub enum RaftMemberInput {
    /// Time has passed; see [`RaftMember::next_deadline`](super::RaftMember::next_deadline).
    Tick,
    /// A message from another member, which must have been authenticated.
    Message(Box<allot::RaftMessage>),
    /// The leader's application proposes an entry.
    Propose(Bytes),
    /// [`RaftEffect::Write`] of this number, and all before it, are durable.
    Persisted(u64),
    /// A message to this member did not arrive.
    Unreachable(u64),
    /// The outcome of sending a snapshot.
    SnapshotSent {
        /// The recipient.
        to: u64,
        /// Whether it arrived.
        delivered: bool,
    },
    /// The application's state, as requested by [`RaftEffect::MakeSnapshot`].
    SnapshotMade(Bytes),
    /// Transfer the leadership to another member, if one can take it.
    Resign,
}

/// An action for the edge to perform, in order.
#[derive(Debug, Clone, PartialEq)]
pub enum RaftEffect {
    /// Send the message to `message.to`. It may be lost.
    Send(Box<allot::RaftMessage>),
    /// Persist the write, then report [`RaftMemberInput::Persisted`].
    Write(RaftWrite),
    /// An entry is committed: the application applies it.
    Apply {
        /// Its index in the log.
        index: u64,
        /// The proposed data.
        data: Bytes,
    },
    /// Replace the application's state with a snapshot.
    Restore {
        /// The last entry that the snapshot covers.
        index: u64,
        /// The data of a [`RaftMemberInput::SnapshotMade`] on this member or another.
        data: Bytes,
    },
    /// Snapshot the application's current state, and respond with
    /// [`RaftMemberInput::SnapshotMade`].
    MakeSnapshot,
    /// This member is the leader and has applied all previously committed entries.
    Lead {
        /// The term of the leadership.
        term: u64,
    },
    /// This member is not the leader, and drops its proposals.
    Follow {
        /// The current term.
        term: u64,
        /// The leader, if there is one.
        leader: Option<u64>,
    },
    /// The time until which no other member can be the leader, on the clock of the inputs.
    Lease(Timestamp),
    /// A proposal was dropped. The proposer must not wait for it.
    Dropped,
    /// The membership changed.
    MembersChanged,
    /// An invalid message was rejected. Log the reason.
    MessageRejected(String),
    /// The member has failed and no longer participates.
    Failed(MemberError),
}

/// Records to make durable.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct RaftWrite {
    /// The sequence number of the write. It increases by one.
    pub number: u64,
    pub(crate) hard_state: Option<HardState>,
    pub(crate) entries: Vec<Entry>,
    /// A snapshot, its hard state and the entries after it. Together they replace the log.
    pub(crate) snapshot: Option<(Snapshot, HardState, Vec<Entry>)>,
}

impl RaftWrite {
    /// Whether it replaces the log.
    pub const fn has_snapshot(&self) -> bool {
        self.snapshot.is_some()
    }
}

/// The reason why a member cannot continue.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MemberError {
    /// Its disk was replaced or rolled back.
    #[error(
        "the log ends at entry {last}, but this master had already persisted entry {had}, so it \
         must not vote again; move its data directory aside and rejoin the cluster"
    )]
    LostEntries {
        /// The last entry in the local log.
        last: u64,
        /// The entry that the leader knows it had persisted.
        had: u64,
    },
    /// An entry was written by a later version.
    #[error("cannot decode entry {index}: {reason}; run the newer version again")]
    Entry {
        /// The entry's index.
        index: u64,
        /// The decoding error.
        reason: String,
    },
    /// raft-rs returned an error, which indicates a bug.
    #[error("the replicated log is inconsistent: {0}")]
    Raft(String),
}
