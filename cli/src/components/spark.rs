//! `allot spark` without a subcommand: runs the Spark framework.

use std::process::ExitCode;
use std::time::Duration;

use allotment_spark::{Config, DESCRIPTOR};
use clap::{ArgMatches, Args as _, FromArgMatches as _};

use super::framework::Flags;
use super::{Role, duration, serve, state_folder, usage};
use crate::components::shipped::Extension;
use crate::context::Context;

pub(crate) const COMMAND: Extension = Extension {
    augment: Args::augment_args,
    run: |ctx, flags, matches| Box::pin(run(ctx, flags, matches)),
};

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
struct Args {
    #[command(subcommand)]
    command: Option<crate::spark::Command>,
    /// Keep shuffle files in this storage, which drivers and all agents must share [default: none;
    /// lost shuffle data is recomputed]
    #[arg(long, value_name = "DIR|URL")]
    shared: Option<String>,
    /// Run this Spark distribution on agents, unless `allot spark conf` selects another [default:
    /// the one at the same path as the driver's, or else an installed one of the same version]
    #[arg(long, value_name = "DIR|ARCHIVE|IMAGE")]
    distribution: Option<String>,
    /// Keep tasks running this long while no Spark framework is connected to the master
    #[arg(long, value_parser = duration, default_value = "1h", value_name = "DURATION")]
    failover_timeout: Duration,
}

/// Runs the framework, or the subcommand if one is given.
async fn run(ctx: &Context, flags: Flags, matches: &ArgMatches) -> anyhow::Result<ExitCode> {
    let args = Args::from_arg_matches(matches)?;
    if let Some(command) = args.command {
        return crate::spark::run(ctx, command).await;
    }
    let directory = state_folder("spark").unwrap_or_default();
    let (launch, common) = flags.launch(ctx, &DESCRIPTOR, directory).await?;
    let config = Config {
        shared: args.shared,
        distribution: args.distribution,
        failover_timeout: args.failover_timeout,
        ..launch.into()
    };
    config.validate().map_err(usage)?;
    serve(&common, config, async |config| {
        allotment_spark::start(config).await.map(Role::Framework)
    })
    .await
}
