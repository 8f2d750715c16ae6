//! The lifecycle of an attempt, and the task's next phase after it ends.

use std::time::Duration;

use allotment_types::Timestamp;

use super::outcome::{AttemptReport, TaskResult};
use super::retry::RetryPolicy;
use super::table::{StopReason, TaskPhase, TaskProgress, TaskTable};
use crate::api::{TaskState, Update};
use crate::scheduling::{RunTime, VacateReply, VacateRequest};

/// The most bytes that are kept of the cluster's message.
const MESSAGE_LEN_MAX: usize = 400;

/// How an attempt has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AttemptEnd {
    Succeeded,
    Failed(Option<i32>),
    /// The master or the agent found the task malformed.
    Invalid,
    Lost,
    /// It certainly never started.
    Dropped,
    Stopped(StopReason),
}

/// Counts an attempt that lasted `run_time`, and returns the task's next phase.
fn next_phase(
    policy: &RetryPolicy,
    progress: &mut TaskProgress,
    end: AttemptEnd,
    run_time: Duration,
    now: Timestamp,
) -> TaskPhase {
    let exhausts = |count: &mut u32, limit: Option<u32>| {
        *count = count.saturating_add(1);
        limit.is_some_and(|limit| *count >= limit)
    };
    let result = match end {
        AttemptEnd::Stopped(StopReason::Cancelled) => Some(TaskResult::Cancelled),
        AttemptEnd::Stopped(StopReason::Replaced | StopReason::Moved) => {
            return TaskPhase::Waiting(now);
        }
        AttemptEnd::Succeeded => (!policy.restarts_after_success).then_some(TaskResult::Succeeded),
        AttemptEnd::Failed(_) | AttemptEnd::Invalid => {
            let is_fatal = match end {
                AttemptEnd::Failed(code) => {
                    code.is_some_and(|exit_code| policy.fatal_exit_codes.contains(&exit_code))
                }
                _ => policy.max_failures.is_some(),
            };
            let is_last = exhausts(&mut progress.failures, policy.max_failures);
            (is_last || is_fatal).then_some(TaskResult::Failed)
        }
        AttemptEnd::Lost => {
            exhausts(&mut progress.losses, policy.max_losses).then_some(TaskResult::Lost)
        }
        AttemptEnd::Dropped => None,
    };
    if let Some(result) = result {
        return TaskPhase::Ended(result);
    }
    let previous_streak = if run_time > policy.max_delay {
        0
    } else {
        progress.streak
    };
    progress.streak = previous_streak.saturating_add(1);
    let is_blameless =
        matches!(end, AttemptEnd::Lost | AttemptEnd::Dropped) && previous_streak == 0;
    TaskPhase::Waiting(now + policy.delay(progress.streak) * u32::from(!is_blameless))
}

impl TaskTable {
    /// Acknowledges a status update, and ends the task's attempt if the state is terminal.
    pub(super) fn on_update(&mut self, update: &Update) {
        let Some(key) = self.by_task.get(&update.task).cloned() else {
            return self.scheduler.discard_orphan(update, None);
        };
        self.scheduler.acknowledge(update);
        let exit = update.exit.unwrap_or_default();
        let end = match update.state {
            TaskState::TaskFinished => AttemptEnd::Succeeded,
            TaskState::TaskFailed => AttemptEnd::Failed(exit.code),
            TaskState::TaskError => AttemptEnd::Invalid,
            TaskState::TaskDropped => AttemptEnd::Dropped,
            TaskState::TaskKilled
            | TaskState::TaskLost
            | TaskState::TaskGone
            | TaskState::TaskGoneByOperator => AttemptEnd::Lost,
            TaskState::TaskStaging
            | TaskState::TaskStarting
            | TaskState::TaskRunning
            | TaskState::TaskKilling
            | TaskState::TaskUnreachable
            | TaskState::TaskUnknown => return self.on_state(&key, update.state),
        };
        let message = update.message.as_deref();
        let message = message.unwrap_or_else(|| update.state.as_str_name());
        self.end_attempt(&key, end, exit.code, exit.signal, message);
    }

