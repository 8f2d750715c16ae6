//! Pods: containers that start, change and end together.

use allotment_framework_sdk::api::TaskState;
use allotment_types::TaskId;
use serde_json::{Value, json};

use crate::common::{AGENT, ServicesScenario};

fn pod() -> Value {
    let container = |name: &str| {
        json!({"name": name, "exec": {"command": {"shell": "serve"}},
               "resources": {"cpus": 0.5, "mem": 64},
               "endpoints": [{"name": name, "hostPort": 0, "protocol": ["http"]}]})
    };
    json!({"id": "/shop/pair", "containers": [container("web"), container("log")]})
}

fn started(pod: &Value) -> ServicesScenario {
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    let made = w.ask("POST", "/v2/pods", &pod.to_string());
    assert_eq!(made.status, 201, "{made:?}");
    w.settle();
    w
}

fn status(w: &mut ServicesScenario) -> Value {
    w.get("/v2/pods/shop/pair::status")
}

fn task(w: &ServicesScenario, container: &str) -> TaskId {
    w.tasks
        .values()
        .find(|live| live.task.name == container)
        .expect("a live container")
        .task
        .id
        .clone()
}

#[test]
fn a_pod_is_deployed_when_all_its_containers_are_healthy() {
    let mut pod = pod();
    pod["containers"][1]["healthCheck"] = json!({"tcp": {"endpoint": "log"}});
    let mut w = started(&pod);
    let deployment = w.get("/v2/deployments")[0].take();
    assert_eq!(deployment["affectedPods"], json!(["/shop/pair"]));
    assert_eq!(deployment["currentActions"][0]["action"], "ScalePod");
    assert_eq!(status(&mut w)["status"], "DEGRADED");
    let log = task(&w, "log");
    w.report_health(&log, true, "");
    w.restart();
    assert_eq!(w.reconciled.len(), 2);
    assert_eq!(w.deployments(), 0);
    let shown = status(&mut w);
    assert_eq!(shown["status"], "STABLE");
    let port = &shown["instances"][0]["containers"][1]["endpoints"][0]["allocatedHostPort"];
    assert_eq!(
        w.tasks[&task(&w, "web")].task.env["ENDPOINT_LOG"],
        port.to_string()
    );
    assert_eq!(
        *port,
        w.tasks[&log]
            .task
            .health_check
            .as_ref()
            .unwrap()
            .tcp
            .unwrap()
            .port
    );
    assert_eq!(w.get("/v2/apps")["apps"], json!([]));
    assert_eq!(w.get("/v2/tasks")["tasks"], json!([]));
    assert_eq!(w.ask("DELETE", "/v2/apps/shop/pair", "").status, 404);
    assert_eq!(
        w.ask("PUT", "/v2/apps/shop/pair", r#"{"cmd":"serve"}"#)
            .status,
        422
    );
}

#[test]
fn an_instance_starts_again_only_when_its_last_container_has_ended() {
    let mut w = started(&pod());
    let (web, log) = (task(&w, "web"), task(&w, "log"));
    w.update(&log, TaskState::TaskFailed);
    w.restart();
    w.run_for(5);
    assert_eq!(w.tasks.len(), 1);
    assert_eq!(status(&mut w)["instances"][0]["status"], "TERMINAL");
    w.update(&web, TaskState::TaskKilled);
    assert_eq!(w.queue()[0]["pod"]["id"], "/shop/pair");
    assert_eq!(
        w.get("/v2/why")["attention"][0]["lastFailedTaskId"],
        log.as_str()
    );
    w.run_for(2);
    assert!(task(&w, "web").as_str().ends_with(".web.2"));
    assert_eq!(
        status(&mut w)["terminationHistory"][0]["message"],
        "Command exited with status 1"
    );
}

#[test]
fn a_container_may_finish_while_the_others_go_on() {
    let mut w = started(&pod());
    w.update(&task(&w, "web"), TaskState::TaskFinished);
    let instance = status(&mut w)["instances"][0].take();
    assert_eq!(instance["status"], "STABLE");
    let killed = w.ask(
        "DELETE",
        "/v2/pods/shop/pair::instances",
        &json!([instance["id"]]).to_string(),
    );
    assert_eq!(
        killed.body.unwrap()[0]["instanceId"]["idString"],
        instance["id"]
    );
    assert_eq!(w.kills(), [task(&w, "log")]);
    w.settle();
    assert_eq!(w.running().len(), 2);
}

#[test]
fn an_unreachable_instance_is_replaced_and_killed_when_it_returns() {
    let mut w = started(&pod());
    let old = w.running();
    w.add_agent("a2", AGENT, &[]);
    w.partition("a1");
    w.settle();
    assert_eq!(w.running().len(), 2);
    w.heal("a1");
    assert_eq!(w.kills(), old);
    w.kills_end();
    assert!(
        w.events
            .iter()
            .any(|told| told.kind == "unknown_instance_terminated_event")
    );
}

#[test]
fn a_fetched_pod_can_be_sent_back_alone_or_with_its_group() {
    let mut w = started(&pod());
    let first = w.running();
    let mut read = w.get("/v2/pods/shop/pair");
    let version = read["version"].as_str().unwrap().to_owned();
    read["scaling"]["instances"] = json!(2);
    assert_eq!(
        w.ask("PUT", "/v2/pods/shop/pair", &read.to_string()).status,
        200
    );
    w.settle();
    let group = w.get("/v2/groups/shop");
    assert_eq!(group["pods"][0]["status"], "STABLE");
    for body in [group, json!({"apps": []})] {
        assert_eq!(
            w.ask("PUT", "/v2/groups/shop", &body.to_string()).status,
            200
        );
        w.settle();
    }
    assert_eq!(w.running().len(), 4);
    assert!(first.iter().all(|task| w.running().contains(task)));
    assert_eq!(w.get("/v2/pods/shop/pair::versions")[1], version);
    assert_eq!(
        w.get(&format!("/v2/pods/shop/pair::versions/{version}"))["scaling"]["instances"],
        1
    );
    w.ask("DELETE", "/v2/groups/shop", "");
    w.settle();
    assert!(w.tasks.is_empty());
}

#[test]
fn a_wrong_pod_is_refused_with_its_path_and_leaves_nothing() {
    let mut w = started(&pod());
    let before = w.store.clone();
    for (key, value, path, word) in [
        (
            "endpoints",
            json!([{"name": "b", "hostPort": 80}]),
            "/containers",
            "both have 80/tcp",
        ),
        ("name", json!("web"), "/containers", "listed twice"),
        ("exec", Value::Null, "/containers(1)/exec", "an image"),
        (
            "environment",
            json!({"A": {"secret": "x"}}),
            "/containers(1)/environment/A/secret",
            "not defined in",
        ),
        (
            "volumeMounts",
            json!([{"name": "v", "mountPath": "v"}]),
            "/containers(1)/volumeMounts(0)",
            "not defined in",
        ),
        (
            "check",
            json!({"tcp": {"endpoint": "web"}}),
            "/containers(1)/check/tcp/endpoint",
            "log",
        ),
        (
            "resourceLimits",
            json!({"mem": 1}),
            "/containers(1)/resourceLimits/mem",
            "64",
        ),
    ] {
        let mut pod = pod();
        pod["containers"][0]["endpoints"][0]["hostPort"] = json!(80);
        pod["containers"][1][key] = value;
        let refused = w.ask("PUT", "/v2/pods/shop/pair", &pod.to_string());
        assert_eq!(refused.status, 422);
        let detail = refused.body.unwrap()["details"][0].take();
        assert_eq!(detail["path"], path);
        assert!(detail["errors"].to_string().contains(word), "{detail}");
    }
    assert_eq!(w.ask("POST", "/v2/pods", &pod().to_string()).status, 409);
    assert_eq!(
        w.ask("PUT", "/v2/pods/other", &pod().to_string()).status,
        400
    );
    assert_eq!(w.ask("GET", "/v2/pods/other::status", "").status, 404);
    assert_eq!(w.store, before);
}

#[test]
fn a_fraction_of_a_gpu_is_rejected() {
    let mut pod = pod();
    pod["containers"][1]["resources"]["gpus"] = json!(0.5);
    let answer = ServicesScenario::new().ask("POST", "/v2/pods", &pod.to_string());
    assert_eq!(answer.status, 422);
    let details = answer.body.unwrap()["details"].to_string();
    assert!(details.contains("a pod cannot share a GPU"), "{details}");
}
