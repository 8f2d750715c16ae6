//! Generates `docs/reference/marathon-fields.md`: every field of Marathon's definitions, and how it is
//! handled here.
//!
//! The page is this test's output. After a change that affects it, run the test with
//! `ALLOT_WRITE_FIELDS=1` and review the diff.

use std::fmt::Write as _;

use crate::common::ServicesScenario;
use allotment_services::ServicesConfig;
use serde_json::{Value, json};

const PAGE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../docs/reference/marathon-fields.md"
);

const HEAD: &str = "# Marathon's fields\n\n\
    How [services](../services.md) handles each field of Marathon 1.11 apps, pods and groups, with the value tested.\n\
    *Kept* means that the field takes effect, and that responses return it unchanged or in Marathon's newer form.\n\
    An ignored field produces a warning.\n\n\
    | field | tested with | result |\n|---|---|---|\n";

/// Sample fields that are added to `id` and `cmd`. `cmd` is null where another field replaces it.
fn samples() -> Vec<(&'static str, Value)> {
    let image = |fields: Value| {
        let mut container = json!({"type": "DOCKER", "docker": {"image": "nginx"}});
        for (key, value) in fields.as_object().unwrap() {
            container[key] = value.clone();
        }
        json!({ "container": container, "networks": [{"mode": "container/bridge"}] })
    };
    let docker = |key: &str, value: Value| {
        let mut docker = json!({"image": "nginx"});
        docker[key] = value;
        json!({"container": {"type": "DOCKER", "docker": docker}})
    };
    let volume = |volume: Value| json!({"container": {"type": "MESOS", "volumes": [volume]}});
    let check = |protocol: &str| json!({"healthChecks": [{"protocol": protocol}]});
    vec![
        (
            "acceptedResourceRoles",
            json!({"acceptedResourceRoles": ["*"]}),
        ),
        ("args", json!({"cmd": null, "args": ["serve", "-v"]})),
        ("backoffFactor", json!({"backoffFactor": 2})),
        ("backoffSeconds", json!({"backoffSeconds": 5})),
        ("check", json!({"check": {"tcp": {"port": 80}}})),
        (
            "constraints",
            json!({"constraints": [["@zone", "GROUP_BY"]]}),
        ),
        (
            "container.docker.forcePullImage",
            docker("forcePullImage", json!(true)),
        ),
        ("container.docker.image", docker("image", json!("nginx"))),
        (
            "container.docker.network",
            docker("network", json!("BRIDGE")),
        ),
        (
            "container.docker.parameters",
            docker("parameters", json!([{"key": "hostname", "value": "a"}])),
        ),
        (
            "container.docker.privileged",
            docker("privileged", json!(true)),
        ),
        (
            "container.docker.pullConfig",
            json!({"container": {"type": "MESOS", "docker": {"image": "nginx", "pullConfig": {"secret": "a"}}},
                   "secrets": {"a": {"source": "a"}}}),
        ),
        (
            "container.linuxInfo",
            json!({"container": {"type": "MESOS", "linuxInfo": {"ipcInfo": {"mode": "PRIVATE"}}}}),
        ),
        (
            "container.portMappings",
            image(json!({"portMappings": [{"containerPort": 80, "hostPort": 0}]})),
        ),
        (
            "container.volumes, external",
            volume(
                json!({"containerPath": "a", "mode": "RW", "external": {"name": "a", "provider": "dvdi", "options": {"dvdi/driver": "rexray"}}}),
            ),
        ),
        (
            "container.volumes, CSI",
            volume(json!({"containerPath": "a", "external": {"name": "a", "provider": "csi"}})),
        ),
        (
            "container.volumes, dedicated disk",
            volume(json!({"containerPath": "a", "mode": "RW", "persistent":
                {"size": 10, "type": "mount", "maxSize": 20, "constraints": [["path", "LIKE", "/mnt/.*"]]}})),
        ),
        (
            "container.volumes, disk profile",
            volume(json!({"containerPath": "a", "persistent": {"size": 10, "profileName": "a"}})),
        ),
        (
            "container.volumes, host",
            volume(json!({"containerPath": "/a", "hostPath": "/srv", "mode": "RO"})),
        ),
        (
            "container.volumes, persistent",
            volume(json!({"containerPath": "a", "mode": "RW", "persistent": {"size": 10}})),
        ),
        (
            "container.volumes, secret",
            json!({"container": {"type": "MESOS", "volumes": [{"containerPath": "/a", "secret": "a"}]},
                   "secrets": {"a": {"source": "a"}}}),
        ),
        ("cpus", json!({"cpus": 0.5})),
        ("dependencies", json!({"dependencies": ["/db"]})),
        ("disk", json!({"disk": 10})),
        ("env", json!({"env": {"A": "b"}})),
        (
            "env, secret",
            json!({"env": {"A": {"secret": "a"}}, "secrets": {"a": {"source": "a"}}}),
        ),
        ("executor", json!({"executor": "/opt/executor"})),
        (
            "executorResources",
            json!({"executorResources": {"cpus": 0.1, "mem": 32}}),
        ),
        (
            "fetch",
            json!({"fetch": [{"uri": "https://example.com/a.tar.gz"}]}),
        ),
        ("gpus", json!({"gpus": 1})),
        (
            "healthChecks, COMMAND",
            json!({"healthChecks": [{"protocol": "COMMAND", "command": {"value": "true"}}]}),
        ),
        ("healthChecks, HTTP", check("HTTP")),
        ("healthChecks, HTTPS", check("HTTPS")),
        ("healthChecks, MESOS_HTTP", check("MESOS_HTTP")),
        ("healthChecks, MESOS_HTTPS", check("MESOS_HTTPS")),
        ("healthChecks, MESOS_TCP", check("MESOS_TCP")),
        ("healthChecks, TCP", check("TCP")),
        ("instances", json!({"instances": 2})),
        ("ipAddress", json!({"ipAddress": {"networkName": "a"}})),
        ("killSelection", json!({"killSelection": "OLDEST_FIRST"})),
        ("labels", json!({"labels": {"a": "b"}})),
        (
            "maxLaunchDelaySeconds",
            json!({"maxLaunchDelaySeconds": 60}),
        ),
        ("mem", json!({"mem": 64})),
        (
            "networks, container",
            json!({"networks": [{"mode": "container", "name": "a"}]}),
        ),
        (
            "networks, container/bridge",
            json!({"networks": [{"mode": "container/bridge"}]}),
        ),
        (
            "networks, several",
            json!({"networks": [{"name": "a"}, {"name": "b"}]}),
        ),
        ("networks, host", json!({"networks": [{"mode": "host"}]})),
        (
            "portDefinitions",
            json!({"portDefinitions": [{"port": 0, "name": "a", "protocol": "tcp"}]}),
        ),
        ("ports", json!({"ports": [8080]})),
        (
            "readinessChecks",
            json!({"portDefinitions": [{"port": 0, "name": "a"}], "readinessChecks": [{"portName": "a"}]}),
        ),
        (
            "requirePorts",
            json!({"requirePorts": true, "ports": [8080]}),
        ),
        (
            "residency",
            json!({"residency": {"taskLostBehavior": "WAIT_FOREVER"},
                   "container": {"type": "MESOS", "volumes": [{"containerPath": "a", "mode": "RW", "persistent": {"size": 10}}]}}),
        ),
        (
            "resourceLimits",
            json!({"resourceLimits": {"cpus": "unlimited"}}),
        ),
        ("role", json!({"role": "web"})),
        (
            "taskKillGracePeriodSeconds",
            json!({"taskKillGracePeriodSeconds": 30}),
        ),
        ("tty", json!({"tty": true})),
        (
            "unreachableStrategy",
            json!({"unreachableStrategy": {"inactiveAfterSeconds": 60, "expungeAfterSeconds": 120}}),
        ),
        (
            "upgradeStrategy",
            json!({"upgradeStrategy": {"minimumHealthCapacity": 0.5}}),
        ),
        ("uris", json!({"uris": ["https://example.com/a.tar.gz"]})),
        ("user", json!({"user": "nobody"})),
    ]
}

