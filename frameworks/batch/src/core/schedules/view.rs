//! Schedules as the API and `allot why` show them.

use allotment_framework_sdk::runtime::Explanation;
use allotment_types::Timestamp;

use super::{ActiveSchedule, ScheduleRunState};
use crate::internal::core::QueueCore;
use crate::schedule_api::{ScheduleRunView, ScheduleView};

impl ActiveSchedule {
    fn view(&self, name: &str, n_runs: usize) -> ScheduleView {
        let (stored, job) = (&self.stored, &self.stored.job.template);
        let seconds = |nanos| Timestamp::from_nanos(nanos).as_secs_f64();
        let runs = stored
            .runs
            .iter()
            .rev()
            .take(n_runs)
            .map(|run| ScheduleRunView {
                due: seconds(run.due),
                cluster: run.cluster,
                state: run.state().name().to_owned(),
                count: run.count,
                note: run.note.clone(),
            });
        let arguments = job.arguments.iter().flat_map(|list| &list.items);
        let state = match stored.due {
            _ if stored.is_paused => "paused",
            _ if stored.unfinished().next().is_some() => "running",
            Some(_) => "active",
            None => "finished",
        };
        let schedule = self.schedule.as_ref();
        ScheduleView {
            name: name.to_owned(),
            owner: stored.job.owner.clone(),
            state: state.to_owned(),
            expression: stored.expression.clone(),
            time_zone: stored.time_zone.clone(),
            overlap: schedule
                .map(|it| it.overlap().to_string())
                .unwrap_or_default(),
            missed: schedule
                .map(|it| it.missed().to_string())
                .unwrap_or_default(),
            command: job.executable.iter().chain(arguments).cloned().collect(),
            next_run: stored.due.map(seconds),
            runs: runs.collect(),
        }
    }

    /// What keeps it from running as planned, with the advice.
    fn problem(&self, name: &str, now: Timestamp) -> Option<(&'static str, String, String)> {
        let stored = &self.stored;
        if self.schedule.is_none()
            && let Err(error) = stored.parse()
        {
            let advice = "create it again with `allot job run --schedule`".to_owned();
            return Some(("failing", error.to_string(), advice));
        }
        let last = stored.runs.last()?;
        let is_late = stored.due.is_some_and(|due| due <= now.as_nanos());
        let is_skipping = last.state() == ScheduleRunState::Skipped;
        match stored.unfinished().next_back() {
            Some(cluster) if is_late || is_skipping => Some((
                "waiting",
                format!("its run {cluster} is unfinished, and holds up later runs"),
                format!("see `allot why {cluster}`"),
            )),
            _ if last.state() == ScheduleRunState::Failed => Some((
                "failed",
                format!("its latest run, cluster {}, failed", last.cluster?),
                format!("see `allot job schedule logs {name} --stderr`"),
            )),
            None if is_skipping => Some((
                "skipped",
                format!("its latest run was skipped: {}", last.note()),
                format!("start one with `allot job schedule run {name}`"),
            )),
            _ => None,
        }
    }

    fn explain(&self, name: &str, now: Timestamp) -> Explanation {
        let view = self.view(name, 1);
        let plan = match self.stored.due.map(Timestamp::from_nanos) {
            Some(due) => format!("its next run is due at {}", due.utc()),
            None if self.stored.is_paused => {
                format!("it is paused; resume it with `allot job schedule resume {name}`")
            }
            None => "all its times have passed".to_owned(),
        };
        let zone = view.time_zone.as_deref().unwrap_or("UTC");
        let mut lines = vec![
            plan,
            format!(
                "it runs at `{}` ({zone}), with overlap {} and missed {}",
                view.expression, view.overlap, view.missed
            ),
        ];
        let mut state = view.state;
        if let Some((problem, headline, advice)) = self.problem(name, now) {
            problem.clone_into(&mut state);
            lines.splice(..0, [headline, advice]);
        }
        Explanation {
            kind: "schedule".to_owned(),
            id: name.to_owned(),
            name: name.to_owned(),
            title: format!("schedule {name}"),
            state,
            headline: lines.first().cloned().unwrap_or_default(),
            next: lines.get(1).cloned().unwrap_or_default(),
            lines,
            ..Explanation::default()
        }
    }
}

impl QueueCore {
    /// A schedule with its history.
    pub fn schedule_view(&self, name: &str) -> Option<ScheduleView> {
        Some(self.schedules.by_name.get(name)?.view(name, usize::MAX))
    }

    /// All schedules, each with its latest run.
    pub fn schedule_views(&self) -> Vec<ScheduleView> {
        let all = self.schedules.by_name.iter();
        all.map(|(name, active)| active.view(name, 1)).collect()
    }

    /// Explains one schedule, or all that have a problem.
    pub(in crate::internal::core) fn explain_schedules(
        &self,
        now: Timestamp,
        name: Option<&str>,
    ) -> Vec<Explanation> {
        let all = &self.schedules.by_name;
        let chosen = match name {
            Some(name) => Vec::from_iter(all.get_key_value(name)),
            None => Vec::from_iter(
                all.iter()
                    .filter(|(name, it)| it.problem(name, now).is_some()),
            ),
        };
        (chosen
            .into_iter()
            .map(|(name, active)| active.explain(name, now)))
        .collect()
    }
}
