//! The ingress: throughput beside HAProxy, lost requests, and the time for a change of a route.

mod changes;
mod losses;
mod throughput;

use std::path::Path;

use allotment_benches::hosts::{TOOLS, ThreeHostCluster};
use anyhow::Context as _;

use crate::report::table;

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct IngressBenchArgs {
    /// Run only this part [default: all]
    #[arg(value_enum)]
    part: Option<IngressBenchPart>,
    /// Update the app, drain an agent and replace the certificate this many times each
    #[arg(long, default_value_t = 20)]
    updates: usize,
    /// Run wrk this many times for each proxy
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Run wrk for this many seconds at a time
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..=60))]
    seconds: u16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum IngressBenchPart {
    /// Compare requests per second and latency with HAProxy's
    Throughput,
    /// Count failed requests during updates, drains, renewals and the death of a host
    Losses,
    /// Time a change of one route among 50 and among 5,000
    Changes,
}

/// Measures each part on a new cluster. All but `changes` need root.
pub(crate) fn measure(allot: &Path, args: &IngressBenchArgs) -> anyhow::Result<()> {
    let is_wanted = |part: IngressBenchPart| args.part.is_none_or(|only| only == part);
    if is_wanted(IngressBenchPart::Throughput) {
        let cluster = start_cluster(allot)?;
        let figures = throughput::measure(&cluster, args.rounds, args.seconds);
        table(&figures.with_context(|| cluster.logs())?);
    }
    if is_wanted(IngressBenchPart::Losses) {
        let mut cluster = start_cluster(allot)?;
        let figures = losses::measure(&mut cluster, args.updates);
        table(&figures.with_context(|| cluster.logs())?);
    }
    if is_wanted(IngressBenchPart::Changes) {
        table(&changes::measure(allot)?);
    }
    Ok(())
}

/// Writes a new certificate for the host `web` to `web.pem`, and stores it as the secret `/web`.
const NEW_CERTIFICATE: &str =
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
    -subj /CN=web -addext subjectAltName=DNS:web -out web.crt -keyout web.key
    cat web.crt web.key > web.pem
    allot secret set /web < web.pem";

/// Three hosts, whose ingress node `one` also has the name `web`.
fn start_cluster(allot: &Path) -> anyhow::Result<ThreeHostCluster> {
    let cluster = ThreeHostCluster::start(allot, &["nginx:1.27", "nginx:1.28", TOOLS], 1)?;
    cluster.outside.ok(&format!(
        "echo 10.78.0.1 web >> hosts
         {NEW_CERTIFICATE}
         allot ingress enable --agent one --certificate /web"
    ))?;
    Ok(cluster)
}

/// Deploys nginx for the host `web`, with one instance on each of `hosts`.
fn deploy(cluster: &ThreeHostCluster, hosts: &[&str]) -> anyhow::Result<()> {
    let labels = serde_json::json!({"ALLOT_INGRESS_HOSTS": "web"});
    crate::network::deploy_with_labels(cluster, "/web", hosts, &labels)?;
    let request = "curl -fsS --cacert web.crt https://web";
    cluster.outside.until(request).map(drop)
}
