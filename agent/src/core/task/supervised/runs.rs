//! The start and end of each attempt, and the decision to restart.

use std::time::Duration;

use allotment_proto::allot::LaunchStep;
use allotment_proto::allot::lifecycle::{Restart, Stage};
use allotment_proto::allot::lifecycle_status::{Phase as WirePhase, Run};
use allotment_proto::mesos::TaskState;
use allotment_types::Timestamp;

use super::super::super::random::AgentRandom;
use super::super::super::{ContainerLaunch, ContainerOutcome, check};
use super::super::verdict::TaskKillInProgress;
use super::super::{AgentTask, AgentTaskPhase, RELAUNCHES_MAX, TaskKillReason, TaskVerdict};
use super::LifecycleState;
use super::reports::truncated;

impl AgentTask {
    /// Starts an attempt, leaving WAITING or BACKOFF.
    pub(in super::super::super) fn begin_attempt(&mut self, random: &mut AgentRandom) {
        let Some(lifecycle) = &mut self.lifecycle else {
            return;
        };
        if lifecycle.status.phase() == WirePhase::Backoff {
            self.container = random.container_id();
        }
        lifecycle.status.set_phase(WirePhase::Creating);
        lifecycle.status.backoff_seconds = None;
        lifecycle.exit_message = None;
        lifecycle.is_unreported = true;
        self.changed = true;
    }

    /// Redirects a launch that was planned for the task's sandbox to its current container.
    pub(in super::super::super) fn adapt_launch(&self, launch: &mut ContainerLaunch) {
        if let (Some(lifecycle), Some(attempt)) = (&self.lifecycle, &mut launch.attempt) {
            launch.container = self.container.clone();
            attempt.container = self.container.clone();
            attempt.is_restart = lifecycle.status.run.is_some();
            attempt.rotates_logs = attempt.is_restart && lifecycle.status.launch_error.is_none();
        }
    }

    /// Records that the task's program has started.
    pub(in super::super) fn begin_run(&mut self, now: Timestamp) {
        if let Some(lifecycle) = &mut self.lifecycle {
            lifecycle.begin_run(now);
            lifecycle.start_probing(now);
            self.n_relaunches = 0;
            self.changed = true;
        }
    }

    /// The outcome of an idle task that must terminate.
    pub(in super::super::super) fn idle_outcome(&self) -> Option<ContainerOutcome> {
        let lifecycle = self.lifecycle.as_ref()?;
        (self.is_idle() && self.is_terminating()).then(|| match lifecycle.is_lost {
            true => ContainerOutcome::Restarted {
                message: "The agent restarted, and the task's group was lost".to_owned(),
            },
            false => ContainerOutcome::NotStarted {
                step: LaunchStep::Other,
                message: "Stopped while it waited".to_owned(),
            },
        })
    }

    /// Records the end of the task's container. Returns whether the task will be restarted.
    pub(in super::super::super) fn end_attempt(
        &mut self,
        now: Timestamp,
        outcome: &ContainerOutcome,
    ) -> bool {
        if self.is_idle() {
            return false;
        }
        let is_terminating = self.is_terminating();
        let kill = match self.phase {
            AgentTaskPhase::Killing {
                kill_reason: reason,
                ..
            } => Some(TaskKillInProgress::after_start(reason)),
            _ => None,
        };
        let Some(lifecycle) = &mut self.lifecycle else {
            return false;
        };
        let verdict = TaskVerdict::from_outcome("Command", kill, outcome, TaskState::TaskGone);
        let is_killed_early = matches!(self.phase, AgentTaskPhase::Starting { killed: Some(_) });
        let has_exited = matches!(outcome, ContainerOutcome::Exited { .. });
        if lifecycle.status.phase() == WirePhase::Creating && has_exited && !is_killed_early {
            // The program started and exited while no agent was running.
            lifecycle.begin_run(now);
        }
        let has_run = lifecycle.status.phase() == WirePhase::Running;
        let is_interrupted = !has_run
            && *outcome == ContainerOutcome::NeverStarted
            && self.n_relaunches < RELAUNCHES_MAX;
        if has_run {
            lifecycle.end_run(now, outcome, kill.map(|kill| kill.reason), &verdict);
        } else if is_interrupted {
            self.n_relaunches += 1;
        } else if !is_terminating {
            lifecycle.fail_launch(outcome, &verdict);
        }
        // The sandbox stays, so another run would exceed its disk limit again.
        let is_final = matches!(
            outcome,
            ContainerOutcome::Restarted { .. }
                | ContainerOutcome::Exited {
                    disk_exceeded: Some(_),
                    ..
                }
        );
        let restarts = match (
            lifecycle.spec.restart,
            verdict.state == TaskState::TaskFinished,
        ) {
            _ if is_terminating || is_final => false,
            _ if is_interrupted || !has_run && lifecycle.spec.retries_launch => true,
            (Restart::Never, _) | (Restart::OnFailure, true) => false,
            (Restart::Always, true) => lifecycle.spec.stage != Stage::Init,
            (Restart::OnFailure | Restart::Always, false) => true,
        };
        if restarts {
            lifecycle.back_off(now, is_interrupted);
            self.phase = AgentTaskPhase::Starting { killed: None };
            self.checks = check::parse_checks(&self.info).unwrap_or_default();
            (self.healthy, self.recovering, self.changed) = (None, false, true);
        }
        restarts
    }
}

