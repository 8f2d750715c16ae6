//! Accumulations: freed resources are set aside for clients with a lower share until their tasks
//! fit.
//!
//! Each test checks one fact and also runs against the reference allocator.

use std::time::Duration;

use crate::support::cluster::{Cluster, amounts, grant, scenario, scenario_with};
use crate::support::{a, f, idle, in_roles, lines, role};
use allotment_allocator::{
    Allocator, Demand, Drf, FrameworkSpec, MinAllocatable, Pending, Recovery, Settings,
};
use allotment_types::{Role, Timestamp};

/// Reports `count` pending tasks of each size for `framework`, in the role of the same name.
fn pending(c: &mut Cluster, framework: &str, sizes: &[(&str, u32)]) {
    let tasks = sizes.iter().map(|(bundle, count)| Pending {
        bundle: amounts(bundle),
        count: *count,
    });
    c.module
        .set_pending(&f(framework), &role(framework), Some(tasks.collect()));
}

/// Ten 8-core machines, filled by tasks of `small`. Then `large` subscribes, with no allocations
/// and a minimum above one core.
fn full(c: &mut Cluster) {
    full_with(c, Some(vec![amounts("cpus:2")]));
}

fn takes_no_less_than_two_cores(spec: &mut FrameworkSpec) {
    for wanted in spec.roles.values_mut() {
        wanted.min_allocatable = Some(vec![amounts("cpus:2")]);
    }
}

fn full_with(c: &mut Cluster, min_allocatable: Option<MinAllocatable>) {
    for n in 0..10 {
        let used = [("small", "small", "cpus:8; mem:800")];
        c.agent_in_use(&format!("a{n}"), "cpus:8; mem:800", &used);
    }
    c.framework("small", &["small"]);
    c.framework_with("large", &["large"], |spec| {
        for wanted in spec.roles.values_mut() {
            wanted.min_allocatable.clone_from(&min_allocatable);
        }
    });
    pending(c, "small", &[("cpus:1; mem:100", 1000)]);
}

/// A task of `small` ends.
fn ends(c: &mut Cluster, agent: &str) {
    c.ends(agent, "small", "small", "cpus:1; mem:100");
}

/// Lists all accumulations as `agent framework bundle`.
fn kept(c: &Cluster) -> Vec<String> {
    let mut kept = c.module.holes();
    kept.sort_by(|a, b| a.agent.cmp(&b.agent));
    let lines = kept.iter().map(|kept| {
        let cpus = kept.bundle.values().next().expect("there are cores");
        format!("{} {} {cpus}", kept.agent, kept.framework)
    });
    lines.collect()
}

#[test]
fn cores_that_come_free_one_by_one_are_kept_until_the_task_fits() {
    scenario(|c| {
        full(c);
        pending(c, "large", &[("cpus:3; mem:300", 10)]);
        ends(c, "a1");
        assert_eq!(c.offers(), [""; 0]);
        assert_eq!(kept(c), ["a1 large 3"]);
        ends(c, "a1");
        assert_eq!(c.offers(), [""; 0]);
        ends(c, "a1");
        assert_eq!(c.offers(), ["large/large a1 cpus:3; mem:300"]);
        assert_eq!(kept(c), [""; 0]);
    });
}

#[test]
fn nothing_is_kept_for_whoever_would_have_more_than_the_others_with_it() {
    let all = Settings {
        kept_percent: 100,
        ..Settings::default()
    };
    scenario_with(&all, |c| {
        full(c);
        pending(c, "large", &[("cpus:4; mem:100", 100)]);
        for n in 0..10 {
            ends(c, &format!("a{n}"));
            c.round();
        }
        // Of 80 cores `small` still has 70, and ten accumulations of 4 are in progress.
        assert_eq!(kept(c).len(), 10);
        pending(c, "large", &[("cpus:8; mem:100", 100)]);
        assert_eq!(kept(c), [""; 0], "those were for other tasks");
        c.module.set_weight(&role("small"), 5000);
        for n in 0..10 {
            ends(c, &format!("a{n}"));
            c.round();
        }
        // The weighted share of `small` is a fifth of at most 79 cores: more than one task of 8,
        // less than two.
        assert_eq!(kept(c).len(), 1);
    });
}

#[test]
fn no_more_is_promised_than_the_operator_allows() {
    for (kept_percent, holes_per_role, expected) in [(0, 9, 0), (5, 9, 1), (20, 9, 4), (20, 2, 2)] {
        let settings = Settings {
            kept_percent,
            holes_per_role,
            ..Settings::default()
        };
        scenario_with(&settings, |c| {
            full(c);
            pending(c, "large", &[("cpus:4; mem:100", 100)]);
            for n in 0..10 {
                ends(c, &format!("a{n}"));
                c.round();
            }
            assert_eq!(kept(c).len(), expected, "{kept_percent} %");
        });
    }
}

