//! One member of the Raft group, as a state machine from inputs to effects.
//!
//! The edge performs every [`RaftEffect`] in order and immediately. Anything that must wait for the
//! disk is held back here until [`RaftMemberInput::Persisted`]. So the edge may keep many writes in
//! flight, and writes that wait together become one group commit.
//!
//! It adds to `raft`'s own `RawNode`:
//! - Election timeouts come from a seed, so that a run can be repeated.
//! - A member that just started grants no vote for one election timeout, because it may have
//!   promised that to a leader before the restart (see `lease.rs`).
//! - A member that lost entries it once acknowledged reports an error and stops participating.
//! - `sick_disk` has the rules for a disk that is stalled, damaged or reverted.

mod apply;
mod change;
mod inspect;
mod io;
mod persist;
mod sick_disk;

use std::collections::VecDeque;

use allotment_proto::allot;
use allotment_types::{Random, Timestamp};
use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb::{ConfState, Entry, Message, MessageType, Snapshot};
use raft::{RawNode, SnapshotStatus, StateRole, Storage as _};

use crate::clock::GroupClock;
use crate::lease::LeaseRequests;
use crate::log::MemoryRaftLog;
use crate::members::{MembershipChange, RaftMembers};
use crate::store::RecoveredRaftState;
use crate::wire;

pub use inspect::{BackupFrame, MemberStatus, RaftPeerStatus, RaftRole};
pub use io::{MemberError, RaftEffect, RaftMemberConfig, RaftMemberInput, RaftWrite};
use persist::OutstandingWrite;
use sick_disk::DiskWatch;

/// How many ticks pass between two rounds of heartbeats.
const HEARTBEAT_TICKS: u64 = 2;
/// For how many ticks a snapshot is kept for members that need one.
const SNAPSHOT_TICKS: u64 = 600;
/// The most bytes of entries in one message.
const MESSAGE_BYTES: u64 = 1024 * 1024;

/// One member of the Raft group.
pub struct RaftMember {
    config: RaftMemberConfig,
    node: RawNode<MemoryRaftLog>,
    members: RaftMembers,
    /// The voters as of the last entry applied.
    voters: ConfState,
    applied: u64,
    outstanding: VecDeque<OutstandingWrite>,
    next_write: u64,
    lease: LeaseRequests,
    clock: GroupClock,
    /// The term for which the application received `RaftEffect::Lead`.
    leading: Option<u64>,
    /// The term whose leadership this member transferred.
    resigned: Option<u64>,
    /// The term and leader last reported to the application in `RaftEffect::Follow`.
    following: Option<(u64, Option<u64>)>,
    last_tick: Timestamp,
    ticks: u64,
    timeouts: ElectionTimeouts,
    /// The index, term, voters and members of the snapshot that the application is creating.
    pending_snapshot: Option<(u64, u64, ConfState, RaftMembers)>,
    /// The tick at which the snapshot for lagging members was created.
    snapshot_offered_at: u64,
    snapshot_bytes: usize,
    snapshot_index: u64,
    disk: DiskWatch,
    failed: bool,
}

impl std::fmt::Debug for RaftMember {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Member")
            .field("id", &self.config.id)
            .field("term", &self.node.raft.term)
            .field("applied", &self.applied)
            .field("leading", &self.leading)
            .finish_non_exhaustive()
    }
}

/// The extra ticks that a follower waits for its leader beyond the promised timeout.
///
/// The members' ticks and last received heartbeats are slightly apart, and a vote request that
/// comes too early is ignored.
const ELECTION_MARGIN_TICKS: usize = 2;
/// The gap between the election timeouts of two followers. It is longer than an election takes
/// unless disks are slow.
const STAGGER_TICKS: usize = 3;

/// Election timeouts. raft-rs would draw them from a generator that cannot be seeded.
///
/// The followers of one leader use staggered timeouts instead of random ones. Otherwise the first
/// election starts late, and occasionally two start at the same instant, split the vote and wait
/// again.
#[derive(Debug)]
struct ElectionTimeouts {
    random: Random,
    /// The term, role and turn that the timeout was chosen for. It is chosen again when one of them
    /// changes.
    chosen_for: (u64, StateRole, Option<usize>),
    ticks: usize,
}

