//! Every route and RPC against four callers. `matrix.txt` has the rows.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use allotment_proto::{agent, master};
use allotment_security::credentials::Material;
use allotment_security::{Credentials, PrincipalKind};
use http_body_util::{BodyExt as _, Full};
use serde_json::json;
use tonic::codegen::Service as _;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::super::{OTHER, OWNER, TeamsTestCluster};
use crate::common::{DEADLINE, eventually};

const CALLERS: [&str; 4] = ["anonymous", "owner", "other team", "operator"];

struct PermissionMatrixRow {
    component: &'static str,
    expected: [&'static str; 4],
    /// An HTTP method, or `RPC`.
    method: &'static str,
    target: &'static str,
    body: &'static str,
}

fn rows() -> Vec<PermissionMatrixRow> {
    let (mut rows, mut component) = (Vec::new(), "");
    for line in include_str!("matrix.txt").lines() {
        if let Some(name) = line.strip_prefix('[') {
            component = name.trim_end_matches(']');
        } else if !line.is_empty() && !line.starts_with('#') {
            let mut rest = line;
            let [anonymous, owner, other, operator, method, target] = [(); 6].map(|()| {
                let (word, after) = rest.split_once(' ').unwrap_or((rest, ""));
                rest = after.trim_start();
                word
            });
            rows.push(PermissionMatrixRow {
                component,
                expected: [anonymous, owner, other, operator],
                method,
                target,
                body: rest,
            });
        }
    }
    rows
}

/// Replaces each `{name=value}` with `{name}`, or with its value.
fn expand(target: &str, with_values: bool) -> String {
    let mut parts = target.split('{');
    let first = parts.next().unwrap().to_owned();
    parts.fold(first, |done, part| {
        let (inside, after) = part.split_once('}').unwrap();
        let (name, value) = inside.split_once('=').unwrap();
        match with_values {
            true => format!("{done}{value}{after}"),
            false => format!("{done}{{{name}}}{after}"),
        }
    })
}

/// The source below a path of the repository, without unit tests.
fn source(path: &Path) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path);
    if path.is_dir() {
        let entries = std::fs::read_dir(path).unwrap();
        return entries
            .map(|entry| source(&entry.unwrap().path()))
            .collect();
    }
    let text = std::fs::read_to_string(path).unwrap();
    text.split("#[cfg(test)]").next().unwrap().to_owned()
}

