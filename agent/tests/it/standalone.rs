//! Standalone containers, which an operator launches without a framework.

use std::fs;
use std::path::{Path, PathBuf};

use allotment_agent::internal::core::STANDALONE;
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::master_message::Message as MasterMessageKind;
use allotment_proto::mesos;
use serde_json::{Value, json};

use crate::support::agent_api::{get, post, read, read_until};
use crate::support::subprocess::AgentSubprocess;
use crate::support::{AGENT, AgentTestCluster, TestIsolation, modes, needs_root, shell, until};

fn scalar(name: &str, value: f64) -> Value {
    json!({"name": name, "type": "SCALAR", "scalar": {"value": value}})
}

fn launch(name: &str, line: &str) -> Value {
    json!({"type": "LAUNCH_CONTAINER", "launch_container": {
        "container_id": {"value": name},
        "command": {"value": line},
        "resources": [scalar("cpus", 0.5), scalar("mem", 32.0)],
    }})
}

/// `WAIT`, `KILL` or `REMOVE`.
fn call(verb: &str, name: &str) -> Value {
    let field = format!("{}_container", verb.to_lowercase());
    json!({"type": format!("{verb}_CONTAINER"), field: {"container_id": {"value": name}}})
}

/// A cluster whose agent has received its id.
async fn registered(mode: TestIsolation) -> AgentTestCluster {
    let c = AgentTestCluster::start(mode).await;
    let has_id = |found: &Value| found["agent_info"]["id"].is_object();
    read_until(c.agent.url(), json!({"type": "GET_AGENT"}), has_id).await;
    c
}

fn sandbox(work_dir: &Path, name: &str) -> PathBuf {
    work_dir.join(format!(
        "slaves/{AGENT}/frameworks/{STANDALONE}/executors/{name}/runs/latest"
    ))
}

#[tokio::test(flavor = "multi_thread")]
async fn it_is_launched_listed_killed_and_removed_without_the_master() {
    for mode in modes() {
        let mut c = registered(mode).await;
        let url = &c.agent.url().to_owned();
        let line = "echo up; exec sleep 1000";
        assert_eq!(post(url, &launch("s", line)).await.0, 200);
        assert_eq!(post(url, &launch("s", line)).await.0, 202);
        let stdout = sandbox(&c.work_dir(), "s").join("stdout");
        until("it has written", || fs::read(&stdout).unwrap() == b"up\n").await;

        assert_eq!(get(url, "/containers").await, json!([]));
        let listed = &get(url, "/containers?show_standalone=true").await[0];
        assert_eq!(
            (&listed["container_id"], &listed["framework_id"]),
            (&json!("s"), &Value::Null)
        );
        assert_eq!(listed["statistics"]["mem_limit_bytes"], 32 << 20);
        assert_eq!(get(url, "/state").await["frameworks"], json!([]));
        let metrics = get(url, "/metrics/snapshot").await;
        for name in [
            "slave/cpus_used",
            "slave/tasks_running",
            "slave/frameworks_active",
        ] {
            assert_eq!(metrics[name], 0.0, "{name}");
        }

        let id = json!({"value": "inner", "parent": {"value": "s"}});
        let inner = json!({"container_id": id, "command": {"value": "exit 3"}});
        let inner = json!({"type": "LAUNCH_CONTAINER", "launch_container": inner});
        assert_eq!(post(url, &inner).await.0, 200);
        let wait = json!({"type": "WAIT_CONTAINER", "wait_container": {"container_id": id}});
        assert_eq!(read(url, wait).await, json!({"exit_status": 3 << 8}));

        // A framework that chose the reserved id cannot end it.
        let framework_id = mesos::FrameworkId {
            value: STANDALONE.to_owned(),
        };
        let shutdown = allot::ShutdownFramework { framework_id };
        c.master
            .send(MasterMessageKind::ShutdownFramework(shutdown))
            .await;
        c.master.launch(vec![shell("t", "true")]).await;
        c.master.end("t").await;
        assert!(!c.master.has_more("s"));

        assert_eq!(post(url, &call("REMOVE", "s")).await.0, 500);
        assert_eq!(post(url, &call("KILL", "s")).await.0, 200);
        assert_eq!(
            read(url, call("WAIT", "s")).await,
            json!({"exit_status": 9})
        );
        assert_eq!(post(url, &call("REMOVE", "s")).await.0, 200);
        until("its sandbox is gone", || !stdout.exists()).await;
        assert_eq!(post(url, &call("WAIT", "s")).await.0, 404);
        c.agent.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_launch_leaves_its_name_free() {
    let c = registered(TestIsolation::Plain).await;
    let url = c.agent.url();
    let ports =
        json!({"name": "ports", "type": "RANGES", "ranges": {"range": {"begin": 1, "end": 1}}});
    for (field, value, words) in [
        ("resources", json!([]), "needs `resources`"),
        ("resources", json!([scalar("cpus", 1.0), ports]), "ports"),
        (
            "limits",
            json!({"mem": {"value": 1.0}}),
            "below the request",
        ),
        (
            "command",
            json!({"shell": false, "value": "/no/such"}),
            "/no/such",
        ),
        ("command", Value::Null, "names no program"),
        ("container_id", json!({"value": "../s"}), "../s"),
    ] {
        let mut call = launch("s", "true");
        call["launch_container"][field] = value;
        let (status, text) = post(url, &call).await;
        assert_eq!(status, 400, "{call}: {text}");
        assert!(text.contains(words), "{call}: {text}");
    }
    assert_eq!(post(url, &launch("s", "true")).await.0, 200);
    assert_eq!(
        read(url, call("WAIT", "s")).await,
        json!({"exit_status": 0})
    );
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn its_memory_is_a_limit() {
    needs_root();
    let c = registered(TestIsolation::Isolated).await;
    let greedy = launch("s", r"big=$(head -c 200000000 /dev/zero | tr '\0' x)");
    assert_eq!(post(c.agent.url(), &greedy).await.0, 200);
    let end = read(c.agent.url(), call("WAIT", "s")).await;
    assert_eq!(end["state"], "TASK_FAILED", "{end}");
    assert!(
        end["message"]
            .as_str()
            .unwrap()
            .starts_with("Memory limit exceeded")
    );
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn it_and_its_exit_status_survive_a_crash_of_the_agent() {
    let mut c = AgentSubprocess::start(TestIsolation::Plain).await;
    let url = &format!("http://{}", c.address());
    c.master.launch(vec![shell("registered", "true")]).await;
    c.master.end("registered").await;
    let waits = "while [ ! -e go ]; do sleep 0.02; done; exit 5";
    for (name, line) in [("waits", waits), ("ended", "exit 4")] {
        assert_eq!(post(url, &launch(name, line)).await.0, 200);
    }
    read(url, call("WAIT", "ended")).await;
    c.dies();
    c.starts();
    let registered = c.master.registration().await;
    assert!(!format!("{registered:?}").contains(STANDALONE));
    assert_eq!(get(url, "/metrics/snapshot").await["slave/cpus_used"], 0.0);
    fs::write(sandbox(&c.work_dir(), "waits").join("go"), "").unwrap();
    assert_eq!(
        read(url, call("WAIT", "waits")).await["exit_status"],
        5 << 8
    );
    assert_eq!(
        read(url, call("WAIT", "ended")).await["exit_status"],
        4 << 8
    );
}
