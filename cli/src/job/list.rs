//! Clusters, jobs and the history.

use std::process::ExitCode;

use allotment_batch::internal::client::QueueCalls as _;
use allotment_batch::internal::client::history::HistoryJobRequest;
use allotment_batch::internal::client::parse_job;
use allotment_proto::internal::allot::{
    JobClusterView, JobView, ListClustersRequest, ListHistoryRequest, ListJobsRequest,
    ShowJobRequest,
};
use serde::Serialize;

use super::{connect, selection};
use crate::context::CliContext;
use crate::output::{self, CellTone, OutputFormat, TableCell, TableRow, WatchArgs};
use crate::work::{WorkItem, WorkKind};

/// Arguments of `allot job list`.
#[derive(Debug, clap::Args)]
pub(super) struct JobListArgs {
    /// List the unfinished jobs with these ids, as CLUSTER or CLUSTER.PROC [default: list the
    /// clusters]
    jobs: Vec<String>,
    /// List the jobs of all clusters
    #[arg(long, short)]
    all: bool,
    /// List only jobs in this state
    #[arg(long, value_parser = ["idle", "running", "held"])]
    state: Vec<String>,
    #[command(flatten)]
    watch: WatchArgs,
}

pub(super) async fn list(ctx: &CliContext, args: JobListArgs) -> anyhow::Result<ExitCode> {
    let batch = connect(ctx).await?;
    if args.jobs.is_empty() && !args.all && args.state.is_empty() {
        output::listing(ctx.output, args.watch, async || {
            let answer = batch.queue().list_clusters(ListClustersRequest {}).await;
            Ok(answer
                .map_err(|s| batch.call_error(&s))?
                .into_inner()
                .clusters)
        })
        .await?;
        return Ok(ExitCode::SUCCESS);
    }
    let chosen = selection(&args.jobs)?;
    let chosen = (!args.jobs.is_empty()).then_some(chosen);
    output::listing(ctx.output, args.watch, async || {
        let mut request = ListJobsRequest {
            selection: chosen.clone(),
            states: args.state.clone(),
            ..Default::default()
        };
        let mut jobs: Vec<JobView> = Vec::new();
        loop {
            let answer = batch.queue().list_jobs(request.clone()).await;
            let page = answer.map_err(|s| batch.call_error(&s))?.into_inner();
            jobs.extend(page.jobs);
            let last = jobs.last().map(|job| (job.cluster, job.proc));
            match last {
                Some((cluster, proc)) if page.more => {
                    request.after = Some(allotment_proto::internal::allot::JobId { cluster, proc });
                }
                _ => return Ok(jobs),
            }
        }
    })
    .await?;
    Ok(ExitCode::SUCCESS)
}

/// The job clusters, for `allot ps`.
pub(crate) async fn work(ctx: &CliContext) -> anyhow::Result<Vec<WorkItem>> {
    let batch = connect(ctx).await?;
    let answer = batch.queue().list_clusters(ListClustersRequest {}).await;
    let clusters = answer
        .map_err(|s| batch.call_error(&s))?
        .into_inner()
        .clusters;
    let item = |jobs: JobClusterView| {
        let state = match (jobs.running, jobs.idle, jobs.held) {
            (1.., _, _) => "running",
            (0, 0, 1..) => "held",
            _ => "waiting",
        };
        WorkItem {
            running: jobs.running.into(),
            waiting: u64::from(jobs.idle) + u64::from(jobs.held),
            owner: Some(jobs.owner),
            alias: Some(jobs.batch_name).filter(|name| !name.is_empty()),
            description: jobs.command,
            ..WorkItem::new(WorkKind::Job, &jobs.cluster.to_string(), state)
        }
    };
    Ok(clusters.into_iter().map(item).collect())
}