#[test]
fn every_route_and_rpc_has_a_row() {
    let rows = rows();
    let routes = |component: &str| -> BTreeSet<(String, &str)> {
        let own = rows.iter().filter(|row| row.component == component);
        let path = |row: &PermissionMatrixRow| expand(row.target.split('?').next().unwrap(), false);
        own.map(|row| (path(row), row.method)).collect()
    };
    let mut missing = allotment_proto::json::methods();
    assert!(missing.len() > 50);
    let ingress = source("proto/routes/proto/allot/v1/ingress.proto".as_ref());
    let calls = ingress
        .lines()
        .filter_map(|line| line.trim().strip_prefix("rpc ")?.split('(').next());
    missing.extend(calls.map(|call| format!("Ingress/{call}")));
    missing.retain(|method| !rows.iter().any(|row| row.target == method));

    for (component, directory) in [
        ("master", "master/src"),
        ("master", "page/src"),
        ("agent", "agent/src"),
        ("batch", "frameworks/batch/src"),
        ("batch", "framework-sdk/src/runtime"),
        ("services", "frameworks/services/src/edge"),
        ("services", "framework-sdk/src/runtime"),
        ("spark", "frameworks/spark/src"),
        ("spark", "framework-sdk/src/runtime"),
        ("pools", "frameworks/pools/src"),
        ("pools", "framework-sdk/src/runtime"),
        ("functions", "frameworks/functions/src/edge"),
        ("functions", "framework-sdk/src/runtime"),
    ] {
        let (text, routes) = (source(directory.as_ref()), routes(component));
        let text = text
            .replace(".local(", ".route(")
            .replace(".call(\"/", ".route(\"/");
        assert!(text.contains(".route("));
        for call in text.split(".route(").skip(1) {
            // A path in a variable has its rows under the literals that are checked below.
            let start = call.trim_start().trim_start_matches("&format!(");
            let Some(path) = start
                .strip_prefix('"')
                .and_then(|rest| rest.split('"').next())
            else {
                continue;
            };
            if !routes.iter().any(|(known, _)| known == path) {
                missing.push(format!("{component} {path}"));
            }
        }
    }

    let (mut path, services) = ("", routes("services"));
    for line in source("frameworks/services/src/edge/api.raml".as_ref()).lines() {
        let key = line.trim().trim_end_matches(':');
        if line.starts_with('/') {
            path = key.to_owned().leak();
        } else if ["get", "post", "put", "patch", "delete"].contains(&key)
            && !services.contains(&(path.to_owned(), &key.to_uppercase()))
        {
            missing.push(format!("services {key} {path}"));
        }
    }

    // These match paths themselves: every literal segment in a pattern must be in some row.
    for (component, file) in [
        ("services", "frameworks/services/src/core/api/request.rs"),
        ("services", "frameworks/services/src/core/api/request"),
        ("spark", "frameworks/spark/src/core/request.rs"),
        ("agent", "agent/src/edge/guard.rs"),
        ("master", "master/src/edge/mesos/mod.rs"),
        ("master", "master/src/edge/mesos/legacy.rs"),
    ] {
        let known: String = routes(component)
            .into_iter()
            .map(|(path, _)| path)
            .collect();
        let text = source(file.as_ref());
        let arms = text
            .lines()
            .filter_map(|line| Some(line.split_once(" =>")?.0.trim()));
        let arms = arms.filter(|arm| arm.starts_with('(') || arm.starts_with("\"/"));
        for arm in arms {
            let pattern = arm.split(" if ").next().unwrap();
            let literals = pattern.split('"').skip(1).step_by(2);
            let segments = literals.filter(|word| word.contains(char::is_lowercase));
            let segments = segments.map(|word| word.trim_start_matches("/allot.v1."));
            missing.extend(
                segments
                    .filter(|word| !known.contains(word))
                    .map(|word| format!("{component} {word}")),
            );
        }
    }

    // Mesos' operator API has one route, and a permission for each type of call.
    for number in 1..100 {
        let of_master = master::call::Type::try_from(number).map(|kind| kind.as_str_name());
        let of_agent = agent::call::Type::try_from(number).map(|kind| kind.as_str_name());
        for (component, kind) in [("master", of_master), ("agent", of_agent)] {
            let Ok(kind) = kind else { continue };
            let member = format!(r#""type":"{kind}""#);
            let mut own = rows.iter().filter(|row| row.component == component);
            if !own.any(|row| row.body.contains(&member)) {
                missing.push(format!("{component} {kind}"));
            }
        }
    }
    assert!(missing.is_empty(), "matrix.txt has no row for {missing:#?}");
}

/// The outcome of a request, in the words of `matrix.txt`, and details for a failure.
async fn send_request(
    mut channel: Channel,
    row: &PermissionMatrixRow,
    fill: &impl Fn(&str) -> String,
    reads: bool,
) -> (&'static str, String) {
    let (target, text) = (fill(&expand(row.target, true)), fill(row.body));
    let (request, body) = if row.method == "RPC" {
        let json = serde_json::from_str(if text.is_empty() { "{}" } else { &text }).unwrap();
        let message = match target.starts_with("Ingress/") || target.starts_with("allot.") {
            true => Vec::new(),
            // Only released methods have a JSON form.
            false => allotment_proto::json::request_of(&target, &json)
                .or_else(|| text.is_empty().then(Vec::new))
                .expect(&target),
        };
        let len = u32::try_from(message.len()).unwrap().to_be_bytes();
        let package = if target.starts_with("allot.") {
            ""
        } else {
            "allot.v1."
        };
        let request = http::Request::post(format!("/{package}{target}"));
        let request = request.header("content-type", "application/grpc");
        (request, [&[0], &len[..], &message].concat())
    } else {
        let request = http::Request::builder().method(row.method).uri(target);
        (
            request.header("content-type", "application/json"),
            text.into_bytes(),
        )
    };
    let body = tonic::body::Body::new(Full::new(bytes::Bytes::from(body)));
    std::future::poll_fn(|context| channel.poll_ready(context))
        .await
        .unwrap();
    let response = channel.call(request.body(body).unwrap()).await.unwrap();
    let status = Status::from_header_map(response.headers());
    let details = format!("HTTP {} {status:?}", response.status());
    let outcome = match (
        response.status().as_u16(),
        status.as_ref().map(Status::code),
    ) {
        (401, _) | (_, Some(Code::Unauthenticated)) => "401",
        (403, _) | (_, Some(Code::PermissionDenied)) => "403",
        (501, _) => "501",
        (503, _) => "503",
        (405 | 500.., _) | (_, Some(Code::Internal | Code::Unimplemented | Code::Unavailable)) => {
            "error"
        }
        _ if !reads => "yes",
        _ => {
            let body = response.into_body().collect().await.unwrap().to_bytes();
            let body = String::from_utf8_lossy(&body).into_owned();
            return (
                if body.contains("widget") {
                    "sees"
                } else {
                    "hidden"
                },
                body,
            );
        }
    };
    (outcome, details)
}

#[test]
#[ignore = "needs root and curl"]
fn every_row_holds_on_a_secured_cluster() {
    let mut site = TeamsTestCluster::start();
    let token = site.cluster.token(&["token", "add", "program", "spark"]);
    let spark = site.cluster.start_component("spark", &["--join", &token]);
    let token = site.cluster.token(&["token", "add", "program", "pools"]);
    let pools = site.cluster.start_component("pools", &["--join", &token]);
    let token = site
        .cluster
        .token(&["token", "add", "program", "functions"]);
    let functions = site
        .cluster
        .start_component("functions", &["--join", &token]);
    let widget = [
        "function",
        "deploy",
        "widget",
        "/bin/true",
        "--http",
        "--max-workers=0",
    ];
    eventually("a function is deployed", || {
        (site.by(OWNER, &widget).code == 0).then_some(())
    });
    let operator = site.cluster.add_user("user3", &["operate"]);
    site.set_secret(OWNER, "/alpha/widget", "value").ok();
    site.add_app(OWNER, json!({"id": "/alpha/widget", "cmd": "sleep 1000", "labels": {"ALLOT_INGRESS_HOSTS": "widget.example", "ALLOT_WAIT_FOR_PORT": "false"}}))
        .ok();
    let stuck = json!({"id": "/alpha/widget-stuck", "cmd": "true", "constraints": [["hostname", "IS", "none"]]});
    site.add_app(OWNER, stuck).ok();
    site.by(OWNER, &["job", "run", "--", "/bin/sleep", "1000"])
        .ok();
    site.by(
        OWNER,
        &["job", "run", "--name=widget", "--schedule=@yearly", "true"],
    )
    .ok();
    let task = site.running(OWNER, "alpha_widget.");
    let [second, third] = ["second", "third"].map(|name| {
        site.add_app(
            OWNER,
            json!({"id": format!("/alpha/{name}"), "cmd": "sleep 1000"}),
        )
        .ok();
        site.running(OWNER, &format!("alpha_{name}"))
    });
    let deployment = eventually("the frameworks serve, and one deployment is left", || {
        (site.cluster.by_admin(&["pool", "list"]).code == 0).then_some(())?;
        (site.cluster.by_admin(&["spark", "list"]).code == 0).then_some(())?;
        let (_, open) = site.request(OWNER, "GET", "/v2/deployments", &json!({}));
        let open: serde_json::Value = serde_json::from_str(&open).unwrap();
        (open.as_array().unwrap().len() == 1).then(|| open[0]["id"].clone())
    });
    let listed = site.cluster.by_admin(&["framework", "list", "-o", "json"]);
    let frameworks = listed.json();
    let id_of = |name: &str| {
        let mut all = frameworks.as_array().unwrap().iter();
        &all.find(|framework| framework["name"] == name).unwrap()["id"]
    };
    let fill = |text: &str| {
        let values = [
            ("$TASK", &task["id"]),
            ("$SECOND", &second["id"]),
            ("$THIRD", &third["id"]),
            ("$FRAMEWORK", &task["framework_id"]),
            ("$BATCH", id_of("batch")),
            ("$SPARK", id_of("spark")),
            ("$AGENT", &task["agent_id"]),
            ("$DEPLOYMENT", &deployment),
        ];
        let replace = |text: String, (name, value): (&str, &serde_json::Value)| {
            text.replace(name, value.as_str().unwrap())
        };
        values.into_iter().fold(text.to_owned(), replace)
    };
    let anonymous = Material {
        roots: Material::read(&operator).unwrap().roots,
        ..Material::default()
    };
    let read = |file: &Path| Credentials::read(file).unwrap();
    let callers = [
        Credentials::new(anonymous).unwrap(),
        read(&site.credentials(OWNER)),
        read(&site.credentials(OTHER)),
        read(&operator),
    ];
    let servers = BTreeMap::from([
        ("master", (site.cluster.url(), PrincipalKind::Master)),
        (
            "agent",
            (
                task["agent_url"].as_str().unwrap().to_owned(),
                PrincipalKind::Agent,
            ),
        ),
        ("services", (site.services.clone(), PrincipalKind::Program)),
        ("batch", (site.batch.clone(), PrincipalKind::Program)),
        ("spark", (spark, PrincipalKind::Program)),
        ("functions", (functions, PrincipalKind::Program)),
        ("pools", (pools, PrincipalKind::Program)),
    ]);
    let mut wrong = Vec::new();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        for row in rows() {
            let (url, kind) = &servers[row.component];
            let endpoint = Endpoint::from_shared(url.clone()).unwrap().timeout(DEADLINE);
            let endpoint = endpoint.connect_timeout(Duration::from_secs(30));
            // Denials first, while the object of a destructive request still exists.
            for at in [0, 2, 1, 3] {
                let channel = callers[at].connect(&endpoint, *kind).await.unwrap();
                let expected = row.expected[at];
                let reads = ["sees", "hidden"].contains(&expected);
                let (outcome, details) = send_request(channel, &row, &fill, reads).await;
                if outcome != expected {
                    let PermissionMatrixRow { component, method, target, .. } = row;
                    let caller = CALLERS[at];
                    wrong.push(format!(
                        "{component} {method} {target} by {caller}: {outcome}, not {expected}: {details:.200}"
                    ));
                }
            }
        }
    });
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The rows that need only `view` for their task.
const VIEWS_TASK: [&str; 5] = [
    "Operator/Why",
    "/ui/api/task?",
    "/ui/api/why",
    "/ui/api/usage",
    "/usage/",
];

