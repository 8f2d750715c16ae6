//! The shipped dashboards and alert rules, and traces.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::WebUiTestCluster;
use crate::common::{DEADLINE, finish, get};

const SHIPPED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/monitoring");

/// Every `expr` at any depth.
fn expressions(within: &Value) -> Vec<String> {
    match within {
        Value::Array(items) => items.iter().flat_map(expressions).collect(),
        Value::Object(fields) => match within["expr"].as_str() {
            Some(expression) => vec![expression.replace("$__rate_interval", "1m")],
            None => fields.values().flat_map(expressions).collect(),
        },
        _ => Vec::new(),
    }
}

#[test]
#[ignore = "needs promtool and curl"]
fn dashboards_and_alerts_are_promql_over_metrics_that_exist() {
    let mut local = WebUiTestCluster::start(&[]);
    let [spark, pools, functions] =
        ["spark", "pools", "functions"].map(|it| local.process.ready(it));
    local
        .allot(&[
            "role",
            "quota",
            "set",
            "eng",
            "--limit=cpus=2",
            "--guarantee=cpus=1",
        ])
        .ok();
    local.add(&json!({ "id": "/web", "cmd": "sleep 1000" }));
    local.running();
    let roles = [&local.master, &local.agent, &local.services, &local.batch];
    let urls = roles.into_iter().chain([&spark, &pools, &functions]);
    let served: String = urls
        .map(|url| get(&format!("{url}/metrics")).unwrap().1)
        .collect();
    assert!(served.contains(r#"allocator_role_limit{role="eng",resource="cpus"} 2.0"#));
    let served: BTreeSet<&str> = served
        .lines()
        .filter_map(|line| line.split([' ', '{']).next())
        .collect();

    let alerts = std::fs::read_to_string(Path::new(SHIPPED).join("alerts.yml")).unwrap();
    let exists = |name: &str| {
        let is_recorded = alerts.contains(&format!("record: {name}\n"));
        // Only a secured cluster has these. The test of the alerts finds them on one.
        let is_expiry = name.ends_with("_expiry_timestamp_seconds") && !name.contains(':');
        // Only a sick disk has these. The tests of sick disks find them on one.
        let is_fault = (name.strip_suffix("_disk_fault")).is_some_and(|prefix| {
            served
                .iter()
                .any(|it| it.starts_with(&format!("{prefix}_")))
        });
        served.contains(name) || is_recorded || is_expiry || is_fault || name == "label_replace"
    };

    let mut rules = Vec::new();
    for file in std::fs::read_dir(SHIPPED).unwrap() {
        let file = file.unwrap().path();
        let found =
            expressions(&serde_yaml_ng::from_slice(&std::fs::read(&file).unwrap()).unwrap());
        assert!(found.len() > 10, "{file:?}");
        for expression in found {
            let words = expression.split(|c: char| !c.is_alphanumeric() && !"_:".contains(c));
            for metric in words.filter(|word| word.contains(['_', ':'])) {
                assert!(
                    exists(metric),
                    "{file:?} needs {metric}, which no role serves"
                );
            }
            rules.push(json!({ "record": format!("r{}", rules.len()), "expr": expression }));
        }
    }
    local.write(
        "all.yml",
        &json!({ "groups": [{ "name": "all", "rules": rules }] }).to_string(),
    );
    let files = [
        local.directory.path().join("all.yml"),
        Path::new(SHIPPED).join("alerts.yml"),
    ];
    finish(
        Command::new("promtool")
            .args(["check", "rules"])
            .args(files),
    )
    .ok();
}

#[test]
#[ignore = "needs curl"]
fn a_trace_leads_from_a_submission_to_its_first_task() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listener = runtime
        .block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))
        .unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let (posts, posted) = std::sync::mpsc::channel::<Value>();
    let collect = axum::routing::post(async move |axum::Json(body)| posts.send(body).unwrap());
    runtime.spawn(
        axum::serve(listener, axum::Router::new().route("/v1/traces", collect)).into_future(),
    );
    let local = WebUiTestCluster::start(&[("OTEL_EXPORTER_OTLP_ENDPOINT", &endpoint)]);
    let next = |name: &str, subject: &str| {
        let spans =
            posted.recv_timeout(DEADLINE).unwrap()["resourceSpans"][0]["scopeSpans"][0]["spans"]
                .take();
        let (whole, parts) = spans.as_array().unwrap().split_first().unwrap();
        assert_eq!((whole["name"].as_str(), parts.len()), (Some(name), 3));
        assert_eq!(whole["attributes"][0]["value"]["stringValue"], subject);
        for part in parts {
            assert_eq!(part["parentSpanId"], whole["spanId"]);
            assert!(
                part["startTimeUnixNano"].as_str() <= part["endTimeUnixNano"].as_str(),
                "{part}"
            );
        }
        whole["status"].clone()
    };
    local.add(&json!({ "id": "/web", "cmd": "sleep 1000", "instances": 2 }));
    assert_eq!(next("submit app", "/web"), json!({}));
    local.submit("true", "queue 3");
    assert_eq!(next("submit cluster", "1"), json!({}));
    local.add(&json!({ "id": "/lost", "args": ["/no/such/program"] }));
    assert!(
        next("submit app", "/lost")
            .to_string()
            .contains("/no/such/program")
    );
}
