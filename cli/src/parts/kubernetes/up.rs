//! `allot kubernetes add`.

use std::path::PathBuf;
use std::time::Duration;

use allotment_kubernetes::installer::{self, InstallOptions};
use allotment_kubernetes::plane::N_PORTS;
use ipnet::Ipv4Net;
use serde_json::json;

use super::config;
use crate::components::duration;
use crate::context::CliContext;
use crate::conventions::{ForegroundArgs, RUN_IN_BACKGROUND};
use crate::output;

#[derive(Debug, clap::Args)]
pub(super) struct KubernetesUpArgs {
    /// Run etcd, kube-apiserver, kube-controller-manager and kube-scheduler from this directory of
    /// the node [default: as before, or else upstream's images]
    #[arg(long, value_name = "DIR", conflicts_with = "image_repository")]
    binaries: Option<PathBuf>,
    /// Take upstream's pinned images from this repository [default: registry.k8s.io]
    #[arg(long, value_name = "REPOSITORY")]
    image_repository: Option<String>,
    /// Run the control plane on this node, or on three separated by commas, given by id or host
    /// name [default: as before, or else this host if it has an agent]
    #[arg(long, visible_alias = "nodes", value_name = "NODES")]
    node: Option<String>,
    /// Serve the API on this port, and use the next four too [default: 6443]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1024..=i64::from(u16::MAX - N_PORTS)))]
    port: Option<u16>,
    /// Assign cluster IPs from this range; it cannot change later [default: 10.215.0.0/16]
    #[arg(long, value_name = "CIDR", value_parser = service_range)]
    service_range: Option<Ipv4Net>,
    /// Assign node ports from this range; agents may offer only ports from 30000 to 32767 of it [default: 30000-32767]
    #[arg(long, value_name = "FIRST-LAST", value_parser = port_range)]
    node_ports: Option<(u16, u16)>,
    /// Run the framework with the `allot` at this path of the node [default: this program's path]
    #[arg(long, value_name = "FILE")]
    allot: Option<PathBuf>,
    /// Give up waiting for a step after this long; the apps keep trying
    #[arg(long, value_parser = duration, default_value = "5m", value_name = "DURATION")]
    timeout: Duration,
    /// Check the settings and show the control plane's addresses, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    foreground: ForegroundArgs,
    #[command(flatten)]
    target: config::KubeconfigArgs,
}

fn service_range(text: &str) -> Result<Ipv4Net, String> {
    let range = text
        .parse::<Ipv4Net>()
        .ok()
        .filter(|it| (12..=28).contains(&it.prefix_len()) && *it == it.trunc());
    range.ok_or_else(|| "use an IPv4 network from /12 to /28, such as 10.215.0.0/16".to_owned())
}

fn port_range(text: &str) -> Result<(u16, u16), String> {
    let ends = text
        .split_once('-')
        .and_then(|(first, last)| first.parse().ok().zip(last.parse().ok()));
    ends.filter(|(first, last)| 0 < *first && first <= last)
        .ok_or_else(|| "use FIRST-LAST, such as 30000-32767".to_owned())
}

pub(super) async fn run(ctx: &CliContext, args: KubernetesUpArgs) -> anyhow::Result<()> {
    args.foreground.check(RUN_IN_BACKGROUND)?;
    let kubeconfig = args.target.open()?;
    let options = InstallOptions {
        binaries: args.binaries,
        image_repository: args.image_repository,
        node: args.node,
        port: args.port,
        service_range: args.service_range,
        node_ports: args.node_ports,
        allot: args.allot,
        timeout: args.timeout,
        dry_run: args.dry_run,
    };
    let is_volume_missing = async |app: &str| crate::inventory::is_missing(ctx, app).await;
    let installation = installer::install(ctx, &options, is_volume_missing).await?;
    let servers = installation.plane.servers();
    if args.dry_run {
        let message = format!("Kubernetes would serve at {}", servers.join(", "));
        return output::done(ctx.output, json!({ "servers": servers }), &message);
    }
    let written = config::for_administrator(ctx, kubeconfig, &installation)?;
    let message = format!("Kubernetes is ready at {}\n{written}", servers.join(", "));
    output::done(
        ctx.output,
        json!({ "servers": servers, "context": "allot" }),
        &message,
    )
}
