//! `allot function`: Lambda handlers on warm workers.
//!
//! - `deploy`, `invoke`, `executor`: those commands. `view`: listings, logs and failed events.
//!
//! The requests and flags that `allot map` shares are in `crate::parts::functions::client`.

mod deploy;
mod executor;
mod invoke;
mod view;

use std::process::ExitCode;

use allotment_functions::internal::definition::FunctionView;
use hyper::Method;
use serde_json::json;

use crate::context::CliContext;
use crate::output::{self, WatchArgs};
use crate::parts::functions::client::api::FunctionsApi;
use crate::parts::functions::client::name;
use crate::task_io::logs::LogArgs;
use crate::work::WorkItem;

/// Arguments of `allot function`.
#[derive(Debug, clap::Args)]
pub(crate) struct FunctionArgs {
    #[command(subcommand)]
    command: FunctionCommand,
}

#[derive(Debug, clap::Subcommand)]
enum FunctionCommand {
    /// Create or update a function from a file, directory, zip archive or image
    ///
    /// An update keeps the settings that you omit. Any trigger flag replaces all triggers.
    ///
    /// Example: `allot function add hello.py --timeout 30s --http`
    #[command(name = "add", alias = "deploy")]
    Deploy(Box<deploy::FunctionDeployArgs>),
    /// Call a function and print its result; exits with 1 if the function fails
    ///
    /// Example: `allot function invoke hello '{"name": "world"}'`
    Invoke(invoke::FunctionInvokeArgs),
    /// Print the recent output of a function's workers
    ///
    /// Example: `allot function logs hello --follow`
    Logs {
        #[command(flatten)]
        named: FunctionNameArg,
        /// Keep printing new output
        #[arg(long, short)]
        follow: bool,
    },
    /// List functions
    ///
    /// Example: `allot function list --watch`
    List {
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Show a function's settings, triggers and state
    ///
    /// Example: `allot function show hello`
    Show(FunctionNameArg),
    /// List, retry or delete the asynchronous events that have exhausted their retries
    ///
    /// Example: `allot function failed hello --retry`
    Failed {
        #[command(flatten)]
        named: FunctionNameArg,
        /// Queue them again
        #[arg(long)]
        retry: bool,
        /// Delete them
        #[arg(long, conflicts_with = "retry")]
        delete: bool,
    },
    /// Delete a function, with its workers and its queued and failed events
    ///
    /// Example: `allot function rm hello`
    Rm(FunctionNameArg),
    /// Relay the calls of Python's `allotment.Executor`, which starts this command
    #[command(hide = true)]
    Executor(Box<executor::ExecutorArgs>),
}

#[derive(Debug, clap::Args)]
struct FunctionNameArg {
    /// Name of the function, or NAME@ROLE if several roles have that name
    #[arg(value_parser = name)]
    function: String,
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: FunctionArgs) -> anyhow::Result<ExitCode> {
    let api = FunctionsApi::find(ctx).await?;
    match args.command {
        FunctionCommand::Deploy(args) => deploy::run(ctx, &api, *args).await?,
        FunctionCommand::Executor(args) => executor::run(ctx, &api, *args).await?,
        FunctionCommand::Invoke(args) => invoke::run(ctx, &api, args).await?,
        FunctionCommand::Logs { named, follow } => {
            view::logs(ctx, &api, &named.function, LogArgs::new(follow, false)).await?
        }
        FunctionCommand::List { watch } => {
            let all = async || {
                FunctionsApi::find(ctx)
                    .await?
                    .get::<Vec<FunctionView>>("")
                    .await
            };
            output::listing(ctx.output, watch, all).await?;
        }
        FunctionCommand::Show(FunctionNameArg { function }) => {
            view::show(ctx.output, &api.get(&function).await?)?
        }
        FunctionCommand::Failed {
            named,
            retry: false,
            delete: false,
        } => view::failed(ctx.output, &api, &named.function).await?,
        FunctionCommand::Failed {
            named: FunctionNameArg { function },
            retry,
            ..
        } => {
            let (method, done) = match retry {
                true => (Method::POST, "queued again"),
                false => (Method::DELETE, "deleted"),
            };
            api.request(method, &format!("{function}/failed"), None)
                .await?
                .ok()?;
            output::done(
                ctx.output,
                json!({ "name": function, "retried": retry }),
                &format!("the failed events of function {function} are {done}"),
            )?;
        }
        FunctionCommand::Rm(FunctionNameArg { function }) => {
            api.request(Method::DELETE, &function, None).await?.ok()?;
            output::done(
                ctx.output,
                json!({ "name": function }),
                &format!("function {function} removed"),
            )?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The functions and maps, for `allot ps`.
pub(crate) async fn work(ctx: &CliContext) -> anyhow::Result<Vec<WorkItem>> {
    let all: Vec<FunctionView> = FunctionsApi::find(ctx).await?.get("").await?;
    let mut namesakes = std::collections::BTreeMap::new();
    all.iter()
        .for_each(|it| *namesakes.entry(&it.name).or_insert(0) += 1);
    Ok(all
        .iter()
        .map(|it| view::work_item(it, namesakes[&it.name] == 1))
        .collect())
}

/// The output of a function's workers, for `allot logs`.
pub(crate) async fn logs(ctx: &CliContext, function: &str, log: LogArgs) -> anyhow::Result<()> {
    let function = name(function).map_err(crate::exit::usage)?;
    view::logs(ctx, &FunctionsApi::find(ctx).await?, &function, log).await
}