impl ElectionTimeouts {
    /// Sets the timeout of a follower that has `turn` other followers before it.
    fn stagger(&mut self, election_ticks: usize, turn: usize) {
        let turn = turn.saturating_mul(STAGGER_TICKS);
        let latest = election_ticks.saturating_mul(2).saturating_sub(1);
        self.ticks = (election_ticks + ELECTION_MARGIN_TICKS)
            .saturating_add(turn)
            .min(latest);
    }

    fn draw(&mut self, election_ticks: usize) {
        let spread = u64::try_from(election_ticks).unwrap_or(1).max(1);
        self.ticks = election_ticks + usize::try_from(self.random.below(spread)).unwrap_or(0);
    }
}

impl RaftMember {
    /// Creates a member at `now` from the state that its store recovered, and returns its initial
    /// effects.
    ///
    /// # Errors
    /// [`MemberError`] if the store is inconsistent.
    pub fn new(
        config: RaftMemberConfig,
        now: Timestamp,
        recovered: RecoveredRaftState,
    ) -> Result<(Self, Vec<RaftEffect>), MemberError> {
        let snapshot = recovered.snapshot.as_ref().map(Snapshot::get_metadata);
        let (base, voters) = snapshot.map_or_else(
            || ((0, 0), ConfState::default()),
            |meta| ((meta.index, meta.term), meta.get_conf_state().clone()),
        );
        let log = MemoryRaftLog::new(
            recovered.hard_state,
            voters.clone(),
            base,
            recovered.entries,
        );
        let election_tick = usize::try_from(config.election_ticks).unwrap_or(usize::MAX);
        let raft_config = raft::Config {
            id: config.id,
            election_tick,
            // Our own heartbeats carry the lease request. Those of raft-rs would only duplicate
            // them.
            heartbeat_tick: election_tick.saturating_sub(1),
            applied: base.0,
            max_size_per_msg: MESSAGE_BYTES,
            check_quorum: true,
            pre_vote: true,
            ..raft::Config::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&raft_config, log, &logger)
            .map_err(|error| MemberError::Raft(error.to_string()))?;
        let mut member = Self {
            members: RaftMembers::default(),
            voters,
            applied: base.0,
            outstanding: VecDeque::new(),
            next_write: 1,
            lease: LeaseRequests::new(config.tick, config.election_ticks),
            clock: GroupClock::new(now),
            leading: None,
            resigned: None,
            following: None,
            last_tick: now,
            ticks: 0,
            timeouts: ElectionTimeouts {
                random: Random::new(config.seed),
                chosen_for: (u64::MAX, StateRole::Follower, None),
                ticks: election_tick,
            },
            pending_snapshot: None,
            snapshot_offered_at: 0,
            snapshot_bytes: 0,
            snapshot_index: base.0,
            disk: DiskWatch::default(),
            failed: false,
            node,
            config,
        };
        let mut out = Vec::new();
        if let Some(snapshot) = recovered.snapshot {
            member.restore(&snapshot, &mut out);
        }
        member.update_election_timeout();
        if member.is_sole_voter() {
            // A sole voter needs no other votes, so it does not wait for a timeout.
            member.campaign();
        }
        member.drain(now, &mut out);
        Ok((member, out))
    }

    /// When [`RaftMemberInput::Tick`] is due.
    pub fn next_deadline(&self) -> Timestamp {
        self.last_tick + self.config.tick
    }

    /// Whether ticks have an effect. The leader of a group of one sends no heartbeats and awaits
    /// no election, so its edge may sleep until the next input.
    pub fn needs_ticks(&self) -> bool {
        let is_alone = self.members.members.len() == 1 && self.is_sole_voter();
        !(is_alone && self.leading.is_some())
            || self.ticks < u64::from(self.config.election_ticks)
            || self.node.store().has_snapshot()
    }

    /// The group's time at `now`. Deadlines in the log are measured on this clock.
    pub fn group_time(&self, now: Timestamp) -> Timestamp {
        self.clock.at(now)
    }

    /// Advances the group's clock to at least `group`, a time found in the log.
    pub fn on_logged_time(&mut self, now: Timestamp, group: Timestamp) {
        self.clock.on_logged_time(now, group);
    }

