//! Networks and ports of apps: what each form of a definition means, and how instances are reached.

use std::net::IpAddr;

use allotment_framework_sdk::api::TaskState;
use allotment_services::core::ServicesInput;
use allotment_services::core::health::HealthProbeOutcome;
use serde_json::{Value, json};

use crate::common::{AGENT, ServicesScenario};
use crate::containers::{OLD, launched, shown};

#[test]
fn every_network_notation_is_interpreted_as_in_marathon() {
    let docker = |docker: Value| json!({"container": {"type": "DOCKER", "docker": docker}});
    let bridge = json!({"mode": "container/bridge"});
    let named = |name: &str| json!({"mode": "container", "name": name});
    for (fields, network) in [
        (json!({}), json!({"mode": "host"})),
        (docker(json!({"image": "a"})), json!({"mode": "host"})),
        (
            docker(json!({"image": "a", "network": "HOST"})),
            json!({"mode": "host"}),
        ),
        (
            docker(json!({"image": "a", "network": "BRIDGE"})),
            bridge.clone(),
        ),
        (
            docker(json!({"image": "a", "network": "NONE"})),
            named("none"),
        ),
        (
            docker(json!({"image": "a", "network": "USER",
                "parameters": [{"key": "net", "value": "blue"}]})),
            named("blue"),
        ),
        (json!({"ipAddress": {"networkName": "dcos"}}), named("dcos")),
        (
            json!({"ipAddress": {"networkName": "mesos-bridge"}}),
            bridge.clone(),
        ),
        (json!({"ipAddress": {}}), named("bridge")),
        (json!({"networks": [{"mode": "container/bridge"}]}), bridge),
        (json!({"networks": [{"name": "dcos"}]}), named("dcos")),
    ] {
        let mut w = ServicesScenario::new();
        let mut app = json!({"id": "/web", "cmd": "serve it"});
        app.as_object_mut()
            .unwrap()
            .extend(fields.as_object().unwrap().clone());
        let answer = w.post(&app.to_string());
        assert_eq!(answer.status, 201, "{fields}: {:?}", answer.body);
        assert_eq!(shown(&mut w)["networks"], json!([network]), "{fields}");
    }
}

#[test]
fn an_app_may_move_from_one_network_to_another() {
    let mut w = ServicesScenario::new();
    w.post(r#"{"id":"/web","cmd":"serve it","ports":[8080]}"#);
    let change = |w: &mut ServicesScenario, body: &str| {
        let answer = w.ask("PATCH", "/v2/apps/web?force=true", body);
        assert_eq!(answer.status, 200, "{answer:?}");
        shown(w)
    };
    let app = change(
        &mut w,
        r#"{"container":{"docker":{"image":"nginx","network":"BRIDGE",
        "portMappings":[{"containerPort":80}]}}}"#,
    );
    assert_eq!(app["container"]["portMappings"][0]["hostPort"], 0);
    assert_eq!(app.get("portDefinitions"), None);
    let app = change(&mut w, r#"{"networks":[{"mode":"host"}]}"#);
    assert_eq!(app["container"].get("portMappings"), None);
    assert_eq!(app["portDefinitions"].as_array().unwrap().len(), 1);
    assert_eq!(app["container"]["docker"]["image"], "nginx");
}

/// An app that is reached at its own address, without published ports.
const UNPUBLISHED: &str = r#"{"id":"/web","networks":[{"mode":"container","name":"blue"}],
    "container":{"type":"MESOS","docker":{"image":"nginx"},"portMappings":[{"containerPort":80}]},
    "healthChecks":[{"protocol":"HTTP","path":"/","portIndex":0}]}"#;

