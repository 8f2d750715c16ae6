//! `allot batch`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use allotment_batch::{BatchConfig, DESCRIPTOR};
use allotment_classads::UserMaps;
use allotment_framework_sdk::runtime::Launch;
use clap::{ArgMatches, Args as _, FromArgMatches as _};

use super::framework::{FrameworkFlags, ReplicaFlag};
use super::{RunningComponent, duration, serve, state_directory, usage};
use crate::components::cluster::LocalClusterSettings;
use crate::components::shipped::{FrameworkCommandExtension, FrameworkStartFuture};
use crate::context::CliContext;
use crate::exit::CliError;

pub(crate) const COMMAND: FrameworkCommandExtension = FrameworkCommandExtension {
    augment: |command| {
        BatchArgs::augment_args(command).mut_args(|arg| match arg.get_id().as_str() {
            "user" => {
                arg.help("Run jobs as this Unix user [default: you; under root, each job's owner]")
            }
            _ => arg,
        })
    },
    run: |ctx, flags, matches| Box::pin(run(ctx, flags, matches)),
};

#[derive(Debug, clap::Args)]
struct BatchArgs {
    /// Keep the queue and its history in this directory [default: allot/batch in $XDG_STATE_HOME,
    /// or in ~/.local/state]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    #[command(flatten)]
    replication: ReplicaFlag,
    /// Set the framework's name
    #[arg(long, default_value = "batch")]
    name: String,
    /// Run each job as its owner, and use --user only for owners without a Unix account; needs root
    /// [default: on under root without --user]
    #[arg(long)]
    multi_user: bool,
    /// Declare that agents with this `FileSystemDomain` attribute share this machine's files. Jobs
    /// with `should_transfer_files = IF_NEEDED` run there in their initial directory [default: none]
    #[arg(long, value_name = "NAME")]
    file_system_domain: Option<String>,
    /// Wait this long for an unreachable agent to return before running its jobs again
    #[arg(long, value_parser = duration, default_value = "60s", value_name = "DURATION")]
    unreachable_grace: Duration,
    /// Start jobs in this order: fair-share, fair-share-shortest-first, arrival or shortest-first
    #[arg(long, default_value_t, value_name = "ORDER")]
    job_order: allotment_batch::internal::core::JobOrder,
    /// Set the capacity of a shared resource, such as licences, that jobs request with
    /// `concurrency_limits` (repeatable)
    #[arg(long, value_name = "NAME=N", value_parser = limit)]
    limit: Vec<(String, u64)>,
    /// Load an HTCondor map file for the ClassAd function `userMap` (repeatable)
    #[arg(long, value_name = "NAME=FILE")]
    user_map: Vec<String>,
    /// Reject submissions beyond this many unfinished jobs, at most 10,000,000
    #[arg(long, default_value_t = 1_000_000, value_name = "N")]
    queue_max: u64,
    /// Let each team keep this much in the spool, such as 20g [default: half of the room that the
    /// smallest replica has]
    #[arg(long, value_parser = crate::amount::mib, value_name = "SIZE")]
    team_spool_limit: Option<allotment_types::Fixed>,
}

/// Parses a limit such as `licence=10`, in thousandths.
fn limit(text: &str) -> Result<(String, u64), String> {
    let wrong = || format!("{text:?} is not a valid limit; use NAME=N, as in licence=10");
    let (name, amount) = text.split_once('=').ok_or_else(wrong)?;
    let name = name.trim().to_ascii_lowercase();
    let proper = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    let amount = allotment_batch::internal::submit::values::positive_amount(amount, 1000.0)
        .ok_or_else(wrong)?;
    if name.is_empty() || !name.chars().all(proper) {
        return Err(wrong());
    }
    Ok((name, amount))
}

fn user_maps(arguments: &[String]) -> Result<UserMaps, CliError> {
    let mut maps = UserMaps::default();
    for entry in arguments {
        let (name, file) = entry
            .split_once('=')
            .ok_or_else(|| CliError::Usage(format!("--user-map takes NAME=FILE, not {entry:?}")))?;
        let text = crate::files::read_text("the map", file.as_ref())?;
        maps.add(name, &text)
            .map_err(|problem| CliError::Usage(format!("{file}, {problem}")))?;
    }
    Ok(maps)
}

async fn run(
    ctx: &CliContext,
    flags: FrameworkFlags,
    matches: &ArgMatches,
) -> anyhow::Result<ExitCode> {
    let args = BatchArgs::from_arg_matches(matches)?;
    if args.multi_user && !nix::unistd::geteuid().is_root() {
        let reason = "--multi-user needs root, to access files as their owners; run it as root";
        return Err(CliError::Usage(reason.to_owned()).into());
    }
    let data_dir = args.data.map_or_else(|| state_directory("batch"), Ok)?;
    let as_owners = flags.user.is_none();
    let (launch, common) = flags.launch(ctx, &DESCRIPTOR, data_dir).await?;
    let config = BatchConfig {
        name: args.name,
        is_replica: args.replication.replica,
        as_owners,
        multi_user: args.multi_user,
        user_maps: user_maps(&args.user_map)?,
        file_system_domain: args.file_system_domain,
        unreachable_grace: args.unreachable_grace,
        order: args.job_order,
        queue_max: args.queue_max,
        limits: args.limit.into_iter().collect(),
        ..launch.into()
    };
    config.validate().map_err(usage)?;
    let team_spool_limit = (args.team_spool_limit).map(|mib| mib.whole().saturating_mul(1 << 20));
    serve(&common, config, async |config| {
        allotment_batch::start_with_spool_limit(config, team_spool_limit)
            .await
            .map(RunningComponent::Framework)
    })
    .await
}

pub(crate) fn start_local(launch: Launch, settings: &LocalClusterSettings) -> FrameworkStartFuture {
    Box::pin(allotment_batch::start(BatchConfig {
        file_system_domain: settings.file_system_domain.clone(),
        ..launch.into()
    }))
}
