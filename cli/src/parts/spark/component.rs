//! `allot spark` without a subcommand: runs the Spark framework.

use std::process::ExitCode;
use std::time::Duration;

use allotment_operator::host::state_directory;
use allotment_spark::{DESCRIPTOR, SparkConfig};
use clap::{ArgMatches, Args as _, FromArgMatches as _};

use crate::components::framework::FrameworkFlags;
use crate::components::shipped::FrameworkCommandExtension;
use crate::components::{RunningComponent, duration, serve};
use crate::context::CliContext;
use crate::exit::usage;

pub(crate) const COMMAND: FrameworkCommandExtension = FrameworkCommandExtension {
    augment: SparkComponentArgs::augment_args,
    run: |ctx, flags, matches| Box::pin(run(ctx, flags, matches)),
};

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
struct SparkComponentArgs {
    #[command(subcommand)]
    command: Option<super::SparkCommand>,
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
async fn run(
    ctx: &CliContext,
    flags: FrameworkFlags,
    matches: &ArgMatches,
) -> anyhow::Result<ExitCode> {
    let args = SparkComponentArgs::from_arg_matches(matches)?;
    if let Some(command) = args.command {
        return super::run(ctx, command).await;
    }
    let directory = state_directory("spark").unwrap_or_default();
    let (launch, common) = flags.launch(ctx, &DESCRIPTOR, directory).await?;
    let config = SparkConfig {
        shared: args.shared,
        distribution: args.distribution,
        failover_timeout: args.failover_timeout,
        ..launch.into()
    };
    config.validate().map_err(usage)?;
    serve(&common, config, async |config| {
        allotment_spark::start(config)
            .await
            .map(RunningComponent::Framework)
    })
    .await
}
