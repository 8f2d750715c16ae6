//! Keeps the files of a command, however its run ends.
//!
//! An interrupted run of a project has two transfers: its results go to the user, and then to the
//! checkpoint that its next run starts from. A transfer of results that fails *stalls*: the job is
//! held, but the end of its run is not acknowledged, so its agent keeps the sandbox.

use std::collections::VecDeque;
use std::sync::Arc;

use allotment_projects::internal::RESUMED_FILE;
use allotment_proto::internal::allot::SandboxSummary;
use allotment_types::Timestamp;

use super::event_log::JobLogEvent;
use super::job::{BatchJob, JobKey, KeptOutput};
use super::lifecycle::{JobEnd, is_success};
use super::projects::returns_project;
use super::{OutputTransfer, QueueCore, QueueEffect};
use crate::internal::project::{self, CommandStreams};
use crate::summary::JobPhase;

/// What remains to be done for a command's run that has ended.
#[derive(Debug, Default)]
pub(super) struct PendingResults {
    /// The first one is in progress, or has stalled.
    transfers: VecDeque<OutputTransfer>,
    /// The subcode and the reason of the hold that follows, if the run has exceeded a limit.
    pub(super) limit: Option<(u32, String)>,
}

impl QueueCore {
    /// Whether a job returns the changes of its project.
    pub(super) fn has_project_results(&self, key: JobKey) -> bool {
        let job_and_cluster = self.jobs.get(&key).zip(self.clusters.get(&key.cluster));
        job_and_cluster.is_some_and(|(job, cluster)| {
            project::is_in(&cluster.template) && returns_project(cluster, &job.spec(key, cluster))
        })
    }

    /// Whether a job is a command that returns files, with or without a project.
    pub(super) fn has_results(&self, key: JobKey) -> bool {
        let cluster = self.clusters.get(&key.cluster);
        cluster.is_some_and(|it| it.template.delivery.is_some()) || self.has_project_results(key)
    }

    /// Whether a job with a project has run, so that it may have files.
    pub(crate) fn may_have_project_files(&self, key: JobKey) -> bool {
        self.jobs.get(&key).is_some_and(|it| it.starts > 0) && self.has_project_results(key)
    }

    /// Whether a job runs without a project, so that its removal gives up its files.
    pub(crate) fn loses_files_on_removal(&self, key: JobKey) -> bool {
        let job = self.jobs.get(&key).filter(|it| it.stall.is_none());
        job.and_then(BatchJob::running)
            .is_some_and(|it| it.run.started.is_some())
            && self.has_results(key)
            && !self.has_project_results(key)
    }

    /// Describes a command whose run has ended to the process that writes its streams.
    pub(crate) fn command_streams(&self, key: JobKey) -> Option<CommandStreams> {
        let job = self.jobs.get(&key).filter(|_| self.has_results(key))?;
        let (cluster, running) = (self.clusters.get(&key.cluster)?, job.running()?);
        let spec = job.spec_of_run(key, cluster);
        let submitted_ns = match &spec.delivery {
            Some(delivery) => delivery.submitted_ns(),
            None => project::of(&cluster.template)?.submitted_ns,
        };
        let has_failed = (running.ending.as_ref())
            .is_some_and(|it| it.has_timed_out || !is_success(&spec, it.exit));
        Some(CommandStreams {
            cluster: key.cluster,
            proc: key.proc,
            submitted_ns: super::projects::submission_time(cluster, submitted_ns),
            has_failed: has_failed || running.eviction.is_some(),
            directory: spec.initial_dir().to_owned(),
        })
    }

    /// Starts the transfers of a run that has ended, and returns whether it has any.
    pub(super) fn begin_transfers(
        &mut self,
        key: JobKey,
        transfers: VecDeque<OutputTransfer>,
    ) -> bool {
        let Some(first) = transfers.front().cloned() else {
            return false;
        };
        self.out.then.push(QueueEffect::Transfer(Box::new(first)));
        if self.has_results(key) {
            self.results.entry(key).or_default().transfers = transfers;
        }
        true
    }

    /// Starts the next transfer after one that has succeeded, and returns whether there is one.
    pub(super) fn continue_transfers(&mut self, key: JobKey) -> bool {
        let pending = self.results.get_mut(&key);
        let mut rest = pending
            .map(|it| std::mem::take(&mut it.transfers))
            .unwrap_or_default();
        rest.pop_front();
        self.begin_transfers(key, rest)
    }

