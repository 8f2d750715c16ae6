//! User actions on jobs: remove, hold, release and vacate.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_framework_sdk::Call;
use allotment_proto::internal::allot::JobSelection;
use allotment_types::Timestamp;

use super::event_log::JobLogEvent;
use super::job::{BatchJobState, JobKey};
use super::lifecycle::JobEnd;
use super::{
    JobAction, QueueCore, QueueEffect, QueueRecord, QueueRejection, QueueReply, QueueTicket,
};
use crate::summary::JobPhase;

/// HTCondor's hold reason code for a user request.
pub(super) const HELD_BY_USER: u32 = 1;

/// The kill grace period in the scheduler universe. A removed job there may be a DAG, which still
/// runs its FINAL node.
const SCHEDULER_GRACE: Duration = Duration::from_secs(600);

/// The result of stopping a job.
#[derive(Default)]
struct StoppedJob {
    /// The pending acknowledgement of its run's end, to be sent once everything is persisted.
    acknowledgement: Option<Call>,
}

impl QueueCore {
    /// Resolves a selection to unfinished jobs.
    ///
    /// # Errors
    /// [`QueueRejection::NoJob`] if a named cluster or job is not in the queue.
    pub fn select(&self, selection: &JobSelection) -> Result<BTreeSet<JobKey>, QueueRejection> {
        self.select_for(selection, false)
    }

    /// Only a removal can name a job that is not materialized, because it has no state to change.
    fn select_for(
        &self,
        selection: &JobSelection,
        is_removal: bool,
    ) -> Result<BTreeSet<JobKey>, QueueRejection> {
        if selection.all == Some(true) {
            return Ok(self.jobs.iter().map(|(key, _)| key).collect());
        }
        let mut keys = BTreeSet::new();
        for cluster in &selection.clusters {
            keys.extend(self.jobs_of(*cluster));
            if !self.clusters.contains_key(cluster) {
                return Err(QueueRejection::NoJob(cluster.to_string()));
            }
        }
        for job in &selection.jobs {
            let key = JobKey {
                cluster: job.cluster,
                proc: job.proc,
            };
            if self.jobs.get(&key).is_none() {
                if !self.unmaterialized(key.cluster).contains(key.proc) {
                    return Err(QueueRejection::NoJob(key.to_string()));
                }
                if !is_removal {
                    return Err(QueueRejection::NoJob(format!(
                        "{key}; it is not materialized yet, so select its whole cluster"
                    )));
                }
            }
            keys.insert(key);
        }
        Ok(keys)
    }

    /// The clusters that are selected as a whole.
    pub(super) fn whole_clusters(&self, selection: &JobSelection) -> Vec<u32> {
        if selection.all() {
            self.clusters.keys().copied().collect()
        } else {
            selection.clusters.clone()
        }
    }

