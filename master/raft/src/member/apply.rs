//! Applies committed entries and snapshots. Membership changes are handled here, and the rest by
//! the application.

use super::*;
use raft::eraftpb::{ConfChange, ConfChangeType, EntryType, SnapshotMetadata};

impl RaftMember {
    pub(super) fn apply(&mut self, now: Timestamp, entry: Entry, out: &mut Vec<RaftEffect>) {
        if self.failed {
            return;
        }
        let index = entry.index;
        if !entry.context.is_empty() {
            self.apply_change(now, &entry, out);
        } else if entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty() {
            let data = entry.data;
            out.push(RaftEffect::Apply { index, data });
        }
        self.applied = index;
    }

    fn apply_change(&mut self, now: Timestamp, entry: &Entry, out: &mut Vec<RaftEffect>) {
        let index = entry.index;
        let change = allot::MemberChange::decode(entry.context.clone())
            .map_err(|e| e.to_string())
            .and_then(|change| {
                MembershipChange::from_wire(change)
                    .ok_or_else(|| "unknown membership change".to_owned())
            });
        let change = match change {
            Ok(change) => change,
            Err(reason) => return self.fail(MemberError::Entry { index, reason }, out),
        };
        if entry.get_entry_type() == EntryType::EntryConfChange {
            let Some(for_raft) = conf_change(&change) else {
                let reason = "a voter change that changes no voter".to_owned();
                return self.fail(MemberError::Entry { index, reason }, out);
            };
            let alone = self.is_sole_voter();
            match self.node.apply_conf_change(&for_raft) {
                Ok(voters) => {
                    self.voters = voters;
                    self.node.mut_store().offer_snapshot(None);
                }
                Err(error) => return self.fail(MemberError::Raft(error.to_string()), out),
            }
            if self.leading.is_some() && alone != self.is_sole_voter() {
                // A sole voter needed no acknowledgements. The new voters cannot form a quorum
                // without it before they have received its messages as followers.
                let until = if alone {
                    self.lease.expiry_from(now)
                } else {
                    // raft-rs now answers the outstanding requests. Their lease would replace this
                    // one and expire, because a sole voter requests no other.
                    self.lease.reset();
                    Timestamp::MAX
                };
                out.push(RaftEffect::Lease(until));
                self.request_lease(now);
            }
        }
        self.members.apply(&change);
        out.push(RaftEffect::MembersChanged);
    }

    /// Replaces this member's state with that of a snapshot.
    pub(super) fn restore(&mut self, snapshot: &Snapshot, out: &mut Vec<RaftEffect>) {
        let meta = snapshot.get_metadata();
        let index = meta.index;
        let state = match allot::RaftState::decode(snapshot.data.clone()) {
            Ok(state) => state,
            Err(error) => {
                let reason = error.to_string();
                return self.fail(MemberError::Entry { index, reason }, out);
            }
        };
        self.voters = meta.get_conf_state().clone();
        self.members = RaftMembers::from_wire(state.members);
        self.applied = index;
        self.snapshot_index = index;
        self.snapshot_bytes = snapshot.data.len();
        self.pending_snapshot = None;
        let data = state.application;
        out.push(RaftEffect::Restore { index, data });
        out.push(RaftEffect::MembersChanged);
    }

    /// Requests a snapshot when the log has grown long, or when a member is too far behind to catch
    /// up from it.
    pub(super) fn request_snapshot_if_needed(&mut self, out: &mut Vec<RaftEffect>) {
        let wanted = self.node.store().take_snapshot_request() || self.disk.must_rewrite;
        // Waiting until the log is large relative to the snapshot keeps the cost to a constant
        // factor.
        let long = self.config.compact_bytes.max(self.snapshot_bytes * 2);
        let is_long = self.node.store().bytes() > long + self.config.keep_bytes
            && self.applied > self.snapshot_index;
        let compacting = self.outstanding.iter().any(|write| write.compact.is_some());
        if self.failed || self.pending_snapshot.is_some() || compacting || !(wanted || is_long) {
            return;
        }
        let Ok(term) = self.node.store().term(self.applied) else {
            return;
        };
        let (voters, members) = (self.voters.clone(), self.members.clone());
        self.pending_snapshot = Some((self.applied, term, voters, members));
        out.push(RaftEffect::MakeSnapshot);
    }

    pub(super) fn on_snapshot_made(&mut self, data: Bytes, out: &mut Vec<RaftEffect>) {
        // A snapshot from the leader may have superseded it.
        let Some((index, term, voters, members)) = self.pending_snapshot.take() else {
            return;
        };
        let snapshot = snapshot_of(index, term, voters, &members, data, Vec::new());
        // Committed state may be sent to lagging members before it is on the local disk. A snapshot
        // from before a membership change is not offered: it does not list the member that needs
        // it.
        if *snapshot.get_metadata().get_conf_state() == self.voters {
            self.node.mut_store().offer_snapshot(Some(snapshot.clone()));
            self.snapshot_offered_at = self.ticks;
        }
        if !std::mem::take(&mut self.disk.must_rewrite) && index == self.snapshot_index {
            return;
        }
        let after = self.node.store().after(index);
        let state = self.node.raft.hard_state();
        let write = RaftWrite {
            snapshot: Some((snapshot.clone(), state, after)),
            ..RaftWrite::default()
        };
        // Nothing in raft-rs waits for this write.
        let ready = self.outstanding.back().map_or(0, |last| last.ready);
        self.hold(write, ready, Vec::new(), None, Some(snapshot), out);
    }
}

pub(super) fn snapshot_of(
    index: u64,
    term: u64,
    voters: ConfState,
    members: &RaftMembers,
    application: Bytes,
    clusters: Vec<String>,
) -> Snapshot {
    let mut meta = SnapshotMetadata {
        index,
        term,
        ..SnapshotMetadata::default()
    };
    meta.set_conf_state(voters);
    let state = allot::RaftState {
        members: members.to_wire(),
        application,
        clusters,
    };
    let mut snapshot = Snapshot {
        data: state.encode_to_vec().into(),
        ..Snapshot::default()
    };
    snapshot.set_metadata(meta);
    snapshot
}

/// Converts a change to the form of raft-rs. `None` if the voters do not change.
pub(super) fn conf_change(change: &MembershipChange) -> Option<ConfChange> {
    let (kind, id) = match change {
        MembershipChange::Add { id, .. } => (ConfChangeType::AddLearnerNode, *id),
        MembershipChange::Promote(id) => (ConfChangeType::AddNode, *id),
        MembershipChange::Remove(id) => (ConfChangeType::RemoveNode, *id),
        MembershipChange::Move { .. } => return None,
    };
    Some(ConfChange {
        change_type: kind,
        node_id: id,
        ..ConfChange::default()
    })
}
