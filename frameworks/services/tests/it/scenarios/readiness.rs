//! Readiness checks of new instances, and the events that apps publish.

use allotment_framework_sdk::api::TaskState;
use allotment_services::core::health::HealthProbeOutcome;
use serde_json::json;

use crate::common::{AGENT, ServicesScenario};
use crate::scenarios::{WEB, secs, web};

const SLOW: &str = r#"{"id":"/slow","cmd":"serve","cpus":0.1,
  "portDefinitions":[{"port":0,"name":"api"}],
  "readinessChecks":[{"name":"warm","portName":"api","path":"/ready","httpStatusCodesForReady":[204]}]}"#;

#[test]
fn a_deployment_waits_until_a_new_instance_says_that_it_is_ready() {
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    assert_eq!(w.post(SLOW).status, 201);
    w.offer();
    w.launches_run();
    w.pass(secs(0));
    assert_eq!(w.probes[0].path.as_deref(), Some("/ready"));
    assert_ne!(w.probes[0].port, 0);
    w.probes_end(&HealthProbeOutcome::Status(200));
    assert_eq!(w.deployments(), 1, "200 is not what was asked for");
    let shown = &w.get("/v2/apps/slow")["app"]["readinessCheckResults"][0];
    assert_eq!(
        (&shown["name"], &shown["ready"]),
        (&json!("warm"), &json!(false))
    );
    assert_eq!(shown["lastResponse"]["status"], 200);
    assert!(
        w.why("/slow")["lines"]
            .to_string()
            .contains("the response has status 200")
    );
    w.pass(secs(1));
    w.restart();
    w.pass(secs(1));
    w.probes_end(&HealthProbeOutcome::Status(204));
    assert_eq!(w.deployments(), 0);
    w.pass(secs(100));
    assert!(w.probes.is_empty(), "it is not asked again");
    w.restart();
    w.pass(secs(100));
    assert!(w.probes.is_empty(), "nor by another process");
}

#[test]
fn a_readiness_check_names_a_port_of_the_app() {
    let mut w = ServicesScenario::new();
    let answer = w.post(&SLOW.replace("\"portName\":\"api\"", "\"portName\":\"apu\""));
    assert_eq!(answer.status, 422);
    let text = answer.body.unwrap().to_string();
    assert!(
        text.contains("/readinessChecks(0)/portName") && text.contains("its ports are api"),
        "{text}"
    );
    let late = SLOW.replace("\"name\":\"warm\"", "\"timeoutSeconds\":30");
    assert_eq!(w.post(&late).status, 422, "the interval is 30 s");
}

#[test]
fn gpus_are_taken_from_agents_that_have_them() {
    let mut w = ServicesScenario::new()
        .agent("a1", AGENT)
        .agent("a2", &format!("{AGENT}; gpus:2"));
    w.post(r#"{"id":"/learn","cmd":"learn","cpus":0.1,"gpus":1,"instances":3}"#);
    w.offer_until_earmarked();
    let on: Vec<&str> = w.tasks.values().map(|live| live.agent.as_str()).collect();
    assert_eq!(on, ["a2", "a2"]);
    assert!(w.why("/learn")["lines"].to_string().contains("gpus"));
}

#[test]
fn task_deployment_and_health_events_are_published() {
    let mut w = web();
    let kinds = |w: &mut ServicesScenario| -> Vec<&'static str> {
        w.events.drain(..).map(|told| told.kind).collect()
    };
    let heard = kinds(&mut w);
    for kind in [
        "scheduler_registered_event",
        "group_change_success",
        "deployment_info",
        "deployment_step_success",
        "deployment_success",
    ] {
        assert!(heard.contains(&kind), "{kind} is not in {heard:?}");
    }
    assert_eq!(
        heard
            .iter()
            .filter(|kind| **kind == "status_update_event")
            .count(),
        3
    );
    let task = w.running()[0].clone();
    w.pass(secs(600));
    assert!(w.reconciled.contains(&task));
    assert!(w.events.is_empty(), "what is repeated is no news");
    w.update(&task, TaskState::TaskFailed);
    let told = &w.events[0];
    assert_eq!(told.body["taskStatus"], "TASK_FAILED");
    assert_eq!(
        (&told.body["appId"], &told.body["message"]),
        (&json!("/web"), &json!("Command exited with status 1"))
    );
    assert_eq!(w.events[1].body["condition"], "Failed");
    w.settle();
    w.events.clear();
    w.ask("PUT", "/v2/apps/web", &WEB.replace("serve", "new"));
    let id = w.get("/v2/deployments")[0]["id"].clone();
    w.ask(
        "DELETE",
        &format!("/v2/deployments/{}?force=true", id.as_str().unwrap()),
        "",
    );
    w.ask("DELETE", "/v2/apps/web", "");
    w.settle();
    let heard = kinds(&mut w);
    for kind in ["deployment_failed", "app_terminated_event"] {
        assert!(heard.contains(&kind), "{kind} is not in {heard:?}");
    }
}
