//! Nothing acknowledged is missing, no job ran twice or shares its number, no volume had two
//! writers, nothing leaked, and the cluster converged.
//!
//! The checks use only commands that release 0.1.0 has too, except [`replicas_in_sync`].

use std::collections::BTreeSet;
use std::fs;

use anyhow::{bail, ensure};
use serde_json::Value;

use crate::hosts::{ReplicatedFramework, ThreeHostCluster, until};

/// The ledgers of the two volumes.
pub(super) const WRITERS: [&str; 2] = ["app", "pod"];
/// The ledgers of what the frameworks accepted, and the arguments of `client.sh`.
pub(super) const CLIENTS: [&str; 3] = ["jobs", "spooled", "events"];

pub(super) fn ledger(cluster: &ThreeHostCluster, name: &str) -> anyhow::Result<String> {
    Ok(fs::read_to_string(cluster.path("shared").join(name))?)
}

pub(super) fn ensure_kept(name: &str, acknowledged: &str, stored: &str) -> anyhow::Result<()> {
    let stored: BTreeSet<&str> = stored.lines().collect();
    let missing: Vec<&str> = acknowledged
        .lines()
        .filter(|it| !stored.contains(it))
        .collect();
    ensure!(
        missing.is_empty(),
        "{name}: {} acknowledged records are missing, starting with {}",
        missing.len(),
        missing[0]
    );
    Ok(())
}

fn ensure_distinct(violation: &str, ledger: &str) -> anyhow::Result<()> {
    let mut seen = BTreeSet::new();
    let repeated: Vec<&str> = ledger.lines().filter(|it| !seen.insert(*it)).collect();
    ensure!(repeated.is_empty(), "{violation}: {}", repeated.join(", "));
    Ok(())
}

/// The numbers of the jobs that the queue has recorded as successful, one per line.
fn completed_numbers(cluster: &ThreeHostCluster) -> anyhow::Result<String> {
    let history = (cluster.outside).ok("allot job history --limit 1000000 -o json")?;
    let history: Vec<Value> = serde_json::from_str(&history)?;
    let completed = history.iter().filter(|job| job["success"] == true);
    Ok(completed
        .map(|job| format!("{}\n", job["cluster"]))
        .collect())
}

/// A writer whose records continue after another has started shared the volume with it.
fn ensure_one_writer(name: &str, ledger: &str) -> anyhow::Result<()> {
    let mut writers: Vec<_> = ledger.lines().map(|it| it.split(' ').next()).collect();
    writers.dedup();
    ensure!(
        BTreeSet::from_iter(&writers).len() == writers.len(),
        "the volume of the {name} had two writers"
    );
    Ok(())
}

/// The only copy of a writer's data.
pub(super) fn data_file(cluster: &ThreeHostCluster, writer: &str) -> anyhow::Result<String> {
    let found = cluster.outside.ok(&format!(
        "ls */agent/volumes/roles/*/*/{writer}.data | grep -v /destroyed"
    ))?;
    match found.lines().collect::<Vec<_>>()[..] {
        [file] => Ok(file.to_owned()),
        _ => bail!("the {writer} has written to several volumes:\n{found}"),
    }
}

/// Waits until all components respond, and all workloads make progress.
pub(super) fn converged(cluster: &ThreeHostCluster) -> anyhow::Result<()> {
    for script in [
        "allot master check",
        "allot node list > nodes; [ $(grep -c registered nodes) = 5 ]",
        "allot framework list > frameworks; [ $(grep -cw connected frameworks) = 6 ]",
        "allot app list > apps; [ $(grep -c ' 1/1 ' apps) = 6 ]",
        "allot spark list; allot stack list | grep site",
        "kubectl wait pod/db-0 --for=condition=Ready --timeout=10s",
    ] {
        cluster
            .outside
            .until(&format!("trap '[ $? = 0 ] || sleep 1' EXIT; {script}"))?;
    }
    make_progress(cluster, &[&WRITERS[..], &CLIENTS].concat())
}

/// Waits until every framework has three replicas in sync.
pub(super) fn replicas_in_sync(cluster: &ThreeHostCluster) -> anyhow::Result<()> {
    (ReplicatedFramework::ALL.into_iter()).try_for_each(|it| cluster.wait_for_replicas(it))
}

/// Waits until jobs and events are accepted. A command that was already running may record an
/// earlier response, so each client needs two successes.
pub(super) fn clients_make_progress(cluster: &ThreeHostCluster) -> anyhow::Result<()> {
    (0..2).try_for_each(|_| make_progress(cluster, &CLIENTS))
}

fn make_progress(cluster: &ThreeHostCluster, names: &[&str]) -> anyhow::Result<()> {
    let ledgers = names.iter().map(|name| (name, ledger(cluster, name)));
    for (name, before) in ledgers.collect::<Vec<_>>() {
        let before = before?.len();
        until(|| {
            ensure!(ledger(cluster, name)?.len() > before, "{name}: no progress");
            Ok(())
        })?;
    }
    Ok(())
}

fn ensure_no_leaks(cluster: &ThreeHostCluster) -> anyhow::Result<()> {
    let nodes: Vec<Value> = serde_json::from_str(&cluster.outside.ok("allot node list -o json")?)?;
    ensure!(nodes.len() == 5, "there are {} agents", nodes.len());
    let scalars = nodes
        .iter()
        .filter_map(|it| it["total"]["scalars"].as_array());
    let reserved: Vec<_> = scalars
        .flatten()
        .filter_map(|it| it["lot"].as_str())
        .collect();
    // etcd and the Kubernetes framework have the other two.
    ensure!(reserved.len() == 4, "the reservations are {reserved:?}");
    let (mut n_writers, n_tasks) = (0, cluster.tasks("db")?.len());
    for host in &cluster.hosts {
        n_writers += host
            .ok("pgrep -f '^sh /.*/writer.sh ' || true")?
            .lines()
            .count();
    }
    ensure!(
        (n_writers, n_tasks) == (2, 2),
        "{n_writers} writers run in {n_tasks} tasks"
    );
    Ok(())
}

/// Checks the jobs and events, and returns their numbers.
pub(super) fn accepted_work(cluster: &ThreeHostCluster) -> anyhow::Result<Vec<String>> {
    let mut counts = Vec::new();
    let numbers = ledger(cluster, "numbers")?;
    ensure_distinct("job numbers were given out twice", &numbers)?;
    for (name, accepted) in CLIENTS.map(|name| (name, ledger(cluster, name))) {
        let accepted = accepted?;
        until(|| ensure_kept(name, &accepted, &ledger(cluster, &format!("{name}.done"))?))?;
        counts.push(format!("{} {name}", accepted.lines().count()));
    }
    until(|| ensure_kept("job history", &numbers, &completed_numbers(cluster)?))?;
    // The other jobs may lose their agent, and events run at least once.
    let starts = ledger(cluster, "spooled.started")?;
    ensure_distinct("spooled jobs ran twice on the stable agent", &starts)?;
    Ok(counts)
}

/// Returns how much was checked.
pub(super) fn all(cluster: &ThreeHostCluster) -> anyhow::Result<String> {
    converged(cluster)?;
    let mut counts = accepted_work(cluster)?;
    for name in WRITERS {
        let written = ledger(cluster, name)?;
        ensure_one_writer(name, &written)?;
        ensure_kept(
            name,
            &written,
            &fs::read_to_string(cluster.path(&data_file(cluster, name)?))?,
        )?;
        counts.push(format!("{} {name} writes", written.lines().count()));
    }
    until(|| ensure_no_leaks(cluster))?;
    Ok(counts.join(", "))
}