pub(super) async fn history(
    ctx: &CliContext,
    jobs: &[String],
    limit: u32,
    watch: WatchArgs,
) -> anyhow::Result<ExitCode> {
    let batch = connect(ctx).await?;
    let chosen = selection(jobs)?;
    let chosen = (!jobs.is_empty()).then_some(chosen);
    output::listing(ctx.output, watch, async || {
        let mut request = ListHistoryRequest {
            selection: chosen.clone(),
            whole: Some(ctx.output != OutputFormat::Table),
            ..Default::default()
        };
        let mut jobs: Vec<JobHistoryRow> = Vec::new();
        loop {
            let left = (limit as usize).saturating_sub(jobs.len());
            request.limit = Some(u32::try_from(left.max(1)).unwrap_or(u32::MAX));
            let answer = batch.queue().list_history(request.clone()).await;
            let page = answer.map_err(|s| batch.call_error(&s))?.into_inner();
            jobs.extend(page.jobs.into_iter().map(JobHistoryRow::new).take(left));
            request.before = page.next_before;
            if !page.more || page.next_before.is_none() || jobs.len() >= limit as usize {
                return Ok(jobs);
            }
        }
    })
    .await?;
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn show(ctx: &CliContext, job: &str) -> anyhow::Result<ExitCode> {
    let request = ShowJobRequest {
        job: parse_job(job)?,
    };
    let batch = connect(ctx).await?;
    let answer = batch.queue().show_job(request).await;
    let job = answer.map_err(|s| batch.call_error(&s))?.into_inner();
    let or_dash = |text: &str| TableCell::from(if text.is_empty() { "-" } else { text });
    let clock = |at: Option<f64>| at.map_or_else(|| "-".to_owned(), output::format_unix_time);
    let mut requests = format!(
        "{} cpus, {}",
        output::format_decimal(job.cpus),
        output::mib(mib(job.memory_mib))
    );
    if let Some(disk) = job.disk_kib {
        requests += &format!(", {} of disk", output::mib(mib(disk) / 1024.0));
    }
    let gpus = job
        .spec
        .as_deref()
        .map(allotment_batch::internal::submit::spec::gpus);
    if let Some(gpus) = gpus.filter(|gpus| !gpus.is_zero()) {
        requests += &format!(", {gpus} gpus");
    }
    let mut directory = job.initial_dir.clone();
    if let Some(project) = job
        .spec
        .as_deref()
        .and_then(allotment_batch::internal::project::of)
    {
        directory += &format!(" (snapshot {:.12})", project.snapshot);
    }
    output::one(
        ctx.output,
        &job,
        &[
            ("job", id(&job).into()),
            ("name", or_dash(&job.batch_name)),
            ("owner", job.owner.as_str().into()),
            ("state", state(&job)),
            ("since", output::format_unix_time(job.since).into()),
            ("reason", or_dash(job.reason.as_deref().unwrap_or(""))),
            (
                "exit status",
                end(&job).unwrap_or_else(|| "-".to_owned()).into(),
            ),
            ("command", command(&job).into()),
            ("image", or_dash(job.image.as_deref().unwrap_or(""))),
            ("requests", requests.into()),
            ("priority", job.priority.to_string().into()),
            ("directory", directory.into()),
            ("input", or_dash(&job.input)),
            ("output", or_dash(&job.output)),
            ("error", or_dash(&job.error)),
            ("log", or_dash(&job.log)),
            (
                "submitted",
                output::format_unix_time(job.submitted_at).into(),
            ),
            ("started", clock(job.started_at).into()),
            ("ended", clock(job.ended_at).into()),
            ("starts", job.starts.to_string().into()),
            ("host", or_dash(job.host.as_deref().unwrap_or(""))),
            ("task", or_dash(job.task_id.as_deref().unwrap_or(""))),
        ],
    )?;
    Ok(ExitCode::SUCCESS)
}

#[expect(clippy::cast_precision_loss, reason = "a size for people")]
fn mib(n: u64) -> f64 {
    n as f64
}

fn id(job: &JobView) -> String {
    format!("{}.{}", job.cluster, job.proc)
}

/// The job's command line. If the image defines the program, the image's name takes its place.
fn command(job: &JobView) -> String {
    let image = job.image.as_deref().filter(|_| job.executable.is_empty());
    let mut line = image.unwrap_or(&job.executable).to_owned();
    for argument in &job.arguments {
        line.push(' ');
        line.push_str(argument);
    }
    line
}

fn state(job: &JobView) -> TableCell {
    let tone = match job.state.as_str() {
        "running" => CellTone::Good,
        "idle" => CellTone::Busy,
        "held" => CellTone::Bad,
        "completed" if job.success == Some(true) => CellTone::Good,
        "completed" => CellTone::Bad,
        _ => CellTone::Dim,
    };
    TableCell::new(job.state.as_str(), tone)
}

/// How the latest run ended.
fn end(job: &JobView) -> Option<String> {
    match (job.exit_code, job.exit_signal) {
        (_, Some(signal)) => Some(format!("signal {signal}")),
        (Some(code), None) => Some(format!("exit {code}")),
        (None, None) => None,
    }
}

impl TableRow for JobClusterView {
    const COLUMNS: &'static [&'static str] = &[
        "CLUSTER", "NAME", "OWNER", ">AGE", ">DONE", ">RUN", ">IDLE", ">HELD", ">TOTAL", "COMMAND",
    ];

    fn cells(&self) -> Vec<TableCell> {
        let count = |n: u32, tone: CellTone| {
            if n == 0 {
                TableCell::new("0", CellTone::Dim)
            } else {
                TableCell::new(n.to_string(), tone)
            }
        };
        vec![
            self.cluster.to_string().into(),
            self.batch_name.as_str().into(),
            self.owner.as_str().into(),
            output::age(self.submitted_at).into(),
            count(self.completed + self.failed + self.removed, CellTone::Plain),
            count(self.running, CellTone::Good),
            count(self.idle, CellTone::Busy),
            count(self.held, CellTone::Bad),
            self.total.to_string().into(),
            self.command.as_str().into(),
        ]
    }
}

