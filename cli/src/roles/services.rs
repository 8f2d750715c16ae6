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
    /// Port to serve on; 0 picks a free one
    #[arg(long, default_value_t = 8080)]
    port: u16,
    /// Address to serve on; 0.0.0.0 for every interface
    #[arg(long, default_value = "127.0.0.1", value_name = "ADDRESS")]
    ip: IpAddr,
    /// The framework's name, which also names its state in the master's store
    #[arg(long, default_value = "services")]
    name: String,
    /// The role to take offers in [default: services; `*` where the framework already ran in `*`]
    #[arg(long)]
    role: Option<allotment_types::Role>,
    /// The Unix user that tasks run as when their app names none [default: yours]
    #[arg(long)]
    user: Option<String>,
    /// How long the master keeps tasks while no services process is there
    #[arg(long, value_parser = duration, default_value = "168h", value_name = "DURATION")]
    failover_timeout: Duration,
    /// Where other services processes of this name reach this one [default: the address it
    /// listens on, or this machine's name when that is every interface]
    #[arg(long, value_name = "URL")]
    advertise: Option<String>,
    /// Of several processes of one name one leads: how long leadership stays with one that is
    /// not heard of
    #[arg(long, value_parser = duration, default_value = "10s", value_name = "DURATION")]
    leader_lease: Duration,
    /// Folder with the secrets that apps may use, a file for each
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
