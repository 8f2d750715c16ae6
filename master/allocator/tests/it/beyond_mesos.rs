//! Features that Mesos' allocator does not have: demands, deprioritisation and placement.
//!
//! Each test checks one fact and also runs against the reference allocator. Accumulations are
//! tested in `accumulations.rs`.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::support::cluster::{AllocatorScenario, amounts, scenario, scenario_with};
use crate::support::{a, f, grant_of, res, role};
use allotment_allocator::{AllocatorSettings, Demand, Placement, Recovery};

fn demands(c: &mut AllocatorScenario, framework: &str, bundle: &str, count: u32, hole: bool) {
    let demand = Demand {
        bundle: amounts(bundle),
        count,
        hole,
    };
    c.module.set_demand(&f(framework), &role("*"), Some(demand));
}

#[test]
fn a_demand_is_offered_whole_bundles_of_several_agents_and_then_nothing() {
    scenario(|c| {
        c.framework("f1", &["*"]);
        for id in ["a1", "a2", "a3"] {
            c.agent(id, "cpus:5; mem:4096; disk:100; ports:[1-9]");
        }
        demands(c, "f1", "cpus:2; mem:1024", 5, false);
        assert_eq!(
            c.offers(),
            [
                "f1/* a1 cpus:4; mem:2048",
                "f1/* a2 cpus:4; mem:2048",
                "f1/* a3 cpus:2; mem:1024",
            ]
        );
        c.agent("a4", "cpus:5; mem:4096");
        assert_eq!(c.offers(), [""; 0]);
        // Without a demand it is offered resources by share.
        c.module.set_demand(&f("f1"), &role("*"), None);
        assert_eq!(c.offers().len(), 4);
    });
}

#[test]
fn where_no_bundle_fits_others_are_served() {
    scenario(|c| {
        c.framework("f1", &["*"]);
        c.framework("f2", &["*"]);
        c.agent("a1", "cpus:1; mem:4096");
        demands(c, "f1", "cpus:2", 1, false);
        assert_eq!(c.offers(), ["f2/* a1 cpus:1; mem:4096"]);
        // The lowest ports, as many as the bundle needs.
        c.agent("a2", "cpus:3; mem:4096; ports:[7-8, 3-4]");
        let demand = Demand {
            bundle: [("cpus", 1), ("ports", 1)]
                .map(|(name, n)| (name.into(), allotment_types::Fixed::units(n)))
                .into(),
            count: 3,
            hole: false,
        };
        c.module.set_demand(&f("f1"), &role("*"), Some(demand));
        assert_eq!(
            c.offers(),
            [
                "f1/* a2 cpus:3; ports:[3-4, 7-7]",
                "f2/* a2 mem:4096; ports:[8-8]",
            ]
        );
    });
}

/// Runs a scenario with accumulations disabled, to test deprioritisation alone.
fn scenario_of_declines(play: impl Fn(&mut AllocatorScenario)) {
    let settings = AllocatorSettings {
        kept_percent: 0,
        ..AllocatorSettings::default()
    };
    scenario_with(&settings, play);
}

#[test]
fn three_consecutive_declines_deprioritise_for_a_minute() {
    scenario(|c| {
        c.framework("busy", &["*"]);
        c.framework("idle", &["*"]);
        c.agent_in_use(
            "a1",
            "cpus:4; mem:4096",
            &[("busy", "*", "cpus:4; mem:4096")],
        );
        c.agent("a2", "cpus:1; mem:64");
        // The framework with the lower share gets the offer first and declines without a filter.
        for _ in 0..3 {
            let offer = c.only_offer();
            assert_eq!(offer.framework, f("idle"));
            c.decline(&offer, 0);
        }
        assert_eq!(c.offers(), ["busy/* a2 cpus:1; mem:64"]);
        // It is served last, but not excluded.
        c.module.suppress(&f("busy"), &BTreeSet::new());
        c.end_task("a2", "busy", "*", "cpus:1; mem:64");
        let offer = c.only_offer();
        assert_eq!(offer.framework, f("idle"));
        c.module.revive(&f("busy"), &BTreeSet::new());
        c.rescind(&offer);
        c.advance_secs(60);
        assert_eq!(c.offers(), ["idle/* a2 cpus:1; mem:64"]);
    });
}

/// `poor` holds nothing and declines a core three times; `rich` holds four.
fn poor_declines_fragments(c: &mut AllocatorScenario) {
    c.framework("poor", &["poor"]);
    c.framework("rich", &["rich"]);
    let used = [("rich", "rich", "cpus:4; mem:64")];
    c.agent_in_use("a1", "cpus:5; mem:128", &used);
    let used = [("rich", "rich", "cpus:2; mem:512")];
    c.agent_in_use("a2", "cpus:2; mem:512", &used);
    for _ in 0..3 {
        let offer = c.only_offer();
        assert_eq!(offer.framework, f("poor"));
        c.decline(&offer, 0);
    }
}

