//! Accumulations: freed resources are set aside for clients with a lower share until their tasks
//! fit.
//!
//! Each test checks one fact and also runs against the reference allocator.

use std::time::Duration;

use crate::support::cluster::{AllocatorScenario, amounts, grant, scenario, scenario_with};
use crate::support::{a, f, idle, in_roles, lines, role};
use allotment_allocator::{
    Allocator, AllocatorSettings, Demand, Drf, FrameworkSpec, MinAllocatable, PendingTasks,
    Recovery,
};
use allotment_types::{Role, Timestamp};

/// Reports `count` pending tasks of each size for `framework`, in the role of the same name.
fn pending(c: &mut AllocatorScenario, framework: &str, sizes: &[(&str, u32)]) {
    let tasks = sizes.iter().map(|(bundle, count)| PendingTasks {
        bundle: amounts(bundle),
        count: *count,
    });
    c.module
        .set_pending(&f(framework), &role(framework), Some(tasks.collect()));
}

/// Ten 8-core machines, filled by tasks of `small`. Then `large` subscribes, with no allocations
/// and a minimum above one core.
fn full_cluster(c: &mut AllocatorScenario) {
    full_cluster_with(c, Some(vec![amounts("cpus:2")]));
}

fn takes_no_less_than_two_cores(spec: &mut FrameworkSpec) {
    for wanted in spec.roles.values_mut() {
        wanted.min_allocatable = Some(vec![amounts("cpus:2")]);
    }
}

fn full_cluster_with(c: &mut AllocatorScenario, min_allocatable: Option<MinAllocatable>) {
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
fn end_small_task(c: &mut AllocatorScenario, agent: &str) {
    c.end_task(agent, "small", "small", "cpus:1; mem:100");
}

/// Lists all accumulations as `agent framework bundle`.
fn accumulations(c: &AllocatorScenario) -> Vec<String> {
    let mut kept = c.module.holes();
    kept.sort_by(|a, b| a.agent.cmp(&b.agent));
    let lines = kept.iter().map(|kept| {
        let cpus = kept.bundle.values().next().expect("there are cores");
        format!("{} {} {cpus}", kept.agent, kept.framework)
    });
    lines.collect()
}

#[test]
fn freed_cores_accumulate_until_the_task_fits() {
    scenario(|c| {
        full_cluster(c);
        pending(c, "large", &[("cpus:3; mem:300", 10)]);
        end_small_task(c, "a1");
        assert_eq!(c.offers(), [""; 0]);
        assert_eq!(accumulations(c), ["a1 large 3"]);
        end_small_task(c, "a1");
        assert_eq!(c.offers(), [""; 0]);
        end_small_task(c, "a1");
        assert_eq!(c.offers(), ["large/large a1 cpus:3; mem:300"]);
        assert_eq!(accumulations(c), [""; 0]);
    });
}

#[test]
fn no_accumulation_beyond_the_fair_share() {
    let all = AllocatorSettings {
        kept_percent: 100,
        ..AllocatorSettings::default()
    };
    scenario_with(&all, |c| {
        full_cluster(c);
        pending(c, "large", &[("cpus:4; mem:100", 100)]);
        for n in 0..10 {
            end_small_task(c, &format!("a{n}"));
            c.round();
        }
        // Of 80 cores `small` still has 70, and ten accumulations of 4 are in progress.
        assert_eq!(accumulations(c).len(), 10);
        pending(c, "large", &[("cpus:8; mem:100", 100)]);
        assert_eq!(accumulations(c), [""; 0], "those were for other tasks");
        c.module.set_weight(&role("small"), 5000);
        for n in 0..10 {
            end_small_task(c, &format!("a{n}"));
            c.round();
        }
        // The weighted share of `small` is a fifth of at most 79 cores: more than one task of 8,
        // less than two.
        assert_eq!(accumulations(c).len(), 1);
    });
}

#[test]
fn accumulations_stay_within_the_configured_limits() {
    for (kept_percent, holes_per_role, expected) in [(0, 9, 0), (5, 9, 1), (20, 9, 4), (20, 2, 2)] {
        let settings = AllocatorSettings {
            kept_percent,
            holes_per_role,
            ..AllocatorSettings::default()
        };
        scenario_with(&settings, |c| {
            full_cluster(c);
            pending(c, "large", &[("cpus:4; mem:100", 100)]);
            for n in 0..10 {
                end_small_task(c, &format!("a{n}"));
                c.round();
            }
            assert_eq!(accumulations(c).len(), expected, "{kept_percent} %");
        });
    }
}

#[test]
fn accumulation_starts_where_higher_share_clients_hold_the_resources() {
    scenario(|c| {
        full_cluster(c);
        // On this agent, a task of `large` itself occupies the space.
        let used = [
            ("large", "large", "cpus:7; mem:700"),
            ("small", "small", "cpus:1; mem:100"),
        ];
        c.agent_in_use("a10", "cpus:8; mem:800", &used);
        pending(c, "large", &[("cpus:5; mem:100", 10)]);
        end_small_task(c, "a10");
        assert_eq!(c.offers(), ["small/small a10 cpus:1; mem:100"]);
        end_small_task(c, "a1");
        assert_eq!(c.offers(), [""; 0]);
        assert_eq!(accumulations(c), ["a1 large 5"]);
    });
}

#[test]
fn stalled_accumulation_times_out_with_exponential_backoff() {
    scenario(|c| {
        full_cluster(c);
        pending(c, "large", &[("cpus:4; mem:100", 10)]);
        let in_vain = |c: &mut AllocatorScenario| {
            end_small_task(c, "a1");
            assert_eq!(c.offers(), [""; 0]);
            c.advance_secs(599);
            assert_eq!(c.offers(), [""; 0]);
            c.advance_secs(1);
            assert_eq!(c.offers().len(), 1, "small has it");
            assert_eq!(accumulations(c), [""; 0]);
        };
        in_vain(c);
        c.advance_secs(599);
        end_small_task(c, "a1");
        assert_eq!(c.offers().len(), 1);
        c.advance_secs(1);
        in_vain(c);
        c.advance_secs(1199);
        end_small_task(c, "a1");
        assert_eq!(c.offers().len(), 1);
        c.advance_secs(1);
        in_vain(c);
    });
}

#[test]
fn first_size_that_fits_is_accumulated() {
    scenario(|c| {
        full_cluster(c);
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
            end_small_task(c, agent);
            c.round();
        }
        assert_eq!(accumulations(c), ["a1 large 4", "a2 large 2"]);
        // The smaller task has been launched elsewhere in the meantime.
        pending(c, "large", &[("cpus:4; mem:100", 1)]);
        assert_eq!(c.offers(), ["small/small a2 cpus:1; mem:100"]);
        assert_eq!(accumulations(c), ["a1 large 4"]);
        c.module.set_pending(&f("large"), &role("large"), None);
        assert_eq!(accumulations(c), [""; 0]);
    });
}