    fn on_state(&mut self, key: &str, state: TaskState) {
        let now = self.now;
        // A master that has lost its registry may still get the agent back.
        let is_unreachable = matches!(state, TaskState::TaskUnreachable | TaskState::TaskUnknown);
        self.update_progress_in_memory(key, |progress| {
            if let TaskPhase::Launched(attempt) = &mut progress.phase {
                attempt.is_starting =
                    matches!(state, TaskState::TaskStaging | TaskState::TaskStarting);
                attempt.unreachable_since =
                    is_unreachable.then(|| attempt.unreachable_since.unwrap_or(now));
            }
        });
    }

    /// Records how a task's current attempt ended, and applies its retry policy.
    fn end_attempt(
        &mut self,
        key: &String,
        end: AttemptEnd,
        exit_code: Option<i32>,
        signal: Option<i32>,
        message: &str,
    ) {
        let Some((row, attempt)) =
            (self.rows.get(key)).and_then(|task_row| Some((task_row, task_row.attempt()?)))
        else {
            return;
        };
        let (policy, now) = (row.definition.retry.clone(), self.now);
        let end = match attempt.stop {
            // A task that was only being moved has done its work all the same.
            Some(StopReason::Moved) if end == AttemptEnd::Succeeded => end,
            Some(reason) => AttemptEnd::Stopped(reason),
            None => end,
        };
        let run_time = now.since(attempt.launched);
        let mut ends = message.char_indices().map(|(at, _)| at);
        let cut = ends.find(|at| *at >= MESSAGE_LEN_MAX);
        let report = AttemptReport {
            framework: attempt.framework.clone(),
            task: attempt.task.clone(),
            agent: attempt.agent.clone(),
            hostname: attempt.hostname.clone(),
            exit_code,
            signal,
            message: message[..cut.unwrap_or(message.len())].replace(char::is_control, " "),
        };
        let has_failed = matches!(end, AttemptEnd::Failed(_) | AttemptEnd::Invalid);
        self.counts.failures += u64::from(has_failed);
        self.counts.losses += u64::from(end == AttemptEnd::Lost);
        self.update_progress(key, |progress| {
            progress.phase = next_phase(&policy, progress, end, run_time, now);
            progress.last_attempt = Some(report);
        });
    }

    /// Ends backoffs and locality delays, and gives up unreachable attempts.
    pub(super) fn run_timers(&mut self) {
        while let Some((_, key)) = self.timers.first().filter(|it| it.0 <= self.now).cloned() {
            if self.rows.get(&key).is_some_and(|it| it.attempt().is_some()) {
                self.mark_lost(&key, "its agent is unreachable");
            } else {
                self.update_progress_in_memory(&key, |_| {});
            }
        }
    }

    pub(super) fn mark_lost(&mut self, key: &String, message: &str) {
        self.end_attempt(key, AttemptEnd::Lost, None, None, message);
    }

    /// Kills a task's attempt, or ends a waiting task that is cancelled.
    pub(super) fn stop(&mut self, key: &String, reason: StopReason) {
        let is_cancelled = reason == StopReason::Cancelled;
        self.update_progress(key, |progress| match &mut progress.phase {
            TaskPhase::Launched(attempt) if is_cancelled || attempt.stop.is_none() => {
                attempt.stop = Some(reason);
            }
            TaskPhase::Waiting(_) if is_cancelled => {
                progress.phase = TaskPhase::Ended(TaskResult::Cancelled);
            }
            TaskPhase::Waiting(_) | TaskPhase::Launched(_) | TaskPhase::Ended(_) => {}
        });
    }

    /// Tasks that never end move when the request is due. The others may finish where they are.
    pub(super) fn on_vacate(&mut self, request: &VacateRequest) -> VacateReply {
        let mut reply = VacateReply::Accept;
        let on_agent = self.by_agent.get(&request.agent).cloned();
        for key in on_agent.into_iter().flatten() {
            let row = &self.rows[&key];
            let launched = row.attempt().map_or(self.now, |attempt| attempt.launched);
            match row.definition.task.waiting("", 1).run_time {
                RunTime::AtMost(time) if launched + time <= request.window.start => {}
                RunTime::Unlimited if row.definition.retry.restarts_after_success => {
                    if request.is_due {
                        self.stop(&key, StopReason::Moved);
                    }
                }
                _ => reply = VacateReply::Decline,
            }
        }
        reply
    }
}
