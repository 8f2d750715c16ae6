//! `allot project`: what a directory would send, and the snapshots that the queue stores.

use std::path::PathBuf;
use std::process::ExitCode;

use allotment_batch::internal::project::SnapshotView;
use allotment_projects::format_size;
use allotment_projects::omission::OmissionCause;
use anyhow::Context as _;
use serde::Serialize;
use serde_json::json;

use crate::context::CliContext;
use crate::exit::CliError;
use crate::output::{self, OutputFormat, TableCell, TableRow, WatchArgs};
use crate::queue::pending_runs::PendingRun;
use crate::queue::project::{ProjectFlags, choose, take_snapshot};
use crate::queue::{connect, results};

/// Arguments of `allot project`.
#[derive(Debug, clap::Args)]
pub(crate) struct ProjectArgs {
    #[command(subcommand)]
    command: ProjectCommand,
}

#[derive(Debug, clap::Subcommand)]
enum ProjectCommand {
    /// Show which files of a directory are sent, and why the others are left out
    ///
    /// Example: `allot project show`
    Show {
        /// Project directory
        #[arg(default_value = ".", value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
        directory: PathBuf,
    },
    /// Bring back the files of an `allot run` that could not deliver them, or that was killed
    ///
    /// Example: `allot project fetch`
    Fetch {
        /// Task id, or a prefix of one [default: all such runs of the current project]
        task: Option<String>,
        /// Write the files to this directory [default: the run's project]
        #[arg(value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
        directory: Option<PathBuf>,
    },
    /// List your snapshots in the cluster
    ///
    /// Example: `allot project list`
    List {
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Delete your snapshots that no job or schedule needs; the queue does so after a day
    ///
    /// Example: `allot project prune`
    Prune,
}

#[derive(Serialize)]
struct ProjectFileRow {
    path: String,
    bytes: Option<u64>,
    left_out: Option<OmissionCause>,
}

impl TableRow for ProjectFileRow {
    const COLUMNS: &'static [&'static str] = &["PATH", "SIZE", "LEFT OUT"];

    fn cells(&self) -> Vec<TableCell> {
        let cause = self.left_out.map(|it| it.to_string());
        let cells = [Some(self.path.clone()), self.bytes.map(format_size), cause];
        cells.map(|it| it.unwrap_or_default().into()).into()
    }
}

impl TableRow for SnapshotView {
    const COLUMNS: &'static [&'static str] = &["ID", "FILES", "SIZE", "SUBMITTED", "STATE"];

    fn cells(&self) -> Vec<TableCell> {
        let cells = [
            format!("{:.12}", self.id),
            self.files.to_string(),
            format_size(self.bytes),
            output::format_unix_time(self.submitted as f64),
            if self.in_use { "in use" } else { "unused" }.to_owned(),
        ];
        cells.map(Into::into).into()
    }
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: ProjectArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        ProjectCommand::Show { directory } => show(ctx.output, directory)?,
        ProjectCommand::Fetch { task, directory } => fetch(ctx, task, directory).await?,
        ProjectCommand::List { watch } => {
            let list = async || {
                let mut snapshots = connect(ctx).await?.list_snapshots().await?;
                snapshots.sort_by_key(|it| it.submitted);
                Ok(snapshots)
            };
            output::listing(ctx.output, watch, list).await?;
        }
        ProjectCommand::Prune => {
            let removed = connect(ctx).await?.prune_snapshots().await?;
            let message = format!("{} snapshot(s) deleted", removed.len());
            output::done(ctx.output, json!({ "deleted": removed }), &message)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The runs that this machine remembers, or else the one that the master does.
async fn pending_runs(ctx: &CliContext, task: Option<&str>) -> anyhow::Result<Vec<PendingRun>> {
    let current = std::env::current_dir().context("cannot determine the current directory")?;
    let runs = PendingRun::abandoned(|run| match task {
        Some(prefix) => run.task.as_str().starts_with(prefix),
        None => current.starts_with(&run.root),
    });
    let Some(task) = task.filter(|_| runs.is_empty()) else {
        return Ok(runs);
    };
    let task = allotment_operator::task::find(ctx, task).await?;
    let ids = (
        task.agent_id.parse()?,
        task.framework_id.parse()?,
        task.id.parse()?,
    );
    Ok(vec![PendingRun::new(ids, current)])
}

async fn fetch(
    ctx: &CliContext,
    task: Option<String>,
    directory: Option<PathBuf>,
) -> anyhow::Result<()> {
    let (mut fetched, mut failure) = (Vec::new(), None);
    for mut run in pending_runs(ctx, task.as_deref()).await? {
        let id = run.task.to_string();
        if let Some(directory) = &directory {
            run.root.clone_from(directory);
        }
        let live = allotment_operator::task::list(ctx, Some(&id), false).await?;
        let is_running = live
            .iter()
            .any(|it| it.framework_id == run.framework.as_str());
        match results::fetch(ctx, &run).await {
            Ok(n_files) => {
                fetched.push(json!({ "task": id, "files": n_files, "running": is_running }))
            }
            Err(error) if results::is_not_found(&error) => output::note(&format!(
                "task {id} has no files: it had no project, has changed nothing, or its sandbox is deleted"
            )),
            Err(error) => {
                failure = Some(error.context(format!("cannot fetch the files of task {id}")));
                continue;
            }
        }
        match is_running {
            true => output::note(&format!(
                "task {id} still runs; fetch again when it has ended"
            )),
            false => run.forget(),
        }
    }
    if let Some(error) = failure {
        return Err(error);
    }
    if fetched.is_empty() {
        let message =
            "no files were found; `allot task list --all` shows the tasks that you can name";
        return Err(CliError::NotFound(message.to_owned()).into());
    }
    let message = format!("fetched the files of {} task(s)", fetched.len());
    output::done(ctx.output, json!({ "tasks": fetched }), &message)
}

fn show(format: OutputFormat, directory: PathBuf) -> anyhow::Result<()> {
    let flags = ProjectFlags {
        project: Some(directory),
        ..ProjectFlags::default()
    };
    let choice = flags.request(&[""; 0])?.as_ref().map(choose).transpose()?;
    let snapshot = take_snapshot(
        choice
            .and_then(|(choice, _)| choice.selection)
            .context("no directory is selected")?,
    )?;
    let sent = snapshot
        .manifest
        .files()
        .map(|(path, len)| (path, Some(len), None));
    let omitted = snapshot
        .omitted
        .iter()
        .map(|(path, cause)| (&**path, None, Some(*cause)));
    let rows = Vec::from_iter(sent.chain(omitted).map(|(path, bytes, left_out)| {
        let path = path.display().to_string();
        ProjectFileRow {
            path,
            bytes,
            left_out,
        }
    }));
    if format == OutputFormat::Table {
        output::rows(format, &rows)?;
    }
    let (manifest, len) = (&snapshot.manifest, snapshot.manifest.total_len());
    let message = format!(
        "{} file(s) with {} would be sent",
        manifest.n_files(),
        format_size(len)
    );
    output::done(
        format,
        json!({ "id": manifest.id().to_string(), "bytes": len, "files": rows }),
        &message,
    )
}