    /// Whether the user has the files of a job's run, so that only its checkpoint is missing.
    pub(super) fn has_returned_results(&self, key: JobKey) -> bool {
        let current = self.results.get(&key).and_then(|it| it.transfers.front());
        let running = self.jobs.get(&key).and_then(BatchJob::running);
        current.is_some_and(|it| it.checkpoint.is_some())
            && running.is_some_and(|it| it.kept == KeptOutput::Nothing)
    }

    /// Holds a job whose results cannot be transferred now. `problem` ends with what the user should do.
    pub(super) fn stall(
        &mut self,
        now: Timestamp,
        key: JobKey,
        (code, subcode): (u32, u32),
        problem: &str,
    ) {
        let Some(job) = self.jobs.get_mut(&key) else {
            return;
        };
        let reason = format!(
            "{problem}; its files are kept, and `allot job release {key}` transfers them without \
             running it again, or `allot job rm --discard-output {key}` gives them up"
        );
        job.stall = Some((
            code.try_into().unwrap_or_default(),
            subcode.try_into().unwrap_or_default(),
        ));
        (job.holds, job.since) = (job.holds.saturating_add(1), now);
        job.reason = Some(reason.as_str().into());
        if let Some(running) = job.running_mut() {
            let before = running.clone();
            (running.shares, running.charged_to.cpus_milli) = (Arc::default(), 0);
            self.release_usage(&before);
        }
        self.persist_job(key);
        let event = JobLogEvent::Held {
            reason: &reason,
            code,
            subcode,
        };
        self.log(now, key, event);
    }

    /// Repeats a job's transfer if it has stalled, and returns whether it had.
    pub(super) fn retry_transfer(&mut self, key: JobKey) -> bool {
        let Some(job) = self.jobs.get_mut(&key).filter(|it| it.stall.is_some()) else {
            return false;
        };
        job.stall = None;
        job.reason = job
            .running()
            .and_then(|it| it.eviction)
            .map(|_| "its run was interrupted".into());
        self.persist_job(key);
        match self.results.get(&key).and_then(|it| it.transfers.front()) {
            Some(transfer) => {
                (self.out.then).push(QueueEffect::Transfer(Box::new(transfer.clone())))
            }
            None => self.deliver(key),
        }
        true
    }

    /// Forgets the transfers of a run that no longer belongs to its job.
    pub(super) fn forget_results(&mut self, key: JobKey) {
        self.results.remove(&key);
        if let Some(job) = self.jobs.get_mut(&key) {
            job.stall = None;
        }
    }

    /// Lets a run return its files before its job leaves the queue. Returns false if it has none.
    pub(super) fn begin_removal(&mut self, now: Timestamp, key: JobKey, reason: &str) -> bool {
        let Some((job, running)) = self.jobs.get(&key).and_then(|it| Some((it, it.running()?)))
        else {
            return false;
        };
        let has_ended = running.ending.is_some();
        if job.stall.is_none() && !self.has_project_results(key) {
            return false;
        }
        if !has_ended {
            self.kill_run(key);
        }
        self.retry_transfer(key);
        if let Some(job) = self.jobs.get_mut(&key) {
            job.is_removed = true;
        }
        self.mark_evicted(now, key, None, reason);
        true
    }

    /// Ends a job whose removal has waited for its run.
    pub(super) fn end_removal(&mut self, now: Timestamp, key: JobKey) {
        let reason = self
            .jobs
            .get(&key)
            .and_then(|it| it.reason.clone())
            .unwrap_or_default();
        self.log(now, key, JobLogEvent::Aborted { reason: &reason });
        self.end_job(
            now,
            key,
            JobEnd::new(JobPhase::Cancelled, Some(reason.to_string())),
        );
    }
}

/// The remark on a run whose agent has not unpacked the files of the run before.
pub(super) fn not_resumed_remark(sandbox: &SandboxSummary) -> Option<&'static str> {
    let is_packed = sandbox.files.iter().any(|it| it.name == RESUMED_FILE);
    is_packed.then_some("it started without the files of its interrupted run; upgrade its agent")
}
