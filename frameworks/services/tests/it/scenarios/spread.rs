//! GROUP_BY spreads evenly over the usable values, regardless of the others.

use serde_json::json;

use crate::common::{AGENT, ServicesScenario};

/// Three racks of one agent each, which have all made an offer.
fn racks() -> ServicesScenario {
    let mut w = ServicesScenario::new();
    for (agent, rack) in [("a1", "rack:r1"), ("a2", "rack:r2"), ("a3", "rack:r3")] {
        w.add_agent(agent, AGENT, &[rack]);
    }
    w.offer();
    w
}

/// Makes a rack unusable.
type DisableRack = dyn Fn(&mut ServicesScenario);

fn spread(instances: u32, constraints: &serde_json::Value) -> String {
    json!({"id": "/s", "cmd": "serve", "cpus": 0.1, "mem": 16, "instances": instances,
           "constraints": constraints})
    .to_string()
}

fn per_agent(w: &ServicesScenario) -> Vec<usize> {
    w.tasks_per_agent().into_values().collect()
}

#[test]
fn a_value_that_cannot_be_used_does_not_hold_up_the_others() {
    for by in [
        json!(["rack", "GROUP_BY"]),
        json!(["rack", "GROUP_BY", "3"]),
    ] {
        let drained = |w: &mut ServicesScenario| {
            w.deactivate("a3");
        };
        let full = |w: &mut ServicesScenario| {
            let most: allotment_types::Resources = "cpus:3.95".parse().unwrap();
            w.reserve("a3", &most.reserved(&"other".parse().unwrap(), None));
        };
        let cases: [(&str, &DisableRack, serde_json::Value); 3] = [
            ("drained", &drained, json!([by])),
            ("full", &full, json!([by])),
            ("excluded", &|_| {}, json!([by, ["rack", "UNLIKE", "r3"]])),
        ];
        for (case, prepare, constraints) in cases {
            let mut w = racks();
            prepare(&mut w);
            assert_eq!(w.post(&spread(6, &constraints)).status, 201);
            w.settle();
            w.run_for(10);
            assert_eq!(per_agent(&w), [3, 3, 0], "{case} {constraints}");
            assert_eq!(w.deployments(), 0);
        }
    }
}

#[test]
fn a_value_whose_agent_went_away_is_replaced_by_the_others() {
    let mut w = racks();
    w.post(&spread(6, &json!([["rack", "GROUP_BY", "3"]])));
    w.run_for(5);
    assert_eq!(per_agent(&w), [2, 2, 2]);
    w.deactivate("a3");
    for task in w.tasks_on("a3") {
        w.update(&task, allotment_framework_sdk::api::TaskState::TaskGone);
    }
    w.run_for(10);
    assert_eq!(per_agent(&w), [3, 3, 0]);
}

#[test]
fn scaling_keeps_the_values_level() {
    let mut w = racks();
    w.post(&spread(9, &json!([["rack", "GROUP_BY"]])));
    w.run_for(5);
    assert_eq!(per_agent(&w), [3, 3, 3]);
    for instances in [7, 4, 2, 5, 1] {
        w.ask(
            "PUT",
            "/v2/apps/s",
            &json!({"instances": instances}).to_string(),
        );
        w.run_for(5);
        let now = per_agent(&w);
        assert_eq!(now.iter().sum::<usize>(), instances);
        let (most, least) = (now.iter().max().unwrap(), now.iter().min().unwrap());
        assert!(most - least <= 1, "{instances} are spread {now:?}");
    }
}

#[test]
fn instances_that_share_a_value_go_where_all_of_them_fit() {
    let mut w = ServicesScenario::new();
    w.add_agent("a1", "cpus:1; mem:4096; ports:[31000-31099]", &["rack:r1"]);
    w.add_agent("a2", "cpus:2; mem:4096; ports:[31000-31099]", &["rack:r2"]);
    w.add_agent("a3", "cpus:2; mem:4096; ports:[31000-31099]", &["rack:r2"]);
    w.add_agent("a4", "cpus:1; mem:4096; ports:[31000-31099]", &["rack:r3"]);
    let app = json!({"id": "/s", "cmd": "serve", "cpus": 1, "mem": 16, "instances": 4,
                     "constraints": [["rack", "CLUSTER"]]});
    w.post(&app.to_string());
    w.settle();
    assert_eq!(per_agent(&w), [0, 2, 2, 0]);
}

#[test]
fn an_update_is_spread_as_evenly_as_what_it_replaces() {
    let mut w = racks();
    w.post(&spread(
        6,
        &json!([["rack", "GROUP_BY"], ["hostname", "MAX_PER", "2"]]),
    ));
    w.run_for(5);
    w.ask("PUT", "/v2/apps/s", r#"{"cmd":"serve 2"}"#);
    w.run_for(10);
    assert_eq!((per_agent(&w), w.deployments()), (vec![2, 2, 2], 0));
}
