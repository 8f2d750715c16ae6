//! Steps that run on a schedule. Between two runs, such an app has no instances.

use allotment_types::Timestamp;
use serde::{Deserialize, Serialize};

use crate::core::app::AppDefinition;
use crate::core::id::{AppId, AppVersion, iso};
use crate::core::instance::InstanceGoal;
use crate::core::options::{SCHEDULE, SCHEDULE_TIME_ZONE};
use crate::core::{MasterConnectionState, ServicesCore};

const HISTORY_MAX: usize = 10;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct StepSchedule {
    /// The expression and the time zone that `due` belongs to. Empty while the app is suspended.
    times: String,
    created: AppVersion,
    /// The earliest time for which no run is recorded.
    pub(super) due: Option<AppVersion>,
    n_runs: u64,
    /// When the unfinished run was due, and when it started.
    running: Option<(AppVersion, AppVersion)>,
    /// Newest first.
    pub(super) history: Vec<StepRun>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct StepRun {
    pub(super) due: AppVersion,
    pub(super) outcome: String,
    pub(super) failed: bool,
}

fn time(version: AppVersion) -> Timestamp {
    Timestamp::from_millis(version.0)
}

/// Rounds up, so that a time is never found again.
fn stored(time: Timestamp) -> AppVersion {
    AppVersion(time.as_nanos().div_ceil(1_000_000))
}

impl StepSchedule {
    fn record(&mut self, due: AppVersion, outcome: String, failed: bool) {
        if self
            .history
            .first()
            .is_some_and(|last| last.outcome == outcome && outcome.starts_with("skipped"))
        {
            return;
        }
        self.history.insert(
            0,
            StepRun {
                due,
                outcome,
                failed,
            },
        );
        self.history.truncate(HISTORY_MAX);
    }

    fn end_run(&mut self, outcome: String, failed: bool) {
        if let Some((due, _)) = self.running.take() {
            self.record(due, outcome, failed);
        }
    }

    fn start_run(&mut self, due: Timestamp, now: Timestamp) {
        self.end_run("replaced by the next run".to_owned(), false);
        self.n_runs += 1;
        self.running = Some((stored(due), AppVersion(now.as_millis())));
    }
}

impl ServicesCore {
    pub(super) fn step_schedule(&self, app: &AppId) -> Option<&StepSchedule> {
        self.policy_state(app)?.stored.schedule.as_ref()
    }

    /// The number of an app's unfinished scheduled run.
    pub(super) fn current_run(&self, app: &AppId) -> Option<u64> {
        let schedule = self.step_schedule(app)?;
        schedule.running.map(|_| schedule.n_runs)
    }

    /// Starts an additional run in place of an unfinished one.
    pub(in crate::core) fn run_step_now(&mut self, now: Timestamp, app: &AppId) {
        self.end_instances_of_run(now, app);
        self.change_stored(app, |it| {
            it.schedule.get_or_insert_default().start_run(now, now)
        });
    }

    fn end_instances_of_run(&mut self, now: Timestamp, app: &AppId) {
        self.forget_ended(app, |_, _| true);
        for id in Vec::from_iter(self.instances_of(app).map(|it| it.id.clone())) {
            self.stop_instance(now, app, &id);
        }
        if let Some(state) = self.apps.get_mut(app) {
            state.backoff.reset();
        }
    }

    /// Ends the run whose instances have ended, and starts or skips those that are due.
    pub(super) fn advance_schedule(&mut self, now: Timestamp, spec: &AppDefinition) {
        let app = &spec.id;
        if !spec.is_scheduled() {
            return self.change_stored(app, |stored| stored.schedule = None);
        }
        let mut state = self.step_schedule(app).cloned().unwrap_or_default();
        let label = |name| spec.labels.get(name).map_or("", String::as_str);
        let times = format!("{} {}", label(SCHEDULE), label(SCHEDULE_TIME_ZONE));
        let times = if spec.instances > 0 {
            times
        } else {
            String::new()
        };
        let is_new = state.times != times;
        if is_new {
            (state.times, state.created) = (times, AppVersion(now.as_millis()));
        }
        let Ok(Some(schedule)) = spec.schedule(time(state.created)) else {
            return;
        };
        if is_new {
            state.due = schedule
                .first_due()
                .filter(|_| spec.instances > 0)
                .map(stored);
        }
        let is_idle = self
            .instances_of(app)
            .all(|it| it.goal == InstanceGoal::Stop);
        let is_complete = match spec.is_global() {
            true => self.ended_of(spec).next().is_some() && !self.has_vacancies(spec),
            false => self.n_unfinished(spec) == 0,
        };
        if spec.instances == 0 {
            state.end_run("stopped".to_owned(), false);
        } else if is_idle && is_complete {
            let failure = self.step_failure(spec);
            let has_failed = failure.is_some();
            state.end_run(
                failure.unwrap_or_else(|| "succeeded".to_owned()),
                has_failed,
            );
        }
        // A run that is decided without a master could not start, and would hide the outage.
        let can_start = self.connection == MasterConnectionState::Connected
            && !self.held_apps.contains_key(app);
        let (mut due, n_runs) = (state.due.map(time), state.n_runs);
        while can_start
            && let Some(firing) =
                schedule.advance(&mut due, now, state.running.map(|(_, since)| time(since)))
        {
            if let Some(start) = firing.start {
                state.start_run(start, now);
            }
            if let Some(skipped) = firing.skipped {
                state.record(stored(skipped.due), format!("skipped: {skipped}"), false);
            }
        }
        state.due = due.map(stored);
        if state.n_runs != n_runs {
            self.end_instances_of_run(now, app);
        }
        if let Some(at) = state.due.map(time).filter(|at| *at > now) {
            self.wake_app_at(app, at);
        }
        self.change_stored(app, |stored| stored.schedule = Some(state));
    }

    /// The lines in `allot why` about an app's schedule.
    pub(super) fn explain_schedule(&self, app: &AppId) -> Vec<String> {
        let Some(state) = self.step_schedule(app) else {
            return Vec::new();
        };
        let running = state
            .running
            .map(|(due, _)| format!("the run that was due at {due} is unfinished"));
        let next = match state.due {
            Some(due) => format!(
                "its next run is due at {}; `allot app restart {app}` starts one now",
                iso(time(due))
            ),
            None => "no further run is due".to_owned(),
        };
        let history = state
            .history
            .iter()
            .map(|run| format!("run of {}: {}", run.due, run.outcome));
        running.into_iter().chain([next]).chain(history).collect()
    }
}
