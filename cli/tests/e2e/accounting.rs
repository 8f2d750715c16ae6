//! `allot usage` with real processes: failover, permissions and invalid input.

use serde_json::Value;

use crate::common::{
    ComponentProcess, FinishedCommand, allot, command, eventually, finish, temp_dir, text,
};
use crate::masters::ThreeMasters;
use crate::secured::SecuredTestCluster;

/// Uses one second of CPU time, however busy the machine is.
const BURN: &str = "trap 'exit 0' XCPU; ulimit -S -t 1; while :; do :; done";

/// Waits until `n` tasks are counted and returns the total.
#[track_caller]
fn total_of(n: u64, allot: impl Fn(&[&str]) -> FinishedCommand) -> Value {
    eventually("the tasks are counted", || {
        let usage: Value = serde_json::from_str(&allot(&["usage", "-ojson"]).stdout).ok()?;
        (usage["total"]["tasks_started"] == n).then(|| usage["total"].clone())
    })
}

#[test]
#[ignore = "slow"]
fn short_tasks_are_counted_once_across_a_failover() {
    let (mut masters, work) = (ThreeMasters::start(), temp_dir());
    let all = masters
        .ports
        .map(|port| format!("127.0.0.1:{port}"))
        .join(",");
    let ask = |args: &[&str]| allot(&[&["--master", &all], args].concat());
    let mut agent = ComponentProcess::start(&[
        "agent",
        "--port=0",
        "--hostname=localhost",
        "--master",
        &all,
        "--work-dir",
        text(work.path()),
        "--resources=cpus:4;mem:1024",
        "--tasks-end-with-agent",
    ]);
    agent.ready("agent");
    let burn = || ask(&["run", "--cpus=2", "--mem=512", "--", "sh", "-c", BURN]).ok();
    burn();
    total_of(1, ask);
    burn();
    let leader = masters.leader(None);
    masters.running[leader].take().unwrap().kill_9();
    masters.leader(Some(leader));
    total_of(2, ask);
    // An agent that stops sends its last report first.
    ask(&["run", "--cpus=2", "--mem=512", "--", "true"]).ok();
    assert_eq!(agent.terminate(), 0);

    let total = total_of(3, ask);
    let seconds = |field: &str| total[field].as_f64().unwrap() * 3600.0;
    assert!((1.5..2.8).contains(&seconds("used_core_hours")), "{total}");
    let (cores, memory) = (
        seconds("allocated_core_hours"),
        seconds("allocated_memory_gib_hours"),
    );
    assert!(
        cores > seconds("used_core_hours") && (cores / memory - 4.0).abs() < 1e-6,
        "{total}"
    );
    assert!(
        (1e-9..memory).contains(&seconds("used_memory_gib_hours")),
        "{total}"
    );
}

#[test]
fn users_see_only_the_usage_of_their_roles() {
    let mut cluster = SecuredTestCluster::start();
    let token = cluster.token(&["token", "add", "agent"]);
    cluster.start_agent(&["--join", &token, "--tasks-end-with-agent"]);
    cluster.wait_for_agent();
    let credentials = cluster.add_user("alice", &["run:eng"]);
    let alice = |args: &[&str]| finish(command(args).env("ALLOT_CREDENTIALS", &credentials));
    for role in ["--role=eng/ml", "--role=ops"] {
        cluster.by_admin(&["run", role, "--", "true"]).ok();
    }
    total_of(2, |args| cluster.by_admin(args));
    total_of(1, alice);

    let csv = alice(&["usage", "--since=1d", "--by=user,role", "--csv"]).ok();
    let lines: Vec<_> = csv.lines().collect();
    assert!(
        lines[0].starts_with("since,until,role,user,tasks_started,"),
        "{csv}"
    );
    assert!(
        lines.len() == 2 && lines[1].contains(r#"Z,"eng/ml","admin",1,"#),
        "{csv}"
    );
    let past = alice(&[
        "usage",
        "--since=2020-01-01",
        "--until=2020-02-01T08:30+01:00",
    ])
    .ok();
    assert!(
        past.contains("from 2020-01-01T00:00:00Z to 2020-02-01T08:00:00Z"),
        "{past}"
    );
    for (flags, error) in [
        (["--role=ops", "--csv"], "view:ops"),
        (["--since=soon", "--csv"], "use a date"),
        (["--since=1d", "--until=2d"], "must be earlier"),
        (["--csv", "-ojson"], "conflicts"),
    ] {
        let ended = alice(&["usage", flags[0], flags[1]]);
        assert!(ended.code != 0 && ended.stderr.contains(error), "{ended:?}");
    }
}
