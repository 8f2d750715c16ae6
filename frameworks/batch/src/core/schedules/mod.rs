//! Schedules: jobs that the queue submits by itself at recurring times.
//!
//! A run's cluster and the schedule's next time are persisted in one step, so each time has at most
//! one run, whichever replica leads.
//!
//! - this file: requests and runs. `record`: the persisted form. `view`: lists and explanations.
//! - `location`: relocation.

mod location;
mod record;
mod view;

use std::collections::{BTreeMap, BTreeSet};

use allotment_framework_sdk::schedule::{OverlapPolicy, Schedule, SchedulePolicyError};
use allotment_proto::internal::allot::{JobVariable, SubmitJobsRequest};
use allotment_types::Timestamp;

use super::remote_files::FileLocation;
use super::submit::check_cluster;
use super::{QueueCore, QueueRecord, QueueRejection, QueueReply};
pub use record::{ScheduleRunState, StoredSchedule, StoredScheduleRun};

/// The maximum number of schedules.
pub const SCHEDULES_MAX: usize = 100_000;
/// The maximum size of a schedule's job in bytes, because each run writes it.
const JOB_LEN_MAX: usize = 64 * 1024;
/// A schedule whose runs may overlap skips them beyond this number.
const UNFINISHED_MAX: usize = 100;
/// The maximum number of decisions in one step, because other inputs wait for the step.
const FIRINGS_PER_STEP_MAX: usize = 200;

/// A user's change of one schedule.
#[derive(Debug, Clone, PartialEq)]
pub struct ScheduleRequest {
    /// The schedule.
    pub name: String,
    /// The owner that it must have. `None` means any.
    pub owner: Option<String>,
    /// The change.
    pub change: ScheduleChange,
}

/// What a [`ScheduleRequest`] does.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum ScheduleChange {
    /// Creates it, or replaces its definition and keeps its state.
    Put {
        /// Only its definition counts.
        schedule: Box<StoredSchedule>,
        /// Whether the leader does not see the job's files.
        is_remote: bool,
    },
    /// Pauses or resumes it. The times during a pause do not count as missed.
    SetPaused(bool),
    /// Starts an additional run.
    RunNow,
    /// Deletes it. Its unfinished runs continue.
    Remove,
}

/// Why a [`ScheduleRequest`] was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ScheduleRejection {
    /// The expression or the time zone is invalid.
    #[error("{0}")]
    Times(String),
    /// The policies are invalid.
    #[error(transparent)]
    Policy(#[from] SchedulePolicyError),
    /// It would never run.
    #[error("the schedule \"{0:.100}\" has no time in the future; correct its dates")]
    Never(String),
    /// The job is too large.
    #[error("the job has {0} bytes, and the limit is {JOB_LEN_MAX}; move its data to a file")]
    TooLarge(usize),
    /// There are too many.
    #[error("the queue has {SCHEDULES_MAX} schedules, which is the limit; remove some")]
    TooMany,
    /// There is no such schedule.
    #[error("schedule {0:.200} not found; see `allot job schedule list`")]
    NotFound(String),
    /// The caller may not change it.
    #[error("schedule {name} belongs to {owner}; use another name, or ask its owner")]
    OtherOwner {
        /// The schedule.
        name: String,
        /// Its owner.
        owner: String,
    },
    /// Its policy allows no further run.
    #[error("its run {0} is unfinished; wait for it, or remove it with `allot job rm {0}`")]
    Busy(u32),
}

impl From<ScheduleRejection> for QueueRejection {
    fn from(rejection: ScheduleRejection) -> Self {
        Self::Schedule(rejection)
    }
}

#[derive(Debug)]
struct ActiveSchedule {
    stored: StoredSchedule,
    /// `None` if this version cannot read the stored one. It then starts no runs.
    schedule: Option<Schedule>,
    is_remote: bool,
}

#[derive(Debug, Default)]
pub(super) struct JobSchedules {
    by_name: BTreeMap<String, ActiveSchedule>,
    /// When each is examined next. One that waits for its run has no entry.
    timers: BTreeSet<(Timestamp, String)>,
    /// The schedule of each unfinished run.
    by_cluster: BTreeMap<u32, String>,
}

impl JobSchedules {
    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        self.timers.first().map(|(at, _)| *at)
    }

    pub(super) fn insert(&mut self, name: String, stored: StoredSchedule, is_remote: bool) {
        let runs = stored.unfinished().map(|cluster| (cluster, name.clone()));
        self.by_cluster.extend(runs);
        let active = ActiveSchedule {
            schedule: stored.parse().ok(),
            stored,
            is_remote,
        };
        self.by_name.insert(name.clone(), active);
        self.arm(&name);
    }

    fn timer(&self, name: &str) -> Option<(Timestamp, String)> {
        let due = self.by_name.get(name)?.stored.due?;
        Some((Timestamp::from_nanos(due), name.to_owned()))
    }

    fn arm(&mut self, name: &str) {
        self.timers.extend(self.timer(name));
    }

    fn set_due(&mut self, name: &str, due: Option<Timestamp>) {
        if let Some(timer) = self.timer(name) {
            self.timers.remove(&timer);
        }
        if let Some(active) = self.by_name.get_mut(name) {
            active.stored.due = due.map(Timestamp::as_nanos);
        }
        self.arm(name);
    }

    fn remove(&mut self, name: &str) {
        self.set_due(name, None);
        let removed = self.by_name.remove(name);
        for cluster in removed.iter().flat_map(|it| it.stored.unfinished()) {
            self.by_cluster.remove(&cluster);
        }
    }
}

