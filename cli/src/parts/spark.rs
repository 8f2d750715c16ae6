//! `allot spark conf|list|show|logs|wait|rm`: the applications of Apache Spark.

mod component;
mod conf;
mod wait;

use std::process::ExitCode;

use allotment_spark::core::view::{AppView, PodView, select};
use hyper::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{PartCode, WorkSource};
use crate::components::shipped::ShippedFramework;
use crate::context::CliContext;
use crate::exit::CliError;
use crate::output::{self, CellTone, OutputFormat, TableCell, TableRow, WatchArgs};
use crate::rpc::PeerComponent;
use crate::task_io::logs::{LogArgs, print_task_log};
use crate::work::{WorkItem, WorkKind};
use crate::{discover, exit, http};

pub(super) static CODE: PartCode = PartCode {
    framework: Some(ShippedFramework {
        descriptor: &allotment_spark::DESCRIPTOR,
        command: Some(component::COMMAND),
        start_local: None,
    }),
    work: Some(WorkSource {
        list: |ctx| Box::pin(work(ctx)),
        logs: |ctx, name, args| Box::pin(logs(ctx, name, args)),
    }),
    ..PartCode::EMPTY
};

/// The subcommands of `allot spark`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum SparkCommand {
    /// Write a Spark configuration for this cluster and print its directory
    ///
    /// Example: `export SPARK_CONF_DIR=$(allot spark conf --role eng)`
    Conf(conf::SparkConfArgs),
    /// List Spark applications
    ///
    /// Example: `allot spark list --all`
    List {
        /// Include recently finished applications
        #[arg(long, short)]
        all: bool,
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Show an application and its executors
    ///
    /// Example: `allot spark show word-count`
    Show(SparkApplicationArg),
    /// Print the output of an application's driver, or of its latest executor if the driver runs
    /// outside the cluster
    ///
    /// Example: `allot spark logs word-count --executor 2`
    Logs {
        #[command(flatten)]
        named: SparkApplicationArg,
        /// Print the output of the executor with this number
        #[arg(long, short, value_name = "NUMBER")]
        executor: Option<String>,
        /// Stream new output until the process exits
        #[arg(long, short)]
        follow: bool,
        /// Print only stderr, which contains Spark's log, on stdout [default for executors]
        #[arg(long, conflicts_with = "stdout")]
        stderr: bool,
        /// Print only stdout [default for drivers: stdout on stdout, and stderr on stderr]
        #[arg(long)]
        stdout: bool,
    },
    /// Wait for an application to finish, and exit with its exit code
    Wait(wait::SparkWaitArgs),
    /// Kill an application's executors, and its driver if it runs in the cluster
    ///
    /// Example: `allot spark rm word-count`
    Rm(SparkApplicationArg),
}