    /// Processes one input. `now` starts at the machine's time and is monotonic from then on.
    pub fn step(&mut self, now: Timestamp, input: RaftMemberInput) -> Vec<RaftEffect> {
        let mut out = Vec::new();
        if self.failed {
            return out;
        }
        match input {
            RaftMemberInput::Tick => self.on_tick(now),
            RaftMemberInput::Message(message) => self.on_message(now, *message, &mut out),
            RaftMemberInput::Propose(data) => self.on_propose(data, &mut out),
            RaftMemberInput::Persisted(number) => self.on_persisted(number, &mut out),
            RaftMemberInput::Unreachable(id) => self.node.report_unreachable(id),
            RaftMemberInput::SnapshotSent { to, delivered } => {
                let status = if delivered {
                    SnapshotStatus::Finish
                } else {
                    SnapshotStatus::Failure
                };
                self.node.report_snapshot(to, status);
            }
            RaftMemberInput::SnapshotMade(data) => self.on_snapshot_made(data, &mut out),
            RaftMemberInput::Resign => self.on_resign(),
        }
        self.drain(now, &mut out);
        out
    }

    /// Whether this member is the only voter.
    fn is_sole_voter(&self) -> bool {
        self.node.raft.prs().is_singleton() && self.node.raft.promotable()
    }

    fn campaign(&mut self) {
        // Rejected only while a membership change waits to be applied. The next tick retries.
        let _ = self.node.campaign();
    }

    fn on_tick(&mut self, now: Timestamp) {
        // Only one tick, however late it is: a process that was suspended must not count that time
        // as waiting for its leader.
        if now < self.next_deadline() {
            return;
        }
        self.last_tick = now;
        self.ticks += 1;
        self.node.tick();
        self.resign_if_stalled();
        if self.node.raft.state == StateRole::Follower && self.is_sole_voter() {
            self.campaign();
        }
        if self.leading.is_some() {
            if self.ticks.is_multiple_of(HEARTBEAT_TICKS) {
                self.request_lease(now);
            }
            self.promote_learners();
        }
        if self.node.store().has_snapshot()
            && self.ticks > self.snapshot_offered_at + SNAPSHOT_TICKS
        {
            self.node.mut_store().offer_snapshot(None);
        }
    }

    fn request_lease(&mut self, now: Timestamp) {
        if !self.is_sole_voter() {
            let context = self.lease.request(now, self.clock.at(now));
            self.node.read_index(context);
        }
    }

    fn on_message(
        &mut self,
        now: Timestamp,
        message: allot::RaftMessage,
        out: &mut Vec<RaftEffect>,
    ) {
        let (from, to) = (message.from, message.to);
        let message = match wire::message_from_wire(message) {
            Ok(message) => message,
            Err(error) => return out.push(RaftEffect::MessageRejected(error.to_string())),
        };
        if to != self.config.id || from == self.config.id || from == 0 {
            let text =
                format!("received a misrouted message from member {from:x} to member {to:x}");
            return out.push(RaftEffect::MessageRejected(text));
        }
        if self.members.removed.contains(&from) {
            return;
        }
        let defers_vote = self.defers_vote(&message);
        let just_started = self.ticks < u64::from(self.config.election_ticks);
        match message.get_msg_type() {
            // A transfer is exempt: a member that transfers its leadership ends its own lease
            // first.
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
                if (just_started || defers_vote) && message.context != raft::CAMPAIGN_TRANSFER =>
            {
                return;
            }
            // A removed leader no longer counts responses, and raft-rs would panic.
            MessageType::MsgAppendResponse if self.is_leaving() => return,
            MessageType::MsgHeartbeat if message.term >= self.node.raft.term => {
                // The commit index never exceeds what this member acknowledged, unless entries were
                // lost. raft-rs would panic.
                let last = self.node.raft.raft_log.last_index();
                if message.commit > last {
                    let had = message.commit;
                    return self.fail(MemberError::LostEntries { last, had }, out);
                }
                if let Some(group) = LeaseRequests::time_in(&message.context) {
                    self.clock.on_leader_time(now, group);
                }
            }
            _ => {}
        }
        // An error means that the message does not apply to a member in this state. It is ignored
        // as if lost.
        let _ = self.node.step(message);
    }

    fn on_propose(&mut self, data: Bytes, out: &mut Vec<RaftEffect>) {
        let led = self.leading.is_some();
        if !led || self.node.propose(Vec::new(), data.into()).is_err() {
            out.push(RaftEffect::Dropped);
        }
    }

    fn on_resign(&mut self) {
        if self.leading.is_some() {
            self.transfer_leadership();
        }
    }

    fn transfer_leadership(&mut self) {
        let me = self.config.id;
        let peers = self.node.raft.prs().iter();
        let able = peers.filter(|(id, progress)| {
            **id != me && progress.recent_active && self.voters.voters.contains(id)
        });
        let best = able.max_by_key(|(id, progress)| (progress.matched, **id));
        if let Some(id) = best.map(|(id, _)| *id) {
            self.node.transfer_leader(id);
            let raft = &self.node.raft;
            self.resigned = raft.lead_transferee.map(|_| raft.term);
        }
    }