impl QueueCore {
    /// Applies a request, and replies with the schedule.
    pub(super) fn on_schedule_request(
        &mut self,
        now: Timestamp,
        request: ScheduleRequest,
    ) -> Result<QueueReply, QueueRejection> {
        let (name, current) = (&request.name, self.schedules.by_name.get(&request.name));
        let owner = current.map(|active| &active.stored.job.owner);
        if let Some((owner, _)) = owner.zip(request.owner.as_ref()).filter(|(a, b)| a != b) {
            let (name, owner) = (name.clone(), owner.clone());
            return Err(ScheduleRejection::OtherOwner { name, owner }.into());
        }
        let before = self.schedule_view(name);
        match (request.change, current) {
            (
                ScheduleChange::Put {
                    schedule,
                    is_remote,
                },
                _,
            ) => {
                self.put_schedule(now, name, *schedule, is_remote)?;
            }
            (_, None) => return Err(ScheduleRejection::NotFound(name.clone()).into()),
            (ScheduleChange::SetPaused(is_paused), Some(_)) => {
                self.set_paused(now, name, is_paused)
            }
            (ScheduleChange::Remove, Some(_)) => self.schedules.remove(name),
            (ScheduleChange::RunNow, Some(active)) => {
                let overlap = active.schedule.as_ref().map(Schedule::overlap);
                let unfinished = active.stored.unfinished().next_back();
                match (overlap, unfinished) {
                    (Some(OverlapPolicy::Replace), _) => self.stop_runs(now, name),
                    (Some(OverlapPolicy::Allow), _) | (_, None) => {}
                    (_, Some(cluster)) => return Err(ScheduleRejection::Busy(cluster).into()),
                }
                self.start_run(now, name, now, Some("started by a user"))?;
            }
        }
        self.persist_schedule(name);
        let view = self.schedule_view(name).or(before).unwrap_or_default();
        Ok(QueueReply::Schedule(Box::new(view)))
    }

    fn put_schedule(
        &mut self,
        now: Timestamp,
        name: &str,
        mut new: StoredSchedule,
        is_remote: bool,
    ) -> Result<(), QueueRejection> {
        let len = prost::Message::encoded_len(&new.job);
        if len > JOB_LEN_MAX {
            return Err(ScheduleRejection::TooLarge(len).into());
        }
        check_cluster(&new.job).map_err(|error| QueueRejection::Invalid(error.into()))?;
        self.check_run_times(&new.job)
            .map_err(|error| QueueRejection::Invalid(error.into()))?;
        new.created = now.as_nanos();
        let first_due = new.parse()?.first_due();
        let old = self.schedules.by_name.get(name).map(|it| &it.stored);
        let same_times = old
            .filter(|old| (&old.expression, &old.time_zone) == (&new.expression, &new.time_zone));
        if let Some(old) = same_times {
            (new.created, new.due) = (old.created, old.due);
        } else {
            let never = || ScheduleRejection::Never(new.expression.clone());
            new.due = Some(first_due.ok_or_else(never)?.as_nanos());
        }
        match old {
            Some(old) => (new.is_paused, new.runs) = (old.is_paused, old.runs.clone()),
            None if self.n_schedules() >= SCHEDULES_MAX => {
                return Err(ScheduleRejection::TooMany.into());
            }
            None => {}
        }
        new.due = new.due.filter(|_| !new.is_paused);
        self.schedules.remove(name);
        self.schedules.insert(name.to_owned(), new, is_remote);
        Ok(())
    }

    fn set_paused(&mut self, now: Timestamp, name: &str, is_paused: bool) {
        let active = self.schedules.by_name.get_mut(name);
        let Some(active) = active.filter(|active| active.stored.is_paused != is_paused) else {
            return;
        };
        active.stored.is_paused = is_paused;
        let due = active.schedule.as_ref().and_then(|it| it.next_after(now));
        self.schedules.set_due(name, due.filter(|_| !is_paused));
    }

    /// Starts or skips the runs that are due.
    pub(super) fn fire_schedules(&mut self, now: Timestamp) {
        for _ in 0..FIRINGS_PER_STEP_MAX {
            if self.schedules.next_deadline().is_none_or(|at| at > now) {
                return;
            }
            if let Some((due, name)) = self.schedules.timers.pop_first() {
                self.fire(now, &name, due);
            }
        }
    }