#[derive(Debug, clap::Args)]
pub(crate) struct SparkApplicationArg {
    /// Application id, id prefix or name
    application: String,
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, command: SparkCommand) -> anyhow::Result<ExitCode> {
    match command {
        SparkCommand::Conf(args) => conf::run(ctx, &args).await?,
        SparkCommand::List { all, watch } => {
            let chosen = async || {
                let mut apps = list(&url(ctx).await?).await?;
                apps.retain(|app| all || app.ended.is_none());
                Ok(apps)
            };
            output::listing(ctx.output, watch, chosen).await?;
        }
        SparkCommand::Show(named) => show(ctx.output, &find(ctx, &named.application).await?)?,
        SparkCommand::Logs {
            named,
            executor,
            follow,
            stderr,
            stdout,
        } => {
            let app = find(ctx, &named.application).await?;
            let (pod, task) = log_source(&app, executor.as_deref())?;
            let stderr = stderr || (pod.id != "driver" && !stdout);
            print_log(ctx, task, LogArgs::new(follow, stderr).with_stdout(stdout)).await?;
        }
        SparkCommand::Wait(args) => return Ok(exit::of_command(wait::run(ctx, &args).await)),
        SparkCommand::Rm(named) => {
            let app = request_application(ctx, Method::DELETE, &named.application).await?;
            output::done(
                ctx.output,
                serde_json::json!(app),
                &match (app.state.as_str(), app.mode.as_str()) {
                    ("removed", "client") => format!(
                        "application {} removed; it gets no more executors, so stop its driver where \
                     you started it",
                        app.id
                    ),
                    ("removed", _) => format!("application {} removed", app.id),
                    (state, _) => {
                        format!("application {} has already terminated ({state})", app.id)
                    }
                },
            )?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn print_log(ctx: &CliContext, task: &str, args: LogArgs) -> anyhow::Result<()> {
    print_task_log(
        &allotment_operator::task::find(ctx, task).await?,
        args,
        ctx.output,
    )
    .await
}

/// The output of an application, for `allot logs`.
pub(crate) async fn logs(ctx: &CliContext, application: &str, args: LogArgs) -> anyhow::Result<()> {
    let app = find(ctx, application).await?;
    print_log(ctx, log_source(&app, None)?.1, args).await
}

/// The applications, for `allot ps`.
pub(crate) async fn work(ctx: &CliContext) -> anyhow::Result<Vec<WorkItem>> {
    let item = |app: AppView| WorkItem {
        running: app.running as u64,
        waiting: app.waiting as u64,
        owner: app.owner,
        role: Some(app.role),
        alias: Some(app.name).filter(|name| !name.is_empty()),
        description: format!("{} mode", app.mode),
        why: Some(app.headline).filter(|text| !text.is_empty()),
        has_ended: app.ended.is_some(),
        ..WorkItem::new(WorkKind::Spark, &app.id, &app.state)
    };
    Ok(list(&url(ctx).await?)
        .await?
        .into_iter()
        .map(item)
        .collect())
}

async fn url(ctx: &CliContext) -> Result<String, CliError> {
    discover::framework(ctx, PeerComponent::Spark, "spark", allotment_spark::PORT).await
}

async fn ask<T: DeserializeOwned>(method: Method, url: &str) -> anyhow::Result<T> {
    http::request(PeerComponent::Spark, method, url, None)
        .await?
        .ok()?
        .json()
}

async fn list(url: &str) -> anyhow::Result<Vec<AppView>> {
    #[derive(Deserialize)]
    struct SparkApplicationList {
        applications: Vec<AppView>,
    }
    let listing: SparkApplicationList = ask(Method::GET, &format!("{url}/v1/applications")).await?;
    Ok(listing.applications)
}

/// The application that `query` names, with its pods and reasons.
async fn find(ctx: &CliContext, query: &str) -> anyhow::Result<AppView> {
    request_application(ctx, Method::GET, query).await
}

async fn request_application(
    ctx: &CliContext,
    method: Method,
    query: &str,
) -> anyhow::Result<AppView> {
    let url = url(ctx).await?;
    let id = pick(list(&url).await?, query)?;
    ask(method, &format!("{url}/v1/applications/{id}")).await
}

/// Resolves an id or a name to an id. Names repeat across runs, so a name means the active run, or
/// else the last one.
fn pick(apps: Vec<AppView>, query: &str) -> Result<String, CliError> {
    let query = query.strip_prefix("spark/").unwrap_or(query);
    match select(apps, query).as_slice() {
        [only] => Ok(only.id.clone()),
        [] => Err(CliError::NotFound(format!(
            "Spark application {query:?} not found; see `allot spark list --all`"
        ))),
        several => Err(CliError::Usage(format!(
            "{query:?} matches {} applications; use an id from `allot spark list --all`",
            several.len()
        ))),
    }
}

/// The pod whose log is requested, and its task.
fn log_source<'a>(
    app: &'a AppView,
    executor: Option<&str>,
) -> Result<(&'a PodView, &'a str), CliError> {
    let launched = app
        .pods
        .iter()
        .filter_map(|pod| Some((pod, pod.task.as_deref()?)));
    let candidates = launched.filter(|(pod, _)| executor.is_none_or(|id| pod.id == id));
    candidates
        .max_by_key(|(pod, _)| pod.id == "driver")
        .ok_or_else(|| {
            let which = executor.map_or_else(String::new, |id| format!(" {id}"));
            CliError::NotFound(format!(
                "no executor{which} of {0} ran recently; see `allot spark show {0}`",
                app.id
            ))
        })
}

fn show(format: OutputFormat, app: &AppView) -> anyhow::Result<()> {
    let mut fields = vec![
        ("id", app.id.as_str().into()),
        ("name", app.name.as_str().into()),
        ("role", app.role.as_str().into()),
        ("mode", app.mode.as_str().into()),
        ("state", state(&app.state)),
        ("submitted", output::format_unix_time(app.created).into()),
    ];
    fields.extend(
        app.ended
            .map(|at| ("ended", output::format_unix_time(at).into())),
    );
    fields.extend(
        app.exit_code
            .map(|code| ("exit code", code.to_string().into())),
    );
    let optional = [
        ("owner", app.owner.as_ref()),
        ("Spark UI", app.ui.as_ref()),
        ("why", app.lines.first()),
    ];
    fields.extend(
        optional
            .into_iter()
            .filter_map(|(name, text)| Some((name, text?.as_str().into()))),
    );
    output::one(format, app, &fields)?;
    if format == OutputFormat::Table && !app.pods.is_empty() {
        output::line("")?;
        output::rows(format, &app.pods)?;
    }
    Ok(())
}

fn state(state: &str) -> TableCell {
    let tone = match state {
        "running" => CellTone::Good,
        "waiting" | "starting" | "leaving" => CellTone::Busy,
        "failed" | "lost" => CellTone::Bad,
        _ => CellTone::Dim,
    };
    TableCell::new(state, tone)
}

impl TableRow for AppView {
    const COLUMNS: &'static [&'static str] = &[
        "ID",
        "NAME",
        "ROLE",
        "MODE",
        "STATE",
        ">AGE",
        ">EXECUTORS",
        ">WAITING",
        "WHY",
    ];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            self.id.as_str().into(),
            self.name.as_str().into(),
            self.role.as_str().into(),
            self.mode.as_str().into(),
            state(&self.state),
            output::age(self.created).into(),
            self.running.to_string().into(),
            self.waiting.to_string().into(),
            self.headline.as_str().into(),
        ]
    }
}

impl TableRow for PodView {
    const COLUMNS: &'static [&'static str] = &["EXECUTOR", "STATE", ">FOR", "NODE", "TASK", "WHY"];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            self.id.as_str().into(),
            state(&self.state),
            output::age(self.since).into(),
            self.host.as_deref().unwrap_or("-").into(),
            self.task.as_deref().unwrap_or("-").into(),
            self.message.as_str().into(),
        ]
    }
}