    /// Steps down after a leadership transfer in this term, even if no member took over. raft-rs
    /// would continue as the leader.
    ///
    /// The order to take over may still be in flight, and followers vote for its recipient
    /// regardless of the lease. Earlier proposals may also still commit, unnoticed by an
    /// application that has started again.
    fn step_down(&mut self) {
        let raft = &mut self.node.raft;
        let term = raft.term;
        if self.resigned == Some(term)
            && raft.state == StateRole::Leader
            && raft.lead_transferee.is_none()
        {
            raft.become_follower(term, raft::INVALID_ID);
        }
    }

    /// Reports to the application whether it is the leader, if that changed.
    fn announce(&mut self, now: Timestamp, out: &mut Vec<RaftEffect>) {
        self.step_down();
        let raft = &self.node.raft;
        let term = raft.term;
        let leads = raft.state == StateRole::Leader
            && raft.lead_transferee.is_none()
            && raft.apply_to_current_term();
        if leads {
            if self.leading != Some(term) {
                self.leading = Some(term);
                self.following = None;
                self.lease.reset();
                out.push(RaftEffect::Lead { term });
                if self.is_sole_voter() {
                    out.push(RaftEffect::Lease(Timestamp::MAX));
                }
                self.request_lease(now);
            }
            return;
        }
        let leader = Some(raft.leader_id).filter(|id| *id != 0 && *id != self.config.id);
        if self.leading.take().is_some() || self.following != Some((term, leader)) {
            self.following = Some((term, leader));
            self.lease.reset();
            out.push(RaftEffect::Follow { term, leader });
        }
    }

    /// Replaces the timeout that raft-rs draws whenever its role or term changes. A member's turn
    /// also changes with the voters.
    fn update_election_timeout(&mut self) {
        let raft = &mut self.node.raft;
        let turn = (raft.state == StateRole::Follower)
            .then(|| succession_rank(&self.voters.voters, raft.leader_id, self.config.id))
            .flatten();
        let now = (raft.term, raft.state, turn);
        if self.timeouts.chosen_for != now {
            self.timeouts.chosen_for = now;
            let election_ticks = raft.election_timeout();
            match turn {
                Some(turn) => self.timeouts.stagger(election_ticks, turn),
                None => self.timeouts.draw(election_ticks),
            }
        }
        raft.set_randomized_election_timeout(self.timeouts.ticks);
    }

    fn fail(&mut self, error: MemberError, out: &mut Vec<RaftEffect>) {
        self.failed = true;
        self.leading = None;
        out.push(RaftEffect::Failed(error));
    }
}

/// The number of voters between the leader and `me`, with the ids ordered on a ring. `None` if
/// either is not a voter.
fn succession_rank(voters: &[u64], leader: u64, me: u64) -> Option<usize> {
    if !voters.contains(&leader) || !voters.contains(&me) {
        return None;
    }
    // The distance of an id from the leader's along the ring.
    let behind = |id: u64| id.wrapping_sub(leader);
    let others = voters.iter().filter(|id| **id != leader);
    Some(others.filter(|id| behind(**id) < behind(me)).count())
}

fn send(message: &Message) -> RaftEffect {
    RaftEffect::Send(Box::new(wire::message_to_wire(message)))
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    MemberStatus as Standing, RaftEffect as Effect, RaftMember as Member,
    RaftMemberConfig as Config, RaftMemberInput as Input, RaftPeerStatus as Peer, RaftRole as Role,
    RaftWrite as Write,
};

#[cfg(test)]
mod tests {
    use super::succession_rank;

    #[test]
    fn followers_are_ranked_on_a_ring_that_starts_at_the_leader() {
        let voters = [3, 9, 14];
        let turns = |leader| voters.map(|me| succession_rank(&voters, leader, me));
        assert_eq!(turns(3), [Some(0), Some(0), Some(1)]);
        assert_eq!(turns(9)[0], Some(1));
        assert_eq!(turns(9)[2], Some(0));
        assert_eq!(turns(14)[..2], [Some(0), Some(1)]);
        assert_eq!(succession_rank(&voters, 3, 4), None, "a learner");
        assert_eq!(succession_rank(&voters, 0, 3), None, "nobody leads");
    }
}
