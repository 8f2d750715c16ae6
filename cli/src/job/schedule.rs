//! `allot job schedule`: jobs that the queue submits at recurring times.

use std::process::ExitCode;

use allotment_batch::internal::command_job::CommandJob;
use allotment_batch::schedule_api::{self, ScheduleDefinition, ScheduleRunView, ScheduleView};
use allotment_framework_sdk::schedule::Timetable;
use hyper::Method;
use ring::digest::{SHA256, digest};
use serde_json::json;

use crate::context::CliContext;
use crate::exit::CliError;
use crate::output::{self, CellTone, OutputFormat, TableCell, TableRow, WatchArgs};
use crate::queue::schedules::{self, list, request};
use crate::task_io::logs::LogArgs;
use crate::work::{WorkItem, WorkKind};

/// The flags of `allot job run` that make it a schedule.
#[derive(Debug, clap::Args)]
pub(super) struct ScheduleFlags {
    /// Submit the job at these times: a cron expression such as "30 2 * * *", `@daily` or
    /// "@every 30s". A schedule with the same name is replaced
    #[arg(long, value_name = "EXPR", conflicts_with = "wait")]
    pub(super) schedule: Option<String>,
    /// Read the cron expression in this time zone, such as Europe/Berlin [default: UTC]
    #[arg(long, requires = "schedule", value_name = "ZONE")]
    time_zone: Option<String>,
    /// Choose what happens to a run that is due before the last one has ended [default: skip]
    #[arg(long, requires = "schedule", value_parser = ["skip", "queue", "replace", "allow"], value_name = "POLICY")]
    overlap: Option<String>,
    /// Choose how many of the runs that were missed during an outage are made up [default: once]
    #[arg(long, requires = "schedule", value_parser = ["once", "all", "skip"], value_name = "POLICY")]
    missed: Option<String>,
}

/// Arguments of `allot job schedule`.
#[derive(Debug, clap::Args)]
pub(super) struct JobScheduleArgs {
    #[command(subcommand)]
    command: ScheduleCommand,
}

#[derive(Debug, clap::Args)]
struct ScheduleName {
    /// Schedule name
    name: String,
}

