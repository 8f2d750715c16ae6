//! Seeds that must stay clean, the same seed twice, and faults that must be found.

use std::ops::Range;

use allotment_sim::{
    InjectedBug, SPARK_SEEDS, Scenario, SeedReport, TraceDepth, replay, run_seed, run_seeds, shrink,
};

fn assert_clean(report: &SeedReport) {
    if let Some(violation) = &report.violation {
        panic!("{violation}");
    }
}

/// Every seed is an hour of three masters, twenty agents, five frameworks and two dozen faults. A
/// failing seed is run again to report it.
fn hold_every_invariant(seeds: Range<u64>) {
    let quick = Scenario {
        trace: TraceDepth::None,
        ..Scenario::default()
    };
    let mut per_framework = [0; 5];
    let summary = run_seeds(seeds.clone(), &quick, |report| {
        if !report.is_clean() {
            assert_clean(&run_seed(report.seed, &Scenario::default()));
        }
        assert!(report.faults > 0 && report.tasks_ended > 20, "{report:?}");
        let started = report.tasks_per_framework.iter();
        for (sum, n) in per_framework.iter_mut().zip(started) {
            *sum += n;
        }
    });
    // No seed may pass merely because it is idle.
    assert!(per_framework.iter().all(|n| *n > 2), "{per_framework:?}");
    assert_eq!(
        (summary.seeds, summary.broken.len()),
        (seeds.end - seeds.start, 0)
    );
}

/// Splits the seeds into tests that can run in parallel. `allot sim run --seeds` runs more.
macro_rules! hold_every_invariant {
    ($($(#[$attribute:meta])* $name:ident: $seeds:expr;)*) => {
        $(#[test]
        $(#[$attribute])*
        fn $name() {
            hold_every_invariant($seeds);
        })*
    };
}

hold_every_invariant! {
    #[ignore = "slow"]
    seeds_0_to_49_hold_every_invariant: 0..50;
    #[ignore = "slow"]
    seeds_50_to_99_hold_every_invariant: 50..100;
    #[ignore = "slow"]
    seeds_with_spark_hold_every_invariant: SPARK_SEEDS..SPARK_SEEDS + 25;
}

#[test]
fn one_seed_holds_every_invariant() {
    assert_clean(&run_seed(0, &Scenario::default()));
}

#[test]
#[ignore = "slow"]
fn one_master_and_five_hold_every_invariant_too() {
    for masters in [1, 5] {
        let scenario = Scenario {
            masters,
            ..Scenario::default()
        };
        run_seeds(0..10, &scenario, assert_clean);
    }
}

#[test]
#[ignore = "slow"]
fn seeds_that_found_something_stay_clean() {
    let list = include_str!("../../regressions.txt");
    let mut n = 0;
    for line in list.lines().filter(|line| !line.starts_with('#')) {
        let (seed, story) = line.split_once(' ').expect("a seed and its story");
        let report = run_seed(seed.parse().expect("a seed"), &Scenario::default());
        assert!(report.is_clean(), "{story}: {:?}", report.violation);
        n += 1;
    }
    assert!(n > 0, "the list is read");
}

#[test]
fn a_violation_is_reported_shrunk_and_with_its_seed() {
    let scenario = Scenario {
        bug: InjectedBug::FreedTwice,
        ..Scenario::default()
    };
    let violation = shrink(1, &scenario).expect("it is found");
    let words = "offered + allocated + free = total";
    assert!(violation.invariant.contains(words), "{violation}");
    assert!(
        violation.shrunk && violation.faults.is_empty(),
        "{violation}"
    );
    let text = violation.to_string();
    assert!(
        text.contains("seed 1 ") && text.contains("sim run --seed 1"),
        "{text}"
    );
    assert!(text.lines().count() < 60, "short enough to read: {text}");
}

#[test]
#[ignore = "slow"]
fn replaying_a_seed_gives_the_same_run() {
    let report = replay(3, &Scenario::default()).expect("one run");
    assert!(report.trace.len() > 100_000);
    assert_ne!(report.digest, run_seed(4, &Scenario::default()).digest);
}
