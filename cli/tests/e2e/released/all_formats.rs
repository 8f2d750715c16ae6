//! Every format that release `d03e755d` stores, in a secured cluster after a power failure.
//! `cli/tests/fixtures/record-all-formats.sh` wrote it with that release's binary.

use std::fs;
use std::process::Command;

use allotment_security::Invitation;
use allotment_security::sigv4::{self, AccessKey};
use allotment_types::Timestamp;
use serde_json::{Value, json};

use super::RECORDED_AT;
use super::recorded::{ADMIN, Recorded, columns, isolate_mounts};
use crate::common::{
    ComponentProcess, command, curl, eventually, finish, free_port, require_root, text,
};

const RELEASE: &str = "d03e755d";

/// Waits until exactly `n` running tasks have this text in their ids.
#[track_caller]
fn wait_for_tasks(cluster: &Recorded, n: usize, part: &str) {
    eventually(&format!("{n} tasks like {part} run"), || {
        let tasks = cluster.ask(&["task", "list"]);
        let matches = |task: &&Value| {
            task["state"] == "TASK_RUNNING" && task["id"].as_str().unwrap().contains(part)
        };
        (tasks.as_array()?.iter().filter(matches).count() == n).then_some(())
    });
}

#[test]
fn the_registry_of_d03e755d_is_whole() {
    let cluster = Recorded::start(RELEASE, &[]);
    let role = cluster.ask(&["role", "show", "eng"]);
    assert_eq!([&role["weight"], &role["limits"][0]["value"]], [2.0, 3.0]);
    let team = cluster.row("team", "name", "eng");
    assert_eq!(team["members"], json!(["alice"]));
    let secret = cluster.by(ADMIN, &["secret", "get", "/kept/password"]);
    assert_eq!(secret.ok(), "hunter2");

    let alice = cluster.by("alice.pem", &["whoami"]).ok();
    assert!(alice.contains("run:eng"), "{alice}");
    let removed = cluster.by("removed.pem", &["node", "list"]);
    assert!(
        removed.code != 0 && removed.stderr.contains("removed"),
        "{removed:?}"
    );
    let mut token: Invitation = cluster.read("invited.token").parse().unwrap();
    token.masters = vec![cluster.master.clone()];
    let login = ["login", &token.to_string()];
    cluster.by("invited.pem", &login).ok();

    let audit = cluster.by(ADMIN, &["audit"]).ok();
    assert!(audit.contains("PUT /v1/daemons/huge"), "{audit}");
    let usage = cluster.ask(&["usage", "--framework=services", "--by=framework"]);
    let row = &usage["rows"][0];
    let hours = row["allocated_core_hours"].as_f64();
    assert!(row["tasks_started"] == 2 && hours > Some(0.0), "{usage}");
}

#[test]
fn the_agent_apps_and_routes_of_d03e755d_are_recovered() {
    let mut cluster = Recorded::with_agent(RELEASE);
    cluster.framework("services", &[]);

    // A second attempt runs only if it gets the secret.
    wait_for_tasks(&cluster, 2, "_app.2");
    let nodes = cluster.ask(&["node", "list"]);
    assert_eq!(columns(&nodes, &["state"]), json!([["registered"]]));
    assert!(nodes.to_string().contains("analysts"), "{nodes}");
    let versions = cluster.ask(&["app", "versions", "/kept/web"]);
    assert_eq!(versions.as_array().unwrap().len(), 2, "{versions}");

    let ingress = cluster.ask(&["ingress"]);
    let settings = &ingress["settings"];
    assert_eq!(settings["http_port"], 8000);
    assert_eq!(settings["groups"][0]["attributes"], json!(["edge:true"]));
    assert_eq!(settings["domain_teams"], json!({"eng.example": "eng"}));
    assert_eq!(
        columns(&ingress["routes"], &["host", "key"]),
        json!([["shop.example", "/kept/web"]])
    );

    cluster.by(ADMIN, &["app", "rm", "/kept/web"]).ok();
    eventually("the route is withdrawn", || {
        (cluster.ask(&["ingress"])["routes"] == json!([])).then_some(())
    });
}

#[test]
fn the_stack_and_pool_of_d03e755d_roll_back() {
    let mut cluster = Recorded::start(RELEASE, &[]);
    cluster.replicas("pools", &[]);
    let machines_max = || cluster.row("pool", "name", "workers")["spec"]["max"].clone();
    assert_eq!(machines_max(), 2);
    let stack = cluster.ask(&["stack", "show", "site"]);
    assert_eq!(
        [&stack["revision"], &stack["drift"]],
        [&json!(2), &json!([])]
    );

    cluster.by(ADMIN, &["stack", "rollback", "site"]).ok();
    assert_eq!(machines_max(), 1);
}

