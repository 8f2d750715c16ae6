//! Random fault histories: members crash with torn writes or are suspended, and the network loses,
//! duplicates, delays and reorders messages.
//!
//! Committed entries never differ, acknowledged entries survive, two leases are never valid at
//! once, and the group works again when the faults stop.

#![expect(
    clippy::unwrap_used,
    reason = "a test may stop at what it did not expect"
)]

mod group;

use group::{RaftFaultRates, RaftTestGroup};
use proptest::prelude::*;

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn nothing_committed_differs_and_nothing_acknowledged_is_lost(
        seed in any::<u64>(),
        n in prop::sample::select(vec![3u64, 4, 5]),
    ) {
        let mut group = RaftTestGroup::new(n, seed);
        group.run(RaftFaultRates::severe(), 400);
        group.run(RaftFaultRates::none(), 80);
        group.expect_agreement();
    }
}

#[test]
fn the_same_seed_gives_the_same_history() {
    let trace = |seed| {
        let mut group = RaftTestGroup::new(3, seed);
        group.run(RaftFaultRates::severe(), 200);
        group.trace()
    };
    assert_eq!(trace(11), trace(11));
    assert_ne!(trace(11), trace(12));
}

#[test]
fn a_group_of_one_leads_at_once_and_keeps_what_it_acknowledged() {
    let mut group = RaftTestGroup::new(1, 1);
    group.run(RaftFaultRates::none(), 1);
    assert!(group.acknowledged() > 0);
    group.crash(1, 0, false);
    group.restart(1);
    group.run(RaftFaultRates::none(), 1);
    group.expect_agreement();
}

#[test]
fn a_group_of_one_needs_no_ticks_until_a_member_joins() {
    let mut group = RaftTestGroup::new(1, 1);
    group.run(RaftFaultRates::none(), 40);
    assert!(!group.needs_ticks(1));
    group.join(2);
    group.run(RaftFaultRates::none(), 60);
    assert_eq!(group.voters(), [1, 2]);
    assert!(group.needs_ticks(1) && group.needs_ticks(2));
    group.expect_agreement();
}

#[test]
fn a_leader_that_was_stopped_wakes_without_a_lease_and_follows() {
    let mut group = RaftTestGroup::new(3, 5);
    group.run(RaftFaultRates::none(), 40);
    let old = group.leader().unwrap();
    group.stop(old);
    group.run(RaftFaultRates::none(), 60);
    let new = group.leader().unwrap();
    assert_ne!(old, new);
    group.wake(old);
    assert!(!group.has_lease(old), "before it heard anything");
    group.run(RaftFaultRates::none(), 20);
    assert_eq!(group.leader(), Some(new));
    group.expect_agreement();
}

#[test]
fn a_new_leader_is_elected_right_after_the_election_timeout() {
    for seed in 0..40 {
        let mut group = RaftTestGroup::new(3, seed);
        group.run(RaftFaultRates::none(), 40);
        let old = group.leader().unwrap();
        group.crash(old, 0, false);
        // The election timeout, the followers' margin beyond it, and both rounds of votes.
        group.run(RaftFaultRates::none(), 12 + 2 + 2);
        let new = group.leader();
        assert!(new.is_some_and(|new| new != old), "{seed}: {new:?}");
        group.restart(old);
        group.run(RaftFaultRates::none(), 40);
        group.expect_agreement();
    }
}

#[test]
fn after_a_failed_transfer_the_leader_leads_only_in_a_new_term() {
    let mut group = RaftTestGroup::new(3, 5);
    group.run(RaftFaultRates::none(), 40);
    let old = group.leader().unwrap();
    let unheard = group.resign();
    assert!(!unheard.is_empty() && !group.has_lease(old));
    // The harness checks that no term has two leaderships.
    group.run(RaftFaultRates::none(), 80);
    assert!(group.leader().is_some());
    group.expect_agreement();
}

#[test]
fn a_late_transfer_order_violates_no_lease() {
    // Whenever the order arrives and whichever member leads by then, the harness checks that no
    // other member has a lease.
    for ticks in 0..60 {
        let mut group = RaftTestGroup::new(3, 5);
        group.run(RaftFaultRates::none(), 40);
        let old = group.leader().unwrap();
        let late = group.resign();
        group.run(RaftFaultRates::none(), ticks);
        group.cut_off(old);
        group.deliver_held(late);
        group.run(RaftFaultRates::partitioned(), 60);
        group.run(RaftFaultRates::none(), 60);
        group.expect_agreement();
    }
}

#[test]
fn a_member_that_lost_entries_fails_and_stops_voting() {
    let mut group = RaftTestGroup::new(3, 9);
    group.run(RaftFaultRates::none(), 40);
    let leader = group.leader().unwrap();
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    group.lose_disk(follower);
    group.run(RaftFaultRates::none(), 40);
    assert!(group.has_failed(follower));
}

#[test]
fn a_new_member_is_sent_a_snapshot_and_becomes_a_voter() {
    let mut group = RaftTestGroup::new(1, 3);
    for _ in 0..50 {
        group.propose_anywhere();
    }
    group.run(RaftFaultRates::none(), 5);
    group.join(2);
    group.run(RaftFaultRates::none(), 60);
    assert_eq!(group.voters(), [1, 2]);
    group.join(3);
    group.run(RaftFaultRates::none(), 60);
    assert_eq!(group.voters(), [1, 2, 3]);
    group.crash(1, 0, false);
    group.run(RaftFaultRates::none(), 60);
    group.propose_anywhere();
    group.run(RaftFaultRates::none(), 20);
    group.restart(1);
    group.run(RaftFaultRates::none(), 60);
    group.expect_agreement();
}

#[test]
fn a_removed_leader_continues_until_the_others_learn_of_it() {
    let mut group = RaftTestGroup::new(3, 7);
    group.run(RaftFaultRates::none(), 40);
    let old = group.leader().unwrap();
    group.remove(old);
    // More proposals are in flight behind the removal.
    for _ in 0..5 {
        group.propose_anywhere();
    }
    group.run(RaftFaultRates::none(), 20);
    group.leave(old);
    group.run(RaftFaultRates::none(), 60);
    assert_ne!(group.leader().unwrap(), old);
    group.expect_agreement();
}

#[test]
fn the_last_voter_keeps_its_lease_if_a_request_was_outstanding_at_the_removal() {
    let mut group = RaftTestGroup::new(2, 1);
    group.run(RaftFaultRates::none(), 5);
    group.remove(2);
    group.tick_unheard(1, 3);
    group.run(RaftFaultRates::none(), 5);
    group.leave(2);
    group.run(RaftFaultRates::none(), 40);
    assert_eq!(group.leader(), Some(1));
}
