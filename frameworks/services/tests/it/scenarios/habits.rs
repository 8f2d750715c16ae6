//! Real-world definitions, and behaviour that clients rely on.

use serde_json::json;

use crate::common::{AGENT, ServicesScenario};

#[test]
fn definitions_that_marathon_accepts_round_trip() {
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    let app = json!({"id": "/web/", "cmd": "", "user": "",
        "acceptedResourceRoles": ["slave_public", "*"],
        "fetch": [{"uri": "/a.tgz", "outputFile": "b.tgz"}],
        "healthChecks": [{"protocol": "HTTPS", "path": "health"}],
        "check": {"http": {"portIndex": 0}}, "resourceLimits": {"cpus": "unlimited", "mem": 256},
        "container": {"docker": {"image": "nginx", "parameters": [
            {"key": "memory-swappiness", "value": "0"}, {"key": "restart", "value": "always"},
            {"key": "volume-driver", "value": "rexray"}, {"key": "volume", "value": "pg:/data"}]}}});
    let made = w.post(&app.to_string()).body.unwrap();
    assert_eq!(made["warnings"].as_array().map(Vec::len), Some(2), "{made}");
    w.offer();
    w.launches_run();
    w.pass(std::time::Duration::from_secs(1));
    assert_eq!(
        (w.probes[0].tls, w.probes[0].path.as_deref()),
        (true, Some("/health"))
    );
    let task = w.running().remove(0);
    assert_eq!(w.tasks[&task].task.env["DVDI_VOLUME_NAME"], "pg");
    assert!(
        w.extras
            .task(&task)
            .limits
            .values()
            .eq(&[f64::INFINITY, 256.0])
    );
    w.settle();
    w.restart();
    w.events.clear();
    let again = w.ask("PUT", "/v2/apps/web", r#"{"instances":1}"#);
    assert_eq!(w.events[0].kind, "deployment_success");
    assert_eq!(w.events[0].body["id"], again.deployment.unwrap());
}

#[test]
fn settings_that_marathon_ignores_are_accepted_with_a_warning() {
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    let command = |line: &str| json!({"protocol": "COMMAND", "command": {"value": line}});
    let app = json!({"id": "/web", "cmd": "serve", "residency": {}, "storeUrls": ["http://a/b"],
        "healthChecks": [command("first"), command("second"), {"port": 80, "portIndex": 0}]});
    let made = w.post(&app.to_string()).body.unwrap();
    let warnings = made["warnings"].as_array().unwrap().iter();
    let mut paths: Vec<&str> = warnings.filter_map(|it| it["path"].as_str()).collect();
    paths.sort_unstable();
    assert_eq!(
        paths,
        [
            "/healthChecks(1)",
            "/healthChecks(2)/portIndex",
            "/residency",
            "/storeUrls"
        ]
    );
    let checks = &made["healthChecks"];
    assert_eq!(
        json!([
            checks[0]["command"]["value"],
            checks[1]["port"],
            made["residency"]
        ]),
        json!(["first", 80, null])
    );
}

#[test]
fn a_health_check_with_argv_runs_without_a_shell_and_can_be_sent_back() {
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    let check = json!({"protocol": "COMMAND", "command": {"argv": ["probe", "a b"]}});
    w.post(&json!({"id": "/web", "cmd": "serve", "healthChecks": [check]}).to_string());
    let scaled = w.ask("PUT", "/v2/apps/web?force=true", r#"{"instances":2}"#);
    assert_eq!(scaled.status, 200);
    w.restart();
    w.settle();
    let check = w.tasks[&w.running()[0]].task.health_check.clone().unwrap();
    let command = check.command.unwrap();
    assert_eq!((command.shell(), command.value()), (false, "probe"));
    assert_eq!(command.arguments, ["probe", "a b"]);
}

#[test]
fn an_external_volume_has_one_user_even_in_a_restart() {
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    let app = |id: &str| {
        let external = json!({"name": "pg", "provider": "dvdi", "options": {"dvdi/driver": "x"}});
        let volumes = json!([{"containerPath": "data", "mode": "RW", "external": external}]);
        json!({"id": id, "cmd": "serve", "container": {"volumes": volumes}}).to_string()
    };
    assert_eq!(w.post(&app("db")).status, 201);
    w.settle();
    assert_eq!(w.post(&app("other")).status, 422);
    assert_eq!(
        w.ask("PUT", "/v2/apps/db", r#"{"instances":2}"#).status,
        422
    );
    w.ask("POST", "/v2/apps/db/restart", "");
    w.offer();
    assert_eq!((w.tasks.len(), w.kills().len()), (1, 1));
    w.settle();
    assert_eq!((w.running().len(), w.deployments()), (1, 0));
}

#[test]
fn a_rolled_back_group_is_deleted_and_each_step_is_published() {
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    let group = r#"{"id":"g","apps":[{"id":"a","cmd":"serve","cpus":3,"instances":2,"healthChecks":[{}]}]}"#;
    let id = w.ask("POST", "/v2/groups", group).deployment.unwrap();
    w.settle();
    let stats = w.get("/v2/apps/g/a?embed=app.taskStats")["app"]["taskStats"].take();
    assert_eq!(stats["totalSummary"]["stats"]["counts"]["healthy"], 1);
    let unused = w.get("/v2/queue?embed=lastUnusedOffers")["queue"][0]["lastUnusedOffers"].take();
    assert_eq!(unused[0]["reason"], json!(["InsufficientCpus"]));
    assert_eq!(w.ask("POST", "/v2/apps/g/a/restart", "").status, 409);
    w.restart();
    w.ask("DELETE", &format!("/v2/deployments/{id}"), "");
    assert_eq!(w.ask("GET", "/v2/groups/g", "").status, 404);
    for kind in [
        "add_health_check_event",
        "group_change_failed",
        "deployment_step_failure",
        "remove_health_check_event",
    ] {
        assert!(w.events.iter().any(|told| told.kind == kind), "{kind}");
    }
}

#[test]
fn nested_apps_and_labels_that_pose_as_secrets_are_rejected() {
    let mut w = ServicesScenario::new();
    let both = r#"[{"id":"a","cmd":"serve"},{"id":"a/b","cmd":"serve"}]"#;
    assert_eq!(w.ask("PUT", "/v2/apps", both).status, 422);
    assert_eq!(
        w.post(r#"{"id":"a","cmd":"serve","labels":{"a":"\u0000../key"}}"#)
            .status,
        422
    );
}

#[test]
fn every_route_of_the_public_description_is_served() {
    let mut path = String::new();
    for line in include_str!("../../../src/edge/api.raml").lines() {
        let Some(word) = line.trim().strip_suffix(':') else {
            continue;
        };
        if word.starts_with('/') {
            path = word.replace(['{', '}'], "");
            continue;
        }
        let of_the_edge = ["info", "leader", "plugins", "events"];
        if path
            .strip_prefix("/v2/")
            .is_some_and(|rest| !of_the_edge.contains(&rest))
        {
            let read = allotment_services::core::request::parse_request(
                &word.to_uppercase(),
                &path,
                "",
                b"{}",
            );
            assert!(
                read.err().is_none_or(|no| no.status == 422),
                "{word} {path}"
            );
        }
    }
}