#[test]
fn the_queue_of_d03e755d_continues_on_its_replicas() {
    let mut cluster = Recorded::with_agent(RELEASE);
    cluster.replicas("batch", &[]);
    let history = |job: &str| cluster.ask(&["job", "history", job]);

    wait_for_tasks(&cluster, 1, "1.0.2-");
    assert_eq!(history("2")[0]["exit_code"], 3);
    cluster.wait_for_text(&["why", "4.0"], "gpus:0.25");
    cluster.wait_for_text(&["why", "8.0"], "its output is kept for machine away");

    // The schedule makes up for the run that it has missed.
    cluster.wait_for_text(&["job", "logs", "9"], "on schedule");
    let schedule = cluster.ask(&["job", "schedule", "show", "daily"]);
    assert_eq!(schedule["time_zone"], "Europe/Berlin");
    assert_eq!(columns(&schedule["runs"], &["cluster"]), json!([[9], [7]]));

    // The spooled script and the Slurm script are held, and the array waits for the first.
    let array = cluster.ask(&["job", "list", "5"]);
    assert_eq!(
        columns(&array, &["proc", "starts"]),
        json!([[4, 0], [5, 0]])
    );
    cluster.by(ADMIN, &["job", "release", "3", "6"]).ok();
    for (job, code) in [("3.0", 7), ("5.4", 4), ("5.5", 5), ("6.0", 6)] {
        eventually(&format!("job {job} exits with {code}"), || {
            (history(job)[0]["exit_code"] == code).then_some(())
        });
    }
}

#[test]
#[ignore = "needs root"]
fn the_kept_output_of_d03e755d_is_delivered() {
    isolate_mounts();
    let mut cluster = Recorded::start(RELEASE, &[]);
    // The job has its directory there.
    finish(Command::new("mount").args(["-t", "tmpfs", "away", "/var/spool"])).ok();
    cluster.replicas("batch", &[]);

    // No agent runs, so the output can only come from the spool.
    let machine = cluster.row("replica", "state", "leader")["machine"].clone();
    let relocate = ["job", "relocate", "8", "--to", machine.as_str().unwrap()];
    cluster.by(ADMIN, &relocate).ok();
    eventually("the output arrives", || {
        (fs::read_to_string("/var/spool/kept.out").ok()? == "kept output\n").then_some(())
    });
}

