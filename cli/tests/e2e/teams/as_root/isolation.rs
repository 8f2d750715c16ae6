//! Isolation between teams: ordinary features must not let one team interfere with another.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use super::super::{OTHER, OWNER, TeamsTestCluster};
use crate::common::{ComponentProcess, FinishedCommand, curl, eventually, finish, text};

#[track_caller]
fn rejected(ended: &FinishedCommand, reason: &str) {
    assert!(
        ended.code != 0 && ended.stderr.contains(reason),
        "{ended:?}"
    );
    for wide in ["run:*", " as:root`", " as:allot`", " run`"] {
        assert!(!ended.stderr.contains(wide), "{ended:?}");
    }
}

/// The output of a task, once it has printed `done`.
#[track_caller]
fn output(site: &TeamsTestCluster, user: &str, task: &Value) -> String {
    eventually("the task has printed everything", || {
        let log = site
            .by(user, &["task", "logs", task["id"].as_str().unwrap()])
            .ok();
        log.contains("done").then_some(log)
    })
}

fn app_with_secret(id: &str, source: &str) -> Value {
    json!({
        "id": id,
        "cmd": "echo $KEY $(id -un) done; sleep 1000",
        "env": {"KEY": {"secret": "key"}},
        "secrets": {"key": {"source": source}},
    })
}

#[test]
#[ignore = "needs root and curl"]
fn a_teams_app_keeps_its_persistent_volume() {
    let site = TeamsTestCluster::start();
    let volume = json!({"containerPath": "data", "mode": "RW", "persistent": {"size": 1}});
    let app = json!({
        "id": "/alpha/db",
        "cmd": "id -un >> data/starts; cat data/starts; echo done; sleep 1000",
        "container": {"type": "MESOS", "volumes": [volume]},
    });
    site.add_app(OWNER, app).ok();
    let first = site.running(OWNER, "alpha_db");
    assert_eq!(output(&site, OWNER, &first), "allot-team-alpha\ndone\n");
    site.by(OWNER, &["app", "restart", "/alpha/db", "--wait"])
        .ok();
    let second = output(&site, OWNER, &site.running(OWNER, "alpha_db"));
    assert_eq!(second, "allot-team-alpha\nallot-team-alpha\ndone\n");
}

#[test]
#[ignore = "needs root and curl"]
fn secrets_are_encrypted_and_belong_to_their_team() {
    let site = TeamsTestCluster::start();
    site.set_secret(OWNER, "/alpha/key", "stored-value\n").ok();
    assert_eq!(
        site.by(OWNER, &["secret", "get", "alpha/key"]).ok(),
        "stored-value\n"
    );
    rejected(&site.set_secret(OTHER, "/alpha/key", "x"), "run:/alpha/key");
    rejected(
        &site.set_secret(OTHER, "/beta/../alpha/key", "x"),
        "not a valid secret path",
    );
    rejected(
        &site.set_secret(OTHER, "/beta/big", &"x".repeat(65_537)),
        "65536 bytes",
    );
    assert!(!site.by(OTHER, &["secret", "list"]).ok().contains("alpha"));
    for (name, source, value) in [
        ("stored", "/alpha/key", "stored-value"),
        ("file", "alpha/file", "from-the-directory"),
    ] {
        let theft = site.add_app(OTHER, app_with_secret("/beta/thief", source));
        rejected(&theft, "cannot be used");
        site.add_app(OWNER, app_with_secret(&format!("/alpha/{name}"), source))
            .ok();
        let task = site.running(OWNER, &format!("alpha_{name}"));
        assert_eq!(
            output(&site, OWNER, &task),
            format!("{value} allot-team-alpha done\n")
        );
    }
    let pod = json!({
        "id": "/beta/pod",
        "secrets": {"key": {"source": "/alpha/key"}},
        "containers": [{
            "name": "one",
            "resources": {"cpus": 0.1, "mem": 32},
            "exec": {"command": {"shell": "env"}},
            "environment": {"KEY": {"secret": "key"}},
        }],
    });
    assert_eq!(site.request(OTHER, "POST", "/v2/pods", &pod).0, 403);

    let backup = site.cluster.path("backup");
    site.cluster
        .by_admin(&["master", "backup", text(&backup)])
        .ok();
    let log = fs::read_dir(site.cluster.path("master-0/raft")).unwrap();
    let files: Vec<_> = log
        .map(|file| file.unwrap().path())
        .chain([backup])
        .collect();
    assert!(files.len() > 1);
    for file in files {
        let bytes = fs::read(&file).unwrap();
        assert!(
            !String::from_utf8_lossy(&bytes).contains("stored-value"),
            "{file:?}"
        );
        assert_eq!(
            fs::metadata(&file).unwrap().permissions().mode() & 0o077,
            0,
            "{file:?}"
        );
    }
    site.by(OWNER, &["secret", "rm", "/alpha/key"]).ok();
    rejected(
        &site.by(OWNER, &["secret", "get", "/alpha/key"]),
        "alpha/key not found",
    );
}

