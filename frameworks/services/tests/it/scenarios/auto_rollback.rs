//! Updates that fail are rolled back, and the old instances keep serving.

use allotment_framework_sdk::api::TaskState;
use allotment_types::TaskId;
use serde_json::Value;

use crate::common::ServicesScenario;
use crate::scenarios::{secs, serving};

/// The old tasks, and a cluster in which an update has begun.
fn updating(fields: &str) -> (Vec<TaskId>, ServicesScenario) {
    let mut w = serving(
        r#"{"id":"/web","cmd":"serve","instances":2,"labels":{"ALLOT_AUTO_ROLLBACK":"true","ALLOT_PROGRESS_DEADLINE":"1m"}}"#,
    );
    let old = w.running();
    w.pass(secs(10));
    let answer = w.ask(
        "PUT",
        "/v2/apps/web",
        &format!(r#"{{"cmd":"broken"{fields}}}"#),
    );
    assert_eq!(answer.status, 200, "{answer:?}");
    (old, w)
}

fn new_task(w: &mut ServicesScenario, old: &[TaskId]) -> TaskId {
    w.offer();
    w.launches_run();
    w.running()
        .into_iter()
        .find(|task| !old.contains(task))
        .unwrap()
}

fn command(w: &mut ServicesScenario) -> Value {
    w.get("/v2/apps/web")["app"]["cmd"].clone()
}

#[track_caller]
fn assert_rolled_back(mut w: ServicesScenario, old: &[TaskId], reason: &str) {
    assert_eq!(command(&mut w), "serve");
    let failed = w
        .events
        .iter()
        .rfind(|told| told.kind == "deployment_failed")
        .unwrap()
        .body
        .clone();
    assert!(
        failed["reason"].as_str().unwrap().contains(reason),
        "{failed}"
    );
    w.restart();
    w.run_for(120);
    assert_eq!(
        (w.running(), w.deployments(), command(&mut w)),
        (old.to_vec(), 0, "serve".into())
    );
    assert!(
        !w.readiness.iter().any(|(task, _)| old.contains(task)),
        "an old instance was withdrawn"
    );
    assert!(w.why("/web")["lines"].to_string().contains(reason));
    assert_eq!(
        w.get("/v2/why")["attention"][0]["lastRollback"]["deploymentId"],
        failed["id"]
    );
}

#[test]
fn the_third_crash_rolls_back() {
    let (old, mut w) = updating("");
    for _ in 0..3 {
        assert_eq!(command(&mut w), "broken");
        let task = new_task(&mut w, &old);
        let others = w
            .running()
            .into_iter()
            .filter(|other| !old.contains(other) && *other != task);
        assert_eq!(others.count(), 1);
        w.update(&task, TaskState::TaskFailed);
        w.pass(secs(2));
    }
    assert_rolled_back(w, &old, "failed 3 times; the last one exited with code 1");
}

/// An update whose new task has failed a health check that allows this many failures.
fn unhealthy(failures_max: u32) -> (Vec<TaskId>, ServicesScenario, TaskId) {
    let check = serde_json::json!({"protocol": "MESOS_HTTP", "gracePeriodSeconds": 0, "maxConsecutiveFailures": failures_max});
    let (old, mut w) = updating(&format!(r#","instances":3,"healthChecks":[{check}]"#));
    let task = new_task(&mut w, &old);
    w.report_health(&task, false, "status 500");
    (old, w, task)
}

#[test]
fn an_instance_that_is_killed_as_unhealthy_rolls_back() {
    let (old, mut w, task) = unhealthy(3);
    // A real agent always sends `TASK_KILLING` first, which the next test covers.
    w.inject_end(&task, TaskState::TaskKilled, None);
    w.update(&task, TaskState::TaskKilled);
    assert_rolled_back(
        w,
        &old,
        "failed its health check: health check failed, 1 of 3 times in a row: status 500",
    );
}

#[test]
fn a_rollback_names_the_cause_for_which_the_agent_killed_an_instance() {
    let (old, mut w, task) = unhealthy(1);
    w.update(&task, TaskState::TaskKilled);
    assert_rolled_back(w, &old, "status 500");
}

#[test]
fn a_task_that_the_master_rejects_rolls_back() {
    let (old, mut w) = updating("");
    let reason = w.launches_are_rejected();
    assert_rolled_back(w, &old, &format!("rejected: {reason}"));
}

#[test]
fn the_deadline_starts_again_after_a_failover_and_waits_for_a_master() {
    let (old, mut w) = updating(r#","cpus":99"#);
    w.run_for(50);
    w.restart();
    w.disconnect();
    w.pass(secs(600));
    w.reconnect();
    w.run_for(59);
    assert_eq!(command(&mut w), "broken");
    w.run_for(1);
    assert_rolled_back(w, &old, "no new instance became ready within 60 s");
}

#[test]
fn a_forced_update_goes_back_to_what_still_serves() {
    let (old, mut w) = updating(r#","cpus":99"#);
    w.ask("PUT", "/v2/apps/web?force=true", r#"{"cmd":"also broken"}"#);
    w.run_for(61);
    assert_rolled_back(w, &old, "within 60 s");
}

#[test]
fn a_good_update_completes_and_clears_the_record() {
    let (old, mut w) = updating(r#","cpus":99"#);
    w.run_for(61);
    w.ask("PUT", "/v2/apps/web", r#"{"cmd":"fixed"}"#);
    w.run_for(4);
    assert_eq!(w.shown("/web", "TASK_KILLING"), []);
    w.run_for(120);
    assert_eq!(
        (command(&mut w), w.deployments(), w.tasks.len()),
        ("fixed".into(), 0, 2)
    );
    assert!(w.running().iter().all(|task| !old.contains(task)));
    assert_eq!(w.why("/web")["lastRollback"], Value::Null);
}

#[test]
fn a_rollback_that_fails_too_is_not_rolled_back() {
    let (old, mut w) = updating(r#","cpus":99"#);
    for task in &old {
        w.update(task, TaskState::TaskFailed);
    }
    for agent in ["a1", "a2", "a3"] {
        w.deactivate(agent);
    }
    w.run_for(61);
    let versions = w.get("/v2/apps/web/versions");
    w.restart();
    w.run_for(200);
    assert_eq!((command(&mut w), w.deployments()), ("serve".into(), 1));
    assert_eq!(w.get("/v2/apps/web/versions"), versions);
}