#[test]
#[ignore = "needs root and python3"]
fn the_functions_of_d03e755d_handle_their_stored_events() {
    let mut cluster = Recorded::with_clock_in_tasks(RELEASE);
    cluster.replicas("functions", &["--http-ports=none"]);

    let kept = cluster.by(ADMIN, &["function", "show", "kept"]).ok();
    assert!(kept.contains("rate(30 days)"), "{kept}");
    let failed = cluster.ask(&["function", "failed", "failed"]);
    assert_eq!(failed[0]["payload"], r#""the failed event""#);
    let retry = ["function", "failed", "failed", "--retry"];
    cluster.by(ADMIN, &retry).ok();
    for (name, event) in [("kept", "waiting"), ("failed", "failed")] {
        let line = format!("recorded code handled the {event} event");
        cluster.wait_for_text(&["function", "logs", name], &line);
    }
}

#[test]
#[ignore = "needs curl"]
fn the_passwords_and_access_keys_of_d03e755d_are_valid() {
    let mut cluster = Recorded::start(RELEASE, &[]);
    let leader = cluster.replicas("functions", &["--http-ports=none"]);
    let url = leader.replace("http:", "https:") + "/2015-03-31/functions";
    // By curl's clock the server's certificate has expired.
    let list = |flags: &[&str]| curl(&[&["--insecure", &url], flags].concat());

    let alice = format!("alice:{}", cluster.read("alice.password"));
    assert_eq!(list(&["--user", &alice]).0, 200);

    let stored: Value = serde_json::from_str(&cluster.read("alice.key")).unwrap();
    let list_signed = |secret: &str| {
        let key = AccessKey {
            id: stored["id"].as_str().unwrap().to_owned(),
            secret: secret.to_owned(),
            session_token: None,
        };
        let (mut head, ()) = http::Request::get(&url).body(()).unwrap().into_parts();
        let now = Timestamp::from_millis((RECORDED_AT.cast_unsigned() + 3600) * 1000);
        sigv4::sign(&mut head, b"", &key, "us-east-1", "lambda", now);
        let headers = head.headers.iter();
        let flags = headers.map(|(name, value)| format!("-H{name}: {}", value.to_str().unwrap()));
        let flags: Vec<String> = flags.collect();
        list(&Vec::from_iter(flags.iter().map(String::as_str)))
    };
    let (status, body) = list_signed(stored["secret"].as_str().unwrap());
    assert!(status == 200 && body.contains("kept"), "{status} {body}");
    assert_eq!(list_signed("wrong").0, 403);
}

#[test]
fn the_keyed_tasks_of_d03e755d_continue() {
    let cluster = Recorded::with_agent(RELEASE);
    // `runtime::keeper` runs the example framework.
    let mut keeper = Command::new(std::env::current_exe().unwrap());
    keeper
        .args(["runtime::keeper", "--exact", "--nocapture"])
        .env("KEEPER_MASTER", &cluster.master)
        .env("KEEPER_LISTEN", format!("127.0.0.1:{}", free_port()))
        .env("ALLOT_CREDENTIALS", cluster.path("keeper.pem"))
        .env("LD_PRELOAD", cluster.path("clock.so"));
    let _keeper = ComponentProcess::start_command(keeper);

    // The recorded attempt was the first.
    wait_for_tasks(&cluster, 1, "small.2-");
    cluster.wait_for_text(&["why", "keeper/huge"], "cpus:1000");
}

#[test]
fn the_backups_of_d03e755d_verify() {
    let files = Recorded::unpack(RELEASE, &[]);
    for file in [
        &["plain.backup"][..],
        &["encrypted.backup", "--passphrase-file=passphrase"],
    ] {
        let mut verify = files.command(&["backup", "--verify", "--output=json"]);
        let parts = columns(&finish(verify.args(file)).json()["parts"], &["path"]);
        for part in ["batch", "functions", "pools", "registry.backup", "secret"] {
            assert!(
                parts.as_array().unwrap().contains(&json!([part])),
                "{parts}"
            );
        }
    }
}

#[test]
#[ignore = "needs root"]
fn the_backup_of_d03e755d_restores() {
    // The recorded tasks belong to root.
    require_root();
    let cluster = Recorded::unpack(RELEASE, &[]);
    let mut local = ComponentProcess::start_command(cluster.command(&[
        "local",
        "--port=0",
        "--agents=1",
        "--resources=cpus:4;mem:2048;disk:4096;ports:[31000-31009]",
        "--restore=encrypted.backup",
        "--passphrase-file=passphrase",
        "--data=restored",
    ]));
    let master = local.ready("master");
    local.ready("functions");
    let by = |credentials, args: &[&str]| {
        cluster.by(credentials, &[args, &["--master", &master]].concat())
    };
    let shows = |args: &[&str], text: &str| {
        eventually(&format!("allot {args:?} prints {text:?}"), || {
            let printed = by("restored/master/admin.pem", args).stdout;
            printed.contains(text).then_some(())
        });
    };

    assert!(by("alice.pem", &["whoami"]).ok().contains("run:eng"));
    shows(&["secret", "get", "/kept/password"], "hunter2");
    shows(&["store", "list", "keeper"], "tasks/definition/small");
    shows(&["pool", "list"], "workers");
    shows(&["function", "failed", "failed"], "the failed event");
    shows(&["job", "schedule", "list"], "daily");
    shows(
        &["app", "show", "/kept/web", "-o=json"],
        r#""tasksRunning": 2"#,
    );
    by("restored/master/admin.pem", &["job", "release", "3"]).ok();
    shows(&["job", "history", "3", "-o=json"], r#""exit_code": 7"#);
    assert_eq!(local.terminate(), 0);
}

#[test]
fn the_map_of_d03e755d_resumes() {
    let files = Recorded::unpack(RELEASE, &[]);
    let mut local = ComponentProcess::start(&[
        "local",
        "--port=0",
        "--agents=1",
        "--resources=cpus:4;mem:2048;disk:4096",
        "--data",
        text(&files.path("new")),
    ]);
    let master = local.ready("master");
    local.ready("functions");

    let mut map = command(&["map", "--master", &master, "--cpus=0.1", "--mem=64"]);
    map.args(["--joblog=map.log", "--replay"])
        .arg("test {}$(uname -n) != 2recorded && echo item {} on $(uname -n)")
        .args([":::", "1", "2", "3"]);
    let printed = finish(map.current_dir(files.path(""))).ok();

    // Only the item that had failed runs here.
    let here = nix::unistd::gethostname().unwrap();
    let expected = format!(
        "item 1 on recorded\nitem 2 on {}\nitem 3 on recorded\n",
        here.display()
    );
    assert_eq!(printed, expected);
    assert_eq!(local.terminate(), 0);
}