#[derive(Debug, clap::Subcommand)]
enum ScheduleCommand {
    /// List schedules
    ///
    /// Example: `allot job schedule list`
    List {
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Show a schedule and its latest runs
    ///
    /// Example: `allot job schedule show backup`
    Show(ScheduleName),
    /// Stop a schedule from starting runs
    ///
    /// Example: `allot job schedule pause backup`
    Pause(ScheduleName),
    /// Let a paused schedule start runs again, from now on
    ///
    /// Example: `allot job schedule resume backup`
    Resume(ScheduleName),
    /// Start a run now
    ///
    /// Example: `allot job schedule run backup`
    Run(ScheduleName),
    /// Delete a schedule; its unfinished jobs go on
    ///
    /// Example: `allot job schedule rm backup`
    Rm(ScheduleName),
    /// Print the output of a schedule's latest run; `allot job logs` prints that of an earlier one
    ///
    /// Example: `allot job schedule logs backup --stderr`
    Logs {
        #[command(flatten)]
        schedule: ScheduleName,
        /// Stream new output until the job finishes
        #[arg(long, short)]
        follow: bool,
        /// Print only stderr, on stdout
        #[arg(long)]
        stderr: bool,
        /// Print only stdout [default: stdout on stdout, and stderr on stderr]
        #[arg(long, conflicts_with = "stderr")]
        stdout: bool,
    },
}

/// The program and a hash, so that repeating a command replaces its schedule and adds no other.
fn default_name(definition: &ScheduleDefinition) -> String {
    let program = definition
        .job
        .command
        .first()
        .and_then(|path| path.rsplit('/').next());
    let program = program
        .unwrap_or_default()
        .chars()
        .filter(char::is_ascii_alphanumeric);
    let program =
        Some(String::from_iter(program.take(40))).filter(|it| it.starts_with(char::is_alphabetic));
    // The only URI is the project, and a new version of that replaces the schedule too.
    let mut definition = definition.clone();
    definition.job.uris.clear();
    let identity = json!([allotment_operator::host::user(), definition]).to_string();
    let hash = hex::encode(digest(&SHA256, identity.as_bytes()));
    format!("{}-{hash:.8}", program.as_deref().unwrap_or("job"))
}

pub(super) async fn create(
    ctx: &CliContext,
    name: String,
    flags: ScheduleFlags,
    job: CommandJob,
    dry_run: bool,
) -> anyhow::Result<ExitCode> {
    let has_project = !job.uris.is_empty();
    let definition = ScheduleDefinition {
        expression: flags.schedule.unwrap_or_default(),
        time_zone: flags.time_zone,
        overlap: flags.overlap,
        missed: flags.missed,
        job,
        origin: None,
    };
    Timetable::parse(&definition.expression, definition.time_zone.as_deref()).map_err(|error| {
        let flag = if error.is_about_zone() {
            "--time-zone"
        } else {
            "--schedule"
        };
        CliError::Usage(format!("{flag}: {error}"))
    })?;
    let name = if name.is_empty() {
        default_name(&definition)
    } else {
        name
    };
    if dry_run {
        schedule_api::check_name(&name).map_err(crate::exit::usage)?;
        let message = format!("schedule {name} is valid");
        output::done(
            ctx.output,
            json!({ "name": name, "definition": definition }),
            &message,
        )?;
        return Ok(ExitCode::SUCCESS);
    }
    let view = request(
        ctx,
        Method::PUT,
        &name,
        Some(json!(definition.with_origin())),
    )
    .await?;
    if has_project {
        output::note(
            "every run gets the files as they are now, without later edits or the results of earlier runs; to update them, repeat this command",
        );
    }
    report(ctx, &view, &with_next_run("is set", &view))
}

fn with_next_run(text: &str, view: &ScheduleView) -> String {
    let next = view.next_run.map(output::format_unix_time);
    next.map_or_else(
        || format!("{text}, and {}", view.state),
        |time| format!("{text}; its next run is due at {time}, local time"),
    )
}

fn report(ctx: &CliContext, view: &ScheduleView, text: &str) -> anyhow::Result<ExitCode> {
    match ctx.output {
        OutputFormat::Table => {
            output::line(&output::sanitize(&format!("schedule {} {text}", view.name)))?
        }
        format => output::one(format, view, &[])?,
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn run(ctx: &CliContext, args: JobScheduleArgs) -> anyhow::Result<ExitCode> {
    let set_paused =
        async |name: &str, is_paused| schedules::set_paused(ctx, name, is_paused).await;
    match args.command {
        ScheduleCommand::List { watch } => {
            output::listing(ctx.output, watch, async || list(ctx).await).await?
        }
        ScheduleCommand::Show(it) => show(ctx, &request(ctx, Method::GET, &it.name, None).await?)?,
        ScheduleCommand::Pause(it) => {
            return report(ctx, &set_paused(&it.name, true).await?, "is paused");
        }
        ScheduleCommand::Resume(it) => {
            let view = set_paused(&it.name, false).await?;
            return report(ctx, &view, &with_next_run("is resumed", &view));
        }
        ScheduleCommand::Run(it) => {
            let view = request(ctx, Method::POST, &it.name, None).await?;
            let cluster = view
                .runs
                .first()
                .and_then(|run| run.cluster)
                .unwrap_or_default();
            return report(ctx, &view, &format!("has submitted cluster {cluster}"));
        }
        ScheduleCommand::Rm(it) => {
            return report(
                ctx,
                &request(ctx, Method::DELETE, &it.name, None).await?,
                "is removed",
            );
        }
        ScheduleCommand::Logs {
            schedule,
            follow,
            stderr,
            stdout,
        } => {
            return logs(
                ctx,
                &schedule.name,
                LogArgs::new(follow, stderr).with_stdout(stdout),
            )
            .await;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints the output of a schedule's latest run.
pub(crate) async fn logs(ctx: &CliContext, name: &str, args: LogArgs) -> anyhow::Result<ExitCode> {
    let ScheduleView { name, runs, .. } = request(ctx, Method::GET, name, None).await?;
    let cluster = runs.iter().find_map(|run| run.cluster).ok_or_else(|| {
        CliError::NotFound(format!(
            "schedule {name} has not run yet; start it with `allot job schedule run {name}`"
        ))
    })?;
    super::logs(ctx, &format!("{cluster}.0"), args).await
}

/// The schedules, for `allot ps`.
pub(crate) async fn work(ctx: &CliContext) -> anyhow::Result<Vec<WorkItem>> {
    let item = |view: ScheduleView| WorkItem {
        description: format!("{}: {}", times(&view), view.command.join(" ")),
        owner: Some(view.owner),
        ..WorkItem::new(WorkKind::Schedule, &view.name, &view.state)
    };
    Ok(list(ctx).await?.into_iter().map(item).collect())
}

fn state_cell(state: &str) -> TableCell {
    let tone = match state {
        "active" | "succeeded" => CellTone::Good,
        "running" | "unfinished" => CellTone::Busy,
        "failed" => CellTone::Bad,
        _ => CellTone::Dim,
    };
    TableCell::new(state, tone)
}

fn times(view: &ScheduleView) -> String {
    let zone = view.time_zone.iter().map(|zone| format!(" ({zone})"));
    view.expression.clone() + &String::from_iter(zone)
}

fn next_run(view: &ScheduleView) -> TableCell {
    view.next_run
        .map_or_else(|| "-".to_owned(), output::format_unix_time)
        .into()
}

fn show(ctx: &CliContext, view: &ScheduleView) -> anyhow::Result<()> {
    let fields = [
        ("name", view.name.as_str().into()),
        ("owner", view.owner.as_str().into()),
        ("state", state_cell(&view.state)),
        ("schedule", times(view).into()),
        ("overlap", view.overlap.as_str().into()),
        ("missed", view.missed.as_str().into()),
        ("command", view.command.join(" ").into()),
        ("next run", next_run(view)),
    ];
    output::one(ctx.output, view, &fields)?;
    if ctx.output == OutputFormat::Table && !view.runs.is_empty() {
        output::line("")?;
        output::rows(ctx.output, &view.runs)?;
    }
    Ok(())
}

impl TableRow for ScheduleView {
    const COLUMNS: &'static [&'static str] = &[
        "NAME", "OWNER", "STATE", "SCHEDULE", "NEXT", "LAST", "COMMAND",
    ];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            self.name.as_str().into(),
            self.owner.as_str().into(),
            state_cell(&self.state),
            times(self).into(),
            next_run(self),
            state_cell(self.runs.first().map_or("-", |run| &run.state)),
            self.command.join(" ").into(),
        ]
    }
}

impl TableRow for ScheduleRunView {
    const COLUMNS: &'static [&'static str] = &["DUE", ">RUNS", "STATE", ">CLUSTER", "NOTE"];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            output::format_unix_time(self.due).into(),
            self.count.to_string().into(),
            state_cell(&self.state),
            self.cluster
                .map_or_else(|| "-".to_owned(), |id| id.to_string())
                .into(),
            self.note.as_deref().unwrap_or_default().into(),
        ]
    }
}