    fn fire(&mut self, now: Timestamp, name: &str, due: Timestamp) -> Option<()> {
        let (active, mut next) = (self.schedules.by_name.get(name)?, Some(due));
        let latest = active.stored.unfinished().next_back();
        let since = latest.and_then(|id| Some(self.clusters.get(&id)?.submitted));
        let firing = active.schedule.as_ref()?.advance(&mut next, now, since)?;
        self.schedules.set_due(name, next);
        if firing.replaces {
            self.stop_runs(now, name);
        }
        if let Some(due) = firing.start
            && let Err(rejection) = self.start_run(now, name, due, None)
        {
            self.skip_runs(name, due, 1, rejection.to_string());
        }
        if let Some(skipped) = firing.skipped {
            self.skip_runs(name, skipped.due, skipped.count, skipped.to_string());
        }
        self.persist_schedule(name);
        Some(())
    }

    fn start_run(
        &mut self,
        now: Timestamp,
        name: &str,
        due: Timestamp,
        note: Option<&str>,
    ) -> Result<(), QueueRejection> {
        let Some(active) = self.schedules.by_name.get(name) else {
            return Ok(());
        };
        if let Some(cluster) = active.stored.unfinished().nth_back(UNFINISHED_MAX - 1) {
            return Err(ScheduleRejection::Busy(cluster).into());
        }
        let mut job = active.stored.job.clone();
        name.clone_into(&mut job.batch_name);
        // Each run has its own spool directory, which is deleted with it.
        if let Some(spool) = &mut job.template.spool {
            *spool = format!("{spool}-{}", self.next_cluster);
        }
        let variables = [
            ("ALLOT_SCHEDULE", name.to_owned()),
            ("ALLOT_SCHEDULED_TIME", due.utc()),
        ];
        let variables = variables.map(|(name, value)| JobVariable {
            name: name.to_owned(),
            value,
        });
        job.template
            .environment
            .get_or_insert_default()
            .items
            .extend(variables);
        let location = FileLocation {
            machine: active.stored.machine.clone(),
            is_remote: active.is_remote,
        };
        let request = SubmitJobsRequest {
            clusters: vec![job],
        };
        for submitted in self.accept_submission(now, request, vec![location])? {
            self.counts.scheduled_runs += 1;
            (self.schedules.by_cluster).insert(submitted.cluster, name.to_owned());
            self.add_run(
                name,
                StoredScheduleRun {
                    due: due.as_nanos(),
                    cluster: Some(submitted.cluster),
                    state: ScheduleRunState::Unfinished.into(),
                    count: 1,
                    note: note.map(str::to_owned),
                },
            );
        }
        Ok(())
    }

    fn skip_runs(&mut self, name: &str, due: Timestamp, count: u32, reason: String) {
        self.counts.skipped_runs += u64::from(count);
        self.add_run(
            name,
            StoredScheduleRun {
                due: due.as_nanos(),
                cluster: None,
                state: ScheduleRunState::Skipped.into(),
                count,
                note: Some(reason),
            },
        );
    }

    fn add_run(&mut self, name: &str, run: StoredScheduleRun) {
        if let Some(active) = self.schedules.by_name.get_mut(name) {
            active.stored.add_run(run);
        }
    }

    fn stop_runs(&mut self, now: Timestamp, name: &str) {
        let runs = self.schedules.by_name.get(name).into_iter();
        let clusters = runs.flat_map(|active| active.stored.unfinished());
        for key in Vec::from_iter(clusters.flat_map(|id| self.jobs_of(id))) {
            self.remove(now, key, "the next run of its schedule replaced it");
        }
    }

    /// Records the outcome of a cluster whose jobs have all ended, if a schedule started it.
    pub(super) fn end_scheduled_run(&mut self, id: u32) -> Option<()> {
        let name = self.schedules.by_cluster.remove(&id)?;
        let cluster = self.clusters.get(&id)?;
        let mut runs = self
            .schedules
            .by_name
            .get_mut(&name)?
            .stored
            .runs
            .iter_mut();
        let run = runs.rfind(|run| run.cluster == Some(id))?;
        run.set_state(match (cluster.failed, cluster.removed) {
            (0, 0) => ScheduleRunState::Succeeded,
            (0, _) => ScheduleRunState::Removed,
            _ => ScheduleRunState::Failed,
        });
        self.schedules.arm(&name);
        self.persist_schedule(&name);
        Some(())
    }

    fn persist_schedule(&mut self, name: &str) {
        let stored = self.schedules.by_name.get(name);
        let stored = stored.map(|active| Box::new(active.stored.clone()));
        let record = QueueRecord::Schedule(name.to_owned(), stored);
        self.out.persist.push(record);
    }

    /// The number of schedules.
    pub fn n_schedules(&self) -> usize {
        self.schedules.by_name.len()
    }
}
