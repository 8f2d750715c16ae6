//! Schedules in a queue with three replicas.

use allotment_benches::hosts::{NAMES, ReplicatedFramework, ThreeHostCluster};
use anyhow::ensure;
use serde_json::Value;

use super::{ALPHA, BETA};

const QUEUE: ReplicatedFramework = ReplicatedFramework::Batch;
const STACK: &str = "Resources:
  Tick:
    Type: Allot::Job
    Properties: {command: echo tick, schedule: '@every SECONDS', overlap: allow, missed: all}
  Setup:
    Type: Allot::App
    Properties: {cmd: 'true', labels: {ALLOT_STEP: 'true', ALLOT_GLOBAL: 'true'}}
";

pub(super) fn first(cluster: &mut ThreeHostCluster) -> anyhow::Result<()> {
    for (i, name) in NAMES.into_iter().enumerate() {
        cluster.start_framework(name, QUEUE, "--replica")?;
        if i == 0 {
            cluster.leader_of(QUEUE)?;
        }
    }
    cluster.wait_for_replicas(QUEUE)?;
    let host = &cluster.outside;
    let create = "cd /tmp; allot job run --name nightly --schedule '30 2 29 2 *' --time-zone Europe/Berlin -- sh -c 'echo run of $ALLOT_SCHEDULE'";
    host.says(&format!("{ALPHA} {create}"), "its next run is due at")?;
    host.fails(&format!("{BETA} {create}"), "belongs to daemon")?;
    host.fails(
        &format!("{BETA} allot job schedule run nightly"),
        "belongs to daemon",
    )?;
    host.says(
        &format!("{ALPHA} allot job schedule pause nightly; allot why nightly"),
        "allot job schedule resume nightly",
    )?;
    host.ok(&format!("{ALPHA} allot job schedule run nightly"))?;
    host.awaits(
        &format!("{ALPHA} allot job schedule show nightly"),
        "succeeded",
    )?;
    host.says(
        &format!("{ALPHA} allot job schedule logs nightly"),
        "run of nightly",
    )?;
    host.says(
        &format!("{ALPHA} allot job schedule resume nightly -o json"),
        r#""state": "active""#,
    )?;
    host.says(
        &format!("{ALPHA} allot job schedule rm nightly; allot job schedule list -o json"),
        "[]",
    )
}

pub(super) fn bad_input(cluster: &mut ThreeHostCluster) -> anyhow::Result<()> {
    for (flags, cause) in [
        ("--schedule '61 * * * *'", "--schedule"),
        ("--schedule '0 0 30 2 *'", "no time in the future"),
        ("--schedule @daily --time-zone Berlin", "--time-zone"),
        ("--schedule @daily --overlap queue --missed skip", "queue"),
        ("--schedule @daily --name 'a b'", "not a valid name"),
        ("--overlap skip", "--schedule"),
    ] {
        cluster.outside.fails(
            &format!("{ALPHA} cd /tmp; allot job run {flags} -- true"),
            cause,
        )?;
    }
    cluster
        .outside
        .fails("allot job schedule show none", "allot job schedule list")
}

pub(super) fn stack(cluster: &mut ThreeHostCluster) -> anyhow::Result<()> {
    let host = &cluster.outside;
    let apply = format!("{ALPHA} allot stack add -n alpha/site stack.yml --yes");
    std::fs::write(cluster.path("stack.yml"), STACK)?;
    host.fails(&apply, "line 4")?;
    for every in ["1h", "2s"] {
        std::fs::write(cluster.path("stack.yml"), STACK.replace("SECONDS", every))?;
        host.ok(&apply)?;
        host.says("allot job schedule list", &format!("@every {every}"))?;
    }
    host.says(&format!("{ALPHA} allot stack add --dry-run -n alpha/site stack.yml -o json | grep -c '\"action\": \"unchanged\"'"), "2")?;
    host.awaits(
        &format!("{ALPHA} allot job schedule logs alpha/site/Tick"),
        "tick",
    )
}

pub(super) fn failover(cluster: &mut ThreeHostCluster) -> anyhow::Result<()> {
    let runs = |cluster: &ThreeHostCluster| -> anyhow::Result<Vec<Value>> {
        let shown = cluster
            .outside
            .until("allot job schedule show alpha/site/Tick -o json")?;
        Ok(serde_json::from_value(
            serde_json::from_str::<Value>(&shown)?["runs"].take(),
        )?)
    };
    let leader = cluster.leader_of(QUEUE)?;
    let before = runs(cluster)?[0]["cluster"].as_u64();
    cluster
        .host(leader)
        .ok("systemctl kill --signal=KILL allot-batch")?;
    let runs = allotment_benches::hosts::until(|| {
        let runs = runs(cluster)?;
        ensure!(
            runs[0]["cluster"].as_u64() > before.map(|id| id + 3),
            "{runs:?}"
        );
        Ok(runs)
    })?;
    let is_next = |it: &[Value]| {
        (it[0]["due"].as_f64().unwrap() - it[1]["due"].as_f64().unwrap() - 2.0).abs() < 0.001
    };
    ensure!(
        runs.windows(2).all(is_next) && runs.iter().all(|run| run["cluster"].is_u64()),
        "{runs:#?}"
    );

    let host = &cluster.outside;
    host.ok("allot app list | grep 'grows.* 2/2 '")?;
    cluster
        .host("one")
        .ok("systemctl kill --signal=KILL allot-services")?;
    cluster.host("one").start_all_units()?;
    host.awaits("allot app list | grep grows", " 2/2 ")?;
    host.says(
        &format!("{ALPHA} allot stack rm alpha/site --yes; allot job schedule list -o json"),
        "[]",
    )
}
