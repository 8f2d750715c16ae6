//! Rolling back in the middle of a change keeps the instances that already have the right
//! configuration.

use allotment_framework_sdk::Command;
use allotment_types::TaskId;
use serde_json::json;

use crate::common::ServicesScenario;
use crate::scenarios::web;

/// An update of three instances, of which one is done. Also returns the old tasks that are
/// untouched.
fn half_updated() -> (ServicesScenario, String, Vec<TaskId>) {
    let mut w = web();
    let old = w.running();
    let update = w.ask("PUT", "/v2/apps/web", r#"{"cmd":"serve 2"}"#);
    w.offer();
    let first = w.staging()[0].clone();
    w.update(&first, allotment_framework_sdk::api::TaskState::TaskRunning);
    w.kills_end();
    let untouched: Vec<TaskId> = old
        .into_iter()
        .filter(|t| w.tasks.contains_key(t))
        .collect();
    assert_eq!(untouched.len(), 2);
    (w, update.deployment.unwrap_or_default(), untouched)
}

/// Rolls back the deployment with this id.
type GoBack = dyn Fn(&mut ServicesScenario, &str);

fn all_serve(w: &ServicesScenario, line: &str) -> bool {
    let wanted = Command::Shell(line.to_owned());
    w.tasks.values().all(|live| live.task.command == wanted)
}

#[test]
fn going_back_in_the_middle_of_an_update_starts_only_what_is_missing() {
    let ways: [(&str, &GoBack); 3] = [
        ("cancel", &|w, id| {
            w.ask("DELETE", &format!("/v2/deployments/{id}"), "");
        }),
        ("version", &|w, _| {
            let versions = w.get("/v2/apps/web/versions")["versions"].clone();
            let body = json!({"version": versions[1]}).to_string();
            w.ask("PUT", "/v2/apps/web?force=true", &body);
        }),
        ("definition", &|w, _| {
            w.ask("PUT", "/v2/apps/web?force=true", r#"{"cmd":"serve"}"#);
        }),
    ];
    for (way, go_back) in ways {
        let (mut w, id, untouched) = half_updated();
        go_back(&mut w, &id);
        w.settle();
        assert_eq!((w.running().len(), w.deployments()), (3, 0), "{way}");
        assert!(all_serve(&w, "serve"), "{way}");
        assert!(
            untouched.iter().all(|task| w.tasks.contains_key(task)),
            "{way} restarted what the update never touched"
        );
    }
}

#[test]
fn a_third_change_in_the_middle_of_an_update_replaces_both() {
    let (mut w, _, untouched) = half_updated();
    w.ask("PUT", "/v2/apps/web?force=true", r#"{"cmd":"serve 3"}"#);
    w.settle();
    assert!(all_serve(&w, "serve 3"));
    assert!(untouched.iter().all(|task| !w.tasks.contains_key(task)));
}

#[test]
fn a_cancelled_restart_is_not_resumed() {
    let mut w = web();
    let id = w
        .ask("POST", "/v2/apps/web/restart", "")
        .deployment
        .unwrap();
    w.offer();
    let first = w.staging()[0].clone();
    w.update(&first, allotment_framework_sdk::api::TaskState::TaskRunning);
    w.kills_end();
    w.ask("DELETE", &format!("/v2/deployments/{id}"), "");
    w.settle();
    assert_eq!((w.running().len(), w.deployments()), (3, 0));
    let left = w.running();
    w.ask("PUT", "/v2/apps/web", r#"{"instances":4}"#);
    w.settle();
    assert_eq!(w.running().len(), 4);
    assert!(left.iter().all(|task| w.tasks.contains_key(task)));
    w.restart();
    w.settle();
    assert!(left.iter().all(|task| w.tasks.contains_key(task)));
}