#[test]
#[ignore = "needs root and curl"]
fn a_teammate_can_act_on_an_app_but_only_view_a_users_task() {
    const TEAMMATE: &str = "bin";
    let mut site = TeamsTestCluster::start();
    let token = site
        .cluster
        .token(&["token", "add", "program", "functions"]);
    site.cluster
        .start_component("functions", &["--join", &token]);
    site.add_member("alpha", TEAMMATE);
    let operator = site
        .cluster
        .add_user("user3", &["operate:alpha", "as:daemon"]);
    site.add_app(OWNER, json!({"id": "/alpha/widget", "cmd": "sleep 1000"}))
        .ok();
    site.by(
        OWNER,
        &["job", "run", "--cpus=0.1", "--", "/bin/sleep", "1000"],
    )
    .ok();
    eventually("functions serves", || {
        (site.by(OWNER, &["function", "list"]).code == 0).then_some(())
    });
    let clients = [
        &["run", "--cpus=0.1", "--", "sleep", "1000"][..],
        &["map", "--cpus=0.1", "--mem=64", "sleep", ":::", "1000"],
    ]
    .map(|words| {
        site.command(OWNER, words)
            .stdin(std::process::Stdio::null())
            .spawn()
            .unwrap()
    });
    let tasks = ["alpha_widget.", "1.0.", "run-sleep.", "function.map-"]
        .map(|it| site.running(TEAMMATE, it));

    let map = tasks[3]["id"].as_str().unwrap().split('.').nth(1).unwrap();
    for words in [
        &["function", "rm", map][..],
        &["function", "logs", map],
        &["map", "--function", map, ":::", "1"],
    ] {
        let denied = site.by(TEAMMATE, words);
        assert!(denied.stderr.contains("another user's map"), "{denied:?}");
    }
    let run = tasks[2]["framework_id"].as_str().unwrap();
    let denied = site.by(TEAMMATE, &["framework", "rm", run]);
    assert!(denied.stderr.contains("`operate`"), "{denied:?}");
    let account = site.by(
        OWNER,
        &["map", "--cpus=0.1", "--mem=64", "id", ":::", "-un"],
    );
    assert_eq!(account.ok().trim(), OWNER);

    let callers = [
        site.credentials(TEAMMATE),
        site.credentials(OWNER),
        operator,
    ]
    .map(|it| Credentials::read(&it).unwrap());
    let mut rows = rows();
    rows.retain(|it| ["master", "agent"].contains(&it.component) && it.expected[1] == "yes");
    rows.retain(|it| {
        [it.target, it.body]
            .iter()
            .any(|it| it.contains("$TASK") || it.contains("$SECOND"))
    });
    assert!(rows.len() > 20 && rows.last().unwrap().target == "Operator/KillTask");
    let mut wrong = Vec::new();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        for (task, row) in tasks
            .iter()
            .flat_map(|task| rows.iter().map(move |row| (task, row)))
        {
            let value = |name: &str| task[name].as_str().unwrap();
            let fill = |text: &str| {
                let text = text
                    .replace("$TASK", value("id"))
                    .replace("$SECOND", value("id"));
                text.replace("$FRAMEWORK", value("framework_id"))
            };
            let (url, kind) = match row.component {
                "master" => (site.cluster.url(), PrincipalKind::Master),
                _ => (value("agent_url").to_owned(), PrincipalKind::Agent),
            };
            let endpoint = Endpoint::from_shared(url).unwrap().timeout(DEADLINE);
            let is_open =
                *task == tasks[0] || VIEWS_TASK.iter().any(|it| row.target.starts_with(it));
            let expected = [if is_open { "yes" } else { "403" }, "yes", "yes"];
            for (at, caller) in callers.iter().enumerate() {
                let channel = caller.connect(&endpoint, kind).await.unwrap();
                let (outcome, details) = send_request(channel, row, &fill, false).await;
                if outcome != expected[at] {
                    wrong.push(format!(
                        "{} of {} by caller {at}: {outcome}: {details:.300}",
                        row.target,
                        value("id")
                    ));
                }
            }
        }
    });
    for mut client in clients {
        client.kill().and_then(|()| client.wait()).unwrap();
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
