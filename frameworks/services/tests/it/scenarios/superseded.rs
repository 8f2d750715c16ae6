//! A forced change inherits the work that the deployment it supersedes has not finished.

use allotment_framework_sdk::Command;
use serde_json::{Value, json};

use crate::common::{AGENT, ServicesScenario};

/// More memory than an agent has.
const TOO_MUCH: u32 = 100_000;

/// `/shop/web` depends on `/shop/db`.
fn shop(db_mem: u32, version: u32) -> String {
    let app = |name: &str, mem: u32, on: &[&str]| json!({"id": name, "cmd": format!("{name} {version}"), "cpus": 0.1, "mem": mem, "dependencies": on});
    json!({"apps": [app("db", db_mem, &[]), app("web", 64, &["db"])]}).to_string()
}

fn commands(w: &ServicesScenario) -> Vec<String> {
    let lines = w.tasks.values().map(|live| match &live.task.command {
        Command::Shell(line) => line.clone(),
        other => panic!("{other:?} is no shell command"),
    });
    lines.collect()
}

/// Version 1 runs, and the deployment of version 2 is stuck at the database.
fn stuck() -> (ServicesScenario, String) {
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    w.ask("PUT", "/v2/groups/shop", &shop(64, 1));
    w.settle();
    let update = w.ask("PUT", "/v2/groups/shop", &shop(TOO_MUCH, 2));
    w.settle();
    assert_eq!(commands(&w), ["db 1", "web 1"]);
    assert_eq!(w.deployments(), 1);
    (w, update.deployment.unwrap_or_default())
}

fn only_deployment(w: &mut ServicesScenario) -> Value {
    assert_eq!(w.deployments(), 1);
    w.get("/v2/deployments")[0].clone()
}

#[test]
fn a_forced_fix_also_updates_the_dependent_apps() {
    for (target, body) in [
        ("/v2/groups/shop?force=true", shop(64, 2)),
        ("/v2/apps/shop/db?force=true", r#"{"mem":64}"#.to_owned()),
    ] {
        for fails_over in [false, true] {
            let (mut w, _) = stuck();
            let fix = w.ask("PUT", target, &body);
            let open = only_deployment(&mut w);
            assert_eq!(open["id"].as_str(), fix.deployment.as_deref());
            assert_eq!(open["affectedApps"], json!(["/shop/db", "/shop/web"]));
            if fails_over {
                w.restart();
            }
            w.settle();
            assert_eq!(commands(&w), ["db 2", "web 2"]);
            assert_eq!(w.deployments(), 0);
        }
    }
}

#[test]
fn a_waiting_app_keeps_its_old_version_through_a_forced_change_and_a_failover() {
    let (mut w, _) = stuck();
    w.ask("PUT", "/v2/groups/shop?force=true", &shop(TOO_MUCH, 3));
    w.restart();
    w.ask("DELETE", "/v2/apps/shop/web/tasks", "");
    w.settle();
    assert_eq!(commands(&w), ["db 1", "web 1"]);
}

#[test]
fn a_new_app_still_waits_for_its_dependency_after_a_forced_change() {
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    w.ask("PUT", "/v2/groups/shop", &shop(TOO_MUCH, 1));
    w.ask("PUT", "/v2/apps/shop/db?force=true", r#"{"cmd":"db 2"}"#);
    w.restart();
    w.settle();
    assert!(w.tasks.is_empty());
    w.ask("PUT", "/v2/apps/shop/db?force=true", r#"{"mem":64}"#);
    w.settle();
    assert_eq!(commands(&w), ["db 2", "web 1"]);
    assert_eq!(w.deployments(), 0);
}

#[test]
fn forcing_a_dependent_app_does_not_wait_for_the_stuck_one() {
    let (mut w, _) = stuck();
    w.ask("PUT", "/v2/apps/shop/web?force=true", r#"{"cmd":"web 3"}"#);
    w.settle();
    assert_eq!(commands(&w), ["db 1", "web 3"]);
    let rest = only_deployment(&mut w);
    assert_eq!(rest["affectedApps"], json!(["/shop/db"]));
    let id = rest["id"].as_str().unwrap();
    w.ask("DELETE", &format!("/v2/deployments/{id}"), "");
    w.settle();
    assert_eq!(w.get("/v2/apps/shop/db")["app"]["cmd"], "db 1");
    assert_eq!(w.deployments(), 0);
}

#[test]
fn deleting_the_stuck_app_lets_the_others_finish() {
    let (mut w, _) = stuck();
    w.ask("DELETE", "/v2/apps/shop/db", "");
    w.settle();
    assert_eq!(commands(&w), ["web 2"]);
    assert_eq!(w.deployments(), 0);
}

#[test]
fn rolling_back_a_forced_restart_leaves_the_update_open() {
    let (mut w, _) = stuck();
    let restart = w.ask("POST", "/v2/apps/shop/db/restart?force=true", "");
    let id = restart.deployment.unwrap();
    w.ask("DELETE", &format!("/v2/deployments/{id}"), "");
    w.settle();
    let open = only_deployment(&mut w);
    assert_eq!(open["affectedApps"], json!(["/shop/db", "/shop/web"]));
    assert_eq!(commands(&w), ["db 1", "web 1"]);
}

#[test]
fn a_repeated_request_gets_the_id_of_the_open_deployment() {
    let (mut w, id) = stuck();
    let again = w.ask("PUT", "/v2/groups/shop", &shop(TOO_MUCH, 2));
    assert_eq!((again.status, again.deployment), (200, Some(id)));
}

#[test]
fn the_same_definition_resumes_an_update_that_was_cancelled_with_force() {
    let (mut w, id) = stuck();
    w.ask("DELETE", &format!("/v2/deployments/{id}?force=true"), "");
    w.add_agent("large", "cpus:4; mem:200000; ports:[31000-31099]", &[]);
    w.settle();
    assert_eq!(commands(&w), ["db 1", "web 1"]);
    assert_eq!(w.deployments(), 0);
    w.ask("PUT", "/v2/groups/shop", &shop(TOO_MUCH, 2));
    w.settle();
    assert_eq!(commands(&w), ["db 2", "web 2"]);
    assert_eq!(w.deployments(), 0);
}

#[test]
fn a_pod_of_a_superseded_deployment_is_updated() {
    let group = |db_mem: u32, version: u32| {
        let exec = json!({"command": {"shell": format!("pod {version}")}});
        let container = json!({"name": "c", "exec": exec, "resources": {"cpus": 0.1, "mem": 32}});
        let db = json!({"id": "db", "cmd": "db", "cpus": 0.1, "mem": db_mem});
        let pods = json!([{"id": "pod", "containers": [container]}]);
        let front = json!({"id": "front", "dependencies": ["/shop/db"], "pods": pods});
        json!({"apps": [db], "groups": [front]}).to_string()
    };
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    for (db_mem, version) in [(64, 1), (TOO_MUCH, 2)] {
        let answer = w.ask("PUT", "/v2/groups/shop", &group(db_mem, version));
        assert_eq!(answer.status, 200, "{answer:?}");
        w.settle();
    }
    let runs = |w: &ServicesScenario, line: &str| {
        let mut all = w.tasks.values();
        all.any(|live| format!("{:?}", live.task.command).contains(line))
    };
    assert!(runs(&w, "pod 1") && !runs(&w, "pod 2"));
    w.ask("PUT", "/v2/apps/shop/db?force=true", r#"{"mem":64}"#);
    w.settle();
    assert!(runs(&w, "pod 2") && !runs(&w, "pod 1"));
}
