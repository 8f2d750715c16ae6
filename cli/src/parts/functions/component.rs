//! `allot functions`: the framework behind `allot function` and `allot map`.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use allotment_functions::runtimes::{self, Runtime, Runtimes};
use allotment_functions::{DESCRIPTOR, FunctionsConfig, HTTP_PORTS, IDLE_TIMEOUT};
use allotment_operator::host::state_directory;
use clap::{ArgMatches, Args as _, FromArgMatches as _};

use crate::components::framework::{FrameworkFlags, ReplicaFlag};
use crate::components::shipped::FrameworkCommandExtension;
use crate::components::{RunningComponent, duration, serve};
use crate::context::CliContext;

pub(crate) const COMMAND: FrameworkCommandExtension = FrameworkCommandExtension {
    augment: FunctionsArgs::augment_args,
    run: |ctx, flags, matches| Box::pin(run(ctx, flags, matches)),
};

#[derive(Debug, clap::Args)]
struct FunctionsArgs {
    /// Keep functions, their code and queued events in this directory [default: allot/functions in
    /// $XDG_STATE_HOME, or in ~/.local/state]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    #[command(flatten)]
    replication: ReplicaFlag,
    /// Define a runtime as NAME=image:IMAGE, NAME=command:COMMAND, or an alias such as
    /// python3.9=python3.11 (repeatable)
    #[arg(long, value_name = "NAME=HOW", value_parser = runtimes::parse)]
    runtime: Vec<(String, Runtime)>,
    /// Stop a worker that has had no work for this long [default: 60s]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    idle_timeout: Option<Duration>,
    /// Give each HTTP API one of these ports, or `none` [default: 7100-7599]
    #[arg(long, value_name = "FIRST-LAST", value_parser = ports)]
    http_ports: Option<HttpPorts>,
}

#[derive(Debug, Clone)]
struct HttpPorts(Option<RangeInclusive<u16>>);

fn ports(text: &str) -> Result<HttpPorts, &'static str> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse(), last.parse()) {
        _ if text == "none" => Ok(HttpPorts(None)),
        (Ok(first @ 1..), Ok(last)) if first <= last => Ok(HttpPorts(Some(first..=last))),
        _ => Err("use a range of ports such as 7100-7599, or `none`"),
    }
}

async fn run(
    ctx: &CliContext,
    flags: FrameworkFlags,
    matches: &ArgMatches,
) -> anyhow::Result<ExitCode> {
    let args = FunctionsArgs::from_arg_matches(matches)?;
    let directory = args.data.map_or_else(|| state_directory("functions"), Ok)?;
    let (launch, common) = flags.launch(ctx, &DESCRIPTOR, directory).await?;
    let config = FunctionsConfig {
        launch,
        is_replica: args.replication.replica,
        http_ports: args.http_ports.map_or(Some(HTTP_PORTS), |ports| ports.0),
        runtimes: Runtimes(args.runtime.into_iter().collect()),
        idle_timeout: args.idle_timeout.unwrap_or(IDLE_TIMEOUT),
    };
    serve(&common, config, async |config| {
        allotment_functions::start(config)
            .await
            .map(RunningComponent::Framework)
    })
    .await
}