/// Sample fields of pods, their containers and groups, keyed by the object that contains them.
const OTHERS: &str = r#"{
"group": {"apps": [], "dependencies": ["/db"], "enforceRole": true, "groups": [{"id": "/a/b"}]},
"pod": {
  "environment": {"A": "b"}, "executorResources": {"cpus": 0.2}, "labels": {"a": "b"},
  "legacySharedCgroups": true, "linuxInfo": {"ipcInfo": {"mode": "PRIVATE"}},
  "networks": [{"mode": "container/bridge"}], "role": "web",
  "scaling": {"kind": "fixed", "instances": 2},
  "scheduling": {"backoff": {"backoff": 2}, "upgrade": {"maximumOverCapacity": 0.5},
    "killSelection": "OLDEST_FIRST", "unreachableStrategy": "disabled",
    "placement": {"constraints": [{"fieldName": "hostname", "operator": "UNIQUE"}]}},
  "secrets": {"a": {"source": "a"}}, "user": "nobody",
  "volumes": [{"name": "a", "host": "/srv"}, {"name": "b", "persistent": {"size": 10}}]},
"pod's container": {
  "artifacts": [{"uri": "https://example.com/a.zip"}],
  "check": {"exec": {"command": {"shell": "true"}}}, "endpoints": [{"name": "a", "hostPort": 0}],
  "environment": {"A": "b"}, "exec": {"command": {"argv": ["serve"]}, "overrideEntrypoint": true},
  "healthCheck": {"exec": {"command": {"argv": ["true"]}}},
  "image": {"kind": "DOCKER", "id": "nginx", "forcePull": true}, "labels": {"a": "b"},
  "lifecycle": {"killGracePeriodSeconds": 1.5}, "linuxInfo": {"ipcInfo": {"shmSize": 16}},
  "resourceLimits": {"mem": 256}, "resources": {"cpus": 0.5, "gpus": 1}, "tty": true,
  "user": "nobody", "volumeMounts": [{"name": "v", "mountPath": "v", "readOnly": true}]}
}"#;

