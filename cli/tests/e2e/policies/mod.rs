//! Schedules, the policies of apps, and logs, as members of teams use them on a secured cluster with
//! three hosts.

mod apps;
mod logs;
mod schedules;

use std::io::Write as _;
use std::path::Path;
use std::process::Command;

use allotment_benches::clock;
use allotment_benches::hosts::{NAMES, ThreeHostCluster};

use crate::common::require_root;

const ALLOT: &str = env!("CARGO_BIN_EXE_allot");
/// The start of a script that runs as a member of the team `alpha` or `beta`.
const ALPHA: &str = "export ALLOT_CREDENTIALS=$PWD/alpha.pem;";
const BETA: &str = "export ALLOT_CREDENTIALS=$PWD/beta.pem;";

type PolicyStep = fn(&mut ThreeHostCluster) -> anyhow::Result<()>;

#[test]
#[ignore = "needs root, docker-registry, skopeo, nginx, rsyslog and rotel"]
fn steps_global_apps_secrets_and_logs_outlast_a_reboot() {
    run(&[
        ("forwarded logs", logs::forwarded),
        ("merged logs", logs::merged),
        ("bad input", apps::bad_input),
        ("a migration", apps::migration),
        ("a changed secret", apps::changed_secret),
        ("a global app", apps::global),
        ("a reboot", apps::reboot),
    ]);
}

#[test]
#[ignore = "needs root, docker-registry, skopeo and nginx"]
fn schedules_and_autoscaling_outlast_a_failover() {
    run(&[
        ("a first schedule", schedules::first),
        ("bad input", schedules::bad_input),
        ("a stack", schedules::stack),
        ("autoscaling", apps::autoscaling),
        ("a failover", schedules::failover),
        ("a pool", apps::pool),
    ]);
}

#[test]
#[ignore = "needs root, python3, busybox and docker-registry"]
fn deployment_settings_act_as_they_did_under_swarm() {
    compare_with_docker("swarm.py", &[]);
}

#[test]
#[ignore = "needs root, python3, busybox and docker-registry"]
fn containers_and_their_data_live_as_they_did_under_compose() {
    compare_with_docker("lives.py", &[]);
}

#[test]
#[ignore = "needs root, python3, busybox, docker-registry and e2fsprogs"]
fn volumes_are_exported_in_use_restored_and_rescued() {
    compare_with_docker("test_backups.py", &[]);
}

fn compare_with_docker(script: &str, cases: &[String]) {
    require_root();
    let script = format!("{}/tests/docker/{script}", env!("CARGO_MANIFEST_DIR"));
    let output = Command::new("python3")
        .args(["-B", &script, "check", ALLOT])
        .args(cases)
        .output()
        .unwrap();
    let printed = [output.stdout, output.stderr].concat();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&printed)
    );
}

fn start() -> anyhow::Result<ThreeHostCluster> {
    let cluster = ThreeHostCluster::boot(Path::new(ALLOT), &["nginx:1.27"])?;
    cluster.start_masters(1)?;
    for (name, flags) in NAMES.into_iter().zip(logs::AGENT_FLAGS) {
        cluster.start_agent(name, flags)?;
    }
    cluster.start_services("")?;
    cluster.outside.ok(
        "allot login $(allot team add alpha daemon | cut -d ' ' -f 2) --credentials alpha.pem
        allot login $(allot team add beta nobody | cut -d ' ' -f 2) --credentials beta.pem",
    )?;
    Ok(cluster)
}

/// Each step builds on the earlier ones.
fn run(steps: &[(&str, PolicyStep)]) {
    require_root();
    let mut cluster = start().unwrap();
    for (name, step) in steps {
        let start = clock();
        if let Err(error) = step(&mut cluster) {
            let state = cluster.outside.run(
                "allot task list --all --wide | tail -n 30; allot why; tail -n 9 */allot-*.log",
            );
            panic!(
                "the step `{name}` failed: {error:#}\n{}",
                state.map(|it| it.stdout).unwrap_or_default()
            );
        }
        let _closed = writeln!(
            std::io::stderr(),
            "{:5.1} s  {name}",
            start.elapsed().as_secs_f64()
        );
    }
}
