//! What a dry run predicts, and what a deployment tells a client that waits for it.

use allotment_framework_sdk::api::TaskState;
use allotment_services::core::id::AppId;
use serde_json::{Value, json};

use super::data::{cluster, put};
use super::secs;
use crate::common::ServicesScenario;

fn routed(id: &str, labels: &Value) -> Value {
    let container = json!({ "type": "DOCKER", "docker": { "image": "x" } });
    json!({ "id": id, "container": container, "networks": [{ "mode": "container/bridge" }], "labels": labels })
}

#[test]
fn a_dry_run_has_the_warnings_of_the_deployment() {
    let volumes = json!([{ "containerPath": "/data", "hostPath": "/srv/pg", "mode": "RW" }]);
    let labels = json!({ "traefik.http.routers.a.rule": "Host(`a`)", "traefik.http.routers.a.middlewares": "auth@file" });
    let mut app = routed("/g/a", &labels);
    (
        app["container"]["volumes"],
        app["dependencies"],
        app["colour"],
    ) = (volumes, json!(["/absent"]), json!("red"));
    for (method, target, body) in [
        ("POST", "/v2/apps", app.clone()),
        ("PUT", "/v2/apps/g/a", app.clone()),
        ("PUT", "/v2/apps", json!([app])),
        (
            "POST",
            "/v2/groups",
            json!({ "id": "/g", "apps": [app, { "id": "b", "cmd": "serve", "dependencies": ["a"] }] }),
        ),
    ] {
        let mut w = cluster(&[]);
        let [predicted, real] = ["?dryRun=true", ""].map(|query| {
            let answer = w.ask(method, &format!("{target}{query}"), &body.to_string());
            assert!(answer.status < 300, "{method} {target}{query}: {answer:?}");
            answer.body.unwrap()["warnings"].take()
        });
        assert!(real.as_array().is_some_and(|it| it.len() >= 3), "{real}");
        assert_eq!(predicted, real, "{method} {target}");
    }
}

#[test]
fn a_dry_run_predicts_a_lock_and_a_duplicate_route() {
    let mut w = cluster(&[]);
    w.post(r#"{"id": "/a", "cmd": "serve"}"#);
    let apps =
        json!(["/a", "/b"].map(|id| routed(id, &json!({ "ALLOT_INGRESS_HOSTS": "shop.example" }))));
    let answer = w.ask(
        "PUT",
        "/v2/apps?dryRun=true&partialUpdate=false",
        &apps.to_string(),
    );
    let warnings = answer.body.unwrap()["warnings"].to_string();
    assert!(
        warnings.contains("would be refused now: App is locked")
            && warnings.contains("/a also has the route shop.example"),
        "{warnings}"
    );
}

#[test]
fn a_router_without_a_port_leads_to_that_of_the_image() {
    for (exposed, expected) in [
        (&[8080][..], 8080),
        (&[9000, 3000], 3000),
        (&[22, 80], 80),
        (&[], 80),
    ] {
        let mut w = cluster(&[]);
        w.settings.resolves_tags = true;
        w.restart();
        let app = routed(
            "/a",
            &json!({ "traefik.http.routers.a.rule": "Host(`a`)", "ALLOT_INGRESS_TIMEOUT": "5m" }),
        );
        w.post(&app.to_string());
        let version = w.tags[0].1;
        w.core_mut()
            .on_image_ports(&AppId::parse("/a").unwrap(), version, exposed);
        w.tag_is(Some(&format!("sha256:{}", "1".repeat(64))));
        w.run_for(15);
        w.restart();
        // The same definition changes nothing, although it lacks the label with the port.
        w.ask("PUT", "/v2/apps/a?partialUpdate=false", &app.to_string());
        assert_eq!(
            w.get("/v2/apps/a/versions")["versions"]
                .as_array()
                .unwrap()
                .len(),
            1
        );
        let route = &w.definitions["/a"].routes[0];
        assert_eq!(
            (route.port, route.response_timeout()),
            (expected, Some(secs(300)))
        );
    }
    for timeout in ["0", "soon", "19h"] {
        let app = routed(
            "/a",
            &json!({ "ALLOT_INGRESS_HOSTS": "a", "ALLOT_INGRESS_TIMEOUT": timeout }),
        );
        assert_eq!(cluster(&[]).post(&app.to_string()).status, 422, "{timeout}");
    }
}

/// Ends the next task of `/a`, and returns the deployment's status and the cause.
fn end_next(w: &mut ServicesScenario, state: TaskState) -> (Value, String) {
    w.pass(secs(10));
    let cause = if state == TaskState::TaskError {
        format!("failed: {}", w.launches_are_rejected())
    } else {
        w.offer();
        w.launches_run();
        let task = w
            .running()
            .into_iter()
            .find(|it| it.as_str().starts_with("a."))
            .unwrap();
        w.update(&task, state);
        "exited with code 1".to_owned()
    };
    (w.get("/v2/deployments")[0]["allotStatus"].take(), cause)
}

#[test]
fn a_deployment_lists_each_exit_and_fails_when_it_cannot_succeed() {
    let checked = |id: &str| json!({ "id": id, "cmd": "serve", "healthChecks": [{ "protocol": "COMMAND", "command": { "value": "x" } }] });
    for (apps, state, n_to_fail) in [
        (json!([checked("/a")]), TaskState::TaskFailed, Some(4)),
        (json!([checked("/a")]), TaskState::TaskError, Some(1)),
        // The app may be waiting for the other one, which is still starting.
        (
            json!([checked("/a"), checked("/db")]),
            TaskState::TaskFailed,
            None,
        ),
    ] {
        let mut w = cluster(&[]);
        put(&mut w, &apps);
        for n in 1..=5 {
            let (status, cause) = end_next(&mut w, state);
            assert_eq!(status["exits"].as_array().unwrap().len(), n);
            assert_eq!(status["exits"][n - 1]["cause"], cause);
            assert_eq!(
                status["failed"].is_string(),
                n_to_fail.is_some_and(|it| n >= it),
                "{n}: {status}"
            );
        }
    }
}
