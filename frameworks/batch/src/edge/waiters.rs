//! Callers that wait for jobs to end.

use std::collections::BTreeSet;

use allotment_proto::internal::allot::{EndedJob, JobSelection, WaitJobsEvent};
use tokio::sync::mpsc;
use tonic::Status;

use crate::internal::core::job::JobKey;
use crate::internal::core::{FinishedJob, QueueCore};

/// The maximum number of jobs in one event, which must fit in a message.
const EVENT_MAX: usize = 50_000;

/// The part of a selection that is in the queue.
#[derive(Debug, Default)]
pub(crate) struct WaitSelectionCounts {
    /// The number of selected jobs, and of those that have already ended or failed. Only clusters
    /// with unfinished jobs are counted.
    pub(crate) total: u32,
    pub(crate) ended: u32,
    pub(crate) failed: u32,
    /// The clusters and jobs that are not in the queue and must be looked up in the history.
    pub(crate) clusters: Vec<u32>,
    pub(crate) jobs: Vec<JobKey>,
    /// The selected clusters. A job of one of them must exist, but is not counted again.
    pub(crate) whole: BTreeSet<u32>,
}

#[derive(Debug)]
struct Waiter {
    remaining: BTreeSet<JobKey>,
    pending: Vec<EndedJob>,
    events: mpsc::Sender<Result<WaitJobsEvent, Status>>,
}

/// All waiting callers.
#[derive(Debug, Default)]
pub(crate) struct Waiters(Vec<Waiter>);

impl WaitSelectionCounts {
    /// The counts of a selection, and its unfinished jobs.
    pub(crate) fn count(core: &QueueCore, selection: &JobSelection) -> (Self, BTreeSet<JobKey>) {
        let mut counts = Self::default();
        let mut remaining = BTreeSet::new();
        let mut clusters: BTreeSet<u32> = selection.clusters.iter().copied().collect();
        if selection.all == Some(true) {
            clusters.extend(core.clusters().iter().map(|view| view.cluster));
        }
        for &cluster in &clusters {
            match core.progress(cluster) {
                Some((total, ended, failed)) => {
                    counts.total += total;
                    counts.ended += ended;
                    counts.failed += failed;
                    remaining.extend(core.jobs_of(cluster));
                    let pending = core.unmaterialized(cluster).procs();
                    remaining.extend(pending.map(|proc| JobKey { cluster, proc }));
                }
                None => counts.clusters.push(cluster),
            }
        }
        counts.whole = clusters;
        for key in BTreeSet::from_iter(selection.jobs.iter().map(JobKey::from)) {
            if core.job(key).is_none() && !core.unmaterialized(key.cluster).contains(key.proc) {
                counts.jobs.push(key);
            } else if remaining.insert(key) {
                counts.total += 1;
            }
        }
        (counts, remaining)
    }
}

impl Waiters {
    pub(crate) fn add(
        &mut self,
        remaining: BTreeSet<JobKey>,
        events: mpsc::Sender<Result<WaitJobsEvent, Status>>,
    ) {
        if !remaining.is_empty() {
            self.0.push(Waiter {
                remaining,
                pending: Vec::new(),
                events,
            });
        }
    }

    pub(crate) fn ended(&mut self, ended: FinishedJob) {
        for waiter in &mut self.0 {
            if waiter.remaining.remove(&ended.job) {
                waiter.pending.push(EndedJob {
                    cluster: ended.job.cluster,
                    proc: ended.job.proc,
                    state: if ended.removed {
                        "removed"
                    } else {
                        "completed"
                    }
                    .to_owned(),
                    success: ended.success,
                    exit_code: ended.exit_code,
                    exit_signal: ended.exit_signal,
                });
            }
        }
    }

    /// Reports jobs that were removed before they were materialized.
    pub(crate) fn dropped(&mut self, cluster: u32, procs: std::ops::Range<u32>) {
        for proc in procs {
            self.ended(FinishedJob {
                job: JobKey { cluster, proc },
                success: false,
                removed: true,
                exit_code: None,
                exit_signal: None,
            });
        }
    }

    /// Sends the events of one turn. A waiter whose channel is full is dropped, which ends its
    /// stream, and the server reports why.
    pub(crate) fn flush(&mut self) {
        self.0.retain_mut(|waiter| {
            if waiter.pending.is_empty() {
                return !waiter.events.is_closed();
            }
            let pending = std::mem::take(&mut waiter.pending);
            let is_sent = pending.chunks(EVENT_MAX).all(|ended| {
                let event = WaitJobsEvent {
                    ended: ended.to_vec(),
                    ..WaitJobsEvent::default()
                };
                waiter.events.try_send(Ok(event)).is_ok()
            });
            is_sent && !waiter.remaining.is_empty()
        });
    }
}
