//! The answers of keyed tasks for `allot why`.

use allotment_types::Timestamp;

use super::outcome::{TaskOutcome, TaskResult};
use super::table::{KeyedTaskRow, StopReason, TaskAttempt, TaskPhase, TaskTable};
use crate::runtime::{Explanation, RECENT};

/// The most waiting classes, and the most delayed tasks, in one list.
const LISTED_MAX: usize = 100;

/// The state, the cause and the next step.
type Diagnosis = (&'static str, String, String);

impl TaskTable {
    pub(super) fn explain(
        &self,
        now: Timestamp,
        kind: &str,
        key: Option<&str>,
    ) -> Vec<Explanation> {
        let recent = self.recent.iter().filter(|(at, outcome)| {
            now.since(*at) < RECENT && !self.rows.contains_key(&outcome.key)
        });
        let recent = recent.map(|(at, outcome)| Explanation {
            since: Some(at.as_secs_f64()),
            ..explain_outcome(kind, outcome)
        });
        if let Some(key) = key {
            let row = self.rows.get(key).map(|it| self.explain_row(now, kind, it));
            return (row.into_iter().chain(recent.filter(|it| it.id == key))).collect();
        }
        let positions =
            std::iter::successors(self.queue.next(None), |it| self.queue.next(Some(it)));
        let queued = positions.take(LISTED_MAX).filter_map(|position| {
            let tasks = &self.queue.classes.get(&position.class)?.tasks;
            let mut first = self.explain_row(now, kind, self.rows.get(tasks.values().next()?)?);
            if tasks.len() > 1 {
                first.extent = format!("and {} more like it", tasks.len() - 1);
            }
            Some(first)
        });
        let timed = self.timers.iter().filter_map(|(_, key)| self.rows.get(key));
        let delayed = timed.filter(|row| row.class.is_none()).take(LISTED_MAX);
        let delayed = delayed.map(|row| self.explain_row(now, kind, row));
        queued.chain(delayed).chain(recent).collect()
    }

    fn explain_row(&self, now: Timestamp, kind: &str, row: &KeyedTaskRow) -> Explanation {
        let ((state, headline, next), since) = match &row.progress.phase {
            TaskPhase::Waiting(ready) => (self.diagnose_wait(now, row, *ready), now.min(*ready)),
            TaskPhase::Launched(attempt) => (diagnose_attempt(now, row, attempt), attempt.launched),
            TaskPhase::Ended(result) => return explain_outcome(kind, &row.outcome(*result)),
        };
        let last = row.progress.last_attempt.as_ref();
        let history = last.map(|last| {
            let (task, host, message) = (&last.task, &last.hostname, &last.message);
            format!("the previous attempt, task {task}, ended on {host}: {message}")
        });
        let lines = [headline.clone()].into_iter().chain(history);
        Explanation {
            lines: lines
                .chain([next.clone()])
                .filter(|it| !it.is_empty())
                .collect(),
            next,
            since: Some(since.as_secs_f64()),
            failed_task: (last.filter(|_| row.avoided_agent().is_some()))
                .map(|last| last.task.to_string()),
            ..Explanation::new(kind, &row.definition.key, state, &headline)
        }
    }

    fn diagnose_wait(&self, now: Timestamp, row: &KeyedTaskRow, ready: Timestamp) -> Diagnosis {
        let waiting = |cause: String, next: &str| ("waiting", cause, next.to_owned());
        let (role, restricted_until) = (self.role_of(row), row.restricted_until(ready));
        let reason = (row.class.as_ref()).and_then(|class| self.scheduler.wait_reason(class));
        if now < ready {
            let (number, delay) = (row.progress.attempts + 1, seconds_until(now, ready));
            let logs = row.progress.last_attempt.as_ref();
            let next = logs.map(|last| format!("run `allot task logs {}`", last.task));
            let cause = format!("attempt {number} starts in {delay} s, after its backoff");
            waiting(cause, &next.unwrap_or_default())
        } else if !self.scheduler.is_connected() {
            let cause = "the framework is not connected to a master";
            waiting(cause.to_owned(), "run `allot master check`")
        } else if let Some(refusal) = self.scheduler.role_refusal(role) {
            let cause = format!("the framework may not use the role {role}: {refusal}");
            waiting(cause, "grant the permission, and restart the framework")
        } else if now < restricted_until {
            let agents = row.definition.preferred.iter().take(5).cloned();
            let cause = format!(
                "it waits up to {} s more for a preferred agent ({})",
                seconds_until(now, restricted_until),
                agents.collect::<Vec<_>>().join(", ")
            );
            waiting(cause, "it then runs on any agent")
        } else if let Some(reason) = reason {
            waiting(reason.cause.clone(), &reason.advice)
        } else {
            let needs = &row.definition.task.task().resources;
            waiting(format!("it is waiting for an offer of [{needs}]"), "")
        }
    }
}

fn diagnose_attempt(now: Timestamp, row: &KeyedTaskRow, attempt: &TaskAttempt) -> Diagnosis {
    let (task, host) = (&attempt.task, &attempt.hostname);
    let (state, cause) = match (attempt.unreachable_since, attempt.stop) {
        (Some(since), _) => {
            let seconds_left = seconds_until(now, since + row.definition.retry.unreachable_timeout);
            let cause = format!(
                "agent {host} is unreachable; task {task} counts as lost in {seconds_left} s"
            );
            return ("unreachable", cause, format!("run `allot why {host}`"));
        }
        (None, Some(StopReason::Cancelled)) => ("stopping", "it was cancelled"),
        (None, Some(StopReason::Replaced)) => ("stopping", "its definition has changed"),
        (None, Some(StopReason::Moved)) => ("stopping", "its agent goes into maintenance"),
        (None, None) => {
            let state = if attempt.is_starting {
                "starting"
            } else {
                "running"
            };
            let number = row.progress.attempts;
            let cause = format!("attempt {number} is task {task} on {host}");
            return (state, cause, format!("run `allot task logs {task}`"));
        }
    };
    let cause = format!("task {task} on {host} is being killed, because {cause}");
    (state, cause, String::new())
}

pub(super) fn explain_outcome(kind: &str, outcome: &TaskOutcome) -> Explanation {
    let state = match outcome.result {
        TaskResult::Succeeded => "finished",
        TaskResult::Failed | TaskResult::Lost => "failed",
        TaskResult::Cancelled => "cancelled",
    };
    let task = outcome.last_attempt.as_ref().map(|it| it.task.to_string());
    Explanation {
        title: format!("{kind} {} {}", outcome.key, outcome.result),
        next: (task.as_ref()).map_or_else(String::new, |it| format!("run `allot task logs {it}`")),
        failed_task: task.filter(|_| outcome.result == TaskResult::Failed),
        ..Explanation::new(kind, &outcome.key, state, &outcome.to_string())
    }
}

fn seconds_until(now: Timestamp, until: Timestamp) -> u128 {
    until.since(now).as_millis().div_ceil(1000)
}
