//! Tests of the conformance suite: the built-in modules and the reference pass it, and it detects a
//! violation of each invariant.

use crate::support::broken::{AllocatorFault, FaultyAllocator};
use crate::support::reference::ReferenceAllocator;
use allotment_allocator::conformance::{self, Effort};
use allotment_allocator::{AllocatorSettings, Modules};

/// Runs the suite on the named module with this placement.
fn check_built_in(name: &str, placement: &str) {
    let config = serde_json::json!({ "placement": placement, "seed": 3 });
    passes(name, &config);
}

/// Runs the suite with a tiny budget per call, so that inputs arrive in the middle of rounds.
fn check_built_in_with_small_budget(name: &str, looks: u64) {
    let config = serde_json::json!({ "round_looks": looks });
    passes(name, &config);
}

fn passes(name: &str, config: &serde_json::Value) {
    let make = Modules::default().make(name, config);
    let make = make.expect("a shipped module with a valid configuration");
    conformance::check(|| make());
}

#[test]
fn the_module_drf_passes() {
    check_built_in("drf", "rotate");
    check_built_in("drf", "random");
    check_built_in_with_small_budget("drf", 1);
    check_built_in_with_small_budget("drf", 10);
}

#[test]
#[ignore = "slow"]
fn the_module_random_passes() {
    check_built_in("random", "rotate");
    check_built_in("random", "spread");
    check_built_in_with_small_budget("random", 2);
}

#[test]
#[ignore = "slow"]
fn the_module_best_fit_passes() {
    check_built_in("best-fit", "rotate");
    check_built_in("best-fit", "pack");
    check_built_in_with_small_budget("best-fit", 2);
    check_built_in_with_small_budget("best-fit", 12);
}

#[test]
fn these_are_all_the_modules_that_are_shipped() {
    let modules = Modules::default();
    assert_eq!(
        modules.names().collect::<Vec<_>>(),
        ["best-fit", "drf", "random"]
    );
}

#[test]
#[ignore = "slow"]
fn the_reference_passes() {
    conformance::check(|| Box::new(ReferenceAllocator::new(AllocatorSettings::default())));
}

#[test]
#[ignore = "slow"]
fn every_fault_is_found_and_shown_by_a_short_history() {
    for fault in AllocatorFault::ALL {
        let violation = conformance::find_violation(
            || Box::new(FaultyAllocator::new(fault)),
            Effort::default(),
        );
        let violation = violation.unwrap_or_else(|| panic!("{fault:?} was not found"));
        println!("{fault:?}: {violation}");
        assert!(violation.history.len() <= 12, "{fault:?}: {violation}");
        assert!(!violation.law.is_empty(), "{fault:?}");
    }
}

#[test]
fn a_module_that_always_prefers_one_framework_is_found_to_starve_the_others() {
    let no_histories = Effort {
        histories: 0,
        ..Effort::default()
    };
    let find =
        |fault| conformance::find_violation(|| Box::new(FaultyAllocator::new(fault)), no_histories);
    let violation = find(AllocatorFault::ForgetsCountsOfOne).expect("it starves the others");
    assert!(
        violation.law.contains("no other framework wants them"),
        "{violation}"
    );
    let violation = find(AllocatorFault::IgnoresOneFramework).expect("it starves that one");
    assert!(
        violation.law.contains("framework f1 was offered nothing"),
        "{violation}"
    );
}
