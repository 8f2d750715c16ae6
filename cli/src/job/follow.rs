//! Waits for jobs, and reads their output.

use std::process::ExitCode;
use std::time::Duration;

use allotment_batch::client::failover::Reconnection;
use allotment_batch::client::summaries::resuming;
use allotment_batch::client::{BatchConnection, Connect as _, parse_job};
use allotment_proto::allot::{JobSelection, ListJobsRequest, ReadJobLogRequest, WaitJobsRequest};
use serde_json::{Value, json};

use super::{connect, selection};
use crate::context::CliContext;
use crate::output;
use crate::task_io::logs::LogArgs;
use crate::task_io::untimed::UntimedLog;

/// If no job ends for this long, the command checks whether any still can.
const HELD_CHECK_INTERVAL: Duration = Duration::from_secs(3);

pub(super) async fn wait(ctx: &CliContext, jobs: &[String]) -> anyhow::Result<ExitCode> {
    let request = WaitJobsRequest {
        selection: selection(jobs)?,
    };
    until_ended(ctx, request, json!({})).await
}

/// Waits until all jobs have ended; exit code 1 when one of them did not succeed. The wait
/// continues at the next leader. In JSON, the counts are added to `result`.
pub(super) async fn until_ended(
    ctx: &CliContext,
    request: WaitJobsRequest,
    mut result: Value,
) -> anyhow::Result<ExitCode> {
    let mut batch = ctx.connect_for_retries().await?;
    let (total, ended, failed) = resuming(ctx, &mut batch, async |batch, reconnection| {
        follow_leader(batch, request.clone(), reconnection).await
    })
    .await?;
    (result["total"], result["finished"], result["failed"]) =
        (total.into(), ended.into(), failed.into());
    let message = format!("{ended} of {total} job(s) finished, {failed} failed");
    output::done(ctx.output, result, &message)?;
    Ok(if failed == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Waits at one leader, and returns the numbers of all, ended and failed jobs. Its first event
/// counts the jobs that have ended before.
async fn follow_leader(
    batch: &mut BatchConnection,
    request: WaitJobsRequest,
    reconnection: &mut Reconnection,
) -> anyhow::Result<(u64, u64, u64)> {
    let selection = request.selection.clone();
    let answer = batch.client.wait_jobs(request).await;
    let mut events = answer.map_err(|s| batch.call_error(&s))?.into_inner();
    *reconnection = Reconnection::default();
    let (mut total, mut ended, mut failed) = (0u64, 0u64, 0u64);
    let mut last_printed = String::new();
    loop {
        let Ok(next) = tokio::time::timeout(HELD_CHECK_INTERVAL, events.message()).await else {
            let held = only_held(batch, &selection).await?;
            if !held.is_empty() && held != last_printed {
                output::error_bytes(held.as_bytes());
            }
            last_printed = held;
            continue;
        };
        let Some(event) = next.map_err(|s| batch.call_error(&s))? else {
            break;
        };
        total += u64::from(event.total.unwrap_or(0));
        ended += u64::from(event.ended_before.unwrap_or(0));
        failed += u64::from(event.failed_before.unwrap_or(0));
        for job in event.ended {
            ended += 1;
            if !job.success {
                failed += 1;
                let exit_description = match (job.exit_code, job.exit_signal) {
                    (_, Some(signal)) => format!("signal {signal}"),
                    (Some(code), None) => format!("exit {code}"),
                    (None, None) => job.state.clone(),
                };
                output::line(&format!(
                    "job {}.{}: {exit_description}",
                    job.cluster, job.proc
                ))?;
            }
        }
    }
    Ok((total, ended, failed))
}

/// The message to print if all awaited jobs are held, so that the wait would never end; otherwise
/// an empty string.
async fn only_held(
    batch: &mut BatchConnection,
    selection: &JobSelection,
) -> anyhow::Result<String> {
    const NAMED: usize = 3;
    let mut request = ListJobsRequest {
        selection: Some(selection.clone()),
        states: vec!["idle".to_owned(), "running".to_owned()],
        limit: Some(1),
        ..Default::default()
    };
    let answer = batch.client.list_jobs(request.clone()).await;
    let active = answer.map_err(|s| batch.call_error(&s))?.into_inner().jobs;
    if !active.is_empty() {
        return Ok(String::new());
    }
    request.states = vec!["held".to_owned()];
    request.limit = None;
    let answer = batch.client.list_jobs(request).await;
    let page = answer.map_err(|s| batch.call_error(&s))?.into_inner();
    let Some(first) = page.jobs.first() else {
        return Ok(String::new());
    };
    let more = if page.more { " or more" } else { "" };
    let mut text = format!(
        "only held jobs remain ({}{more}); release them with `allot job release {}`, or remove \
         them with `allot job rm`\n",
        page.jobs.len(),
        first.cluster
    );
    for job in page.jobs.iter().take(NAMED) {
        let reason = job.reason.as_deref().unwrap_or("no reason was given");
        text += &format!("job {}.{}: {reason}\n", job.cluster, job.proc);
    }
    Ok(text)
}

pub(crate) async fn logs(ctx: &CliContext, job: &str, args: LogArgs) -> anyhow::Result<ExitCode> {
    let job = parse_job(job)?;
    let source = ("job", format!("{}.{}", job.cluster, job.proc));
    let mut log = UntimedLog::new(args, ctx.output, source)?;
    let mut batch = connect(ctx).await?;
    let mut read = async |follow: bool, sink: &mut dyn FnMut(&[u8]) -> anyhow::Result<()>| {
        let request = ReadJobLogRequest {
            job,
            stderr: args.stderr,
            follow,
        };
        let answer = batch.client.read_job_log(request).await;
        let mut chunks = answer.map_err(|s| batch.call_error(&s))?.into_inner();
        while let Some(chunk) = chunks.message().await.map_err(|s| batch.call_error(&s))? {
            sink(&chunk.data)?;
        }
        anyhow::Ok(())
    };
    if log.has_tail() {
        read(false, &mut |bytes| {
            log.count(bytes);
            Ok(())
        })
        .await?;
    }
    read(args.follow, &mut |bytes| log.print(bytes)).await?;
    log.finish().map(|()| ExitCode::SUCCESS)
}
