//! `allot pools`: the autoscaling controller, and its built-in providers.

use std::path::PathBuf;
use std::process::ExitCode;

use allotment_framework_sdk::runtime::Launch;
use allotment_operator::host::state_directory;
use allotment_pools::core::{AgentFlagsError, PoolsSettings};
use allotment_pools::{DESCRIPTOR, PoolsConfig};
use allotment_providers::contract::ProviderVerb;
use clap::{ArgMatches, Args as _, FromArgMatches as _};

use crate::components::framework::{FrameworkFlags, ReplicaFlag};
use crate::components::shipped::{FrameworkCommandExtension, FrameworkStartFuture};
use crate::components::{RunningComponent, serve};
use crate::context::CliContext;
use crate::exit::usage;
use crate::output;

pub(crate) const COMMAND: FrameworkCommandExtension = FrameworkCommandExtension {
    augment: PoolsComponentArgs::augment_args,
    run: |ctx, flags, matches| Box::pin(run(ctx, flags, matches)),
};

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
struct PoolsComponentArgs {
    #[command(subcommand)]
    command: Option<PoolsSubcommand>,
    /// Keep the providers' files and the certificate in this directory [default: allot/pools in
    /// $XDG_STATE_HOME, or in ~/.local/state]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    #[command(flatten)]
    replication: ReplicaFlag,
    /// Use the commands in this directory as providers [default: only the built-in ones]
    #[arg(long, value_name = "DIR")]
    providers: Option<PathBuf>,
}

#[derive(Debug, clap::Subcommand)]
enum PoolsSubcommand {
    /// Run a built-in provider as the controller does, with a JSON request on stdin
    ///
    /// Example: `allot pools provider slurm list < request.json`
    Provider {
        /// Provider to run
        #[arg(value_parser = allotment_providers::BUILT_IN)]
        name: String,
        /// Action: check, start, list or stop
        verb: ProviderVerb,
    },
}

fn config(launch: Launch, providers: Option<PathBuf>) -> PoolsConfig {
    PoolsConfig {
        launch,
        providers,
        is_replica: false,
        settings: PoolsSettings {
            assumed_attributes: allotment_agent::assumed_attributes(),
            ..PoolsSettings::default()
        },
        check_agent_flags,
    }
}

/// Validates an agent's command line, so that errors surface before a machine is started.
fn check_agent_flags(arguments: &[String]) -> Result<(), AgentFlagsError> {
    let words = std::iter::once("allot").chain(arguments.iter().map(String::as_str));
    let parsed = crate::cli::command().try_get_matches_from(words);
    parsed.map(drop).map_err(|error| {
        let text = error.to_string();
        let cause = text.lines().next().unwrap_or_default();
        let cause = cause.trim_start_matches("error: ").to_owned();
        AgentFlagsError { cause }
    })
}

pub(crate) fn start_local(
    launch: Launch,
    _: &crate::components::cluster::LocalClusterSettings,
) -> FrameworkStartFuture {
    Box::pin(allotment_pools::start(config(launch, None)))
}

async fn run(
    ctx: &CliContext,
    flags: FrameworkFlags,
    matches: &ArgMatches,
) -> anyhow::Result<ExitCode> {
    let args = PoolsComponentArgs::from_arg_matches(matches)?;
    if let Some(PoolsSubcommand::Provider { name, verb }) = args.command {
        let request = serde_json::from_reader(std::io::stdin().lock())
            .map_err(|error| usage(format!("stdin is not a provider's JSON request: {error}")))?;
        let response = allotment_providers::run(&name, verb, &request)?;
        output::data_line(&serde_json::to_string(&response)?)?;
        return Ok(ExitCode::SUCCESS);
    }
    let directory = args.data.map_or_else(|| state_directory("pools"), Ok)?;
    let (launch, common) = flags.launch(ctx, &DESCRIPTOR, directory).await?;
    let config = PoolsConfig {
        is_replica: args.replication.replica,
        ..config(launch, args.providers)
    };
    serve(&common, config, async |config| {
        allotment_pools::start(config)
            .await
            .map(RunningComponent::Framework)
    })
    .await
}