#[test]
fn an_instance_with_an_address_of_its_own_shows_it_and_is_checked_by_its_agent() {
    let (mut w, task) = launched(UNPUBLISHED);
    assert!(task.resources.ports().is_empty());
    assert_eq!(
        task.health_check
            .as_ref()
            .unwrap()
            .http
            .as_ref()
            .unwrap()
            .port,
        80
    );
    assert_eq!(task.env["PORT_80"], "80");
    let address: IpAddr = "10.9.0.7".parse().unwrap();
    w.step(ServicesInput::Addresses {
        task: task.id.clone(),
        addresses: vec![address],
    });
    w.update(&task.id, TaskState::TaskRunning);
    assert!(w.probes.is_empty(), "asked from outside");
    w.restart();
    w.pass(std::time::Duration::from_secs(100));
    assert!(w.probes.is_empty(), "asked from outside");
    let shown = w.get("/v2/apps/web")["app"]["tasks"][0].clone();
    assert_eq!(
        shown["ipAddresses"],
        json!([{"ipAddress": "10.9.0.7", "protocol": "IPv4"}])
    );
    assert_eq!(shown["ports"], json!([]));
    assert_eq!(shown["servicePorts"], json!([10_000]));
    w.report_health(&task.id, true, "");
    assert_eq!(w.get("/v2/apps/web")["app"]["tasksHealthy"], 1);
}

#[test]
fn a_published_port_is_checked_where_others_reach_it() {
    let (mut w, task) = launched(OLD);
    w.update(&task.id, TaskState::TaskRunning);
    w.step(ServicesInput::Tick);
    let probe = w.probes[0].clone();
    assert_eq!(probe.address, "host-a1");
    assert_eq!(probe.port.to_string(), task.env["PORT0"]);
    w.probes_end(&HealthProbeOutcome::Status(200));
    assert_eq!(w.get("/v2/apps/web")["app"]["tasksHealthy"], 1);
}

#[test]
fn a_host_port_that_is_named_is_waited_for() {
    let dns = |port: u16| {
        format!(
            r#"{{"id":"/web","instances":2,"networks":[{{"mode":"container/bridge"}}],
            "container":{{"docker":{{"image":"dns"}},"portMappings":[
                {{"containerPort":53,"hostPort":{port}}},
                {{"containerPort":53,"hostPort":{port},"protocol":"udp"}}]}}}}"#
        )
    };
    let mut w = ServicesScenario::new()
        .agent("a1", AGENT)
        .agent("a2", AGENT);
    w.post(&dns(31_053));
    w.offer();
    assert_eq!(
        w.tasks_per_agent().into_values().collect::<Vec<_>>(),
        [1, 1]
    );
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    w.post(&dns(53));
    w.offer();
    assert!(w.tasks.is_empty());
    let why = w.why("/web")["lines"].to_string();
    assert!(why.contains("53"), "{why}");
}

#[test]
fn several_networks_and_both_forms_are_refused() {
    for (fields, path) in [
        (
            json!({"networks": [{"mode": "host"}, {"name": "a"}]}),
            "/networks",
        ),
        (
            json!({"networks": [{"name": "a"}, {"name": "b"}]}),
            "/networks",
        ),
        (
            json!({"networks": [{"mode": "bridge"}]}),
            "/networks(0)/mode",
        ),
        (
            json!({"networks": [{"mode": "host", "name": "a"}]}),
            "/networks(0)/name",
        ),
        (
            json!({"networks": [{"mode": "host"}], "ipAddress": {"networkName": "a"}}),
            "/networks",
        ),
    ] {
        let mut app = json!({"id": "/web", "cmd": "serve it"});
        app.as_object_mut()
            .unwrap()
            .extend(fields.as_object().unwrap().clone());
        let answer = ServicesScenario::new().post(&app.to_string());
        assert_eq!(answer.status, 422, "{fields}");
        assert_eq!(answer.body.unwrap()["details"][0]["path"], path, "{fields}");
    }
}

#[test]
fn ports_of_a_container_on_the_hosts_network_are_ignored_with_a_warning() {
    let (mut w, _) = launched(
        r#"{"id":"/web","container":{"type":"DOCKER","docker":{"image":"nginx",
            "portMappings":[{"containerPort":80,"hostPort":80}]}}}"#,
    );
    assert_eq!(shown(&mut w)["container"].get("portMappings"), None);
    let answer = w.post(
        r#"{"id":"/b","container":{"docker":{"image":"nginx"},"portMappings":[{"hostPort":80}]}}"#,
    );
    let warnings = answer.body.unwrap()["warnings"].clone();
    assert_eq!(warnings[0]["path"], "/container/portMappings");
    assert!(warnings.to_string().contains("container/bridge"));
}
