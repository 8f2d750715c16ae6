//! Writes in flight, and the actions that wait for each to become durable.

use allotment_types::Timestamp;
use raft::StateRole;
use raft::eraftpb::{Message, Snapshot};

use super::{RaftEffect, RaftMember, RaftWrite, send};

/// A write that is not durable yet.
#[derive(Debug)]
pub(super) struct OutstandingWrite {
    write: u64,
    /// The number of the latest raft-rs `Ready` that the write covers.
    pub(super) ready: u64,
    /// The messages to send once the write is durable.
    messages: Vec<Message>,
    /// A snapshot from the leader. The application receives it once it is durable.
    restore: Option<Snapshot>,
    /// A local snapshot. The log is compacted once it is durable.
    pub(super) compact: Option<Snapshot>,
}

impl RaftMember {
    pub(super) fn on_persisted(&mut self, number: u64, out: &mut Vec<RaftEffect>) {
        while let Some(first) = self.outstanding.front() {
            if first.write > number {
                break;
            }
            let Some(done) = self.outstanding.pop_front() else {
                break;
            };
            self.persisted(done.ready);
            if let Some(snapshot) = done.restore {
                self.restore(&snapshot, out);
                self.node.advance_apply();
            }
            if let Some(snapshot) = done.compact {
                self.snapshot_index = snapshot.get_metadata().index;
                self.snapshot_bytes = snapshot.data.len();
                let keep = self.config.keep_bytes;
                self.node.mut_store().compact(self.snapshot_index, keep);
            }
            out.extend(done.messages.iter().map(send));
        }
    }

    /// Whether this member is a removed leader. It continues briefly, so that the others learn of
    /// the removal. Its own disk no longer counts towards a quorum, and raft-rs would panic.
    pub(super) fn is_leaving(&self) -> bool {
        let raft = &self.node.raft;
        raft.state == StateRole::Leader && raft.prs().get(self.config.id).is_none()
    }

    fn persisted(&mut self, ready: u64) {
        if !self.is_leaving() {
            self.node.on_persist_ready(ready);
        }
    }

    /// Emits the effects that raft-rs has ready, until there are no more.
    pub(super) fn drain(&mut self, now: Timestamp, out: &mut Vec<RaftEffect>) {
        self.announce(now, out);
        while !self.failed && self.node.has_ready() {
            let mut ready = self.node.ready();
            for answer in ready.take_read_states() {
                if self.leading.is_some()
                    && let Some(until) = self.lease.on_quorum_ack(&answer.request_ctx)
                {
                    out.push(RaftEffect::Lease(until));
                }
            }
            out.extend(ready.take_messages().iter().map(send));
            let mut write = RaftWrite::default();
            let snapshot = Some(ready.snapshot().clone()).filter(|s| !s.is_empty());
            let entries = ready.take_entries();
            // A change of only the commit index needs no sync: a restarted member learns it again.
            if ready.must_sync() {
                write.hard_state = Some(self.node.raft.hard_state());
            }
            if let Some(snapshot) = &snapshot {
                self.node.mut_store().restore(snapshot);
            }
            self.node.mut_store().append(&entries);
            match &snapshot {
                Some(snapshot) => {
                    let state = self.node.raft.hard_state();
                    write.snapshot = Some((snapshot.clone(), state, entries));
                }
                None => write.entries = entries,
            }
            let messages = ready.take_persisted_messages();
            let committed = ready.take_committed_entries();
            let number = ready.number();
            self.node.advance_append_async(ready);
            self.update_election_timeout();
            self.hold(write, number, messages, snapshot, None, out);
            if !committed.is_empty() {
                for entry in committed {
                    self.apply(now, entry, out);
                }
                if !self.failed {
                    self.node.advance_apply();
                }
            }
            self.announce(now, out);
        }
        self.request_snapshot_if_needed(out);
    }

    /// Holds back the actions that depend on a write, or on the last write in flight.
    pub(super) fn hold(
        &mut self,
        mut write: RaftWrite,
        ready: u64,
        messages: Vec<Message>,
        restore: Option<Snapshot>,
        compact: Option<Snapshot>,
        out: &mut Vec<RaftEffect>,
    ) {
        let empty =
            write.hard_state.is_none() && write.entries.is_empty() && write.snapshot.is_none();
        if empty {
            match self.outstanding.back_mut() {
                Some(last) => {
                    last.ready = ready;
                    last.messages.extend(messages);
                }
                None => {
                    self.persisted(ready);
                    out.extend(messages.iter().map(send));
                }
            }
            return;
        }
        write.number = self.next_write;
        self.next_write += 1;
        self.outstanding.push_back(OutstandingWrite {
            write: write.number,
            ready,
            messages,
            restore,
            compact,
        });
        out.push(RaftEffect::Write(write));
    }
}
