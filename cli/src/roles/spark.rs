//! `allot spark`, without a command after it.

use std::net::IpAddr;
use std::process::ExitCode;
use std::time::Duration;

use allotment_spark::Config;

use super::{Common, Role, by_name, duration, serve, state_folder, usage, user};
use crate::context::{Context, base_url};
use crate::credentials::{Joining, hosts, note_clear};

/// Arguments of `allot spark`.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Option<crate::spark::Command>,
    /// Listen on this port; 0 picks a free one
    #[arg(long, default_value_t = allotment_spark::PORT)]
    port: u16,
    /// Listen on this address; 0.0.0.0 listens on all interfaces
    #[arg(long, default_value = "127.0.0.1", value_name = "ADDRESS")]
    ip: IpAddr,
    /// Use this role for applications that set none [default: spark; `*` if the framework already
    /// ran in `*`]
    #[arg(long)]
    role: Option<allotment_types::Role>,
    /// Use this Unix user for applications that set none [default: you]
    #[arg(long)]
    user: Option<String>,
    /// Keep shuffle files in this storage, which drivers and all agents must share [default: none;
    /// lost shuffle data is recomputed]
    #[arg(long, value_name = "FOLDER|URL")]
    shared: Option<String>,
    /// Run this Spark distribution on agents, unless `allot spark conf` selects another [default:
    /// the one at the same path as the driver's, or else an installed one of the same version]
    #[arg(long, value_name = "FOLDER|ARCHIVE|IMAGE")]
    distribution: Option<String>,
    /// Keep tasks running this long while no Spark framework is connected to the master
    #[arg(long, value_parser = duration, default_value = "1h", value_name = "DURATION")]
    failover_timeout: Duration,
    /// Advertise this URL to drivers and standbys [default: the listen address, or the host name
    /// when listening on all interfaces]
    #[arg(long, value_name = "URL")]
    advertise: Option<String>,
    /// Fail over to a standby after the leader is silent for this long
    #[arg(long, value_parser = duration, default_value = "10s", value_name = "DURATION")]
    leader_lease: Duration,
    #[command(flatten)]
    joining: Joining,
    #[command(flatten)]
    common: Common,
}

impl Args {
    /// Whether it runs the framework, rather than a command about applications.
    pub(crate) const fn serves(&self) -> bool {
        self.command.is_none()
    }
}

/// Runs the role, or the command.
pub(crate) async fn run(ctx: &Context, args: Args) -> anyhow::Result<ExitCode> {
    if let Some(command) = args.command {
        return crate::spark::run(ctx, command).await;
    }
    let advertised_url = args
        .advertise
        .as_deref()
        .map(base_url)
        .or_else(|| by_name(args.ip, args.port));
    let hosts = hosts(&[advertised_url.as_deref()], args.ip);
    let joined = args
        .joining
        .join(ctx, &state_folder("spark").unwrap_or_default(), hosts)
        .await?;
    joined.credentials.clone().use_for_process();
    note_clear("framework", args.ip, args.port, &joined.credentials);
    let config = Config {
        masters: joined.masters,
        credentials: joined.credentials,
        listen: (args.ip, args.port).into(),
        advertised_url,
        role_if_new: "spark".parse().ok().filter(|_| args.role.is_none()),
        role: args.role.unwrap_or_else(allotment_types::Role::star),
        user: args.user.unwrap_or_else(user),
        shared: args.shared,
        distribution: args.distribution,
        failover_timeout: args.failover_timeout,
        leader_lease: args.leader_lease,
        ..Config::default()
    };
    config.validate().map_err(usage)?;
    serve(&args.common, config, async |config| {
        allotment_spark::start(config).await.map(Role::Spark)
    })
    .await
}
