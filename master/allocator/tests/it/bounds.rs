//! The work of one call is bounded, and the bound loses no decisions. Work is counted in
//! evaluations, never in time.

use std::collections::BTreeSet;

use crate::support::{a, assert_conserved, f, grant_of, idle, in_roles, res};
use allotment_allocator::constraint::{Constraint, Constraints, Predicate, Selector};
use allotment_allocator::{Allocator, AllocatorSettings, Drf, Recovery, Round, RoundPhase};
use allotment_types::{Ranges, ResourceName, Timestamp};

const NOW: Timestamp = Timestamp::from_secs(1);
const EVALUATIONS: u64 = 1000;
const AGENTS: usize = 100;
const FRAMEWORKS: usize = 300;

fn bounded() -> Drf {
    Drf::new(AllocatorSettings {
        round_looks: EVALUATIONS,
        ..AllocatorSettings::default()
    })
}

/// A framework whose constraints match no agent.
fn unmatchable_framework() -> allotment_allocator::FrameworkSpec {
    let mut spec = in_roles(&["*"]);
    let nowhere = Constraint {
        selector: Selector::Hostname,
        predicate: Predicate::Equals("nowhere".to_owned()),
    };
    for wanted in spec.roles.values_mut() {
        wanted.constraints = Some(Constraints {
            groups: vec![vec![nowhere.clone()]],
        });
    }
    spec
}

/// A hundred agents and three hundred frameworks, each of which is evaluated on every agent without
/// a match.
fn unmatchable_cluster() -> Drf {
    let mut drf = bounded();
    for n in 0..AGENTS {
        drf.add_agent(&a(&format!("a{n}")), idle("cpus:4; mem:4096"));
    }
    for n in 0..FRAMEWORKS {
        drf.add_framework(&f(&format!("picky{n}")), unmatchable_framework());
    }
    drf
}

/// Calls `allocate` until the round completes. `each` may send the module inputs between calls.
fn run_to_completion(
    drf: &mut Drf,
    now: Timestamp,
    mut each: impl FnMut(usize, &mut Drf),
) -> Vec<Round> {
    let mut rounds = Vec::new();
    loop {
        let round = drf.allocate(now);
        let goes_on = round.unfinished;
        rounds.push(round);
        if !goes_on {
            return rounds;
        }
        assert!(rounds.len() < 10_000, "the round does not come to an end");
        each(rounds.len(), drf);
    }
}

#[test]
fn unfinished_round_reports_its_progress() {
    let mut drf = unmatchable_cluster();
    let mut told = Vec::new();
    run_to_completion(&mut drf, NOW, |n, drf| {
        let round = drf.under_way().expect("it goes on");
        assert_eq!((round.calls, round.looks_per_call), (n as u64, EVALUATIONS));
        assert_eq!((round.part, round.of), (RoundPhase::FairShare, AGENTS));
        told.push(round.done);
    });
    assert!(told.is_sorted_by(|a, b| a < b), "{told:?}");
    assert_eq!(drf.under_way(), None);
}

#[test]
fn call_exceeds_its_budget_by_at_most_one_walk() {
    let mut drf = unmatchable_cluster();
    let rounds = run_to_completion(&mut drf, NOW, |_, _| {});
    let most = EVALUATIONS + FRAMEWORKS as u64 + 1;
    assert!(rounds.iter().all(|round| round.looks <= most), "{rounds:?}");
    let looks: u64 = rounds.iter().map(|round| round.looks).sum();
    let pairs = (AGENTS * FRAMEWORKS) as u64;
    assert!(
        (pairs..pairs + pairs / 10).contains(&looks),
        "{looks} looks"
    );
    assert!(
        rounds.len() as u64 >= pairs / most,
        "{} calls",
        rounds.len()
    );
    assert!(rounds.iter().all(Round::is_empty));
    assert_eq!(drf.allocate(NOW).looks, 0, "nothing is looked at twice");
}

