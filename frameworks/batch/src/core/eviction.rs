//! Eviction of a run whose files the next run needs.
//!
//! A job may save its state when it receives SIGTERM. If it runs in its initial directory, in a
//! project, or with `ON_EXIT_OR_EVICT`, it must not restart before it has exited and its files are stored. A hold is
//! visible and logged immediately.

use allotment_framework_sdk::Call;
use allotment_types::Timestamp;

use super::QueueCore;
use super::actions::HELD_BY_USER;
use super::event_log::JobLogEvent;
use super::job::{ActiveRun, BatchJob, BatchJobState, JobKey};
use super::projects::returns_project;

/// The eviction of a run that is being killed. The job's `reason` gives the cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Eviction {
    /// The code and subcode with which the job is held afterwards; `None`: it becomes idle.
    pub hold: Option<(u32, u32)>,
}

impl QueueCore {
    /// Whether the files of the job's run are stored when it is evicted.
    pub(super) fn saves_on_eviction(&self, key: JobKey) -> bool {
        let job_and_cluster = self.jobs.get(&key).zip(self.clusters.get(&key.cluster));
        job_and_cluster.is_some_and(|(job, cluster)| {
            let spec = job.spec(key, cluster);
            job.size.nodes == 0 && (spec.output_on_evict() || returns_project(cluster, &spec))
        })
    }

    /// Logs event 004 if the job has a run that started and was not evicted before.
    pub(super) fn log_eviction(&mut self, now: Timestamp, key: JobKey, reason: &str) {
        let running = self.jobs.get(&key).and_then(BatchJob::running);
        if running.is_some_and(|active_run| {
            active_run.run.started.is_some() && active_run.eviction.is_none()
        }) {
            self.log(now, key, JobLogEvent::Evicted { reason });
        }
    }

    /// Kills the job's run if the queue must wait for it to end, and returns whether it must.
    pub(super) fn begin_eviction(
        &mut self,
        now: Timestamp,
        key: JobKey,
        hold: Option<(u32, u32)>,
        reason: &str,
    ) -> bool {
        let saves = self.saves_on_eviction(key);
        // The supervisor of a Slurm job's first node stops the others.
        let is_slurm = self.is_slurm(key);
        let must_wait = |job: &BatchJob| {
            job.running().is_some_and(|active_run| {
                let needs_its_files =
                    is_slurm || (job.size.nodes == 0 && (saves || active_run.run.direct.any()));
                active_run.eviction.is_some() || (needs_its_files && active_run.ending.is_none())
            })
        };
        if !self.jobs.get(&key).is_some_and(must_wait) {
            return false;
        }
        self.kill_run(key);
        if hold.is_none_or(|(code, _)| code == HELD_BY_USER) {
            self.log_eviction(now, key, reason);
        }
        self.mark_evicted(now, key, hold, reason);
        if let Some((code, subcode)) = hold {
            let event = JobLogEvent::Held {
                reason,
                code,
                subcode,
            };
            self.log(now, key, event);
        }
        true
    }

    /// Records and persists that the job's run is being evicted. `hold` is as in `Eviction`.
    pub(super) fn mark_evicted(
        &mut self,
        now: Timestamp,
        key: JobKey,
        hold: Option<(u32, u32)>,
        reason: &str,
    ) {
        let Some(job) = self.jobs.get_mut(&key) else {
            return;
        };
        if let Some(running) = job.running_mut() {
            running.eviction = Some(Eviction { hold });
        }
        job.holds = job.holds.saturating_add(hold.is_some().into());
        job.since = now;
        job.reason = Some(reason.into());
        self.persist_job(key);
    }

    /// Cancels the pending hold of a job that was released before its evicted run had ended.
    pub(super) fn cancel_hold(&mut self, now: Timestamp, key: JobKey) {
        self.mark_evicted(now, key, None, "it was held and released");
    }

    pub(super) fn kill_run(&mut self, key: JobKey) {
        if let Some(running) = self.jobs.get(&key).and_then(BatchJob::running) {
            self.call(Call::Kill {
                task: running.run.task.clone(),
                agent: Some(running.run.agent.clone()),
                grace: None,
            });
        }
    }

    /// Holds, requeues or removes a job whose evicted run has ended. Returns `false` if the run was not
    /// evicted.
    pub(super) fn end_eviction(&mut self, now: Timestamp, key: JobKey, run: &ActiveRun) -> bool {
        let (Some(eviction), Some(job)) = (run.eviction, self.jobs.get_mut(&key)) else {
            return false;
        };
        if job.is_removed {
            self.end_removal(now, key);
        } else if let Some((code, subcode)) = eviction.hold {
            job.state = BatchJobState::Held { code, subcode };
            self.persist_job(key);
        } else {
            let reason = job.reason.clone();
            self.make_idle(now, key, reason);
        }
        true
    }
}