impl TableRow for JobView {
    const COLUMNS: &'static [&'static str] = &[
        "JOB", "OWNER", "STATE", ">FOR", ">PRIO", "HOST", "COMMAND", "REASON",
    ];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            id(self).into(),
            self.owner.as_str().into(),
            state(self),
            output::age(self.since).into(),
            self.priority.to_string().into(),
            self.host.as_deref().unwrap_or("-").into(),
            command(self).into(),
            self.reason.as_deref().unwrap_or("").into(),
        ]
    }
}

/// A job that has ended.
#[derive(Debug, Serialize)]
struct JobHistoryRow {
    #[serde(flatten)]
    job: JobView,
    /// With it, `allot sim replay` can read the list.
    #[serde(flatten)]
    request: Option<HistoryJobRequest>,
}

impl JobHistoryRow {
    fn new(mut job: JobView) -> Self {
        let request = job.spec.take().as_deref().map(Into::into);
        Self { job, request }
    }
}

impl TableRow for JobHistoryRow {
    const COLUMNS: &'static [&'static str] = &[
        "JOB", "OWNER", "STATE", "RESULT", "ENDED", ">RUNS", "HOST", "COMMAND",
    ];

    fn cells(&self) -> Vec<TableCell> {
        let job = &self.job;
        let ended = job
            .ended_at
            .map_or_else(|| "-".to_owned(), output::format_unix_time);
        vec![
            id(job).into(),
            job.owner.as_str().into(),
            state(job),
            end(job).unwrap_or_else(|| "-".to_owned()).into(),
            ended.into(),
            job.starts.to_string().into(),
            job.host.as_deref().unwrap_or("-").into(),
            command(job).into(),
        ]
    }
}