#[test]
#[ignore = "needs root and curl"]
fn apps_keep_to_their_teams_user_and_role() {
    let site = TeamsTestCluster::start();
    let sleeper = |id: &str| json!({"id": id, "cmd": "pwd -P; echo done; sleep 1000"});
    site.add_app(OWNER, sleeper("/alpha/web")).ok();
    let task = site.running(OWNER, "alpha_web");
    let id = task["id"].as_str().unwrap();
    let sandbox = output(&site, OWNER, &task)
        .lines()
        .next()
        .unwrap()
        .to_owned();
    let exec = |user, id| site.by(user, &["task", "exec", id, "--", "id", "-un"]);
    assert_eq!(exec(OWNER, id).ok(), "allot-team-alpha\n");
    assert_ne!(exec(OTHER, id).code, 0);

    // Deleting the group that enforces the role does not lift the quota.
    assert_eq!(
        site.request(OTHER, "DELETE", "/v2/groups/beta?force=true", &json!({}))
            .0,
        200
    );
    let spy = format!("cat {sandbox}/stdout 2>&1; id -un; echo done; sleep 1000");
    site.add_app(OTHER, json!({"id": "/beta/spy", "cmd": spy}))
        .ok();
    let spy = site.running(OTHER, "beta_spy");
    assert_eq!(spy["role"], "beta");
    let seen = output(&site, OTHER, &spy);
    assert!(
        seen.ends_with("allot-team-beta\ndone\n") && seen.starts_with("cat: "),
        "{seen}"
    );

    // An administrator's app runs as root. Members may read and scale it, but not enter or change it.
    let file = site.cluster.path("root.json");
    let mut app = sleeper("/alpha/root");
    (app["user"], app["cpus"]) = (json!("root"), json!(0.1));
    fs::write(&file, app.to_string()).unwrap();
    site.cluster
        .by_admin(&["app", "add", text(&file), "--wait"])
        .ok();
    let privileged = site.running(OWNER, "alpha_root");
    output(&site, OWNER, &privileged);
    rejected(&exec(OWNER, privileged["id"].as_str().unwrap()), "as:root");
    let update = |body| {
        site.request(OWNER, "PUT", "/v2/apps/alpha/root?force=true", &body)
            .0
    };
    assert_eq!(update(json!({"cmd": "cat /etc/shadow"})), 403);
    assert_eq!(update(json!({"instances": 0})), 200);
    app["id"] = json!("/alpha/second");
    rejected(&site.add_app(OWNER, app), "as:root");

    // A path alone is enough for an app's tasks, whatever their role.
    let third = site.cluster.add_user("user3", &["run:/gamma"]);
    let mut app = sleeper("/gamma/web");
    app["cpus"] = json!(0.1);
    fs::write(&file, app.to_string()).unwrap();
    site.cluster
        .by(&third, &["app", "add", text(&file), "--wait"])
        .ok();
    let tasks = site
        .cluster
        .by(&third, &["task", "list", "-o", "json"])
        .json();
    assert_eq!(tasks.as_array().unwrap().len(), 1);
    let id = tasks[0]["id"].as_str().unwrap();
    site.cluster.by(&third, &["task", "logs", id]).ok();
    let user = site
        .cluster
        .by(&third, &["task", "exec", id, "--", "id", "-un"]);
    assert_eq!(user.ok(), "allot-team-gamma\n");
}

#[test]
#[ignore = "needs root and curl"]
fn root_in_an_image_is_not_root_on_the_host() {
    let (site, image) = (TeamsTestCluster::start(), crate::images::served());
    let private = site.cluster.path("root-only");
    fs::write(&private, "for root").unwrap();
    fs::set_permissions(&private, fs::Permissions::from_mode(0o600)).unwrap();
    let run = [
        "run",
        "--mem=64",
        "--network=host",
        "--image",
        &image,
        "--",
        "id",
        "-u",
    ];
    assert_eq!(site.by(OWNER, &run).ok(), "entry: id -u\n0\n");
    let app = |id: &str, fetch: Value| {
        json!({
            "id": id, "user": "0", "fetch": fetch,
            "args": ["sh", "-c", "id -u; echo done; sleep 1000"],
            "container": {"type": "MESOS", "docker": {"image": image}},
        })
    };
    site.add_app(OWNER, app("/alpha/plain", json!([]))).ok();
    let task = site.running(OWNER, "alpha_plain");
    assert!(output(&site, OWNER, &task).ends_with("\n0\ndone\n"));
    site.add_app(OWNER, app("/alpha/thief", json!([{"uri": text(&private)}])))
        .ok();
    eventually("the fetch is denied", || {
        let (_, app) = site.request(
            OWNER,
            "GET",
            "/v2/apps/alpha/thief?embed=app.lastTaskFailure",
            &json!({}),
        );
        app.to_lowercase()
            .contains("permission denied")
            .then_some(())
    });
}

