//! `allot batch`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use allotment_batch::Config;
use allotment_classads::UserMaps;

use super::{Common, Role, by_name, duration, hostname, serve, state_folder, usage, user};
use crate::context::Context;
use crate::credentials::{Joining, hosts, note_clear};
use crate::exit::Failure;

/// Arguments of `allot batch`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Listen on this port; 0 picks a free one
    #[arg(long, default_value_t = 9618)]
    port: u16,
    /// Listen on this address; 0.0.0.0 listens on all interfaces
    #[arg(long, default_value = "127.0.0.1", value_name = "ADDRESS")]
    ip: IpAddr,
    /// Keep the queue and its history in this directory, which the leader and its standbys share
    /// [default: allot/batch in $XDG_STATE_HOME, or in ~/.local/state]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Set the framework's name
    #[arg(long, default_value = "batch")]
    name: String,
    /// Receive offers in this role [default: batch; `*` if the framework already ran in `*`]
    #[arg(long)]
    role: Option<allotment_types::Role>,
    /// Run jobs as this Unix user [default: you; under root, each job's owner]
    #[arg(long)]
    user: Option<String>,
    /// Run each job as its owner, and use --user only for owners without a Unix account; needs root
    /// [default: on under root without --user]
    #[arg(long)]
    multi_user: bool,
    /// Advertise this URL to standbys and to agents, which fetch input files from it [default: the
    /// listen address, or the host name when listening on all interfaces]
    #[arg(long, value_name = "URL")]
    advertise: Option<String>,
    /// Declare that agents with this `FileSystemDomain` attribute share this machine's files. Jobs
    /// with `should_transfer_files = IF_NEEDED` run there in their initial directory [default: none]
    #[arg(long, value_name = "NAME")]
    file_system_domain: Option<String>,
    /// Fail over to a standby with the same data directory after the leader is silent for this long
    #[arg(long, value_parser = duration, default_value = "10s", value_name = "DURATION")]
    leader_lease: Duration,
    /// Wait this long for an unreachable agent to return before running its jobs again
    #[arg(long, value_parser = duration, default_value = "60s", value_name = "DURATION")]
    unreachable_grace: Duration,
    /// Set the capacity of a shared resource, such as licences, that jobs request with
    /// `concurrency_limits` (repeatable)
    #[arg(long, value_name = "NAME=N", value_parser = limit)]
    limit: Vec<(String, u64)>,
    /// Load an HTCondor map file for the ClassAd function `userMap` (repeatable)
    #[arg(long, value_name = "NAME=FILE")]
    user_map: Vec<String>,
    #[command(flatten)]
    joining: Joining,
    #[command(flatten)]
    common: Common,
}

/// `licence=10`, in thousandths.
fn limit(text: &str) -> Result<(String, u64), String> {
    let wrong = || format!("{text:?} is no limit; write NAME=N, as in licence=10");
    let (name, much) = text.split_once('=').ok_or_else(wrong)?;
    let name = name.trim().to_ascii_lowercase();
    let proper = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    let much = allotment_batch::submit::values::whole(much, 1000.0).ok_or_else(wrong)?;
    if name.is_empty() || !name.chars().all(proper) {
        return Err(wrong());
    }
    Ok((name, much))
}

fn user_maps(given: &[String]) -> Result<UserMaps, Failure> {
    let mut maps = UserMaps::default();
    for said in given {
        let (name, file) = said
            .split_once('=')
            .ok_or_else(|| Failure::Usage(format!("--user-map takes NAME=FILE, not {said:?}")))?;
        let text = crate::files::text("the map", file.as_ref())?;
        maps.add(name, &text)
            .map_err(|problem| Failure::Usage(format!("{file}, {problem}")))?;
    }
    Ok(maps)
}

/// Runs the role.
pub(crate) async fn run(ctx: &Context, args: Args) -> anyhow::Result<ExitCode> {
    if args.multi_user && !nix::unistd::geteuid().is_root() {
        let why = "--multi-user needs root, to access files as their owners; run it as root";
        return Err(Failure::Usage(why.to_owned()).into());
    }
    let advertised_url = args.advertise.or_else(|| by_name(args.ip, args.port));
    let hosts = hosts(&[advertised_url.as_deref()], args.ip);
    let data_dir = args.data.map_or_else(|| state_folder("batch"), Ok)?;
    let joined = args.joining.join(ctx, &data_dir, hosts).await?;
    joined.credentials.clone().use_for_process();
    note_clear("framework", args.ip, args.port, &joined.credentials);
    let config = Config {
        listen: SocketAddr::new(args.ip, args.port),
        data_dir,
        masters: joined.masters,
        credentials: joined.credentials,
        name: args.name,
        as_owners: args.user.is_none(),
        multi_user: args.multi_user,
        user_maps: user_maps(&args.user_map)?,
        user: args.user.unwrap_or_else(user),
        role_if_new: "batch".parse().ok().filter(|_| args.role.is_none()),
        role: args.role.unwrap_or_else(allotment_types::Role::star),
        hostname: hostname(),
        file_system_domain: args.file_system_domain,
        advertised_url,
        leader_lease: args.leader_lease,
        unreachable_grace: args.unreachable_grace,
        limits: args.limit.into_iter().collect(),
        ..Config::default()
    };
    config.validate().map_err(usage)?;
    serve(&args.common, config, async |config| {
        allotment_batch::start(config).await.map(Role::Batch)
    })
    .await
}
