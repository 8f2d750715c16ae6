//! Names, load balancing and deployments on three hosts, with real images and a secured cluster.
//!
//! `allotment_benches::hosts` makes the hosts, and prints their logs when a test fails.

mod cleanup;
mod closed_groups;
mod compose;
mod database;
mod early_names;
mod errors;
mod feedback;
mod guide;
mod names;
mod page;
mod partial;
mod probe;
mod rootless;
mod traefik;

use std::net::SocketAddr;
use std::path::Path;

use allotment_benches::hosts::{NAMES, Tally, ThreeHostCluster};
use serde_json::{Value, json};

use crate::common::require_root;

/// Root only makes the test host, so that the published port is not opened on this machine.
pub(crate) const AS_NOBODY: &str = "setpriv --reuid 65534 --regid 65534 --clear-groups \
                         env -u ALLOT_CREDENTIALS -u ALLOT_MASTER HOME=$PWD/home allot";

pub(crate) fn allot() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_allot"))
}

/// A cluster with one master. Its apps stop without a delay.
fn start_cluster(images: &[&str]) -> ThreeHostCluster {
    start_cluster_on(&NAMES, images)
}

fn start_cluster_on(agents: &[&str], images: &[&str]) -> ThreeHostCluster {
    require_root();
    let cluster = ThreeHostCluster::boot(allot(), images).unwrap();
    cluster.start_masters(1).unwrap();
    for name in agents {
        cluster.start_agent(name, "").unwrap();
    }
    cluster.start_services("--shutdown-delay 0s").unwrap();
    cluster
}

/// An app with one container on each of `hosts`.
fn app_on(id: &str, hosts: &[&str], image: &str) -> Value {
    json!({
        "id": id, "instances": hosts.len(), "cpus": 0.5, "mem": 128,
        "constraints": [["hostname", "LIKE", hosts.join("|")], ["hostname", "UNIQUE"]],
        "networks": [{"mode": "container/bridge"}],
        "container": {"type": "DOCKER", "docker": {"image": image}},
    })
}

#[track_caller]
fn deploy(cluster: &ThreeHostCluster, app: &Value) {
    std::fs::write(cluster.path("app.json"), app.to_string()).unwrap();
    cluster.outside.ok("allot app add app.json --wait").unwrap();
}

/// The ids of an app's running tasks. `app` is the start of their ids, such as `shop_db`.
#[track_caller]
fn task_ids(cluster: &ThreeHostCluster, app: &str, n: usize) -> Vec<String> {
    let found = allotment_benches::hosts::until(|| {
        let tasks = cluster.tasks(&format!("{app}."))?;
        let is_running = |task: &Value| task["state"] == "TASK_RUNNING";
        anyhow::ensure!(
            tasks.len() == n && tasks.iter().all(is_running),
            "{app} should have {n} running tasks, but has {tasks:?}"
        );
        Ok(tasks)
    });
    let id = |task: &Value| task["id"].as_str().unwrap().to_owned();
    found.unwrap().iter().map(id).collect()
}

/// The start of a command line that runs a program in an app's only container.
#[track_caller]
fn inside(cluster: &ThreeHostCluster, app: &str) -> String {
    format!("allot task exec {} --", task_ids(cluster, app, 1)[0])
}

/// A published port on every host.
fn on_every_host(cluster: &ThreeHostCluster, port: u16) -> Vec<SocketAddr> {
    let addresses = cluster.hosts.iter().map(|host| host.address);
    addresses.map(|ip| SocketAddr::from((ip, port))).collect()
}

#[track_caller]
fn assert_none_failed(tally: &Tally, during: &str) {
    assert!(
        tally.failures.is_empty(),
        "{} requests failed and {} succeeded during {during}:\n{}",
        tally.failures.len(),
        tally.n_succeeded,
        tally.failures.join("\n")
    );
}