#[test]
fn a_task_is_kept_its_place_where_others_with_more_are_about_to_leave() {
    scenario(|c| {
        full(c);
        // On this agent, a task of `large` itself occupies the space.
        let used = [
            ("large", "large", "cpus:7; mem:700"),
            ("small", "small", "cpus:1; mem:100"),
        ];
        c.agent_in_use("a10", "cpus:8; mem:800", &used);
        pending(c, "large", &[("cpus:5; mem:100", 10)]);
        ends(c, "a10");
        assert_eq!(c.offers(), ["small/small a10 cpus:1; mem:100"]);
        ends(c, "a1");
        assert_eq!(c.offers(), [""; 0]);
        assert_eq!(kept(c), ["a1 large 5"]);
    });
}

#[test]
fn where_nothing_comes_free_for_ten_minutes_it_is_given_up_for_ten_then_for_twenty() {
    scenario(|c| {
        full(c);
        pending(c, "large", &[("cpus:4; mem:100", 10)]);
        let in_vain = |c: &mut Cluster| {
            ends(c, "a1");
            assert_eq!(c.offers(), [""; 0]);
            c.later(599);
            assert_eq!(c.offers(), [""; 0]);
            c.later(1);
            assert_eq!(c.offers().len(), 1, "small has it");
            assert_eq!(kept(c), [""; 0]);
        };
        in_vain(c);
        c.later(599);
        ends(c, "a1");
        assert_eq!(c.offers().len(), 1);
        c.later(1);
        in_vain(c);
        c.later(1199);
        ends(c, "a1");
        assert_eq!(c.offers().len(), 1);
        c.later(1);
        in_vain(c);
    });
}

#[test]
fn the_first_of_several_sizes_that_fits_is_kept() {
    scenario(|c| {
        full(c);
        pending(
            c,
            "large",
            &[
                ("cpus:16; mem:100", 1),
                ("cpus:4; mem:100", 1),
                ("cpus:2; mem:100", 1),
            ],
        );
        for agent in ["a1", "a2", "a3"] {
            ends(c, agent);
            c.round();
        }
        assert_eq!(kept(c), ["a1 large 4", "a2 large 2"]);
        // The smaller task has been launched elsewhere in the meantime.
        pending(c, "large", &[("cpus:4; mem:100", 1)]);
        assert_eq!(c.offers(), ["small/small a2 cpus:1; mem:100"]);
        assert_eq!(kept(c), ["a1 large 4"]);
        c.module.set_pending(&f("large"), &role("large"), None);
        assert_eq!(kept(c), [""; 0]);
    });
}

#[test]
fn a_demand_is_kept_what_it_lacks_when_it_says_so() {
    for (hole, expected) in [(false, 0), (true, 2)] {
        scenario(|c| {
            full(c);
            let demand = Demand {
                bundle: amounts("cpus:4"),
                count: 2,
                hole,
            };
            c.module
                .set_demand(&f("large"), &role("large"), Some(demand));
            for agent in ["a1", "a2", "a3"] {
                ends(c, agent);
                c.round();
            }
            assert_eq!(kept(c).len(), expected);
        });
    }
}

#[test]
fn whoever_says_nothing_is_kept_what_its_tasks_gave_back() {
    scenario(|c| {
        full_with(c, None);
        let used = [("large", "large", "cpus:4; mem:400")];
        c.agent_in_use("b", "cpus:4; mem:400", &used);
        c.ends("b", "large", "large", "cpus:4; mem:400");
        assert_eq!(c.only_offer().framework, f("large"));
        ends(c, "a1");
        // A core is offered to the framework with the lower share, which declines it.
        let fragment = c.only_offer();
        assert_eq!(fragment.framework, f("large"));
        c.decline(&fragment, 5);
        assert_eq!(c.offers(), [""; 0]);
        assert_eq!(kept(c), ["a1 large 4"]);
    });
}

#[test]
fn whoever_never_ran_anything_is_kept_twice_what_it_declined_up_to_half_a_machine() {
    scenario(|c| {
        full_with(c, None);
        for (expected, more) in [(2, 1), (4, 2)] {
            ends(c, "a1");
            let offer = c.only_offer();
            assert_eq!(offer.framework, f("large"));
            c.decline(&offer, 5);
            assert_eq!(c.offers(), [""; 0]);
            assert_eq!(kept(c), [format!("a1 large {expected}")]);
            for _ in 1..more {
                ends(c, "a1");
                assert_eq!(c.offers(), [""; 0]);
            }
        }
        ends(c, "a1");
        let half = c.only_offer();
        assert_eq!(half.framework, f("large"));
        c.decline(&half, 5);
        // It gets no further accumulation for ten minutes.
        let offer = c.only_offer();
        assert_eq!(offer.framework, f("small"));
        c.later(599);
        ends(c, "a2");
        let offer = c.only_offer();
        c.decline(&offer, 5);
        assert_eq!(c.only_offer().framework, f("small"));
        c.later(1);
        ends(c, "a3");
        assert_eq!(c.offers(), [""; 0]);
        assert_eq!(kept(c), ["a3 large 2"]);
    });
}

