//! Prints the output of jobs: `allot job logs`, and `allot job run --follow`.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use allotment_batch::internal::client::QueueCalls as _;
use allotment_batch::internal::client::summaries::resuming;
use allotment_batch::internal::client::{BatchConnection, Connect as _, parse};
use allotment_batch::summary::{JobPhase, JobReference, JobRow, SummaryRequest, WaitCause};
use allotment_proto::allot::{JobId, ReadJobLogRequest, ShowJobRequest};

use super::connect;
use crate::context::CliContext;
use crate::exit::is_closed_pipe;
use crate::output;
use crate::queue::failures::has_one_log;
use crate::task_io::logs::LogArgs;
use crate::task_io::untimed::UntimedLog;

/// How often a followed job is checked for its next run.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) async fn logs(ctx: &CliContext, job: &str, args: LogArgs) -> anyhow::Result<ExitCode> {
    let (cluster, proc) = parse(job)?;
    let batch = connect(ctx).await?;
    let mut job = JobId {
        cluster,
        proc: proc.unwrap_or(0),
    };
    let mut found = streams_of(&batch, job, args).await;
    // An array may start at any index.
    if found.is_err()
        && proc.is_none()
        && let Some(first) = rows(&batch, cluster, None)
            .await
            .ok()
            .and_then(|it| procs(it).pop_first())
    {
        job.proc = first;
        found = streams_of(&batch, job, args).await;
    }
    let print = async |args: LogArgs| {
        let source = ("job", format!("{cluster}.{}", job.proc));
        let mut log = UntimedLog::new(args, ctx.output, source)?.with_stream_name();
        if log.has_tail() {
            let count = |bytes: &[u8]| {
                log.count(bytes);
                Ok(())
            };
            read(&batch, job, LogArgs::new(false, args.stderr), count).await?;
        }
        read(&batch, job, args, |bytes| log.print(bytes)).await?;
        log.finish()
    };
    found?.for_each_stream(print).await?;
    Ok(ExitCode::SUCCESS)
}

/// Selects stdout alone if both streams go to one file, which would otherwise be printed twice.
async fn streams_of(batch: &BatchConnection, job: JobId, args: LogArgs) -> anyhow::Result<LogArgs> {
    let view = batch.queue().show_job(ShowJobRequest { job }).await;
    let view = view.map_err(|s| batch.call_error(&s))?;
    Ok(args.with_stdout(args.stdout || has_one_log(view.get_ref())))
}

async fn read(
    batch: &BatchConnection,
    job: JobId,
    LogArgs { stderr, follow, .. }: LogArgs,
    mut sink: impl FnMut(&[u8]) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let request = ReadJobLogRequest {
        job,
        stderr,
        follow,
    };
    let answer = batch.queue().read_job_log(request).await;
    let mut chunks = answer.map_err(|s| batch.call_error(&s))?.into_inner();
    while let Some(chunk) = chunks.message().await.map_err(|s| batch.call_error(&s))? {
        sink(&chunk.data)?;
    }
    Ok(())
}

/// The states of a cluster's jobs, or of one of them. A later row replaces an earlier one.
async fn rows(batch: &BatchConnection, id: u32, index: Option<u32>) -> anyhow::Result<Vec<JobRow>> {
    let request = SummaryRequest {
        jobs: vec![JobReference { id, index }],
        unfinished: true,
        ended_since: Some(0),
        ..SummaryRequest::default()
    };
    let clusters = batch.summarize(request).await?.clusters;
    Ok(clusters.into_iter().flat_map(|it| it.rows).collect())
}

fn procs(rows: Vec<JobRow>) -> BTreeSet<u32> {
    rows.into_iter().flat_map(|row| row.indices).collect()
}

/// Streams the output of a cluster's jobs, one job after the other.
pub(super) async fn follow_cluster(ctx: &CliContext, cluster: u32) -> anyhow::Result<()> {
    let mut batch = ctx.connect_for_retries().await?;
    let all = resuming(ctx, &mut batch, async |batch, _| {
        rows(batch, cluster, None).await
    });
    for proc in procs(all.await?) {
        follow_job(ctx, &mut batch, JobId { cluster, proc }).await?;
    }
    Ok(())
}

/// Streams the runs of a job until it has finished or is held.
async fn follow_job(
    ctx: &CliContext,
    batch: &mut BatchConnection,
    job: JobId,
) -> anyhow::Result<()> {
    let (mut run, mut is_printed) = (0, true);
    let mut printed = [Cell::new(0), Cell::new(0)];
    loop {
        let state = resuming(ctx, batch, async |batch, _| {
            rows(batch, job.cluster, Some(job.proc)).await
        });
        let Some(row) = state.await?.pop() else {
            return Ok(());
        };
        let has_stopped = row.end.is_some()
            || matches!(row.cause(), WaitCause::HeldByUser | WaitCause::HeldByQueue);
        let is_starting = row.phase() == JobPhase::Running && row.tasks.is_empty();
        if row.starts > run {
            (run, is_printed, printed) = (row.starts, false, Default::default());
        }
        if !is_printed && !is_starting {
            match print_run(batch, job, &printed).await {
                Ok(()) => is_printed = true,
                Err(error) if is_closed_pipe(&error) => return Err(error),
                Err(error) if has_stopped => output::note(&format!(
                    "output of job {}.{} is missing: {error:#}",
                    job.cluster, job.proc
                )),
                // The agent or the queue may be restarting.
                Err(_) => {}
            }
        }
        if has_stopped {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Streams the latest run. `printed` counts the bytes of stdout and stderr, so that another attempt
/// repeats none.
async fn print_run(
    batch: &BatchConnection,
    job: JobId,
    printed: &[Cell<usize>; 2],
) -> anyhow::Result<()> {
    let print = async |args: LogArgs| {
        let printed = &printed[usize::from(args.stderr)];
        let mut n_to_skip = printed.get();
        read(batch, job, args, |bytes| {
            let (repeated, new) = bytes.split_at(n_to_skip.min(bytes.len()));
            n_to_skip -= repeated.len();
            printed.set(printed.get() + new.len());
            // With `--output json`, stdout is reserved for the result.
            if args.stderr {
                args.write(new)
            } else {
                output::text_bytes(new)
            }
        })
        .await
    };
    let args = streams_of(batch, job, LogArgs::new(true, false)).await?;
    args.for_each_stream(print).await
}