#[test]
fn declining_fragments_deprioritises_only_for_fragments() {
    scenario_of_declines(|c| {
        poor_declines_fragments(c);
        assert_eq!(c.offers(), ["rich/rich a1 cpus:1; mem:64"]);
        // The same amount on another agent is not a larger offer.
        c.end_task("a2", "rich", "rich", "cpus:1; mem:64");
        assert_eq!(c.offers(), ["rich/rich a2 cpus:1; mem:64"]);
    });
    // Two cores are more than it declined, even when another amount is less.
    scenario_of_declines(|c| {
        poor_declines_fragments(c);
        assert_eq!(c.offers(), ["rich/rich a1 cpus:1; mem:64"]);
        c.end_task("a2", "rich", "rich", "cpus:2; mem:32");
        assert_eq!(c.offers(), ["poor/poor a2 cpus:2; mem:32"]);
    });
}

#[test]
fn separately_declined_bundles_do_not_cover_their_sum() {
    scenario_of_declines(|c| {
        c.framework("poor", &["poor"]);
        c.framework("rich", &["rich"]);
        for agent in ["a1", "a2", "a3"] {
            let used = [("rich", "rich", "cpus:8; mem:4096")];
            c.agent_in_use(agent, "cpus:8; mem:4096", &used);
        }
        let much_of_one = ["cpus:4; mem:64", "cpus:1; mem:2048", "cpus:4; mem:64"];
        for (agent, free) in ["a1", "a2", "a3"].into_iter().zip(much_of_one) {
            c.end_task(agent, "rich", "rich", free);
            let offer = c.only_offer();
            assert_eq!(offer.framework, f("poor"));
            c.decline(&offer, 1000);
            assert_eq!(c.only_offer().framework, f("rich"));
        }
        c.end_task("a1", "rich", "rich", "cpus:1; mem:64");
        assert_eq!(c.only_offer().framework, f("rich"));
        c.end_task("a2", "rich", "rich", "cpus:4; mem:2048");
        assert_eq!(c.only_offer().framework, f("poor"));
    });
}

#[test]
fn using_an_offer_or_a_new_agent_ends_deprioritisation() {
    let aside = |c: &mut AllocatorScenario| {
        c.framework("busy", &["*"]);
        c.framework("idle", &["*"]);
        c.agent_in_use(
            "a1",
            "cpus:4; mem:4096",
            &[("busy", "*", "cpus:4; mem:4096")],
        );
        c.agent("a2", "cpus:1; mem:64");
        for _ in 0..3 {
            let offer = c.only_offer();
            c.decline(&offer, 0);
        }
    };
    scenario(|c| {
        aside(c);
        c.agent("a3", "cpus:1; mem:64");
        assert_eq!(c.offers()[0], "idle/* a3 cpus:1; mem:64");
    });
    scenario(|c| {
        aside(c);
        let offer = c.only_offer();
        assert_eq!(offer.framework, f("busy"));
        c.rescind(&offer);
        // It uses an earlier offer after all.
        let mut nothing = grant_of(&offer);
        nothing.framework = f("idle");
        nothing.resources = res("");
        let used = Recovery::Declined {
            refuse_for: Duration::ZERO,
            used_some: true,
        };
        c.module.recover(c.now, &a("a2"), &nothing, used);
        assert_eq!(c.offers(), ["idle/* a2 cpus:1; mem:64"]);
    });
}

#[test]
fn agents_are_filled_up_or_spread_over_as_the_placement_says() {
    for (placement, expected) in [
        (Placement::Spread, ["a3", "a1", "a2"]),
        (Placement::Pack, ["a2", "a1", "a3"]),
        (Placement::Rotate, ["a1", "a2", "a3"]),
    ] {
        let settings = AllocatorSettings {
            placement,
            ..AllocatorSettings::default()
        };
        scenario_with(&settings, |c| {
            c.agent_in_use("a1", "cpus:4; mem:64", &[("f9", "*", "cpus:2")]);
            c.agent_in_use("a2", "cpus:8; mem:64", &[("f9", "*", "cpus:6")]);
            c.agent("a3", "cpus:2; mem:64");
            c.framework("f1", &["*"]);
            let agents: Vec<_> = c
                .round()
                .allocations
                .iter()
                .map(|x| x.agent.clone())
                .collect();
            assert_eq!(agents, expected.map(a));
        });
    }
}

#[test]
fn random_order_depends_only_on_the_seed() {
    let order = |seed: u64| {
        let settings = AllocatorSettings {
            placement: Placement::Random,
            seed,
            ..AllocatorSettings::default()
        };
        let orders = std::cell::RefCell::new(Vec::new());
        scenario_with(&settings, |c| {
            for n in 0..20 {
                c.agent(&format!("a{n}"), "cpus:4; mem:64");
            }
            c.framework("f1", &["*"]);
            orders.borrow_mut().push(c.offers());
        });
        orders.into_inner()
    };
    let one = order(1);
    assert_eq!(one[0], one[1], "the module and the reference");
    assert_eq!(one, order(1));
    assert_ne!(one, order(2));
}

#[test]
fn paused_module_records_inputs_and_offers_nothing() {
    scenario(|c| {
        c.module.pause();
        c.framework("f1", &["*"]);
        c.agent("a1", "cpus:4; mem:64");
        assert_eq!(c.offers(), [""; 0]);
        c.module.resume();
        assert_eq!(c.offers(), ["f1/* a1 cpus:4; mem:64"]);
    });
}
