//! An update pauses with its canaries, and is promoted or rolled back.

use allotment_framework_sdk::api::TaskState;
use allotment_routes::internal::wire::{Canary, DefinitionTraffic};
use allotment_types::TaskId;
use serde_json::{Value, json};

use crate::common::ServicesScenario;
use crate::scenarios::serving;

/// Four instances of `old`, whose update to `new` has had ten seconds.
fn on_trial(mut labels: Value, strategy: &Value) -> ServicesScenario {
    labels["ALLOT_INGRESS_HOSTS"] = "shop.example".into();
    let app = json!({"id": "/web", "cmd": "old", "cpus": 0.1, "instances": 4, "labels": labels, "upgradeStrategy": strategy});
    let mut w = serving(&app.to_string());
    w.run_for(2);
    assert_eq!(
        (w.deployments(), counts(&w)),
        (0, (4, 0)),
        "a first version has no trial"
    );
    assert_eq!(w.ask("PUT", "/v2/apps/web", r#"{"cmd":"new"}"#).status, 200);
    w.run_for(10);
    w
}

fn tasks_of(w: &ServicesScenario, command: &str) -> Vec<TaskId> {
    let is_it =
        |id: &TaskId| format!("{:?}", w.tasks[id].task.command).contains(&format!("{command:?}"));
    w.running().into_iter().filter(is_it).collect()
}

/// The numbers of old and of new tasks.
fn counts(w: &ServicesScenario) -> (usize, usize) {
    (tasks_of(w, "old").len(), tasks_of(w, "new").len())
}

fn published(w: &ServicesScenario) -> Option<Canary> {
    w.definitions["/web"].canary.clone()
}

fn report_traffic(w: &mut ServicesScenario, canary_requests: u64, canary_errors: u64) {
    let traffic = DefinitionTraffic {
        key: "/web".into(),
        requests: canary_requests,
        canary_id: published(w).unwrap().id,
        canary_requests,
        canary_errors,
    };
    w.report_traffic(traffic);
}

#[test]
fn the_pause_outlasts_deadlines_and_failovers_and_so_does_the_promotion() {
    let labels = json!({"ALLOT_CANARY": "1", "ALLOT_AUTO_ROLLBACK": "true", "ALLOT_PROGRESS_DEADLINE": "1m"});
    let mut w = on_trial(labels, &json!({}));
    w.run_for(100);
    w.restart();
    w.run_for(100);
    assert_eq!((counts(&w), w.deployments()), ((4, 1), 1));
    let deployment = &w.get("/v2/deployments")[0];
    assert_eq!(
        deployment["currentActions"][0]["action"],
        "RestartApplication"
    );
    assert!(
        w.why("/web")["lines"]
            .to_string()
            .contains("allot app promote /web")
    );
    let canary = tasks_of(&w, "new").remove(0);
    assert_eq!(published(&w).unwrap().tasks, [canary.to_string()]);

    assert_eq!(w.ask("POST", "/v2/apps/web/promote", "").status, 200);
    w.restart();
    w.run_for(30);
    assert_eq!(
        (counts(&w), w.deployments(), published(&w)),
        ((0, 4), 0, None)
    );
    assert!(w.running().contains(&canary));
    assert_eq!(w.ask("POST", "/v2/apps/web/promote", "").status, 412);
}

#[test]
fn cancelling_the_deployment_removes_only_the_canaries() {
    let mut w = on_trial(json!({"ALLOT_CANARY_TRAFFIC": "30%"}), &json!({}));
    assert_eq!(
        (counts(&w), published(&w).unwrap().percent),
        ((4, 2), Some(30))
    );
    let old = tasks_of(&w, "old");
    let id = w.get("/v2/deployments")[0]["id"]
        .as_str()
        .unwrap()
        .to_owned();
    assert_eq!(
        w.ask("DELETE", &format!("/v2/deployments/{id}"), "").status,
        200
    );
    w.run_for(30);
    assert_eq!(
        (w.running(), w.deployments(), published(&w)),
        (old, 0, None)
    );
}

#[test]
fn an_old_instance_that_dies_during_the_pause_comes_back_old() {
    let mut w = on_trial(json!({"ALLOT_CANARY": "1"}), &json!({}));
    w.update(&tasks_of(&w, "old")[0], TaskState::TaskFailed);
    w.run_for(30);
    assert_eq!((counts(&w), w.deployments()), ((4, 1), 1));
}

#[test]
fn canaries_replace_old_instances_where_the_strategy_allows_no_more() {
    let strategy = json!({"minimumHealthCapacity": 0.5, "maximumOverCapacity": 0});
    let mut w = on_trial(json!({"ALLOT_CANARY": "1"}), &strategy);
    w.run_for(20);
    assert_eq!((counts(&w), w.deployments()), ((3, 1), 1));
}

#[test]
fn the_error_rate_decides_an_automatic_trial() {
    for (n_requests, n_errors, expected) in [
        (0, 0, (0, 4)),
        (100, 5, (0, 4)),
        (100, 6, (4, 0)),
        (2, 1, (4, 0)),
    ] {
        let mut w = on_trial(
            json!({"ALLOT_CANARY": "1", "ALLOT_CANARY_DURATION": "1m"}),
            &json!({}),
        );
        report_traffic(&mut w, n_requests, n_errors);
        w.run_for(20);
        let has_failed_early = (n_requests, n_errors) == (100, 6);
        assert_eq!(counts(&w), (4, usize::from(!has_failed_early)));
        w.run_for(70);
        assert_eq!(
            (counts(&w), w.deployments()),
            (expected, 0),
            "{n_errors} of {n_requests}"
        );
    }
}

#[test]
fn a_canary_that_keeps_crashing_fails_an_automatic_trial() {
    let mut w = on_trial(
        json!({"ALLOT_CANARY": "1", "ALLOT_CANARY_DURATION": "1h"}),
        &json!({}),
    );
    for _ in 0..3 {
        w.update(&tasks_of(&w, "new")[0], TaskState::TaskFailed);
        w.run_for(10);
    }
    assert_eq!((counts(&w), w.deployments()), ((4, 0), 0));
}

#[test]
fn invalid_labels_are_rejected_by_name() {
    let mut w = ServicesScenario::new();
    for (label, value) in [
        ("ALLOT_CANARY", "-1"),
        ("ALLOT_CANARY_TRAFFIC", "101%"),
        ("ALLOT_CANARY_DURATION", "soon"),
        ("ALLOT_CANARY_MAX_ERRORS", "NaN%"),
        ("ALLOT_INGRESS_HOSTS", "https://shop.example"),
    ] {
        let mut app = json!({"id": "/web", "cmd": "x", "labels": {"ALLOT_CANARY": "1"}});
        app["labels"][label] = value.into();
        let answer = w.post(&app.to_string());
        assert!(
            answer.status == 422 && format!("{answer:?}").contains(label),
            "{answer:?}"
        );
    }
}
