//! Names, published ports and closed groups, as the master receives them.

use allotment_framework_sdk::api::{Command, Task};
use allotment_framework_sdk::security::{Caller, PrincipalKind};
use allotment_services::core::{ServicesRequest, request};
use serde_json::{Value, json};

use crate::common::{AGENT, ServicesScenario};

fn bridged(id: &str, labels: &Value) -> Value {
    json!({
        "id": id, "cpus": 0.1, "labels": labels, "networks": [{"mode": "container/bridge"}],
        "container": {"docker": {"image": "nginx"}, "portMappings": []},
    })
}

fn world() -> ServicesScenario {
    ServicesScenario::new().agent("a1", AGENT)
}

fn launched(app: &Value) -> Task {
    let mut w = world();
    let answer = w.post(&app.to_string());
    assert_eq!(answer.status, 201, "{answer:?}");
    w.settle();
    w.tasks.into_values().next().unwrap().task
}

fn label<'a>(task: &'a Task, key: &str) -> &'a str {
    task.labels.get(key).map_or("", String::as_str)
}

/// The status and the body of a POST by a user with these permissions.
fn post_as(w: &mut ServicesScenario, rights: &str, app: &Value) -> (u16, String) {
    let request =
        request::parse_request("POST", "/v2/apps", "", app.to_string().as_bytes()).unwrap();
    let caller = Caller::new(PrincipalKind::User, "alice", vec![rights.parse().unwrap()]);
    let request = ServicesRequest::Authenticated {
        request: Box::new(request),
        caller,
    };
    let answer = w.request(request);
    (answer.status, json!(answer.body).to_string())
}

#[test]
fn a_task_has_its_names_and_ports_and_none_that_its_app_claims() {
    let labels = json!({
        "ALLOT_PUBLISH": "8082:80, 127.0.0.1:53:53/udp", "ALLOT_ALIASES": "My_Web",
        "allot.service": "db.other.services.allot", "allot.network.closed": "true",
    });
    let mut app = bridged("/shop/web", &labels);
    app["container"]["docker"]["parameters"] = json!([{"key": "network-alias", "value": "www"}]);
    let task = launched(&app);
    for (key, value) in [
        ("allot.service", "web.shop.services.allot"),
        (
            "allot.service.aliases",
            "my_web.shop.services.allot,www.shop.services.allot",
        ),
        ("allot.service.publish", "8082:80/tcp,127.0.0.1:53:53/udp"),
        ("allot.dns.search", "shop.services.allot,services.allot"),
        ("allot.readiness", "framework"),
        ("allot.network.closed", ""),
    ] {
        assert_eq!(label(&task, key), value);
    }
    let Command::InContainer { container, .. } = task.command else {
        panic!("no container");
    };
    let docker = container.docker.unwrap();
    let targets: Vec<u32> = docker
        .port_mappings
        .iter()
        .map(|m| m.container_port)
        .collect();
    let parameters: Vec<&str> = docker.parameters.iter().map(|p| p.value.as_str()).collect();
    assert_eq!(
        (targets, parameters),
        (vec![80, 53], vec!["127.0.0.1::53/udp"])
    );
}

#[test]
fn on_the_host_network_a_target_is_a_port_definition() {
    let task = launched(&json!({
        "id": "/web", "cmd": "serve", "labels": {"ALLOT_PUBLISH": "8082:80"},
        "portDefinitions": [{"port": 80, "labels": {"VIP_0": "/web:80"}}],
    }));
    assert_eq!(
        label(&task, "allot.service.publish"),
        format!("8082:{}/tcp", task.env["PORT0"])
    );
    let port = task.discovery.unwrap().ports.unwrap().ports.remove(0);
    let labels: Vec<String> = port
        .labels
        .unwrap()
        .labels
        .iter()
        .map(|l| format!("{}={}", l.key, l.value()))
        .collect();
    assert_eq!(labels, ["VIP_0=/web:80", "allot.service.port=80"]);
}

#[test]
fn in_a_pod_the_containers_with_endpoints_are_the_service() {
    let mut w = world();
    let container = |name: &str, endpoints: Value| json!({"name": name, "image": {"id": "x"}, "endpoints": endpoints});
    let pod = json!({
        "id": "/pod", "labels": {"ALLOT_PUBLISH": "8082:80"}, "networks": [{"mode": "container/bridge"}],
        "containers": [container("log", json!([])), container("web", json!([{"name": "http", "containerPort": 80}]))],
    });
    assert_eq!(w.ask("POST", "/v2/pods", &pod.to_string()).status, 201);
    w.settle();
    let of = |key| {
        w.tasks
            .values()
            .map(|live| label(&live.task, key))
            .collect::<Vec<_>>()
    };
    assert_eq!(of("allot.service"), ["", "pod.services.allot"]);
    assert_eq!(of("allot.service.publish"), ["", "8082:80/tcp"]);
    assert_eq!(of("allot.dns.search"), ["services.allot"; 2]);
    assert_eq!(
        w.readiness.iter().filter(|(_, is_ready)| *is_ready).count(),
        2
    );
}

