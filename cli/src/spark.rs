//! `allot spark conf|list|show|logs|wait|rm`: the applications of Apache Spark.

mod conf;
mod wait;

use std::process::ExitCode;

use allotment_spark::core::view::{AppView, PodView, select};
use hyper::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::context::Context;
use crate::exit::Failure;
use crate::output::{self, Cell, Format, Row, Tone, Watch};
use crate::rpc::Peer;
use crate::{discover, exit, http, task_io};

/// What follows `allot spark`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Write a Spark configuration for this cluster and print its directory
    ///
    /// Example: `export SPARK_CONF_DIR=$(allot spark conf --role eng)`
    Conf(conf::Args),
    /// List Spark applications
    ///
    /// Example: `allot spark list --all`
    #[command(visible_alias = "ls")]
    List {
        /// Include recently finished applications
        #[arg(long, short)]
        all: bool,
        #[command(flatten)]
        watch: Watch,
    },
    /// Show an application and its executors
    ///
    /// Example: `allot spark show word-count`
    Show(Named),
    /// Print the output of an application's driver, or of its latest executor if the driver runs
    /// outside the cluster
    ///
    /// Example: `allot spark logs word-count --executor 2`
    Logs {
        #[command(flatten)]
        named: Named,
        /// Print the output of the executor with this number
        #[arg(long, short, value_name = "NUMBER")]
        executor: Option<String>,
        /// Stream new output until the process exits
        #[arg(long, short)]
        follow: bool,
        /// Print stderr, which contains Spark's log [default for executors]
        #[arg(long, conflicts_with = "stdout")]
        stderr: bool,
        /// Print stdout [default for drivers]
        #[arg(long)]
        stdout: bool,
    },
    /// Wait for an application to finish, and exit with its exit code
    Wait(wait::Args),
    /// Kill an application's executors, and its driver if it runs in the cluster
    ///
    /// Example: `allot spark rm word-count`
    Rm(Named),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Named {
    /// Application id, id prefix or name
    application: String,
}

/// Runs the command.
pub(crate) async fn run(ctx: &Context, command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Conf(args) => conf::run(ctx, &args).await?,
        Command::List { all, watch } => {
            let chosen = async || {
                let mut apps = list(&url(ctx).await?).await?;
                apps.retain(|app| all || app.ended.is_none());
                Ok(apps)
            };
            output::listing(ctx.output, watch, chosen).await?;
        }
        Command::Show(named) => show(ctx.output, &find(ctx, &named.application).await?)?,
        Command::Logs {
            named,
            executor,
            follow,
            stderr,
            stdout,
        } => {
            let app = find(ctx, &named.application).await?;
            let (pod, id) = writer(&app, executor.as_deref())?;
            let file = if stdout || (pod.id == "driver" && !stderr) {
                "stdout"
            } else {
                "stderr"
            };
            task_io::logs(
                &allotment_operator::task::find(ctx, id).await?,
                file,
                follow,
            )
            .await?;
        }
        Command::Wait(args) => return Ok(exit::of_command(wait::run(ctx, &args).await)),
        Command::Rm(named) => {
            let app = about(ctx, Method::DELETE, &named.application).await?;
            output::line(&match (app.state.as_str(), app.mode.as_str()) {
                ("removed", "client") => format!(
                    "application {} removed; it gets no more executors, so stop its driver where \
                     you started it",
                    app.id
                ),
                ("removed", _) => format!("application {} removed", app.id),
                (state, _) => format!("application {} has already terminated ({state})", app.id),
            })?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn url(ctx: &Context) -> Result<String, Failure> {
    discover::framework(ctx, Peer::Spark, "spark", allotment_spark::PORT).await
}

async fn ask<T: DeserializeOwned>(method: Method, url: &str) -> anyhow::Result<T> {
    http::request(Peer::Spark, method, url, None)
        .await?
        .ok()?
        .json()
}

async fn list(url: &str) -> anyhow::Result<Vec<AppView>> {
    #[derive(Deserialize)]
    struct Listing {
        applications: Vec<AppView>,
    }
    let listing: Listing = ask(Method::GET, &format!("{url}/v1/applications")).await?;
    Ok(listing.applications)
}

/// The application that `asked` names, with its pods and reasons.
async fn find(ctx: &Context, asked: &str) -> anyhow::Result<AppView> {
    about(ctx, Method::GET, asked).await
}

async fn about(ctx: &Context, method: Method, asked: &str) -> anyhow::Result<AppView> {
    let url = url(ctx).await?;
    let id = pick(list(&url).await?, asked)?;
    ask(method, &format!("{url}/v1/applications/{id}")).await
}

/// Resolves an id or a name to an id. Names repeat across runs, so a name means the active run, or
/// else the last one.
fn pick(apps: Vec<AppView>, asked: &str) -> Result<String, Failure> {
    let asked = asked.strip_prefix("spark/").unwrap_or(asked);
    match select(apps, asked).as_slice() {
        [only] => Ok(only.id.clone()),
        [] => Err(Failure::NotFound(format!(
            "Spark application {asked:?} not found; see `allot spark list --all`"
        ))),
        several => Err(Failure::Usage(format!(
            "{asked:?} matches {} applications; use an id from `allot spark list --all`",
            several.len()
        ))),
    }
}

/// The pod whose log is requested, and its task.
fn writer<'a>(app: &'a AppView, executor: Option<&str>) -> Result<(&'a PodView, &'a str), Failure> {
    let launched = app
        .pods
        .iter()
        .filter_map(|pod| Some((pod, pod.task.as_deref()?)));
    let meant = launched.filter(|(pod, _)| executor.is_none_or(|id| pod.id == id));
    meant
        .max_by_key(|(pod, _)| pod.id == "driver")
        .ok_or_else(|| {
            let which = executor.map_or_else(String::new, |id| format!(" {id}"));
            Failure::NotFound(format!(
                "no executor{which} of {0} ran recently; see `allot spark show {0}`",
                app.id
            ))
        })
}

fn show(format: Format, app: &AppView) -> anyhow::Result<()> {
    let mut fields = vec![
        ("id", app.id.as_str().into()),
        ("name", app.name.as_str().into()),
        ("role", app.role.as_str().into()),
        ("mode", app.mode.as_str().into()),
        ("state", state(&app.state)),
        ("submitted", output::clock(app.created).into()),
    ];
    fields.extend(app.ended.map(|at| ("ended", output::clock(at).into())));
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
    if format == Format::Table && !app.pods.is_empty() {
        output::line("")?;
        output::rows(format, &app.pods)?;
    }
    Ok(())
}

fn state(state: &str) -> Cell {
    let tone = match state {
        "running" => Tone::Good,
        "waiting" | "starting" | "leaving" => Tone::Busy,
        "failed" | "lost" => Tone::Bad,
        _ => Tone::Dim,
    };
    Cell::new(state, tone)
}

impl Row for AppView {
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

    fn cells(&self) -> Vec<Cell> {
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

impl Row for PodView {
    const COLUMNS: &'static [&'static str] = &["EXECUTOR", "STATE", ">FOR", "NODE", "TASK", "WHY"];

    fn cells(&self) -> Vec<Cell> {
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
