//! Limits the number of Raft proposals in flight.
//!
//! Each proposal costs a message to every other master, a response from each, and a share of a disk
//! sync. Only a few are therefore sent before the first is committed, and later ones are merged
//! into one larger proposal.

use std::collections::VecDeque;

use crate::internal::replica::leadership::{PROPOSAL_BYTES, RegistryProposal};

/// The maximum number of proposals in flight: one being written and one in transit, so that neither
/// the disk nor the network is idle.
const IN_FLIGHT_MAX: usize = 2;

/// The proposals of one leadership, in order.
#[derive(Debug, Default)]
pub(super) struct ProposalBatcher {
    /// The last sequence number of each proposal in flight.
    in_flight: VecDeque<u64>,
    held: VecDeque<RegistryProposal>,
}

impl ProposalBatcher {
    pub(super) fn hold(&mut self, proposals: Vec<RegistryProposal>) {
        self.held.extend(proposals);
    }

    /// Records that everything up to `sequence` is committed.
    pub(super) fn on_committed(&mut self, sequence: u64) {
        while self.in_flight.front().is_some_and(|last| *last <= sequence) {
            self.in_flight.pop_front();
        }
    }

    /// The number of proposals that are held or in flight.
    pub(super) fn n_uncommitted(&self) -> usize {
        self.held.len() + self.in_flight.len()
    }

    /// The next proposal to send, if the limit allows one.
    pub(super) fn next(&mut self) -> Option<RegistryProposal> {
        if self.in_flight.len() >= IN_FLIGHT_MAX {
            return None;
        }
        let mut proposal = self.held.pop_front()?;
        let fits = |proposal: &RegistryProposal, next: &RegistryProposal| {
            proposal.bytes.saturating_add(next.bytes) <= PROPOSAL_BYTES
        };
        while self.held.front().is_some_and(|next| fits(&proposal, next))
            && let Some(next) = self.held.pop_front()
        {
            proposal.sequence = next.sequence;
            proposal.bytes += next.bytes;
            proposal.records.extend(next.records);
        }
        self.in_flight.push_back(proposal.sequence);
        Some(proposal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::core::registry::{RegistryRecord, StoreRecord};

    fn proposal(sequence: u64, bytes: usize) -> RegistryProposal {
        let record = StoreRecord {
            namespace: "n".to_owned(),
            version: sequence,
            changes: Vec::new(),
        };
        RegistryProposal {
            epoch: 1,
            sequence,
            records: vec![RegistryRecord::Store(record)],
            bytes,
        }
    }

    fn versions(proposal: Option<RegistryProposal>) -> Vec<u64> {
        let records = proposal.into_iter().flat_map(|proposal| proposal.records);
        let version = |record| match record {
            RegistryRecord::Store(store) => store.version,
            _ => 0,
        };
        records.map(version).collect()
    }

    #[test]
    fn proposals_merge_while_two_are_in_flight() {
        let mut pace = ProposalBatcher::default();
        for sequence in 1..=2 {
            pace.hold(vec![proposal(sequence, 10)]);
            assert_eq!(versions(pace.next()), [sequence]);
        }
        for sequence in 3..=5 {
            pace.hold(vec![proposal(sequence, 10)]);
            assert!(pace.next().is_none());
        }
        pace.on_committed(1);
        assert_eq!(versions(pace.next()), [3, 4, 5]);
        assert!(pace.next().is_none());
        pace.hold(vec![proposal(6, 10)]);
        // This commits the second proposal, but not the third, whose last sequence number is 5.
        pace.on_committed(4);
        assert_eq!(versions(pace.next()), [6]);
    }

    #[test]
    fn merged_proposals_respect_the_size_limit() {
        let mut pace = ProposalBatcher::default();
        let half = PROPOSAL_BYTES / 2;
        pace.hold((1..=3).map(|sequence| proposal(sequence, half)).collect());
        pace.hold(vec![proposal(4, PROPOSAL_BYTES * 3), proposal(5, 1)]);
        assert_eq!(versions(pace.next()), [1, 2]);
        assert_eq!(versions(pace.next()), [3]);
        pace.on_committed(3);
        assert_eq!(versions(pace.next()), [4]);
        assert_eq!(versions(pace.next()), [5]);
    }
}
