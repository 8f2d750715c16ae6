//! Differential tests: the module must decide every history as the slow reference does.
//!
//! Each run replays a million inputs, a quarter for each placement policy. A failure prints the
//! seed and the shortest history that reproduces it.

use crate::support::lockstep::play;
use allotment_allocator::conformance::history::Step;
use allotment_allocator::conformance::{calmly, shrink};
use allotment_allocator::{AllocatorSettings, Placement};
use fastrand::Rng;
use proptest::prelude::*;

/// The number of inputs for each placement policy.
const INPUTS: u64 = 250_000;

/// Long enough for accumulations, deprioritisations and filters to start and end, and short enough
/// to restart often with different agents.
const STEPS: usize = 300;

fn settings(placement: Placement) -> AllocatorSettings {
    AllocatorSettings {
        // A fifth of so few machines is less than one.
        kept_percent: if placement == Placement::Rotate {
            20
        } else {
            60
        },
        placement,
        seed: 7,
        ..AllocatorSettings::default()
    }
}

/// Replays histories until `n_inputs` inputs were sent. Returns the number of calls that continued
/// an unfinished round.
fn play_many(settings: &AllocatorSettings, first_seed: u64, n_inputs: u64) -> u64 {
    let (mut n_sent, mut calls) = (0, 0);
    for seed in first_seed.. {
        let steps = Step::history(seed, STEPS);
        let broken = |steps: &[Step]| calmly(|| play(settings, steps).map(|_| ()));
        match play(settings, &steps) {
            Ok(played) => {
                n_sent += played.n_inputs;
                calls += played.calls;
            }
            Err(_) => {
                let (steps, fault) = shrink::shortest(steps, broken);
                let steps: Vec<String> =
                    steps.iter().map(|s| format!("    Step::{s:?},")).collect();
                panic!("seed {seed}, {settings:?}\n{}\n{fault}", steps.join("\n"));
            }
        }
        if n_sent >= n_inputs {
            return calls;
        }
    }
    calls
}

#[test]
#[ignore = "slow"]
fn rotate_placement_matches_the_reference() {
    play_many(&settings(Placement::Rotate), 1_000_000, INPUTS);
}

#[test]
#[ignore = "slow"]
fn spread_placement_matches_the_reference() {
    play_many(&settings(Placement::Spread), 2_000_000, INPUTS);
}

#[test]
#[ignore = "slow"]
fn pack_placement_matches_the_reference() {
    play_many(&settings(Placement::Pack), 3_000_000, INPUTS);
}

#[test]
#[ignore = "slow"]
fn random_placement_matches_the_reference() {
    play_many(&settings(Placement::Random), 4_000_000, INPUTS);
}

/// The result of a round does not depend on how many calls it takes.
#[test]
#[ignore = "slow"]
fn round_split_over_calls_gives_the_same_result() {
    for (seed, placement, looks) in [
        (5_000_000, Placement::Rotate, 1),
        (6_000_000, Placement::Spread, 3),
        (7_000_000, Placement::Pack, 7),
        (8_000_000, Placement::Random, 20),
    ] {
        let settings = AllocatorSettings {
            round_looks: looks,
            ..settings(placement)
        };
        let calls = play_many(&settings, seed, INPUTS / 20);
        assert!(
            calls > 300,
            "only {calls} rounds went on with {looks} looks"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn any_few_steps_in_any_order_are_decided_as_the_reference_decides_them(
        seeds in prop::collection::vec(any::<u64>(), 1..60)
    ) {
        let steps: Vec<Step> = seeds
            .iter()
            .map(|seed| Step::draw(&mut Rng::with_seed(*seed)))
            .collect();
        let told = play(&AllocatorSettings::default(), &steps);
        prop_assert!(told.is_ok(), "{steps:?}\n{told:?}");
    }
}