#[test]
fn inputs_during_a_round_are_handled_right_after_it() {
    let mut drf = unmatchable_cluster();
    let in_one_round = run_to_completion(&mut unmatchable_cluster(), NOW, |_, _| {}).len();
    let rounds = run_to_completion(&mut drf, NOW, |n, drf| {
        if n == 3 {
            drf.add_framework(&f("hungry"), in_roles(&["*"]));
            drf.add_agent(&a("late"), idle("cpus:1; mem:64"));
            drf.remove_agent(&a("a0"));
        }
    });
    let served: BTreeSet<_> = rounds
        .iter()
        .flat_map(|round| &round.allocations)
        .map(|x| (x.framework.clone(), x.agent.clone()))
        .collect();
    assert_eq!(served.len(), AGENTS, "{served:?}");
    assert!(served.contains(&(f("hungry"), a("late"))));
    assert!(rounds.len() <= 2 * in_one_round + 1, "{}", rounds.len());
    for n in 1..AGENTS {
        assert_conserved(&drf, &a(&format!("a{n}")), &res("cpus:4; mem:4096"));
    }
}

#[test]
fn flapping_framework_does_not_stall_a_round() {
    let mut drf = unmatchable_cluster();
    let mut ended = 0;
    for n in 0..500 {
        drf.add_framework(&f("fickle"), unmatchable_framework());
        ended += u32::from(!drf.allocate(NOW).unfinished);
        drf.remove_framework(&f("fickle"));
        if n == 250 {
            drf.add_framework(&f("hungry"), in_roles(&["*"]));
        }
    }
    let rounds = run_to_completion(&mut drf, NOW, |_, _| {});
    assert!(rounds.len() < 100, "{} calls", rounds.len());
    assert!(ended > 0, "no round came to its end in 500 calls");
    let held = (0..AGENTS).filter(|n| !drf.held(&a(&format!("a{n}"))).is_empty());
    assert_eq!(held.count(), AGENTS, "the hungry one was served meanwhile");
}

#[test]
fn fragmented_ports_cost_by_fragment_count() {
    let mut drf = bounded();
    let ports = Ranges::new((0..10_000).map(|n| (2 * n + 1, 2 * n + 1)));
    let mut spec = idle("cpus:4; mem:4096");
    spec.total = spec.total.with_ranges(ResourceName::PORTS, ports);
    for n in 0..3 {
        drf.add_agent(&a(&format!("a{n}")), spec.clone());
        drf.add_framework(&f(&format!("f{n}")), in_roles(&["*"]));
    }
    let rounds = run_to_completion(&mut drf, NOW, |_, _| {});
    let offers = rounds.iter().map(|round| round.allocations.len());
    assert_eq!(offers.clone().sum::<usize>(), 3);
    assert!(
        offers.max() <= Some(2),
        "three shredded agents are more than a call does"
    );
}

#[test]
fn simultaneous_filter_expiries_are_spread_over_calls() {
    let mut drf = bounded();
    for n in 0..100 {
        drf.add_agent(&a(&format!("a{n}")), idle("cpus:1; mem:64"));
    }
    for n in 0..50 {
        drf.add_framework(&f(&format!("f{n}")), in_roles(&["*"]));
    }
    let declined = Recovery::Declined {
        refuse_for: std::time::Duration::from_secs(60),
        used_some: false,
    };
    loop {
        let mut offers = Vec::new();
        for round in run_to_completion(&mut drf, NOW, |_, _| {}) {
            offers.extend(round.allocations);
        }
        if offers.is_empty() {
            break;
        }
        for offer in &offers {
            drf.recover(NOW, &offer.agent, &grant_of(offer), declined);
        }
    }
    let later = Timestamp::from_secs(61);
    assert_eq!(drf.next_deadline(), Some(later));
    let rounds = run_to_completion(&mut drf, later, |_, _| {});
    // Filters may use half of each call's budget, and there are 5,000 of them.
    assert!(rounds.len() >= 10, "{} calls", rounds.len());
    assert!(rounds.iter().all(|round| round.looks <= EVALUATIONS + 51));
    let offers = rounds.iter().map(|round| round.allocations.len());
    assert_eq!(offers.sum::<usize>(), 100, "everything is offered again");
    assert_eq!(drf.next_deadline(), None);
}
