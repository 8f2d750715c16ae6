//! The leader's lease: the time until which no other member can have become the leader.
//!
//! A follower that received a message from its leader grants no vote for one election timeout (the
//! check-quorum rule in raft-rs; members also refuse to vote for that long after they start). So a
//! leader that sent a request at time `t` and got responses from a quorum stays the leader at least
//! until `t` plus that timeout, provided that all monotonic clocks run at about the same rate. The
//! leader shortens the lease by one tick, because a follower's ticks are not aligned with the
//! messages it receives, and by a tenth, for clock drift (Raft: Ongaro's thesis, 6.4.1).
//!
//! A process that was suspended finds its lease expired as soon as it reads the clock.

use std::collections::VecDeque;
use std::time::Duration;

use allotment_types::Timestamp;

/// The outstanding lease requests, and the duration of the lease that each one grants.
#[derive(Debug)]
pub(crate) struct LeaseRequests {
    span: Duration,
    outstanding: VecDeque<(u64, Timestamp)>,
    next: u64,
}

impl LeaseRequests {
    pub(crate) fn new(tick: Duration, election_ticks: u32) -> Self {
        Self {
            span: tick * election_ticks.saturating_sub(1) * 9 / 10,
            outstanding: VecDeque::new(),
            next: 0,
        }
    }

    /// Creates a lease request to send now, which the response echoes. It also carries the `group`
    /// time.
    pub(crate) fn request(&mut self, now: Timestamp, group: Timestamp) -> Vec<u8> {
        self.next += 1;
        self.outstanding.push_back((self.next, now));
        let mut context = self.next.to_le_bytes().to_vec();
        context.extend_from_slice(&group.as_nanos().to_le_bytes());
        context
    }

    /// The group's time in a lease request.
    pub(crate) fn time_in(context: &[u8]) -> Option<Timestamp> {
        let nanos = context.get(8..16)?.try_into().ok()?;
        Some(Timestamp::from_nanos(u64::from_le_bytes(nanos)))
    }

    /// Handles a request that a quorum acknowledged, and returns the new expiry of the lease.
    pub(crate) fn on_quorum_ack(&mut self, context: &[u8]) -> Option<Timestamp> {
        let number = u64::from_le_bytes(context.get(..8)?.try_into().ok()?);
        let mut found = None;
        while let Some((sent, at)) = self.outstanding.front().copied() {
            if sent > number {
                break;
            }
            self.outstanding.pop_front();
            if sent == number {
                found = Some(at + self.span);
            }
        }
        found
    }

    /// The expiry of a lease that begins now.
    pub(crate) fn expiry_from(&self, now: Timestamp) -> Timestamp {
        now + self.span
    }

    /// Discards the outstanding requests. Call it when the term changes.
    pub(crate) fn reset(&mut self) {
        self.outstanding.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_counts_from_the_request_and_not_from_the_response() {
        let mut lease = LeaseRequests::new(Duration::from_millis(50), 12);
        let context = lease.request(Timestamp::from_millis(1000), Timestamp::from_secs(7));
        let later = lease.request(Timestamp::from_millis(1100), Timestamp::from_secs(8));
        assert_eq!(
            LeaseRequests::time_in(&later),
            Some(Timestamp::from_secs(8))
        );
        assert_eq!(
            lease.on_quorum_ack(&context),
            Some(Timestamp::from_millis(1495))
        );
        assert_eq!(lease.on_quorum_ack(&context), None);
        lease.reset();
        assert_eq!(lease.on_quorum_ack(&later), None);
    }
}