#[test]
#[ignore = "needs root and curl"]
fn jobs_and_runs_are_their_owners_and_count_for_the_team() {
    let site = TeamsTestCluster::start();
    let script = "id -un; echo done; sleep 1000";
    site.by(OWNER, &["job", "run", "--", "/bin/sh", "-c", script])
        .ok();
    let task = site.running(OWNER, "1.0");
    assert_eq!(task["role"], "alpha");
    assert_eq!(output(&site, OWNER, &task), "daemon\ndone\n");
    let id = task["id"].as_str().unwrap();
    let exec = ["task", "exec", id, "--", "id", "-un"];
    assert_eq!(site.by(OWNER, &exec).ok(), "daemon\n");
    rejected(&site.by(OTHER, &["job", "logs", "1.0"]), "own jobs only");
    let fails = "echo private >&2; exit 3";
    site.by(
        OWNER,
        &[
            "job",
            "run",
            "--cpus=0.1",
            "--wait",
            "--",
            "/bin/sh",
            "-c",
            fails,
        ],
    );
    for user in [OWNER, OTHER] {
        let why = site.by(user, &["why", "2"]).ok();
        assert!(why.contains("code 3"), "{why}");
        assert_eq!(why.contains("private"), user == OWNER, "{why}");
    }
    site.cluster.by_admin(&["user", "grant", OTHER, "run"]).ok();
    rejected(
        &site.by(OTHER, &["task", "logs", id]),
        "belongs to another user",
    );
    // An operator reads logs, but a command in the job would have its owner's files.
    site.cluster
        .by_admin(&["user", "grant", OTHER, "operate"])
        .ok();
    output(&site, OTHER, &task);
    rejected(&site.by(OTHER, &exec), "as:daemon");
    for right in ["run", "operate"] {
        site.cluster
            .by_admin(&["user", "revoke", OTHER, right])
            .ok();
    }

    let file = site.home(OTHER).join("job.sub");
    for (group, reason) in [("alpha", "run:alpha"), ("none", "any of your teams")] {
        let job = format!("executable = /bin/true\naccounting_group = {group}\nqueue\n");
        fs::write(&file, job).unwrap();
        eventually("the revocation has arrived", || {
            (site.by(OTHER, &["task", "logs", id]).code != 0).then_some(())
        });
        rejected(&site.by(OTHER, &["job", "submit", text(&file)]), reason);
    }
    let stranger = site.cluster.add_user("user3", &["run:/batch"]);
    let submitted = site
        .cluster
        .by(&stranger, &["job", "run", "--", "/bin/true"]);
    rejected(&submitted, "no Unix account");

    let run = ["run", "--cpus=0.1", "--mem=32", "--", "id", "-un"];
    assert_eq!(site.by(OTHER, &run).ok(), "nobody\n");
    let elsewhere = [&run[..1], &["--role=alpha"], &run[1..]].concat();
    rejected(&site.by(OTHER, &elsewhere), "run:alpha");
}

