//! Waits for jobs, and explains their failures.

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use allotment_batch::internal::client::QueueCalls as _;
use allotment_batch::internal::client::failover::Reconnection;
use allotment_batch::internal::client::remarks::recent_remark;
use allotment_batch::internal::client::summaries::resuming;
use allotment_batch::internal::client::{BatchConnection, Connect as _};
use allotment_proto::allot::{JobSelection, ListJobsRequest, WaitJobsEvent, WaitJobsRequest};
use serde_json::{Value, json};

use super::selection;
use crate::context::CliContext;
use crate::output;
use crate::queue::failures;

/// If no job ends for this long, the command checks whether any still can.
const HELD_CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// A submission's wait ends right after its jobs, so a fast clock would make old files look new.
pub(super) const CLOCK_SKEW_MAX: Duration = Duration::from_secs(10);

/// What a wait does when only held jobs remain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WhenHeld {
    /// A policy in the submit file, or another script, may release them.
    KeepWaiting,
    Fail,
}

pub(super) async fn wait(ctx: &CliContext, jobs: &[String]) -> anyhow::Result<ExitCode> {
    let request = WaitJobsRequest {
        selection: selection(jobs)?,
    };
    until_ended(
        ctx,
        request,
        WhenHeld::KeepWaiting,
        Duration::ZERO,
        json!({}),
    )
    .await
}

/// Waits until all jobs have ended; exit code 1 when one of them did not succeed. The wait
/// continues at the next leader. In JSON, the counts and the failures are added to `result`.
/// `margin` is that of [`super::fetch::after_wait`].
pub(super) async fn until_ended(
    ctx: &CliContext,
    request: WaitJobsRequest,
    when_held: WhenHeld,
    margin: Duration,
    mut result: Value,
) -> anyhow::Result<ExitCode> {
    let mut batch = ctx.connect_for_retries().await?;
    let has_begun = AtomicBool::new(false);
    let counts = resuming(ctx, &mut batch, async |batch, reconnection| {
        let answer = batch.queue().wait_jobs(request.clone()).await;
        let events = answer.map_err(|s| batch.call_error(&s))?.into_inner();
        *reconnection = Reconnection::default();
        has_begun.store(true, Ordering::Relaxed);
        follow_leader(batch, events, &request.selection, when_held).await
    })
    .await;
    if counts.is_err() && has_begun.into_inner() {
        output::note("only the wait has ended, not the jobs; resume it with `allot job wait`");
    }
    let (total, ended, failed) = counts?;
    (result["total"], result["finished"], result["failed"]) =
        (total.into(), ended.into(), failed.into());
    let mut message = format!("{ended} of {total} job(s) finished, {failed} failed");
    let held = total.saturating_sub(ended);
    if held > 0 {
        message += &format!(", {held} held");
        result["held"] = held.into();
    }
    let has_succeeded = failed + held == 0;
    if !has_succeeded {
        let report = failures::gather(&batch, &request.selection).await.report;
        for line in report.lines() {
            output::status_line(&line);
        }
        result["failures"] = json!(report);
    }
    if let Some(remark) = recent_remark(&mut batch, &request.selection).await {
        output::note(&remark);
    }
    if held > 0 {
        Box::pin(super::fetch::of_held(&mut batch, &request.selection)).await?;
    }
    Box::pin(super::fetch::after_wait(
        ctx,
        &mut batch,
        &request.selection,
        margin,
    ))
    .await?;
    output::done(ctx.output, result, &message)?;
    Ok(if has_succeeded {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Waits at one leader, and returns the numbers of all, ended and failed jobs. Its first event
/// counts the jobs that have ended before.
async fn follow_leader(
    batch: &mut BatchConnection,
    mut events: tonic::Streaming<WaitJobsEvent>,
    selection: &JobSelection,
    when_held: WhenHeld,
) -> anyhow::Result<(u64, u64, u64)> {
    let (mut total, mut ended, mut failed) = (0u64, 0u64, 0u64);
    let mut last_printed = Vec::new();
    loop {
        let Ok(next) = tokio::time::timeout(HELD_CHECK_INTERVAL, events.message()).await else {
            let held = only_held(batch, selection).await?;
            if when_held == WhenHeld::Fail
                && let Some(advice) = held.first()
            {
                // The report of the failures has the reasons.
                output::status_line(advice);
                break;
            }
            if !held.is_empty() && held != last_printed {
                output::status_line(&held.join("\n"));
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

/// If all awaited jobs are held: a line of advice, and the reasons of the first ones.
async fn only_held(
    batch: &mut BatchConnection,
    selection: &JobSelection,
) -> anyhow::Result<Vec<String>> {
    const NAMED: usize = 3;
    let mut request = ListJobsRequest {
        selection: Some(selection.clone()),
        states: vec!["idle".to_owned(), "running".to_owned()],
        limit: Some(1),
        ..Default::default()
    };
    let answer = batch.queue().list_jobs(request.clone()).await;
    let active = answer.map_err(|s| batch.call_error(&s))?.into_inner().jobs;
    if !active.is_empty() {
        return Ok(Vec::new());
    }
    request.states = vec!["held".to_owned()];
    request.limit = None;
    let answer = batch.queue().list_jobs(request).await;
    let page = answer.map_err(|s| batch.call_error(&s))?.into_inner();
    let Some(first) = page.jobs.first() else {
        return Ok(Vec::new());
    };
    let more = if page.more { " or more" } else { "" };
    let mut lines = vec![format!(
        "only held jobs remain ({}{more}); fix the cause, and release them with `allot job release {}`",
        page.jobs.len(),
        first.cluster
    )];
    for job in page.jobs.iter().take(NAMED) {
        let reason = job.reason.as_deref().unwrap_or("no reason was given");
        lines.push(format!("job {}.{}: {reason}", job.cluster, job.proc));
    }
    Ok(lines)
}
