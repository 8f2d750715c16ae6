//! `allot services`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use allotment_agent::{FetcherSettings, ProvisionSettings};
use allotment_services::Config;

use super::registries::Registries;
use super::{Common, Role, by_name, duration, serve, state_folder, usage, user};
use crate::context::Context;
use crate::credentials::{Joining, hosts, note_clear};

/// Arguments of `allot services`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Listen on this port; 0 picks a free one
    #[arg(long, default_value_t = 8080)]
    port: u16,
    /// Listen on this address; 0.0.0.0 listens on all interfaces
    #[arg(long, default_value = "127.0.0.1", value_name = "ADDRESS")]
    ip: IpAddr,
    /// Set the framework's name, which also identifies its state in the master's store
    #[arg(long, default_value = "services")]
    name: String,
    /// Receive offers in this role [default: services; `*` if the framework already ran in `*`]
    #[arg(long)]
    role: Option<allotment_types::Role>,
    /// Run tasks as this Unix user if their app sets none [default: you]
    #[arg(long)]
    user: Option<String>,
    /// Keep tasks running this long while no services process is connected to the master
    #[arg(long, value_parser = duration, default_value = "168h", value_name = "DURATION")]
    failover_timeout: Duration,
    /// Advertise this URL to other services processes with the same name [default: the listen
    /// address, or the host name when listening on all interfaces]
    #[arg(long, value_name = "URL")]
    advertise: Option<String>,
    /// Fail over to a standby with the same name after the leader is silent for this long
    #[arg(long, value_parser = duration, default_value = "10s", value_name = "DURATION")]
    leader_lease: Duration,
    /// Also read app secrets from this directory, one file per secret [default: none]
    #[arg(long, value_name = "FOLDER")]
    secrets_dir: Option<PathBuf>,
    #[command(flatten)]
    registries: Registries,
    #[command(flatten)]
    joining: Joining,
    #[command(flatten)]
    common: Common,
}

/// Runs the role.
pub(crate) async fn run(ctx: &Context, args: Args) -> anyhow::Result<ExitCode> {
    let advertised_url = args.advertise.or_else(|| by_name(args.ip, args.port));
    let hosts = hosts(&[advertised_url.as_deref()], args.ip);
    let folder = state_folder(&args.name).unwrap_or_default();
    let joined = args.joining.join(ctx, &folder, hosts).await?;
    joined.credentials.clone().use_for_process();
    note_clear("framework", args.ip, args.port, &joined.credentials);
    let config = Config {
        advertised_url,
        leader_lease: args.leader_lease,
        master: joined.masters.join(","),
        credentials: joined.credentials,
        ip: args.ip,
        port: args.port,
        name: args.name,
        role_if_new: "services".parse().ok().filter(|_| args.role.is_none()),
        role: args.role.unwrap_or_else(allotment_types::Role::star),
        user: args.user.unwrap_or_else(user),
        failover_timeout: args.failover_timeout,
        secrets_dir: args.secrets_dir,
        ..Config::default()
    };
    config.validate().map_err(usage)?;
    let mut images = ProvisionSettings::default();
    args.registries.apply(&mut images);
    serve(&args.common, config, async |config| {
        let tags = images.tags(FetcherSettings::default());
        allotment_services::start_with(config, Some(tags))
            .await
            .map(Role::Services)
    })
    .await
}
