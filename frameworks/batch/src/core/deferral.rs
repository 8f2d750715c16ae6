//! HTCondor's `deferral_time` and `cron_…`: a job that may start only in a window of time.
//!
//! Outside its window, the job is idle but *deferred*: it is neither matched nor reported as demand.
//! Nothing is persisted, because the window follows from the job and from when it became idle.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_framework_sdk::schedule::{MISSED_AFTER, Timetable, TimetableError};
use allotment_proto::internal::allot::JobSpec;
use allotment_types::Timestamp;

use super::QueueCore;
use super::dependencies::DependencyState;
use super::job::{BatchJobState, JobKey};
use crate::internal::job_options::policy_text;

/// The attributes of a cron schedule, in the order of cron's fields.
pub(crate) const CRON_ATTRIBUTES: [&str; 5] = [
    "CronMinute",
    "CronHour",
    "CronDayOfMonth",
    "CronMonth",
    "CronDayOfWeek",
];
pub(crate) const DEFERRAL_TIME: &str = "DeferralTime";

/// When a job may start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct StartWindow {
    opens: Timestamp,
    closes: Timestamp,
    /// The job's completed runs when the window was found. A launch that fails keeps the window.
    completions: u32,
}

#[derive(Debug, Default)]
pub(super) struct JobDeferrals {
    /// The clusters with dependencies, or with jobs that have a start time.
    pub(super) clusters: BTreeSet<u32>,
    windows: BTreeMap<JobKey, StartWindow>,
    timers: BTreeSet<(Timestamp, JobKey)>,
}

impl JobDeferrals {
    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        self.timers.first().map(|(at, _)| *at)
    }

    pub(super) fn forget_cluster(&mut self, id: u32) {
        self.clusters.remove(&id);
    }

    fn remove(&mut self, key: JobKey) -> Option<StartWindow> {
        let window = self.windows.remove(&key)?;
        self.timers.remove(&(window.opens, key));
        self.timers.remove(&(window.closes, key));
        Some(window)
    }
}

/// Whether a job has a start time.
pub(crate) fn has_start_time(spec: &JobSpec) -> bool {
    let mut names = CRON_ATTRIBUTES.into_iter().chain([DEFERRAL_TIME]);
    names.any(|name| policy_text(spec, name).is_some())
}

/// The times of a job's `cron_…` commands, if it has any.
pub(crate) fn cron_times(spec: &JobSpec) -> Option<Result<Timetable, TimetableError>> {
    let fields = CRON_ATTRIBUTES.map(|name| policy_text(spec, name));
    fields.iter().any(Option::is_some).then(|| {
        let fields = fields.map(|field| field.unwrap_or("*").replace(['"', ' '], ""));
        Timetable::parse(&fields.join(" "), None)
    })
}

impl QueueCore {
    /// Registers a cluster if any of `specs` has a start time. Returns whether it did.
    pub(super) fn register_start_times<'a>(
        &mut self,
        id: u32,
        specs: impl IntoIterator<Item = &'a JobSpec>,
    ) -> bool {
        specs.into_iter().any(has_start_time) && {
            self.deferrals.clusters.insert(id);
            true
        }
    }

    /// The window of an idle job; `None` if it may start at any time.
    fn find_window(&self, key: JobKey) -> Option<StartWindow> {
        let (job, cluster) = (self.jobs.get(&key)?, self.clusters.get(&key.cluster)?);
        let spec = job.spec(key, cluster);
        let seconds = |name| self.policy_number(self.now, key, &spec, name);
        let length = Duration::from_secs(seconds("DeferralWindow").unwrap_or(0).into());
        let opens = match cron_times(&spec) {
            Some(times) => {
                // A time whose window has closed is left out.
                let since_closed = self.now.since(Timestamp::ZERO + length + MISSED_AFTER);
                let after = job.since.max(Timestamp::ZERO + since_closed);
                let times = times.ok().map(|it| it.in_zone(self.settings.zone.clone()));
                times.and_then(|it| it.next_after(after, after))
            }
            None => {
                policy_text(&spec, DEFERRAL_TIME)?;
                seconds(DEFERRAL_TIME).map(|secs| Timestamp::from_secs(secs.into()))
            }
        };
        let opens = opens.unwrap_or(Timestamp::MAX);
        // HTCondor claims a slot in advance. Here the job needs time to get one.
        let grace = if job.since <= opens {
            MISSED_AFTER
        } else {
            Duration::ZERO
        };
        Some(StartWindow {
            opens,
            closes: opens + length + grace + Duration::from_secs(1),
            completions: job.completions,
        })
    }

    /// Defers an idle job, or lets it start, according to its window and its dependencies.
    pub(super) fn review_start_time(&mut self, key: JobKey) {
        if !self.deferrals.clusters.contains(&key.cluster) {
            return;
        }
        let previous = self.deferrals.remove(key);
        let job = self
            .jobs
            .get(&key)
            .filter(|it| it.state == BatchJobState::Idle);
        let Some((job, cluster)) = job.zip(self.clusters.get(&key.cluster)) else {
            return;
        };
        let is_current =
            |it: &StartWindow| it.completions == job.completions && self.now < it.closes;
        let window = previous
            .filter(is_current)
            .or_else(|| self.find_window(key));
        let is_open = window.is_none_or(|it| (it.opens..it.closes).contains(&self.now))
            && self.dependency_state(key) == DependencyState::Satisfied;
        self.idle
            .remove(job.size, job.priority, cluster.submitted, key);
        self.idle.set_deferred(key, !is_open);
        self.idle
            .insert(job.size, job.priority, cluster.submitted, key);
        if is_open {
            self.scheduler.wake();
        }
        if let Some(window) = window {
            let changes = [window.opens, window.closes].into_iter();
            let changes = changes.filter(|at| (self.now < *at) && *at != Timestamp::MAX);
            self.deferrals.timers.extend(changes.map(|at| (at, key)));
            self.deferrals.windows.insert(key, window);
        }
    }

    /// Forgets the window of a job that is edited, held or finished.
    pub(super) fn forget_start_time(&mut self, key: JobKey) {
        self.deferrals.remove(key);
        self.idle.set_deferred(key, false);
    }

    /// Opens and closes the windows whose time has come.
    pub(super) fn review_due_start_times(&mut self, now: Timestamp) {
        while self.deferrals.next_deadline().is_some_and(|at| at <= now) {
            if let Some((_, key)) = self.deferrals.timers.pop_first() {
                self.review_start_time(key);
            }
        }
    }

    /// The start of a job's current or next window.
    pub(super) fn start_time(&self, key: JobKey) -> Option<Timestamp> {
        let window = self.deferrals.windows.get(&key);
        window.map(|it| it.opens).filter(|at| *at != Timestamp::MAX)
    }

    /// Why a job is deferred, if it is.
    pub fn explain_deferral(&self, key: JobKey) -> Option<String> {
        if !self.idle.is_deferred(key) {
            return None;
        }
        self.explain_dependency(key).or_else(|| {
            Some(match self.start_time(key) {
                Some(at) if at > self.now => format!("it waits for its start time, {}", at.utc()),
                Some(at) => format!(
                    "it missed its start time, {}, and will not run; allow a later start with \
                 `condor_qedit {key} DeferralWindow SECONDS`, or remove it",
                    at.utc()
                ),
                None => "its deferral_time or cron schedule names no time; remove it".to_owned(),
            })
        })
    }
}