impl LifecycleState {
    fn begin_run(&mut self, now: Timestamp) {
        let status = &mut self.status;
        let run = Run {
            started_at: now.as_secs_f64(),
            ..Run::default()
        };
        match status.run.replace(run) {
            Some(previous) => {
                status.previous_run = Some(previous);
                status.restarts = Some(status.restarts().saturating_add(1));
            }
            // Failed pulls do not delay the first restart.
            None => self.n_attempts = 0,
        }
        status.set_phase(WirePhase::Running);
        (status.launch_error, status.failed_step) = (None, None);
        status.probe_failure = None;
        (
            self.waiting_reason,
            self.first_update_at,
            self.is_unreported,
        ) = (None, None, true);
    }

    fn end_run(
        &mut self,
        now: Timestamp,
        outcome: &ContainerOutcome,
        reason: Option<TaskKillReason>,
        verdict: &TaskVerdict,
    ) {
        let status = &mut self.status;
        (status.started, status.ready) = (None, None);
        (self.hook, self.is_signal_pending) = (None, false);
        let run = status.run.get_or_insert_default();
        run.finished_at = Some(now.as_secs_f64());
        if let ContainerOutcome::Exited {
            exit,
            out_of_memory,
            ..
        } = outcome
        {
            run.exit = Some(*exit);
            let has_failed = verdict.state != TaskState::TaskFinished;
            run.out_of_memory = (out_of_memory.is_some() && has_failed).then_some(true);
        }
        let stop_reason = match reason {
            Some(TaskKillReason::ProbeFailed) => status.probe_failure.clone(),
            None if verdict.reason.is_none() => None,
            _ => Some(truncated(verdict.message.clone())),
        };
        run.message = self.exit_message.take().or(stop_reason);
        if self.spec.is_stable(now.as_secs_f64() - run.started_at) {
            self.n_attempts = 0;
        }
    }

    fn fail_launch(&mut self, outcome: &ContainerOutcome, verdict: &TaskVerdict) {
        self.status.launch_error = Some(truncated(verdict.message.clone()));
        self.status.set_failed_step(match outcome {
            ContainerOutcome::NotStarted { step, .. } => *step,
            _ => LaunchStep::Other,
        });
        // An immediate retry would fail in the same way.
        self.n_attempts = self.n_attempts.max(1);
    }

    /// Schedules the restart. An attempt that the agent or its launcher interrupted is repeated at
    /// once, and not counted.
    fn back_off(&mut self, now: Timestamp, is_interrupted: bool) {
        let mut delay = Duration::ZERO;
        if !is_interrupted {
            delay = self.spec.delay(self.n_attempts);
            self.n_attempts = self.n_attempts.saturating_add(1);
        }
        self.restart_at = (!delay.is_zero()).then(|| now + delay);
        self.status.set_phase(WirePhase::Backoff);
        self.status.backoff_seconds = Some(delay.as_secs_f64());
        (
            self.waiting_reason,
            self.first_update_at,
            self.is_unreported,
        ) = (None, None, true);
    }
}