#[test]
#[ignore = "needs root and curl"]
fn removing_a_user_permanently_ends_every_stream_and_is_audited() {
    let site = TeamsTestCluster::start();
    let chatter = "while :; do echo tick; sleep 0.1; done";
    site.add_app(OWNER, json!({"id": "/alpha/web", "cmd": chatter}))
        .ok();
    site.by(OWNER, &["job", "run", "--", "/bin/sh", "-c", chatter])
        .ok();
    site.running(OWNER, "1.0");
    let task = site.running(OWNER, "alpha_web");
    let id = task["id"].as_str().unwrap();
    rejected(
        &site.by(OTHER, &["app", "rm", "/alpha/web"]),
        "run:/alpha/web",
    );
    rejected(&site.by(OTHER, &["job", "rm", "1"]), "own jobs only");
    let old = site.cluster.path("old.pem");
    fs::copy(site.credentials(OWNER), &old).unwrap();
    let password = site.cluster.token(&["user", "password", OWNER]);

    let mut streams = Vec::new();
    for args in [
        &["job", "logs", "-f", "1.0"][..],
        &["task", "logs", "-f", id],
        &["task", "exec", id, "--", "sh", "-c", chatter],
        &["run", "--cpus=0.1", "--mem=32", "--", "sh", "-c", chatter],
    ] {
        streams.push(ComponentProcess::start_command(site.command(OWNER, args)));
        streams.last_mut().unwrap().line("tick");
    }
    let events = site.services.replace("http:", "https:") + "/v2/events";
    let login = format!("{OWNER}:{password}");
    for proof in [["--cert", text(&old)], ["--user", &login]] {
        let mut curl = Command::new("curl");
        curl.args(["-sN", "--cacert", text(&old), &events])
            .args(proof);
        streams.push(ComponentProcess::start_command(curl));
        streams.last_mut().unwrap().line("event_stream_attached");
    }
    site.cluster.by_admin(&["user", "rm", OWNER]).ok();
    site.add_member("alpha", OWNER);
    for stream in &mut streams {
        assert_ne!(stream.wait(), 0, "{}", stream.stderr());
    }
    for args in [["app", "list"], ["job", "list"], ["task", "list"]] {
        rejected(&site.cluster.by(&old, &args), "was removed");
        site.by(OWNER, &args).ok();
    }
    for proof in [["--cert", text(&old)], ["--user", &login]] {
        assert_eq!(
            curl(&[&["--cacert", text(&old), &events], &proof[..]].concat()).0,
            401
        );
    }

    let audit = site
        .cluster
        .by_admin(&["audit", "-n", "10000", "-o", "json"])
        .json();
    for (user, call, object, outcome) in [
        (OWNER, "POST /v2/apps", "app /alpha/web", "ok"),
        (OWNER, "Batch/SubmitJobs", "job 1", "ok"),
        (OWNER, "Containers/Exec", id, "ok"),
        (OWNER, "Scheduler/ACCEPT", "task ", "ok"),
        (OTHER, "DELETE /v2/apps", "app /alpha/web", "denied: "),
        (OTHER, "Batch/RemoveJobs", "job 1", "denied: "),
        ("admin", "Access/Change", "team alpha add daemon", "ok"),
    ] {
        let has = |record: &Value, key: &str, part| record[key].as_str().unwrap().contains(part);
        let is_it = |record: &Value| {
            record["who"] == format!("user {user}")
                && has(record, "call", call)
                && has(record, "object", object)
                && has(record, "outcome", outcome)
        };
        assert!(
            audit.as_array().unwrap().iter().any(is_it),
            "{call}: {audit:#}"
        );
    }
    let denied = site
        .cluster
        .by_admin(&["audit", "--user", OTHER, "--denied", "-o", "json"]);
    let denied = denied.json();
    let is_denial = |record: &Value| {
        record["who"] == "user nobody" && record["outcome"].as_str().unwrap().starts_with("denied")
    };
    assert!(denied[1].is_object() && denied.as_array().unwrap().iter().all(is_denial));

    // A token that is redirected to a file is private, whatever the umask.
    let file = site.cluster.path("token");
    let mut shell = Command::new("sh");
    shell.args(["-c", "umask 022; ./allot token add agent > token"]);
    shell
        .current_dir(site.cluster.path(""))
        .env("ALLOT_CREDENTIALS", site.cluster.admin());
    finish(&mut shell).ok();
    assert_eq!(
        fs::metadata(file).unwrap().permissions().mode() & 0o777,
        0o600
    );
}

#[test]
#[ignore = "needs root"]
fn only_its_user_can_fetch_the_files_of_a_run_that_the_master_has_forgotten() {
    const TEAMMATE: &str = "bin";
    let mut site = TeamsTestCluster::start();
    site.add_member("alpha", TEAMMATE);
    let script = "echo result > out; echo done; exec sleep 1000";
    let words = ["run", "--project=.", "--cpus=0.1", "--", "sh", "-c", script];
    let mut client = site
        .command(OWNER, &words)
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let task = site.running(OWNER, "run-sh");
    let id = task["id"].as_str().unwrap();
    output(&site, OWNER, &task);
    client.kill().and_then(|()| client.wait()).unwrap();
    let framework = task["framework_id"].as_str().unwrap();
    site.by(OWNER, &["framework", "rm", framework]).ok();
    let is_listed = |site: &TeamsTestCluster| {
        let tasks = site.by(OWNER, &["task", "list", "--all", "-o", "json"]);
        tasks.ok().contains(id)
    };
    // The agent reports the task to each new master until its end is acknowledged.
    eventually("the master has forgotten it", || {
        site.cluster.restart_first_master();
        site.cluster.wait_for_agent();
        (!is_listed(&site)).then_some(())
    });

    let (own, other) = (site.home(OWNER), site.home(TEAMMATE));
    let copied = Command::new("cp")
        .arg("-r")
        .args([&own.join(".cache"), &other])
        .status();
    let given = Command::new("chown")
        .args(["-R", TEAMMATE, text(&other)])
        .status();
    assert!(copied.unwrap().success() && given.unwrap().success());
    rejected(
        &site.by(TEAMMATE, &["project", "fetch", id, "."]),
        "belongs to another user",
    );
    site.by(OWNER, &["project", "fetch"]).ok();
    assert_eq!(fs::read_to_string(own.join("out")).unwrap(), "result\n");
}
