//! Limits the number of Raft proposals in flight.
//!
//! Each proposal costs a message to every other master, a response from each, and a share of a disk
//! sync. Only a few are therefore sent before the first is committed, and later ones are merged
//! into one larger proposal.

use std::collections::VecDeque;

use crate::replica::leadership::{PROPOSAL_BYTES, Proposal};

/// One proposal being written and one in transit, so that neither the disk nor the network is idle.
const UNDER_WAY_MAX: usize = 2;

/// The proposals of one leadership, in order.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// The last sequence number of each proposal in flight.
    under_way: VecDeque<u64>,
    held: VecDeque<Proposal>,
}

impl Pace {
    pub(super) fn hold(&mut self, proposals: Vec<Proposal>) {
        self.held.extend(proposals);
    }

    /// Records that everything up to `sequence` is committed.
    pub(super) fn on_committed(&mut self, sequence: u64) {
        while self.under_way.front().is_some_and(|last| *last <= sequence) {
            self.under_way.pop_front();
        }
    }

    /// The number of proposals that are held or in flight.
    pub(super) fn n_uncommitted(&self) -> usize {
        self.held.len() + self.under_way.len()
    }

    /// The next proposal to send, if the limit allows one.
    pub(super) fn next(&mut self) -> Option<Proposal> {
        if self.under_way.len() >= UNDER_WAY_MAX {
            return None;
        }
        let mut proposal = self.held.pop_front()?;
        let fits = |proposal: &Proposal, next: &Proposal| {
            proposal.bytes.saturating_add(next.bytes) <= PROPOSAL_BYTES
        };
        while self.held.front().is_some_and(|next| fits(&proposal, next))
            && let Some(next) = self.held.pop_front()
        {
            proposal.sequence = next.sequence;
            proposal.bytes += next.bytes;
            proposal.records.extend(next.records);
        }
        self.under_way.push_back(proposal.sequence);
        Some(proposal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::registry::{Record, StoreRecord};

    fn proposal(sequence: u64, bytes: usize) -> Proposal {
        let record = StoreRecord {
            namespace: "n".to_owned(),
            version: sequence,
            changes: Vec::new(),
        };
        Proposal {
            epoch: 1,
            sequence,
            records: vec![Record::Store(record)],
            bytes,
        }
    }

    fn versions(proposal: Option<Proposal>) -> Vec<u64> {
        let records = proposal.into_iter().flat_map(|proposal| proposal.records);
        let version = |record| match record {
            Record::Store(store) => store.version,
            _ => 0,
        };
        records.map(version).collect()
    }

    #[test]
    fn what_comes_while_two_are_under_way_becomes_one() {
        let mut pace = Pace::default();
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
    fn none_grows_beyond_what_one_entry_should_carry() {
        let mut pace = Pace::default();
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
