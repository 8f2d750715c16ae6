//! Two teams on a secured, full cluster of separate processes.

use std::path::Path;

use crate::common::{ComponentProcess, command, eventually, require_root, text};
use crate::secured::SecuredTestCluster;

/// One agent of four cores, services and batch.
fn cluster(agent_flags: &[&str]) -> SecuredTestCluster {
    let mut cluster = SecuredTestCluster::start();
    let token = cluster.token(&["token", "add", "agent"]);
    cluster.start_agent(&[&["--join", &token, "--tasks-end-with-agent"], agent_flags].concat());
    let token = cluster.token(&["token", "add", "program", "services"]);
    cluster.start_component("services", &["--join", &token]);
    let (token, data) = (
        cluster.token(&["token", "add", "program", "batch"]),
        cluster.path("batch"),
    );
    cluster.start_component("batch", &["--join", &token, "--data", text(&data)]);
    cluster.wait_for_agent();
    eventually("the queue has subscribed", || {
        (cluster.by_admin(&["job", "list"]).code == 0).then_some(())
    });
    cluster
}

fn submit(
    cluster: &SecuredTestCluster,
    user: &Path,
    lines: &str,
) -> crate::common::FinishedCommand {
    let file = cluster.path("jobs.sub");
    std::fs::write(
        &file,
        format!("executable = /bin/sleep\narguments = 1000\nrequest_memory = 32\n{lines}\n"),
    )
    .unwrap();
    cluster.by(user, &["job", "submit", text(&file)])
}

/// Waits until a role has exactly this many cores allocated.
#[track_caller]
fn holds(cluster: &SecuredTestCluster, role: &str, cores: f64) {
    eventually(&format!("role {role} holds {cores} cores"), || {
        let shown = cluster
            .by_admin(&["role", "show", role, "-o", "json"])
            .json();
        let cpus = shown["allocated"]["scalars"]
            .as_array()?
            .iter()
            .find(|scalar| scalar["name"] == "cpus")?;
        (cpus["value"] == cores).then_some(())
    });
}

#[track_caller]
fn why(cluster: &SecuredTestCluster, user: &Path, subject: &str, part: &str) -> String {
    eventually(&format!("why {subject} says {part}"), || {
        Some(cluster.by(user, &["why", subject]).ok()).filter(|said| said.contains(part))
    })
}

#[test]
fn a_teams_quota_covers_its_jobs_and_apps_and_is_reclaimed() {
    let cluster = cluster(&[]);
    let member = cluster.add_user(
        "member",
        &["run:batch", "run:lab", "run:/lab", "view", "as:*"],
    );
    let other = cluster.add_user("other", &["run:batch", "view", "as:*"]);
    cluster
        .by_admin(&[
            "role",
            "quota",
            "set",
            "lab",
            "--limit=cpus=3",
            "--guarantee=cpus=3",
        ])
        .ok();
    submit(&cluster, &other, "queue 20").ok();
    holds(&cluster, "batch", 1.0);
    why(&cluster, &other, "1", "`allot role preemption on`");
    assert!(
        submit(&cluster, &other, "accounting_group = lab\nqueue")
            .stderr
            .contains("run:lab")
    );
    assert_ne!(cluster.by(&other, &["role", "preemption", "on"]).code, 0);
    assert_eq!(
        cluster
            .by_admin(&["role", "preemption", "on", "--after=soon"])
            .code,
        2
    );
    cluster
        .by_admin(&["role", "preemption", "on", "--after=100ms"])
        .ok();
    holds(&cluster, "batch", 4.0);

    let file = cluster.path("app.json");
    for (name, cpus) in [("huge", 64), ("web", 1)] {
        std::fs::write(&file, format!(r#"{{"id": "/lab/{name}", "role": "lab", "cmd": "sleep 1000", "cpus": {cpus}, "mem": 32}}"#)).unwrap();
        for flags in [&["--dry-run"][..], &[]] {
            let added = cluster.by(&member, &[&["app", "add", text(&file)], flags].concat());
            assert_eq!(
                (added.code, added.stderr.contains("fits no agent")),
                (0, name == "huge"),
                "{added:?}"
            );
        }
    }
    holds(&cluster, "lab", 1.0);
    submit(&cluster, &member, "accounting_group = lab\nqueue 8").ok();
    holds(&cluster, "lab", 3.0);
    holds(&cluster, "batch", 1.0);
    let said = why(&cluster, &member, "3", "--limit cpus=4 --guarantee cpus=3");
    assert!(!said.contains("has room; waiting for an offer"), "{said}");
}

#[test]
fn room_is_reserved_for_allot_run() {
    let cluster = cluster(&[]);
    let user = cluster.add_user("user", &["run", "view", "as:*"]);
    submit(&cluster, &user, "queue 20").ok();
    holds(&cluster, "batch", 4.0);
    let mut run = command(&["run", "--cpus=4", "--", "echo", "wide"]);
    run.env("ALLOT_CREDENTIALS", &user);
    let mut run = ComponentProcess::start_command(run);
    for (job, state) in [
        ("1.0", "run echo"),
        ("1.1", "reserved"),
        ("1.2", "reserved"),
        ("1.3", "reserved"),
    ] {
        eventually(state, || {
            cluster
                .by(&user, &["role", "demand"])
                .ok()
                .contains(state)
                .then_some(())
        });
        cluster.by(&user, &["job", "rm", job]).ok();
    }
    run.line("wide");
    assert_eq!(run.wait(), 0);
    holds(&cluster, "batch", 4.0);
}

/// Fills a cluster, and submits job 2, which may use revocable cores.
fn full_with_a_revocable_job(agent_flags: &[&str]) -> (SecuredTestCluster, std::path::PathBuf) {
    let cluster = cluster(agent_flags);
    let user = cluster.add_user("user", &["run:batch", "view", "as:*"]);
    submit(&cluster, &user, "queue 8").ok();
    holds(&cluster, "batch", 4.0);
    submit(&cluster, &user, "+AllowRevocable = True\nqueue").ok();
    (cluster, user)
}

#[test]
#[ignore = "needs root"]
fn only_jobs_that_allow_it_use_revocable_cores() {
    require_root();
    let (cluster, user) = full_with_a_revocable_job(&["--oversubscribe"]);
    why(&cluster, &user, "2", "running on");
    holds(&cluster, "batch", 5.0);
}

#[test]
fn without_oversubscription_a_revocable_job_waits_like_any_other() {
    let (cluster, user) = full_with_a_revocable_job(&[]);
    why(&cluster, &user, "2", "4 idle jobs are ahead of it");
    holds(&cluster, "batch", 4.0);
    assert!(
        submit(&cluster, &user, "+AllowRevocable = yes\nqueue")
            .stderr
            .contains("write true or false")
    );
}