/// Every row: the containing object, the field's name, and the tested value.
fn rows() -> Vec<(String, String, Value)> {
    let of_apps = samples()
        .into_iter()
        .map(|(name, fields)| ("app".to_owned(), name.to_owned(), fields));
    let mut rows: Vec<_> = of_apps.collect();
    for (of, fields) in OTHERS.parse::<Value>().unwrap().as_object().unwrap() {
        for (name, value) in fields.as_object().unwrap() {
            rows.push((of.clone(), format!("{of}: {name}"), json!({ name: value })));
        }
    }
    rows
}

/// Whether `shown` contains everything in `given`.
fn holds(shown: &Value, given: &Value) -> bool {
    match given {
        Value::Object(all) => all.iter().all(|(key, value)| holds(&shown[key], value)),
        Value::Array(all) => all
            .iter()
            .enumerate()
            .all(|(i, value)| holds(&shown[i], value)),
        _ => shown == given,
    }
}

/// Submits a definition with these fields, and describes the result.
fn tried(of: &str, fields: &Value) -> String {
    let mut w = ServicesScenario::with(ServicesConfig {
        role: "web".parse().unwrap(),
        secrets_dir: Some("/secrets".into()),
        ..ServicesConfig::default()
    });
    let container = json!({"name": "c", "image": {"id": "nginx"}});
    let pod = json!({"id": "/a", "volumes": [{"name": "v"}], "containers": [container]});
    let (path, mut whole, at) = match of {
        "app" => ("/v2/apps", json!({"id": "/a", "cmd": "serve"}), ""),
        "group" => ("/v2/groups", json!({"id": "/a"}), ""),
        "pod" => ("/v2/pods", pod, ""),
        _ => ("/v2/pods", pod, "/containers/0"),
    };
    for (key, value) in fields.as_object().unwrap() {
        whole.pointer_mut(at).unwrap()[key] = value.clone();
    }
    let answer = w.ask("POST", path, &whole.to_string());
    let body = answer.body.unwrap();
    match answer.status {
        201 => {
            let warnings = body["warnings"].as_array().cloned().unwrap_or_default();
            // A dependency on a missing app causes a warning, but is still kept.
            let ignored = warnings
                .iter()
                .find(|warning| warning["path"] != "/dependencies");
            match ignored {
                None => {
                    w.restart();
                    // Apps have legacy fields, which responses do not repeat.
                    assert!(
                        of == "app" || holds(&w.get(&format!("{path}/a")), &whole),
                        "{fields}"
                    );
                    "kept".to_owned()
                }
                Some(warning) => warning["message"].as_str().unwrap().to_owned(),
            }
        }
        422 => {
            let said = &body["details"][0]["errors"][0];
            format!("rejected: {}", said.as_str().unwrap())
        }
        status => panic!("{fields}: {status} {body}"),
    }
}

#[test]
fn the_fields_page_matches_the_behaviour() {
    let mut page = HEAD.to_owned();
    for (of, field, fields) in rows() {
        let mut shown = fields.clone();
        shown
            .as_object_mut()
            .unwrap()
            .retain(|_, value| !value.is_null());
        let shown = shown.to_string();
        let shown = shown
            .strip_prefix('{')
            .and_then(|shown| shown.strip_suffix('}'));
        let became = tried(&of, &fields).replace('|', "\\|");
        writeln!(page, "| {field} | `{}` | {became} |", shown.unwrap()).unwrap();
    }
    if std::env::var_os("ALLOT_WRITE_FIELDS").is_some() {
        std::fs::write(PAGE, &page).unwrap();
    }
    let written = std::fs::read_to_string(PAGE).unwrap_or_default();
    let differs = page
        .lines()
        .zip(written.lines())
        .find(|(now, then)| now != then);
    assert!(
        written == page,
        "docs/reference/marathon-fields.md is not what happens; run this test with ALLOT_WRITE_FIELDS=1 and \
         look at it: {differs:?}"
    );
}
