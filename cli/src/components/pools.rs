//! `allot pools`: the autoscaling controller, and its built-in providers.

use std::path::PathBuf;
use std::process::ExitCode;

use allotment_framework_sdk::runtime::Launch;
use allotment_pools::core::{AgentFlagsError, Settings};
use allotment_pools::{Config, DESCRIPTOR};
use allotment_providers::contract::Verb;
use clap::{ArgMatches, Args as _, FromArgMatches as _};

use super::framework::Flags;
use super::{Role, serve, state_folder, usage};
use crate::components::shipped::{Extension, Starting};
use crate::context::Context;
use crate::output;

pub(crate) const COMMAND: Extension = Extension {
    augment: Args::augment_args,
    run: |ctx, flags, matches| Box::pin(run(ctx, flags, matches)),
};

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    /// Keep the providers' files and the certificate in this directory [default: allot/pools in
    /// $XDG_STATE_HOME, or in ~/.local/state]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Use the commands in this directory as providers [default: only the built-in ones]
    #[arg(long, value_name = "DIR")]
    providers: Option<PathBuf>,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Run a built-in provider as the controller does, with a JSON request on stdin
    ///
    /// Example: `allot pools provider slurm list < request.json`
    Provider {
        /// Provider to run
        #[arg(value_parser = allotment_providers::BUILT_IN)]
        name: String,
        /// Action: check, start, list or stop
        verb: Verb,
    },
}

fn config(launch: Launch, providers: Option<PathBuf>) -> Config {
    Config {
        launch,
        providers,
        settings: Settings {
            assumed_attributes: allotment_agent::assumed_attributes(),
            ..Settings::default()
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

pub(crate) fn start_local(launch: Launch, _: &crate::components::cluster::Settings) -> Starting {
    Box::pin(allotment_pools::start(config(launch, None)))
}

async fn run(ctx: &Context, flags: Flags, matches: &ArgMatches) -> anyhow::Result<ExitCode> {
    let args = Args::from_arg_matches(matches)?;
    if let Some(Command::Provider { name, verb }) = args.command {
        let request = serde_json::from_reader(std::io::stdin().lock())
            .map_err(|error| usage(format!("stdin is not a provider's JSON request: {error}")))?;
        let response = allotment_providers::run(&name, verb, &request)?;
        output::line(&serde_json::to_string(&response)?)?;
        return Ok(ExitCode::SUCCESS);
    }
    let directory = args.data.map_or_else(|| state_folder("pools"), Ok)?;
    let (launch, common) = flags.launch(ctx, &DESCRIPTOR, directory).await?;
    serve(&common, config(launch, args.providers), async |config| {
        allotment_pools::start(config).await.map(Role::Framework)
    })
    .await
}