#[test]
fn demand_accumulates_only_on_request() {
    for (hole, expected) in [(false, 0), (true, 2)] {
        scenario(|c| {
            full_cluster(c);
            let demand = Demand {
                bundle: amounts("cpus:4"),
                count: 2,
                hole,
            };
            c.module
                .set_demand(&f("large"), &role("large"), Some(demand));
            for agent in ["a1", "a2", "a3"] {
                end_small_task(c, agent);
                c.round();
            }
            assert_eq!(accumulations(c).len(), expected);
        });
    }
}

#[test]
fn task_size_is_inferred_from_ended_tasks() {
    scenario(|c| {
        full_cluster_with(c, None);
        let used = [("large", "large", "cpus:4; mem:400")];
        c.agent_in_use("b", "cpus:4; mem:400", &used);
        c.end_task("b", "large", "large", "cpus:4; mem:400");
        assert_eq!(c.only_offer().framework, f("large"));
        end_small_task(c, "a1");
        // A core is offered to the framework with the lower share, which declines it.
        let fragment = c.only_offer();
        assert_eq!(fragment.framework, f("large"));
        c.decline(&fragment, 5);
        assert_eq!(c.offers(), [""; 0]);
        assert_eq!(accumulations(c), ["a1 large 4"]);
    });
}

