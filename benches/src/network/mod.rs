//! The cluster network on three test hosts: lost requests, throughput, and the time to withdraw a
//! dead instance.

mod throughput;
mod updates;
mod withdrawal;

use std::path::Path;

use allotment_benches::hosts::{TOOLS, ThreeHostCluster};
use anyhow::Context as _;

use crate::report::table;

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct NetworkBenchArgs {
    /// Run only this part [default: all]
    #[arg(value_enum)]
    part: Option<NetworkBenchPart>,
    /// Update the app and drain an agent this many times each
    #[arg(long, default_value_t = 20)]
    updates: usize,
    /// Run wrk this many times for each path
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Run wrk for this many seconds at a time
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=60))]
    seconds: u16,
    /// Kill this many instances
    #[arg(long, default_value_t = 20)]
    kills: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum NetworkBenchPart {
    /// Count failed requests during updates and drains
    Updates,
    /// Compare a virtual IP with direct connections and HAProxy
    Throughput,
    /// Time the removal of a dead instance from every agent's rules
    Withdrawal,
}

/// Measures each part on a new cluster; needs root.
pub(crate) fn measure(allot: &Path, args: &NetworkBenchArgs) -> anyhow::Result<()> {
    for part in [
        NetworkBenchPart::Updates,
        NetworkBenchPart::Throughput,
        NetworkBenchPart::Withdrawal,
    ] {
        if args.part.is_some_and(|only| only != part) {
            continue;
        }
        let cluster = ThreeHostCluster::start(allot, &["nginx:1.27", "nginx:1.28", TOOLS], 1)?;
        let numbers = match part {
            NetworkBenchPart::Updates => updates::measure(&cluster, args.updates),
            NetworkBenchPart::Throughput => {
                throughput::measure(&cluster, args.rounds, args.seconds)
            }
            NetworkBenchPart::Withdrawal => withdrawal::measure(&cluster, args.kills),
        };
        table(&numbers.with_context(|| cluster.logs())?);
    }
    Ok(())
}

/// Deploys nginx as an app, with one instance on each of `hosts`.
fn deploy(cluster: &ThreeHostCluster, id: &str, hosts: &[&str]) -> anyhow::Result<()> {
    deploy_with_labels(cluster, id, hosts, &serde_json::json!({}))
}

pub(crate) fn deploy_with_labels(
    cluster: &ThreeHostCluster,
    id: &str,
    hosts: &[&str],
    labels: &serde_json::Value,
) -> anyhow::Result<()> {
    let app = serde_json::json!({
        "id": id, "instances": hosts.len(), "cpus": 1, "mem": 128, "labels": labels,
        "backoffSeconds": 1, "backoffFactor": 1,
        "constraints": [["hostname", "LIKE", hosts.join("|")], ["hostname", "UNIQUE"]],
        "networks": [{"mode": "container/bridge"}],
        "container": {"type": "DOCKER", "docker": {"image": "nginx:1.27"}},
    });
    std::fs::write(cluster.path("web.json"), app.to_string())?;
    let add = "allot app add web.json --wait";
    cluster.outside.ok(add).map(drop)
}
