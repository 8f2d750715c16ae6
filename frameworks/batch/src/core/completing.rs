//! Cancelled Slurm jobs whose processes are still ending.
//!
//! Scripts wait for a job to leave `squeue` before they read its files. The job itself is already in
//! the history, so these summaries are not stored.

use allotment_framework_sdk::Update;
use allotment_framework_sdk::api::TaskState;
use allotment_types::Timestamp;

use super::QueueCore;
use super::job::JobKey;
use super::summary::SummaryFilter;
use crate::summary::{ClusterSummary, JobPhase};

impl QueueCore {
    /// Keeps the summary of a job that is about to be removed, if it has processes.
    pub(super) fn begin_completing(&mut self, now: Timestamp, key: JobKey) -> Option<()> {
        let running = self.jobs.get(&key)?.running()?;
        if !self.is_slurm(key) || running.ending.is_some() {
            return None;
        }
        let mut summary = self.summarize_job(key)?;
        let row = summary
            .rows
            .first_mut()
            .filter(|row| row.phase() != JobPhase::Pending)?;
        row.set_phase(JobPhase::Stopping);
        row.end = Some(now.as_millis() / 1000);
        self.completing.insert(running.run.task.clone(), summary);
        Some(())
    }

    /// Handles an update for a task that belongs to no job.
    pub(super) fn review_completing(&mut self, update: &Update) {
        use TaskState::{TaskKilling, TaskRunning, TaskStaging, TaskStarting};
        if !matches!(
            update.state,
            TaskStaging | TaskStarting | TaskRunning | TaskKilling
        ) {
            self.completing.remove(&update.task);
        }
    }

    /// The selected jobs that are cancelled and still have processes.
    pub(crate) fn summarize_completing(&self, filter: &SummaryFilter) -> Vec<ClusterSummary> {
        let is_named =
            |summary: &ClusterSummary| match filter.jobs.as_ref().map(|it| it.get(&summary.id)) {
                None | Some(Some(None)) => true,
                Some(None) => false,
                Some(Some(Some(procs))) => (summary.rows.iter().flat_map(|row| &row.indices))
                    .any(|proc| procs.contains(proc)),
            };
        (self.completing.values())
            .filter(|it| filter.selects(&it.owner, &it.name) && is_named(it))
            .cloned()
            .collect()
    }
}
