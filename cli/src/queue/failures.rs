//! Gathers the failed and held jobs of a selection, and the end of their stderr.
//!
//! It reads stderr as `allot logs` does, so the queue checks the same permission.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_batch::internal::client::BatchConnection;
use allotment_batch::internal::client::QueueCalls as _;
use allotment_batch::summary::{JobPhase, JobReference, SummaryRequest};
use allotment_proto::internal::allot::{
    JobId, JobSelection, JobView, ListJobsRequest, ReadJobLogRequest, ShowJobRequest,
};
use futures_util::{StreamExt as _, stream};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::causes::{self, FailedJob, FailureReport, JobOutcome};

/// The time for reading all logs, so that a dead agent or a huge log delays the answer only briefly.
const READ_TIMEOUT: Duration = Duration::from_secs(8);
/// The limit is for each host, so that one that hangs does not hide the logs of the others.
const READS_PER_HOST: usize = 8;
/// How many bytes at the end of a log are kept.
const TAIL_LEN: usize = 64 * 1024;
/// HTCondor's `HoldReasonCode`s for `condor_hold` and `hold = true`.
const USER_HOLD_CODES: [u32; 2] = [1, 15];

/// The finished and held jobs of a selection.
#[derive(Debug, Default)]
pub(crate) struct JobFailures {
    pub(crate) n_finished: usize,
    pub(crate) n_failed: usize,
    pub(crate) n_held: usize,
    /// A finished job, if possible one that failed.
    pub(crate) example: Option<JobId>,
    pub(crate) report: FailureReport,
}

/// Whether a job's stderr is redirected to its stdout. An image has no shell to do that.
pub(crate) fn has_one_log(job: &JobView) -> bool {
    !job.output.is_empty() && job.output == job.error && job.image.is_none()
}

/// Explains the failures. They add to another result, so an error is only noted.
pub(crate) async fn gather(batch: &BatchConnection, selection: &JobSelection) -> JobFailures {
    try_gather(batch, selection).await.unwrap_or_else(|error| {
        crate::output::note(&format!("cannot list the failed jobs: {error:#}"));
        JobFailures::default()
    })
}

async fn try_gather(
    batch: &BatchConnection,
    selection: &JobSelection,
) -> anyhow::Result<JobFailures> {
    let clusters = selection.clusters.iter().map(|id| (*id, None));
    let ids = clusters.chain(selection.jobs.iter().map(|it| (it.cluster, Some(it.proc))));
    let request = SummaryRequest {
        jobs: ids.map(|(id, index)| JobReference { id, index }).collect(),
        ended_since: Some(0),
        ..SummaryRequest::default()
    };
    let (mut found, mut jobs) = (JobFailures::default(), Vec::new());
    for summary in batch.summarize(request).await?.clusters {
        for row in &summary.rows {
            let cluster = summary.id;
            let mut ids = row.indices.iter().map(|&proc| JobId { cluster, proc });
            found.n_finished += ids.len();
            if row.phase() == JobPhase::Completed {
                found.example = found.example.or_else(|| ids.next());
                continue;
            }
            let is_removed = row.phase() == JobPhase::Cancelled;
            jobs.extend(ids.map(|id| FailedJob {
                id,
                outcome: JobOutcome {
                    state: if is_removed { "removed" } else { "completed" },
                    exit_code: row.exit.as_ref().and_then(|it| it.code),
                    exit_signal: row.exit.as_ref().and_then(|it| it.signal),
                    reason: row.reason.clone(),
                },
                host: row.hosts.first().filter(|_| !is_removed).cloned(),
                stderr: None,
            }));
        }
    }
    found.n_failed = jobs.len();
    found.example = jobs.first().map(|job| job.id).or(found.example);
    let request = ListJobsRequest {
        selection: Some(selection.clone()),
        states: vec!["held".to_owned()],
        ..ListJobsRequest::default()
    };
    let held = batch.queue().list_jobs(request).await;
    let held = held.map_err(|s| batch.call_error(&s))?.into_inner();
    found.n_held = held.jobs.len();
    jobs.extend(held.jobs.into_iter().map(held_job));
    add_stderr(batch, &mut jobs).await;
    found.report = FailureReport::group(jobs);
    found.report.sampled |= held.more;
    Ok(found)
}

fn held_job(job: JobView) -> FailedJob {
    let is_by_user = USER_HOLD_CODES.contains(&job.hold_code());
    FailedJob {
        id: JobId {
            cluster: job.cluster,
            proc: job.proc,
        },
        outcome: JobOutcome {
            state: "held",
            exit_code: job.exit_code,
            exit_signal: job.exit_signal,
            reason: job.reason,
        },
        host: job.host.filter(|_| !is_by_user),
        stderr: None,
    }
}

async fn add_stderr(batch: &BatchConnection, jobs: &mut [FailedJob]) {
    let mut by_host = BTreeMap::<_, Vec<_>>::new();
    for at in causes::sample(jobs) {
        let (job, seconds) = (&mut jobs[at], READ_TIMEOUT.as_secs());
        job.stderr = Some(Err(format!(
            "it did not arrive within {seconds} s; try `allot logs {}.{}`",
            job.id.cluster, job.id.proc
        )));
        by_host
            .entry(job.host.clone())
            .or_default()
            .push((at, job.id));
    }
    let mut reads = stream::select_all(by_host.into_values().map(|ids| {
        stream::iter(ids)
            .map(|(at, id)| async move { (at, read_tail(batch, id).await) })
            .buffer_unordered(READS_PER_HOST)
    }));
    let deadline = Instant::now() + READ_TIMEOUT;
    while let Ok(Some((at, tail))) = timeout_at(deadline, reads.next()).await {
        jobs[at].stderr = Some(tail.map_err(|status| status.message().to_owned()));
    }
}

async fn read_tail(batch: &BatchConnection, job: JobId) -> Result<Vec<String>, Status> {
    let mut client = batch.queue();
    let stderr = !has_one_log(client.show_job(ShowJobRequest { job }).await?.get_ref());
    let request = ReadJobLogRequest {
        job,
        stderr,
        follow: false,
    };
    let mut chunks = client.read_job_log(request).await?.into_inner();
    let mut tail = Vec::new();
    while let Some(chunk) = chunks.message().await? {
        tail.extend_from_slice(&chunk.data);
        tail.drain(..tail.len().saturating_sub(TAIL_LEN));
    }
    Ok(causes::last_lines(&tail))
}