    /// The unfinished jobs of one cluster.
    pub fn jobs_of(&self, cluster: u32) -> impl Iterator<Item = JobKey> + '_ {
        self.jobs.of_cluster(cluster, 0).map(|(key, _)| key)
    }

    /// Applies an action to the selected jobs, and replies with how many it changed.
    pub(super) fn on_job_action(
        &mut self,
        now: Timestamp,
        ticket: QueueTicket,
        action: JobAction,
        selection: &JobSelection,
        reason: Option<String>,
    ) {
        const REASON_MAX: usize = 1000;
        let is_removal = matches!(action, JobAction::Remove | JobAction::RemoveAs(_));
        let keys = match self.select_for(selection, is_removal) {
            Ok(keys) => keys,
            Err(refusal) => return self.reply(ticket, QueueReply::Refused(refusal)),
        };
        let reason: String = match reason {
            Some(reason) => reason.chars().take(REASON_MAX).collect(),
            None => "by user".to_owned(),
        };
        let (mut changed, mut unchanged) = (0, 0);
        for key in keys {
            let done = match action {
                JobAction::Remove => self.remove(now, key, &reason),
                JobAction::RemoveAs(uid) => self.remove_as(now, key, &reason, Some(uid)),
                JobAction::Hold => self.hold(now, key, HELD_BY_USER, 0, &reason),
                JobAction::HoldWith(subcode) => self.hold(now, key, HELD_BY_USER, subcode, &reason),
                JobAction::VacateFast => self.vacate_fast(now, key, &reason),
                JobAction::Release => self.release(now, key, &reason),
                JobAction::Vacate => self.vacate(now, key, &reason),
            };
            if done {
                changed += 1;
            } else {
                unchanged += 1;
            }
        }
        for id in self.whole_clusters(selection) {
            let n_dropped = if is_removal {
                self.unmaterialized(id).count()
            } else {
                0
            };
            // A paused or resumed factory counts as a change only if no job changed.
            if self.act_on_factory(now, id, action, &reason) {
                changed = n_dropped.saturating_add(changed).max(1);
            }
        }
        self.reply(ticket, QueueReply::Acted { changed, unchanged });
    }

    pub(super) fn on_dismiss(&mut self, ticket: QueueTicket, jobs: Vec<(JobKey, u64)>) {
        let changed = u32::try_from(jobs.len()).unwrap_or(u32::MAX);
        self.out.persist.extend(
            jobs.into_iter()
                .map(|(key, end)| QueueRecord::Dismissed(key, end)),
        );
        self.reply(
            ticket,
            QueueReply::Acted {
                changed,
                unchanged: 0,
            },
        );
    }

    pub(super) fn remove(&mut self, now: Timestamp, key: JobKey, reason: &str) -> bool {
        self.remove_as(now, key, reason, None)
    }

    fn remove_as(&mut self, now: Timestamp, key: JobKey, reason: &str, uid: Option<u32>) -> bool {
        self.materialize_for_removal(now, key);
        self.begin_completing(now, key);
        self.log_eviction(now, key, reason);
        self.begin_removal(now, key, reason) || self.remove_at_once(now, key, reason, uid)
    }

    fn remove_at_once(
        &mut self,
        now: Timestamp,
        key: JobKey,
        reason: &str,
        uid: Option<u32>,
    ) -> bool {
        let Some(StoppedJob { acknowledgement }) = self.stop(key, None) else {
            return false;
        };
        self.log(now, key, JobLogEvent::Aborted { reason });
        let mut end = JobEnd::new(JobPhase::Cancelled, Some(reason.into()));
        end.cancelled_by = uid;
        self.end_job(now, key, end);
        self.out.then.extend(acknowledgement.map(QueueEffect::Call));
        true
    }

    /// Puts a job on hold; a running one is stopped.
    pub(super) fn hold(
        &mut self,
        now: Timestamp,
        key: JobKey,
        code: u32,
        subcode: u32,
        reason: &str,
    ) -> bool {
        // A hold would discard the output of a run that has ended.
        if self
            .jobs
            .get(&key)
            .is_none_or(|job| job.hold().is_some() || job.is_removed)
            || self.is_undelivered(key)
        {
            return false;
        }
        if self.begin_eviction(now, key, Some((code, subcode)), reason) {
            return true;
        }
        if self.results.contains_key(&key) {
            return false;
        }
        if code == HELD_BY_USER {
            self.log_eviction(now, key, reason);
        }
        let Some(StoppedJob { acknowledgement }) = self.stop(key, None) else {
            return false;
        };
        self.hold_without_run(now, key, code, subcode, reason);
        self.out.then.extend(acknowledgement.map(QueueEffect::Call));
        true
    }

    pub(super) fn release(&mut self, now: Timestamp, key: JobKey, reason: &str) -> bool {
        let Some(job) = self.jobs.get(&key) else {
            return false;
        };
        if job.hold().is_none() {
            return false;
        }
        let has_run = job.running().is_some();
        self.log(now, key, JobLogEvent::Released { reason });
        if !has_run {
            self.make_idle(now, key, None);
            return true;
        }
        self.retry_transfer(key);
        if self.jobs.get(&key).is_some_and(|job| job.hold().is_some()) {
            self.cancel_hold(now, key);
        }
        true
    }

    fn can_vacate(&self, key: JobKey) -> bool {
        self.jobs.get(&key).is_some_and(|job| {
            job.hold().is_none()
                && !job.is_removed
                && job
                    .running()
                    .is_some_and(|running| running.ending.is_none())
        })
    }

    /// Ends the run of a job, which goes back to idle.
    pub(super) fn vacate(&mut self, now: Timestamp, key: JobKey, reason: &str) -> bool {
        self.can_vacate(key)
            && (self.begin_eviction(now, key, None, reason) || self.requeue(now, key, reason, None))
    }

    /// It also ends a removal that waits for the run's files.
    fn vacate_fast(&mut self, now: Timestamp, key: JobKey, reason: &str) -> bool {
        if self.jobs.get(&key).is_some_and(|job| job.is_removed) {
            return self.remove_at_once(now, key, reason, None);
        }
        self.can_vacate(key) && self.requeue(now, key, reason, Some(Duration::ZERO))
    }

    fn requeue(
        &mut self,
        now: Timestamp,
        key: JobKey,
        reason: &str,
        grace: Option<Duration>,
    ) -> bool {
        self.log_eviction(now, key, reason);
        self.stop(key, grace);
        self.make_idle(now, key, Some(reason.into()));
        true
    }

    /// Removes a job from the idle queue or ends its run. `None` if there is no such job.
    fn stop(&mut self, key: JobKey, grace: Option<Duration>) -> Option<StoppedJob> {
        let cluster = self.clusters.get(&key.cluster)?;
        let submitted = cluster.submitted;
        let grace =
            grace.or_else(|| (cluster.template.universe == Some(7)).then_some(SCHEDULER_GRACE));
        let job = self.jobs.get_mut(&key)?;
        match std::mem::replace(&mut job.state, BatchJobState::Idle) {
            BatchJobState::Idle => {
                self.idle.remove(job.size, job.priority, submitted, key);
                self.forget_start_time(key);
                self.rack_searches.forget(key);
                Some(StoppedJob::default())
            }
            BatchJobState::Held { .. } => Some(StoppedJob::default()),
            BatchJobState::Running(running) => {
                let task = running.run.task.clone();
                let has_ended = running.ending.is_some();
                let agent = running.run.agent.clone();
                job.record_last_run(&running);
                self.tasks.remove(&task);
                self.release_usage(&running);
                self.detach_nodes(key, &running);
                self.discard_kept(key, &running);
                if !has_ended {
                    self.call(Call::Kill {
                        task: task.clone(),
                        agent: Some(agent),
                        grace,
                    });
                }
                self.out.then.push(QueueEffect::RunEnded(task));
                Some(StoppedJob {
                    acknowledgement: running.ending.and_then(|ending| ending.acknowledgement),
                })
            }
        }
    }
}

/// The text of [`QueueRejection::NoJob`].
pub(super) fn not_found(job: &str) -> String {
    let usual = (job, "see `allot job list` and `allot job history`");
    let (job, advice) = job.split_once("; ").unwrap_or(usual);
    format!("unfinished job {job} not found, so nothing has changed; {advice}")
}