#[test]
fn guessed_size_doubles_on_decline_up_to_half_a_machine() {
    scenario(|c| {
        full_cluster_with(c, None);
        for (expected, more) in [(2, 1), (4, 2)] {
            end_small_task(c, "a1");
            let offer = c.only_offer();
            assert_eq!(offer.framework, f("large"));
            c.decline(&offer, 5);
            assert_eq!(c.offers(), [""; 0]);
            assert_eq!(accumulations(c), [format!("a1 large {expected}")]);
            for _ in 1..more {
                end_small_task(c, "a1");
                assert_eq!(c.offers(), [""; 0]);
            }
        }
        end_small_task(c, "a1");
        let half = c.only_offer();
        assert_eq!(half.framework, f("large"));
        c.decline(&half, 5);
        // It gets no further accumulation for ten minutes.
        let offer = c.only_offer();
        assert_eq!(offer.framework, f("small"));
        c.advance_secs(599);
        end_small_task(c, "a2");
        let offer = c.only_offer();
        c.decline(&offer, 5);
        assert_eq!(c.only_offer().framework, f("small"));
        c.advance_secs(1);
        end_small_task(c, "a3");
        assert_eq!(c.offers(), [""; 0]);
        assert_eq!(accumulations(c), ["a3 large 2"]);
    });
}

#[test]
fn declining_an_accumulation_starts_a_cooldown() {
    scenario(|c| {
        full_cluster(c);
        pending(c, "large", &[("cpus:2; mem:100", 10)]);
        for agent in ["a1", "a2", "a1"] {
            end_small_task(c, agent);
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
        assert_eq!(accumulations(c), [""; 0]);
        c.advance_secs(599);
        end_small_task(c, "a3");
        assert_eq!(c.offers().len(), 1);
        c.advance_secs(1);
        end_small_task(c, "a4");
        assert_eq!(c.offers(), [""; 0]);
    });
}

#[test]
fn declining_an_earlier_fragment_does_not_affect_the_accumulation() {
    scenario(|c| {
        full_cluster_with(c, None);
        pending(c, "large", &[("cpus:3; mem:100", 10)]);
        end_small_task(c, "a1");
        let fragment = c.only_offer();
        assert_eq!(fragment.framework, f("large"));
        c.framework_with("large", &["large"], takes_no_less_than_two_cores);
        end_small_task(c, "a1");
        assert_eq!(c.offers(), [""; 0]);
        end_small_task(c, "a1");
        end_small_task(c, "a1");
        assert_eq!(c.offers(), ["large/large a1 cpus:3; mem:300"]);
        c.decline(&fragment, 5);
        assert_eq!(c.offers(), [""; 0]);
        assert_eq!(accumulations(c), ["a1 large 3"], "it may be kept more");
    });
}

#[test]
fn guarantees_take_precedence_over_accumulations() {
    scenario(|c| {
        full_cluster(c);
        c.framework("prod", &["prod"]);
        c.module
            .suppress(&f("prod"), &std::collections::BTreeSet::new());
        pending(c, "large", &[("cpus:4; mem:100", 10)]);
        end_small_task(c, "a1");
        assert_eq!(c.offers(), [""; 0]);
        c.quota("prod", "cpus:1", "");
        c.module
            .revive(&f("prod"), &std::collections::BTreeSet::new());
        assert_eq!(c.offers(), ["prod/prod a1 cpus:1; mem:100"]);
        assert_eq!(accumulations(c), ["a1 large 4"]);
    });
}

#[test]
fn lowest_share_is_found_among_many_waiting_clients() {
    scenario(|c| {
        full_cluster(c);
        pending(c, "large", &[("cpus:2; mem:100", 1)]);
        // They hold more than `large`, and wait as well.
        for n in 0..80 {
            let name = format!("t{n:02}");
            let used = [(name.as_str(), name.as_str(), "cpus:0.1; mem:1")];
            c.agent_in_use(&format!("b{n:02}"), "cpus:0.1; mem:1", &used);
            c.framework(&name, &[&name]);
            pending(c, &name, &[("cpus:2; mem:100", 1)]);
        }
        end_small_task(c, "a1");
        assert_eq!(c.offers(), [""; 0]);
        assert_eq!(accumulations(c), ["a1 large 2"]);
    });
}

#[test]
fn accumulation_reports_progress_and_start_time() {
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
        let tasks = vec![PendingTasks { bundle, count: 1 }];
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
fn no_accumulation_on_an_agent_with_a_long_filter() {
    for (refused_for, expected) in [(600, 1), (601, 0)] {
        scenario(|c| {
            full_cluster_with(c, None);
            pending(c, "large", &[("cpus:4; mem:100", 10)]);
            end_small_task(c, "a1");
            let fragment = c.only_offer();
            assert_eq!(fragment.framework, f("large"));
            c.decline(&fragment, refused_for);
            c.round();
            assert_eq!(accumulations(c).len(), expected);
        });
    }
}
