//! Every refusal has a reason with numbers, and roles and agents can report their state.

use crate::support::{a, f, idle, in_roles, lines, role};
use allotment_allocator::{
    Allocator, AllocatorSettings, Amounts, BestFit, Demand, Drf, FrameworkSpec, OfferEligibility,
    Quota, RandomSorter,
};
use allotment_types::{Fixed, ResourceName, Timestamp};

fn at(secs: u64) -> Timestamp {
    Timestamp::from_secs(secs)
}

fn amounts(cpus: u64) -> Amounts {
    Amounts::from([(ResourceName::CPUS, Fixed::units(cpus))])
}

fn reasons(module: &dyn Allocator, framework: &str) -> Vec<String> {
    let reasons = module.explain(at(0), &f(framework));
    reasons.iter().map(ToString::to_string).collect()
}

fn demand(cpus: u64, hole: bool) -> Option<Demand> {
    Some(Demand {
        bundle: amounts(cpus),
        count: 1,
        hole,
    })
}

#[test]
fn limit_reason_names_the_limited_role() {
    let mut drf = Drf::default();
    drf.set_quota(
        &role("eng"),
        Quota {
            limits: amounts(2),
            ..Quota::default()
        },
    );
    drf.add_framework(&f("f1"), in_roles(&["eng/web"]));
    drf.add_agent(&a("a1"), idle("cpus:4"));
    assert_eq!(
        lines(&drf.allocate(at(0)).allocations),
        ["f1/eng/web a1 cpus:2"]
    );
    assert_eq!(
        reasons(&drf, "f1"),
        ["agent a1: the quota of role eng limits eng/web: 2 of 2 cpus consumed"]
    );
    let report = drf.explain_role(&role("eng/web")).expect("it is known");
    assert_eq!(
        (report.rooms[0].role.as_str(), report.rooms[0].consumed),
        ("eng", Fixed::units(2))
    );
}

#[test]
fn headroom_reason_names_the_guaranteed_role() {
    let mut drf = Drf::default();
    let quota = Quota {
        guarantees: amounts(4),
        ..Quota::default()
    };
    drf.set_quota(&role("prod"), quota);
    drf.add_framework(&f("f1"), in_roles(&["dev"]));
    drf.add_agent(&a("a1"), idle("cpus:4"));
    assert!(drf.allocate(at(0)).allocations.is_empty());
    assert_eq!(
        reasons(&drf, "f1"),
        [
            "agent a1: 4 of the 4 free cpus are set aside for guarantees, mostly for role prod; \
             too little is left for dev"
        ]
    );
}

#[test]
fn a_demand_that_fits_nowhere_names_the_nearest_agents_first() {
    let mut drf = Drf::default();
    drf.add_framework(&f("f1"), in_roles(&["*"]));
    drf.set_demand(&f("f1"), &role("*"), demand(8, true));
    drf.add_agent(&a("a1"), idle("cpus:2"));
    drf.add_agent(&a("a2"), idle("cpus:6"));
    assert!(drf.allocate(at(0)).allocations.is_empty());
    assert_eq!(
        reasons(&drf, "f1"),
        [
            "agent a2: one bundle of the demand in role * lacks 2 cpus",
            "agent a1: one bundle of the demand in role * lacks 6 cpus",
        ]
    );
    drf.set_demand(&f("f1"), &role("*"), demand(6, true));
    assert_eq!(lines(&drf.allocate(at(0)).allocations), ["f1/* a2 cpus:6"]);
    assert_eq!(
        reasons(&drf, "f1"),
        ["the framework's demand in role * has been met; it must send a new demand"]
    );
}

#[test]
fn agent_report_shows_its_accumulation_and_unoffered_frameworks() {
    let mut drf = Drf::default();
    drf.add_framework(&f("small"), in_roles(&["b"]));
    drf.add_agent(&a("a1"), idle("cpus:4"));
    drf.set_demand(&f("small"), &role("b"), demand(1, false));
    assert_eq!(
        lines(&drf.allocate(at(0)).allocations),
        ["small/b a1 cpus:1"]
    );
    drf.add_framework(&f("big"), in_roles(&["a"]));
    drf.set_demand(&f("big"), &role("a"), demand(4, true));
    assert!(drf.allocate(at(1)).allocations.is_empty());
    drf.set_demand(&f("small"), &role("b"), demand(1, false));
    assert!(drf.allocate(at(2)).allocations.is_empty());
    let report = drf.explain_agent(at(2), &a("a1")).expect("it is known");
    assert_eq!(report.hole.map(|hole| hole.framework), Some(f("big")));
    let told: Vec<String> = report
        .unoffered
        .iter()
        .map(|(_, _, why)| why.sentence())
        .collect();
    assert_eq!(
        told,
        [
            "one bundle of the demand in role a lacks 1 cpus",
            "free resources are held for framework big until 1970-01-01T00:10:02Z",
        ]
    );
}

#[test]
fn role_report_shows_the_state_of_its_frameworks() {
    let mut drf = Drf::default();
    drf.add_framework(&f("f1"), in_roles(&["web"]));
    drf.add_framework(&f("f2"), in_roles(&["web"]));
    drf.suppress(&f("f2"), &[role("web")].into());
    let report = drf.explain_role(&role("web")).expect("it is known");
    let standing: Vec<OfferEligibility> = report
        .clients
        .iter()
        .map(|client| client.standing)
        .collect();
    assert_eq!(
        standing,
        [OfferEligibility::Takes, OfferEligibility::Suppressed]
    );
    assert!(drf.explain_role(&role("other")).is_none());
}

#[test]
fn best_fit_serves_the_oldest_demand_first_where_it_leaves_least() {
    let mut module = BestFit::new(AllocatorSettings::default());
    for framework in ["young", "old"] {
        module.add_framework(&f(framework), in_roles(&["*"]));
    }
    module.set_demand(&f("old"), &role("*"), demand(3, false));
    module.set_demand(&f("young"), &role("*"), demand(3, false));
    module.add_agent(&a("large"), idle("cpus:8"));
    module.add_agent(&a("small"), idle("cpus:4"));
    assert_eq!(
        lines(&module.allocate(at(0)).allocations),
        ["old/* small cpus:3", "young/* large cpus:3"]
    );
}

#[test]
fn random_module_follows_weights_and_its_seed() {
    let play = |seed: u64| {
        let settings = AllocatorSettings {
            seed,
            ..AllocatorSettings::default()
        };
        let mut module = RandomSorter::new(settings);
        module.set_weight(&role("heavy"), 9000);
        let spec: fn(&[&str]) -> FrameworkSpec = in_roles;
        module.add_framework(&f("h"), spec(&["heavy"]));
        module.add_framework(&f("l"), spec(&["light"]));
        for i in 0..200 {
            module.add_agent(&a(&format!("a{i}")), idle("cpus:1"));
        }
        lines(&module.allocate(at(0)).allocations)
    };
    let heavy = |lines: &[String]| lines.iter().filter(|line| line.starts_with("h/")).count();
    let first = play(1);
    assert_eq!(first, play(1), "the seed decides");
    assert_ne!(first, play(2));
    // The mean is nine in ten. Being off by thirty draws out of two hundred is statistically
    // impossible.
    assert!((150..=199).contains(&heavy(&first)), "{}", heavy(&first));
}
