//! Edits of a job's time limit, which also apply to its current run.

use std::sync::Arc;
use std::time::Duration;

use allotment_proto::internal::allot::{JobSelection, JobSpec};
use allotment_types::{TaskId, Timestamp};

use super::QueueCore;
use super::job::JobKey;
use crate::internal::job_options;

/// A run whose agent must learn its new time limit.
#[derive(Debug)]
pub(crate) struct LimitedRun {
    pub(crate) job: JobKey,
    pub(crate) task: TaskId,
    pub(crate) agent_url: Arc<str>,
    /// `None` if it has no limit.
    pub(crate) remaining: Option<Duration>,
}

impl QueueCore {
    fn spec_of(&self, key: JobKey) -> Option<JobSpec> {
        Some(
            self.jobs
                .get(&key)?
                .spec(key, self.clusters.get(&key.cluster)?),
        )
    }

    /// The shortest time limit of the selected jobs that run, in seconds, or `u32::MAX`. `None` if no
    /// job has that option, so that `TimeLimit` is an attribute like any other.
    pub(crate) fn shortest_time_limit(&self, selection: &JobSelection) -> Option<u32> {
        let limits = self.select(selection).ok()?.into_iter().filter_map(|key| {
            let spec = self.spec_of(key)?;
            let has_option =
                self.is_slurm(key) || job_options::of(&spec).time_limit_seconds.is_some();
            let limit =
                (self.jobs.get(&key)?.running()).and_then(|_| job_options::time_limit(&spec));
            has_option.then(|| limit.unwrap_or(u32::MAX))
        });
        limits.min()
    }

    /// The runs of the selected jobs.
    pub(crate) fn limited_runs(&self, now: Timestamp, selection: &JobSelection) -> Vec<LimitedRun> {
        let runs = self
            .select(selection)
            .into_iter()
            .flatten()
            .filter_map(|key| {
                let job = self.jobs.get(&key)?;
                let running = job
                    .running()
                    .filter(|it| it.ending.is_none() && it.eviction.is_none())?;
                // An earlier leader may not have stored the start.
                let started = running
                    .is_inherited
                    .then_some(running.run.launched)
                    .or(running.run.started);
                let elapsed = started.map_or(Duration::ZERO, |at| now.since(at));
                let limit = self.time_limit(job.size, &self.spec_of(key)?);
                Some(LimitedRun {
                    job: key,
                    task: running.run.task.clone(),
                    agent_url: Arc::clone(&running.run.agent_url),
                    remaining: limit.map(|limit| limit.saturating_sub(elapsed)),
                })
            });
        runs.collect()
    }
}
