//! One leadership of this master: its core, and the effects that wait for the core's records to
//! commit.
//!
//! The core continues while its records are being replicated. Its effects wait here, in order,
//! until the records before them are committed and the lease is valid. When the leadership ends
//! they are all dropped, so no peer has received anything uncommitted.

use std::collections::VecDeque;

use allotment_types::{Effects, Timestamp};
use prost::Message as _;

use super::entry::RecordEnvelope;
use crate::internal::core::registry::RegistryRecord;
use crate::internal::core::{MasterCore, MasterEffect};

/// The maximum number of turns that wait for their records. Beyond it the loop accepts no more
/// input.
const WAITING_MAX: usize = 256;
/// Records beyond this many bytes go into another proposal.
pub(crate) const PROPOSAL_BYTES: usize = 1024 * 1024;

/// A proposal for the replica.
#[derive(Debug)]
pub struct RegistryProposal {
    /// The leadership that makes the proposal.
    pub epoch: u64,
    /// Increases within the leadership.
    pub sequence: u64,
    /// The records, committed atomically.
    pub records: Vec<RegistryRecord>,
    /// Their encoded length.
    pub bytes: usize,
}

/// A core and its effects that wait for a commit.
#[derive(Debug)]
pub struct Leadership<Core = MasterCore> {
    /// The state machine that makes the decisions.
    pub core: Core,
    /// Raft's term.
    pub term: u64,
    /// Identifies this leadership.
    pub epoch: u64,
    /// The group's time when this leadership began.
    group_start: Timestamp,
    /// The machine's time at the same moment.
    machine_start: Timestamp,
    proposed: u64,
    committed: u64,
    /// Each proposal to wait for, with the effects to perform once it commits.
    waiting: VecDeque<(u64, Vec<MasterEffect>)>,
}

impl<Core> Leadership<Core> {
    /// Creates a leadership that begins at `time`: the group's time, and the machine's time at the
    /// same moment.
    pub fn new(core: Core, term: u64, epoch: u64, time: (Timestamp, Timestamp)) -> Self {
        let (group_start, machine_start) = time;
        Self {
            core,
            term,
            epoch,
            group_start,
            machine_start,
            proposed: 0,
            committed: 0,
            waiting: VecDeque::new(),
        }
    }

    /// The core's time at the machine's `now`.
    pub fn time_at(&self, now: Timestamp) -> Timestamp {
        self.group_start + now.since(self.machine_start)
    }

    /// The machine's time at the core's `at`.
    pub fn machine_time(&self, at: Timestamp) -> Timestamp {
        self.machine_start + at.since(self.group_start)
    }

    /// Whether more input may be accepted.
    pub fn has_room(&self) -> bool {
        self.waiting.len() < WAITING_MAX
    }

    /// Whether all of the core's effects have been released.
    pub fn is_settled(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Queues the effects of a turn, and returns the proposals for its records.
    pub fn hold(
        &mut self,
        effects: Effects<RegistryRecord, MasterEffect>,
    ) -> Vec<RegistryProposal> {
        let Effects { persist, then } = effects;
        let mut proposals = Vec::new();
        for (records, bytes) in split_into_batches(persist) {
            self.proposed += 1;
            proposals.push(RegistryProposal {
                epoch: self.epoch,
                sequence: self.proposed,
                records,
                bytes,
            });
        }
        if !then.is_empty() {
            self.waiting.push_back((self.proposed, then));
        }
        proposals
    }

    /// Records that the proposals up to `sequence` are committed.
    pub fn on_committed(&mut self, epoch: u64, sequence: u64) {
        if epoch == self.epoch {
            self.committed = self.committed.max(sequence);
        }
    }

    /// The oldest effects whose records are committed.
    pub fn next_ready(&mut self) -> Option<Vec<MasterEffect>> {
        let (sequence, _) = self.waiting.front()?;
        if *sequence > self.committed {
            return None;
        }
        self.waiting.pop_front().map(|(_, effects)| effects)
    }
}

/// Splits records into batches that fit into one log entry, each with its encoded length.
fn split_into_batches(records: Vec<RegistryRecord>) -> Vec<(Vec<RegistryRecord>, usize)> {
    let mut batches = Vec::new();
    let mut batch = Vec::new();
    let mut bytes = 0;
    for record in records {
        let envelope = RecordEnvelope {
            record: Some(record),
        };
        let len = envelope.encoded_len();
        if bytes + len > PROPOSAL_BYTES && !batch.is_empty() {
            batches.push((std::mem::take(&mut batch), std::mem::take(&mut bytes)));
        }
        bytes += len;
        batch.extend(envelope.record);
    }
    if !batch.is_empty() {
        batches.push((batch, bytes));
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::core::registry::{StoreChange, StoreRecord};

    fn record(len: usize) -> RegistryRecord {
        RegistryRecord::Store(StoreRecord {
            namespace: "n".to_owned(),
            version: 1,
            changes: vec![StoreChange {
                key: "k".to_owned(),
                value: Some(vec![0; len].into()),
                lease_ms: None,
            }],
        })
    }

    #[test]
    fn a_large_turn_becomes_several_proposals_in_order() {
        let sizes = |portions: Vec<(Vec<RegistryRecord>, usize)>| {
            let sizes = portions.iter().map(|(records, _)| records.len());
            sizes.collect::<Vec<_>>()
        };
        assert_eq!(sizes(split_into_batches(vec![])), [0; 0]);
        assert_eq!(sizes(split_into_batches(vec![record(10), record(10)])), [2]);
        let large = PROPOSAL_BYTES * 2;
        let many = vec![record(10), record(large), record(10), record(10)];
        assert_eq!(sizes(split_into_batches(many)), [1, 1, 2]);
    }
}