#[test]
fn a_definition_that_is_sent_back_changes_nothing() {
    let mut w = world();
    w.post(&bridged("/web", &json!({"ALLOT_PUBLISH": "8082:80,127.0.0.1:81:81"})).to_string());
    w.settle();
    let mut app = w.get("/v2/apps/web")["app"].clone();
    app.as_object_mut().unwrap().remove("version");
    assert_eq!(w.ask("PUT", "/v2/apps/web", &app.to_string()).status, 200);
    assert_eq!(w.deployments(), 0);
}

#[test]
fn invalid_settings_are_rejected_with_their_label() {
    for (label, value) in [
        ("ALLOT_PUBLISH", "80"),
        ("ALLOT_PUBLISH", "0:80"),
        ("ALLOT_PUBLISH", "80:80/sctp"),
        ("ALLOT_PUBLISH", "10.0.0.1:80:80"),
        ("ALLOT_PUBLISH", "80:80,127.0.0.1:80:81"),
        ("ALLOT_ALIASES", "a..b"),
        ("ALLOT_ALIASES", "tasks.db"),
        ("ALLOT_SHUTDOWN_DELAY", "5"),
        ("ALLOT_SHUTDOWN_DELAY", "2h"),
        ("ALLOT_PROGRESS_DEADLINE", "0"),
        ("ALLOT_AUTO_ROLLBACK", "yes"),
    ] {
        let answer = world().post(&bridged("/web", &json!({label: value})).to_string());
        assert_eq!(answer.status, 422, "{value}");
        assert_eq!(
            answer.body.unwrap()["details"][0]["path"],
            format!("/labels/{label}")
        );
    }
}

#[test]
fn a_port_conflict_names_the_other_app_if_the_caller_may_see_it() {
    let mut w = world();
    let publishing = |id: &str, port: &str| bridged(id, &json!({"ALLOT_PUBLISH": port}));
    w.post(&publishing("/a/web", "8082:80").to_string());
    assert_eq!(
        w.post(&publishing("/a/dns", "8082:53/udp").to_string())
            .status,
        201
    );
    for (rights, other) in [("run:/", "/a/web"), ("run:/b", "another app")] {
        let (status, said) = post_as(&mut w, rights, &publishing("/b/web", "127.0.0.1:8082:80"));
        assert!(
            status == 422
                && said.contains(&format!("port 8082/tcp is already published by {other};")),
            "{said}"
        );
    }
    let swapped = json!([
        publishing("/a/web", "8083:80"),
        publishing("/b/web", "8082:80")
    ]);
    assert_eq!(
        w.ask("PUT", "/v2/apps?force=true", &swapped.to_string())
            .status,
        200
    );
}

#[test]
fn an_alias_needs_the_permission_for_its_name() {
    let mut w = world();
    let aliased = |id: &str, alias: &str| bridged(id, &json!({"ALLOT_ALIASES": alias}));
    assert_eq!(
        post_as(&mut w, "run:/mine", &aliased("/mine", "db.shop")).0,
        403
    );
    assert_eq!(
        post_as(&mut w, "run:/mine", &aliased("/mine/web", "db.shop")).0,
        201
    );
}

#[test]
fn closing_a_group_replaces_the_containers_below_it() {
    let mut w = world();
    for id in ["/shop/data/db", "/other/db"] {
        w.post(&bridged(id, &json!({})).to_string());
    }
    w.post(r#"{"id":"/shop/host","cmd":"serve"}"#);
    w.settle();
    let before = w.running();
    let closed = |w: &ServicesScenario| {
        let tasks = w
            .tasks
            .values()
            .filter(|live| label(&live.task, "allot.network.closed") == "true");
        tasks.map(|live| live.task.name.clone()).collect::<Vec<_>>()
    };
    let answer = w
        .ask("PATCH", "/v2/groups/shop", r#"{"closed":true}"#)
        .body
        .unwrap();
    let warnings = answer["warnings"].to_string();
    assert!(
        warnings.contains("uses the host network") && warnings.contains("framework's role"),
        "{warnings}"
    );
    w.restart();
    w.settle();
    assert_eq!(closed(&w), ["db.data.shop"]);
    assert_eq!(
        before
            .iter()
            .filter(|task| w.tasks.contains_key(*task))
            .count(),
        2
    );
    assert_eq!(w.get("/v2/groups/shop")["closed"], true);

    // Neither a new app nor a rollback opens it.
    w.post(&bridged("/shop/new", &json!({})).to_string());
    let first = json!({"version": w.get("/v2/apps/shop/data/db/versions")["versions"][1]});
    w.ask("PUT", "/v2/apps/shop/data/db", &first.to_string());
    w.settle();
    assert_eq!(closed(&w), ["db.data.shop", "new.shop"]);

    w.ask("PATCH", "/v2/groups/shop", r#"{"closed":false}"#);
    w.settle();
    assert_eq!((closed(&w).len(), w.deployments()), (0, 0));
}

#[test]
fn a_deployment_shows_why_the_master_rejects_its_task() {
    let mut w = world();
    w.post(&bridged("/web", &json!({"ALLOT_PUBLISH": "8082:80"})).to_string());
    let reason = w.launches_are_rejected();
    let results = &w.get("/v2/deployments")[0]["currentActions"][0]["readinessCheckResults"];
    assert_eq!(results[0]["lastResponse"]["body"], reason);
}
