//! Mesos' operator API and older endpoints on a real agent.

mod statistics;

use allotment_proto::agent::Response;
use allotment_proto::agent::call::Type;
use allotment_proto::{json as codec, mesos};
use http::StatusCode;
use http_body_util::BodyExt as _;
use serde_json::{Value, json};

use crate::support::agent_api::{
    AgentApiCodec, fetch, get, line, of, post, read, read_until, send,
};
use crate::support::executor::{custom, hosted};
use crate::support::{AGENT, AgentTestCluster, FRAMEWORK, TestIsolation, shell};

/// The values at `pointer` in the elements of an array, sorted and joined by spaces.
fn each(list: &Value, pointer: &str) -> String {
    let items = list.as_array().into_iter().flatten();
    let mut values: Vec<_> = items
        .filter_map(|item| item.pointer(pointer)?.as_str())
        .collect();
    values.sort_unstable();
    values.join(" ")
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_return_the_same_in_json_and_protobuf() {
    let mut c = AgentTestCluster::start(TestIsolation::Plain).await;
    c.master.acknowledges = false;
    c.master.launch(vec![shell("t", "sleep 1000")]).await;
    c.master.running("t").await;
    for kind in [
        Type::GetHealth,
        Type::GetFlags,
        Type::GetVersion,
        Type::GetState,
        Type::GetFrameworks,
        Type::GetExecutors,
        Type::GetTasks,
        Type::GetAgent,
        Type::GetOperations,
        Type::GetResourceProviders,
    ] {
        let body = async |codec| {
            let response = send(c.agent.url(), codec, &of(kind)).await;
            assert_eq!(response.status(), StatusCode::OK, "{kind:?}");
            response.into_body().collect().await.unwrap().to_bytes()
        };
        let binary: Response =
            codec::decode_protobuf(&body(AgentApiCodec::Protobuf).await).unwrap();
        assert_eq!(binary.r#type().as_str_name(), kind.as_str_name());
        assert_eq!(
            body(AgentApiCodec::Json).await,
            codec::encode(&binary),
            "{kind:?}"
        );
    }
    let agent = read(c.agent.url(), json!({"type": "GET_AGENT"})).await;
    assert_eq!(agent["agent_info"]["id"]["value"], AGENT);
    assert_eq!(each(&agent["agent_info"]["resources"], "/role"), "* * * *");
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_spelling_of_a_path_is_served_and_bad_requests_are_explained() {
    let c = AgentTestCluster::start(TestIsolation::Plain).await;
    let url = c.agent.url();
    for path in [
        "/api/v1/",
        "/api/v1/operator",
        "/slave(1)/api/v1",
        "/slave%281%29/api/v1",
    ] {
        let (_, body) = fetch(url, "POST", path, r#"{"type": "GET_HEALTH"}"#).await;
        assert_eq!(
            body, r#"{"type":"GET_HEALTH","get_health":{"healthy":true}}"#,
            "{path}"
        );
    }
    for path in [
        "/flags",
        "/slave(1)/flags.json",
        "/slave%281%29/state.json/",
    ] {
        let flags = &get(url, path).await["flags"];
        assert_eq!(flags["work_dir"], c.work_dir().to_str().unwrap(), "{path}");
        assert_eq!(flags["executor_registration_timeout"], "60secs", "{path}");
    }
    assert_eq!(get(url, "/version").await["version"], "1.11.0");
    assert_eq!(get(url, "/slave(1)/health").await["healthy"], true);
    let invalid_image = r#"{"type": "PRUNE_IMAGES",
        "prune_images": {"excluded_images": {"type": "DOCKER", "docker": {"name": "A B"}}}}"#;
    for (method, path, body, status, words) in [
        ("GET", "/api/v1", "", 405, ""),
        (
            "POST",
            "/api/v1",
            r#"{"type": "READ_FILE"}"#,
            400,
            "`read_file`",
        ),
        (
            "POST",
            "/api/v1",
            r#"{"type": "SET_LOGGING_LEVEL"}"#,
            400,
            "`set_logging_level`",
        ),
        (
            "POST",
            "/api/v1",
            r#"{"type": "ADD_RESOURCE_PROVIDER_CONFIG"}"#,
            501,
            "CSI",
        ),
        ("POST", "/api/v1", r#"{"type": "GET_ROLES"}"#, 501, "`type`"),
        (
            "POST",
            "/api/v1",
            invalid_image,
            400,
            "excluded_images[0].docker.name",
        ),
        ("GET", "/state?jsonp=f", "", 400, "jsonp"),
        ("GET", "/containers?show_nested=1", "", 400, "show_nested"),
        ("GET", "/logging/toggle?level=1", "", 400, "duration"),
        ("GET", "/master/state", "", 404, "/state"),
    ] {
        let (found, text) = fetch(url, method, path, body).await;
        assert_eq!(found.as_u16(), status, "{path} {body}: {text}");
        assert!(text.contains(words), "{path} {body}: {text}");
    }
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_raised_logging_level_falls_back_after_its_duration() {
    let c = AgentTestCluster::start(TestIsolation::Plain).await;
    let (url, level) = (c.agent.url(), json!({"type": "GET_LOGGING_LEVEL"}));
    let set = json!({"level": 2, "duration": {"nanoseconds": 3_600_000_000_000_u64}});
    let set = json!({"type": "SET_LOGGING_LEVEL", "set_logging_level": set});
    assert_eq!(post(url, &set).await, (StatusCode::OK, String::new()));
    assert_eq!(read(url, level.clone()).await["level"], 2);
    assert_eq!(get(url, "/logging/toggle").await, 2);
    get(url, "/logging/toggle?level=1&duration=10ms").await;
    read_until(url, level, |found| found["level"] == 0).await;
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tasks_and_executors_are_listed_by_stage_without_secrets() {
    let mut c = AgentTestCluster::start(TestIsolation::Plain).await;
    let url = &c.agent.url().to_owned();
    let secret = json!({"variables": [{"name": "PASSWORD", "value": "hunter2"}]}).to_string();
    let secret: mesos::Environment = codec::decode(secret.as_bytes()).unwrap();
    let command = mesos::CommandInfo {
        environment: Some(secret),
        ..line("sleep 1000")
    };
    let silent = mesos::ExecutorInfo {
        command: Some(command.clone()),
        ..custom("silent", "cpus:0.5;mem:32")
    };
    let queued = hosted("queued", "cpus:1", &silent);
    let runs = crate::support::task("runs", command);
    let tasks = vec![
        queued,
        runs,
        shell("done", "true hunter2"),
        shell("rejected", ""),
    ];
    c.master.launch(tasks).await;
    c.master.running("runs").await;
    c.master.end("done").await;
    c.master.end("rejected").await;
    c.master.launch(vec![shell("ended", "false")]).await;
    c.master.running("ended").await;
    c.master.acknowledges = false;
    let last = c.master.end("ended").await;

    let get_state = json!({"type": "GET_STATE"});
    let state = read(url, get_state.clone()).await;
    let tasks = &state["get_tasks"];
    let stages = ["queued", "launched", "terminated", "completed"];
    let ids = stages.map(|stage| each(&tasks[format!("{stage}_tasks")], "/task_id/value"));
    assert_eq!(ids, ["queued", "runs", "ended", "done"]);
    assert_eq!(tasks["queued_tasks"][0]["executor_id"]["value"], "silent");
    let done = &tasks["completed_tasks"][0];
    assert_eq!(
        each(&done["statuses"], "/state"),
        "TASK_FINISHED TASK_RUNNING"
    );
    assert_eq!(each(&done["resources"], "/allocation_info/role"), "web web");
    assert_eq!(done["executor_id"], Value::Null);
    let executors = ["executors", "completed_executors"];
    let ids = executors.map(|list| {
        each(
            &state["get_executors"][list],
            "/executor_info/executor_id/value",
        )
    });
    assert_eq!(ids, ["ended runs silent", "done"]);

    let old = get(url, "/state").await;
    assert_eq!(
        (&old["id"], &old["resources"]["cpus"]),
        (&json!(AGENT), &json!(64.0))
    );
    assert_eq!(old["pid"], url.replace("http://", "slave(1)@"));
    assert_eq!(old["unreserved_resources_allocated"]["cpus"], 1.6);
    let executors = old["frameworks"][0]["executors"].as_array().unwrap();
    let executor = |id: &str| executors.iter().find(|e| e["id"] == id).unwrap();
    assert_eq!(executor("runs")["name"], "Command Executor (Task: runs)");
    assert_eq!(each(&executor("runs")["tasks"], "/state"), "TASK_RUNNING");
    assert_eq!(
        each(&executor("ended")["completed_tasks"], "/state"),
        "TASK_FAILED"
    );
    assert_eq!(each(&executor("silent")["queued_tasks"], "/id"), "queued");
    assert_eq!(executor("silent")["resources"]["cpus"], 1.5);
    assert!(!format!("{state}{old}").contains("hunter2"));

    let metrics = get(url, "/metrics/snapshot").await;
    for (name, value) in [
        ("registered", 1.0),
        ("frameworks_active", 1.0),
        ("tasks_staging", 1.0),
        ("tasks_running", 1.0),
        ("tasks_finished", 1.0),
        ("tasks_failed", 1.0),
        ("executors_registering", 1.0),
        ("executors_running", 1.0),
        ("executors_terminated", 2.0),
        ("valid_status_updates", 6.0),
        ("cpus_used", 1.6),
        ("cpus_percent", 0.025),
        ("gpus_revocable_total", 0.0),
    ] {
        assert_eq!(metrics[format!("slave/{name}")], value, "{name}");
    }
    let listed = read(url, json!({"type": "GET_METRICS"})).await;
    assert!(each(&listed["metrics"], "/name").contains("system/load_1min"));

    c.master.acknowledge(&last).await;
    let shutdown = allotment_proto::internal::allot::ShutdownFramework {
        framework_id: crate::support::framework_id(),
    };
    let shutdown =
        allotment_proto::internal::allot::master_message::Message::ShutdownFramework(shutdown);
    c.master.send(shutdown).await;
    let is_completed = |state: &Value| {
        let completed = &state["get_frameworks"]["completed_frameworks"];
        each(completed, "/framework_info/id/value") == FRAMEWORK
    };
    let state = read_until(url, get_state, is_completed).await;
    let completed = &state["get_executors"]["completed_executors"];
    assert_eq!(
        each(completed, "/executor_info/executor_id/value"),
        "done ended runs silent"
    );
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_executors_directory_leads_to_its_files() {
    let mut c = AgentTestCluster::start(TestIsolation::Plain).await;
    let url = &c.agent.url().to_owned();
    let line = r"printf 'ab\377d'; ln -s /etc/hostname out";
    c.master.launch(vec![shell("t", line)]).await;
    c.master.end("t").await;
    let is_completed = |tasks: &Value| tasks["completed_tasks"].is_array();
    read_until(url, json!({"type": "GET_TASKS"}), is_completed).await;
    let state = get(url, "/state").await;
    let executor = &state["completed_frameworks"][0]["completed_executors"][0];
    let directory = executor["directory"].as_str().unwrap();
    let expected = format!("{directory}/out {directory}/stderr {directory}/stdout");
    let browsed = get(url, &format!("/files/browse?path={directory}")).await;
    assert_eq!(each(&browsed, "/path"), expected);
    let piece = get(
        url,
        &format!("/files/read?path={directory}/stdout&offset=0&length=2"),
    )
    .await;
    assert_eq!(piece, json!({"data": "ab", "offset": 0}));

    let listed = read(
        url,
        json!({"type": "LIST_FILES", "list_files": {"path": directory}}),
    )
    .await;
    assert_eq!(each(&listed["file_infos"], "/path"), expected);
    assert_eq!(listed["file_infos"][2]["size"], 4);
    let call = |name: &str, offset: u64| {
        let asked = json!({"path": format!("{directory}/{name}"), "offset": offset, "length": 2});
        json!({"type": "READ_FILE", "read_file": asked})
    };
    assert_eq!(
        read(url, call("stdout", 1)).await,
        json!({"size": 4, "data": "Yv8="})
    );
    assert_eq!(
        read(url, call("stdout", u64::MAX)).await,
        json!({"size": 4, "data": ""})
    );
    for (name, status) in [
        ("none", 404),
        ("out", 400),
        ("../latest/stdout", 400),
        ("", 400),
    ] {
        assert_eq!(post(url, &call(name, 0)).await.0.as_u16(), status, "{name}");
    }
    c.agent.stop().await;
}

#[test]
fn only_the_latest_completed_tasks_are_kept() {
    let mut a = crate::support::story::AgentCoreFixture::registered();
    for i in 0..1010 {
        let container = a.runs(&format!("t{i}"));
        a.exits(&container, 0);
        a.acknowledged_update(&format!("t{i}"), mesos::TaskState::TaskFinished);
    }
    let tasks = a.core.listing().tasks;
    assert_eq!((tasks.len(), tasks[0].id.as_str()), (1000, "t10"));
}
