//! Replicas of batch, functions and pools, each with a directory of its own.
//!
//! - `takeover`: a replica continues with everything that the lost leader acknowledged.
//! - `guards`: when a group must not serve, start or share its data.
//! - `sick_disks`: damaged, reverted and small disks. `retire`: taking a machine out.

mod guards;
mod retire;
mod sick_disks;
mod takeover;

use allotment_benches::hosts::ReplicaHealth;

use crate::common::{eventually, get};
use crate::site::NamedProcessCluster;

const BATCH: [&str; 3] = ["batch-a", "batch-b", "batch-c"];

fn health(site: &NamedProcessCluster, name: &str) -> Option<ReplicaHealth> {
    let address = site.address(name);
    let (_, body) = if site.is_secured() {
        crate::common::curl(&["--insecure", &format!("https://{address}/health")])
    } else {
        get(&format!("http://{address}/health"))?
    };
    serde_json::from_str(&body).ok()
}

/// Waits until one of these processes leads, with exactly these in sync, and returns its name.
#[track_caller]
pub(crate) fn wait_for_leader<'a>(site: &NamedProcessCluster, names: &[&'a str]) -> &'a str {
    eventually(&format!("one of {names:?} leads, all in sync"), || {
        let all = names.iter().map(|name| health(site, name));
        let all = all.collect::<Option<Vec<_>>>()?;
        let at = all.iter().position(ReplicaHealth::leads)?;
        let are_in_sync = all.iter().all(|it| all[at].sees_in_sync(&it.replica));
        (are_in_sync && all[at].n_in_sync() == names.len()).then_some(names[at])
    })
}

/// Starts the first process without a flag, and the others as its replicas.
#[track_caller]
fn start_group(site: &mut NamedProcessCluster, names: &[&str]) {
    site.add(names[0]);
    wait_for_leader(site, &names[..1]);
    for name in &names[1..] {
        site.add_with(name, &["--replica"]);
    }
    assert_eq!(wait_for_leader(site, names), names[0]);
}

/// Kills a process, and deletes its directory.
pub(crate) fn lose(site: &mut NamedProcessCluster, name: &str) {
    site.take(name).kill_9();
    std::fs::remove_dir_all(site.path(name)).unwrap();
}

#[track_caller]
pub(crate) fn wait_until_logged(site: &NamedProcessCluster, function: &str, line: &str) {
    eventually(&format!("the function prints {line:?}"), || {
        let logs = site.allot(&["function", "logs", function]).stdout;
        logs.contains(line).then_some(())
    });
}

const SUBMIT: [&str; 4] = ["job", "run", "--", "/bin/true"];

/// The cluster number in the output of a submission.
#[track_caller]
fn cluster_number(printed: &str) -> u64 {
    let (_, number) = printed.rsplit_once(' ').unwrap();
    number.trim_end_matches(['.', '\n']).parse().unwrap()
}

/// Submits a job that stays queued while there is no agent, and returns its number.
#[track_caller]
fn submit_one(site: &NamedProcessCluster) -> u64 {
    cluster_number(&site.allot(&SUBMIT).ok())
}

/// The numbers of the clusters in the queue.
#[track_caller]
fn queued(site: &NamedProcessCluster) -> Vec<u64> {
    eventually("the queue responds", || {
        let listed = site.allot(&["job", "list", "--all", "--output=json"]);
        let jobs: Vec<serde_json::Value> = serde_json::from_str(&listed.stdout).ok()?;
        jobs.iter().map(|job| job["cluster"].as_u64()).collect()
    })
}