#[test]
fn whoever_declines_what_was_kept_for_it_goes_without_for_a_while() {
    scenario(|c| {
        full(c);
        pending(c, "large", &[("cpus:2; mem:100", 10)]);
        for agent in ["a1", "a2", "a1"] {
            ends(c, agent);
            c.round();
        }
        let granted = grant("large", "large", "cpus:2; mem:200");
        let declined = Recovery::Declined {
            refuse_for: Duration::from_secs(5),
            used_some: false,
        };
        c.module.recover(c.now, &a("a1"), &granted, declined);
        // Its accumulations on other agents end too.
        assert_eq!(c.offers().len(), 2);
        assert_eq!(kept(c), [""; 0]);
        c.later(599);
        ends(c, "a3");
        assert_eq!(c.offers().len(), 1);
        c.later(1);
        ends(c, "a4");
        assert_eq!(c.offers(), [""; 0]);
    });
}

#[test]
fn a_fragment_that_was_offered_before_says_nothing_of_what_was_kept() {
    scenario(|c| {
        full_with(c, None);
        pending(c, "large", &[("cpus:3; mem:100", 10)]);
        ends(c, "a1");
        let fragment = c.only_offer();
        assert_eq!(fragment.framework, f("large"));
        c.framework_with("large", &["large"], takes_no_less_than_two_cores);
        ends(c, "a1");
        assert_eq!(c.offers(), [""; 0]);
        ends(c, "a1");
        ends(c, "a1");
        assert_eq!(c.offers(), ["large/large a1 cpus:3; mem:300"]);
        c.decline(&fragment, 5);
        assert_eq!(c.offers(), [""; 0]);
        assert_eq!(kept(c), ["a1 large 3"], "it may be kept more");
    });
}

#[test]
fn what_is_promised_to_a_role_goes_before_what_is_kept() {
    scenario(|c| {
        full(c);
        c.framework("prod", &["prod"]);
        c.module
            .suppress(&f("prod"), &std::collections::BTreeSet::new());
        pending(c, "large", &[("cpus:4; mem:100", 10)]);
        ends(c, "a1");
        assert_eq!(c.offers(), [""; 0]);
        c.quota("prod", "cpus:1", "");
        c.module
            .revive(&f("prod"), &std::collections::BTreeSet::new());
        assert_eq!(c.offers(), ["prod/prod a1 cpus:1; mem:100"]);
        assert_eq!(kept(c), ["a1 large 4"]);
    });
}

#[test]
fn of_many_who_wait_the_one_with_least_is_found() {
    scenario(|c| {
        full(c);
        pending(c, "large", &[("cpus:2; mem:100", 1)]);
        // They hold more than `large`, and wait as well.
        for n in 0..80 {
            let name = format!("t{n:02}");
            let used = [(name.as_str(), name.as_str(), "cpus:0.1; mem:1")];
            c.agent_in_use(&format!("b{n:02}"), "cpus:0.1; mem:1", &used);
            c.framework(&name, &[&name]);
            pending(c, &name, &[("cpus:2; mem:100", 1)]);
        }
        ends(c, "a1");
        assert_eq!(c.offers(), [""; 0]);
        assert_eq!(kept(c), ["a1 large 2"]);
    });
}

#[test]
fn an_accumulation_tells_how_far_it_is_and_since_when() {
    let mut drf = Drf::default();
    let roles: [Role; 2] = [role("large"), role("small")];
    drf.add_agent(&a("a1"), idle("cpus:4; mem:400"));
    drf.add_framework(&f("small"), in_roles(&["small"]));
    let at = Timestamp::from_secs;
    let all = drf.allocate(at(1)).allocations;
    assert_eq!(lines(&all), ["small/small a1 cpus:4; mem:400"]);
    let mut spec = in_roles(&["large"]);
    for wanted in spec.roles.values_mut() {
        wanted.min_allocatable = Some(vec![amounts("cpus:3")]);
    }
    drf.add_framework(&f("large"), spec);
    for (framework, role, cpus) in [("large", &roles[0], 3), ("small", &roles[1], 1)] {
        let bundle = amounts(&format!("cpus:{cpus}"));
        let tasks = vec![Pending { bundle, count: 1 }];
        drf.set_pending(&f(framework), role, Some(tasks));
    }
    for secs in [10, 20] {
        let one = grant("small", "small", "cpus:1; mem:100");
        drf.recover(at(secs), &a("a1"), &one, Recovery::Ended);
        assert!(drf.allocate(at(secs)).allocations.is_empty());
    }
    let kept = drf.kept();
    assert_eq!(kept.len(), 1);
    assert_eq!(kept[0].since, at(10));
    assert_eq!(kept[0].accumulation.until, at(620));
    assert_eq!(kept[0].gathered, amounts("cpus:2"));
    assert_eq!(kept[0].accumulation.bundle, amounts("cpus:3"));
}

#[test]
fn nothing_is_kept_where_it_was_refused_for_long() {
    for (refused_for, expected) in [(600, 1), (601, 0)] {
        scenario(|c| {
            full_with(c, None);
            pending(c, "large", &[("cpus:4; mem:100", 10)]);
            ends(c, "a1");
            let fragment = c.only_offer();
            assert_eq!(fragment.framework, f("large"));
            c.decline(&fragment, refused_for);
            c.round();
            assert_eq!(kept(c).len(), expected);
        });
    }
}
