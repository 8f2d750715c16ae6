//! The SDK's runtime, through the example framework: two processes on a secured cluster.

use std::process::Command;

use serde_json::{Value, json};

use crate::common::{ComponentProcess, curl, eventually, get, text};
use crate::secured::SecuredTestCluster;

#[path = "../../../examples/frameworks/keeper.rs"]
#[expect(
    dead_code,
    reason = "`main` reads the arguments of the example's own binary"
)]
mod example;

/// The example's processes are this test binary, started with this test alone. Started without
/// their settings, it checks that a wrong address is rejected.
#[test]
fn keeper() {
    if let (Ok(master), Ok(listen)) = (
        std::env::var("KEEPER_MASTER"),
        std::env::var("KEEPER_LISTEN"),
    ) {
        example::run(&master, &listen).unwrap();
    }
    let error = example::run("ftp://master", "127.0.0.1:0").unwrap_err();
    assert!(error.to_string().contains("ftp://master"), "{error}");
}

fn start(
    cluster: &SecuredTestCluster,
    credentials: &std::path::Path,
) -> (ComponentProcess, String) {
    let address = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["runtime::keeper", "--exact", "--nocapture"])
        .env("KEEPER_MASTER", cluster.url())
        .env("KEEPER_LISTEN", address.to_string())
        .env("ALLOT_CREDENTIALS", credentials);
    let process = ComponentProcess::start_command(command);
    eventually("the process leads or stands by", || {
        let (_, health) = get(&format!("http://{address}/health"))?;
        (!health.contains("waiting")).then_some(())
    });
    (process, format!("https://{address}"))
}

fn running_tasks(cluster: &SecuredTestCluster) -> Vec<String> {
    let tasks = cluster.by_admin(&["task", "list", "-o", "json"]).json();
    let running = tasks
        .as_array()
        .unwrap()
        .iter()
        .filter(|task| task["state"] == "TASK_RUNNING");
    running
        .map(|task| task["id"].as_str().unwrap().to_owned())
        .collect()
}

#[test]
#[ignore = "needs curl"]
fn a_new_framework_is_replicated_authenticated_and_explained() {
    let mut cluster = SecuredTestCluster::start();
    let token = cluster.token(&["token", "add", "agent"]);
    cluster.start_agent(&["--join", &token, "--tasks-end-with-agent"]);
    cluster.wait_for_agent();
    let credentials = cluster.path("keeper.pem");
    let token = cluster.token(&["token", "add", "program", "keeper"]);
    cluster.by(&credentials, &["login", &token]).ok();
    let (leader, _) = start(&cluster, &credentials);
    let (_standby, url) = start(&cluster, &credentials);

    let member = cluster.add_user("member", &["run:keeper"]);
    let stranger = cluster.add_user("stranger", &["run:other"]);
    let [as_member, as_stranger] = ["member", "stranger"]
        .map(|name| format!("{name}:{}", cluster.token(&["user", "password", name])));
    let ask = |who: &str, target: &str, more: &[&str]| {
        let login = if who.is_empty() {
            &[][..]
        } else {
            &["--user", who]
        };
        curl(&[&["--cacert", text(&member), target], login, more].concat())
    };
    let put = |who: &str, name: &str, resources: &str| {
        let body = json!({ "command": "sleep 1000", "resources": resources }).to_string();
        ask(
            who,
            &format!("{url}/v1/daemons/{name}"),
            &["-XPUT", "--json", &body],
        )
    };

    // The standby forwards in the caller's name, and the leader checks and audits.
    eventually("the certificate names the host", || {
        (put("", "small", "cpus:0.1;mem:32").0 == 401).then_some(())
    });
    let (status, denied) = put(&as_stranger, "small", "cpus:0.1;mem:32");
    assert!(status == 403 && denied.contains("run:keeper"), "{denied}");
    assert_eq!(put(&as_member, "small", "cpus:many").0, 400);
    assert_eq!(put(&as_member, "small", "cpus:0.1;mem:32").0, 200);
    assert_eq!(put(&as_member, "huge", "cpus:1000;mem:32").0, 200);
    eventually("the change is in the audit log", || {
        let audit = cluster.by_admin(&["audit", "-o", "json"]).stdout;
        audit.contains("PUT /v1/daemons/huge").then_some(())
    });
    let tasks = eventually("the small daemon runs", || {
        Some(running_tasks(&cluster)).filter(|tasks| tasks.len() == 1)
    });

    // Neither the command nor the web UI knows this framework.
    for subject in ["keeper/huge", "huge"] {
        eventually("the wait is explained", || {
            let why = cluster.by(&member, &["why", subject]).ok();
            assert!(why.starts_with("daemon huge is waiting"), "{why}");
            (!why.contains("waiting for an offer")).then_some(())
        });
    }
    let why = cluster.by(&member, &["why", "framework", "keeper"]).ok();
    assert!(
        why.contains("daemon huge is waiting") && !why.contains("daemon small"),
        "{why}"
    );
    assert_eq!(cluster.by(&member, &["why", "keeper/none"]).code, 3);
    assert!(
        cluster
            .by(&stranger, &["why", "keeper/huge"])
            .stderr
            .contains("view:keeper")
    );
    let attention = cluster.url().replace("http:", "https:") + "/ui/api/attention";
    let is_listed = |who: &str| {
        let listed: Value = serde_json::from_str(&ask(who, &attention, &[]).1).unwrap();
        let mut rows = listed["rows"].as_array().unwrap().iter();
        rows.any(|row| row["kind"] == "daemon" && row["name"] == "huge")
    };
    eventually("the web UI lists it", || {
        is_listed(&as_member).then_some(())
    });
    assert!(!is_listed(&as_stranger));

    // The standby takes over the state and the task.
    leader.kill_9();
    eventually("the standby leads", || {
        let metrics = ask(&as_member, &format!("{url}/metrics"), &[]).1;
        metrics.contains("\nkeeper_leading 1\n").then_some(())
    });
    let why = cluster.by(&member, &["why", "keeper/small"]).ok();
    assert!(why.starts_with("daemon small is running"), "{why}");
    assert_eq!(running_tasks(&cluster), tasks);
    assert_eq!(
        ask(
            &as_member,
            &format!("{url}/v1/daemons/small"),
            &["-XDELETE"]
        )
        .0,
        200
    );
    eventually("its task is killed", || {
        running_tasks(&cluster).is_empty().then_some(())
    });
}

#[test]
fn a_queue_that_was_removed_while_it_was_stopped_subscribes_again_and_reruns_its_job() {
    let mut cluster = crate::batch::BatchTestCluster::start();
    let marker = cluster.directory.path().join("ran");
    let script = format!("test -e {0} && exit; touch {0}; sleep 1000", text(&marker));
    cluster.job(&["run", "--", "/bin/sh", "-c", &script]).ok();
    eventually("the job runs", || marker.exists().then_some(()));
    assert_eq!(cluster.queue.take().unwrap().terminate(), 0);
    let remove = ["--master", &cluster.master, "framework", "rm", "batch"];
    crate::common::allot(&remove).ok();
    let (queue, url) = cluster.another_queue();
    (cluster.queue, cluster.batch) = (Some(queue), url);
    cluster.job(&["wait", "1"]).ok();
}
