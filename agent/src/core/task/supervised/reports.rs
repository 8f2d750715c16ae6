//! The status updates and checkpoint records of a task with a lifecycle.

use allotment_proto::allot::lifecycle_status::{Phase as WirePhase, Run};
use allotment_proto::allot::{LifecycleStatus, TaskProgress};
use allotment_proto::mesos::TaskState;
use allotment_proto::mesos::task_status::Reason;
use allotment_types::Timestamp;

use super::super::super::random::AgentRandom;
use super::super::super::sandbox::ContainerId;
use super::super::{AgentTask, TaskVerdict};
use super::LifecycleState;
use super::probing::PendingHook;

/// The longest text in a `LifecycleStatus`, in bytes.
const TEXT_LEN_MAX: usize = 1024;

pub(super) fn truncated(mut text: String) -> String {
    while text.len() > TEXT_LEN_MAX {
        text.pop();
    }
    text
}

impl AgentTask {
    /// Queues one update for all changes since the last. Returns whether there were any.
    pub(in super::super::super) fn report(
        &mut self,
        now: Timestamp,
        reports_killing: bool,
        random: &mut AgentRandom,
    ) -> bool {
        let is_killing = reports_killing && self.is_killing() && self.is_terminating();
        let lifecycle = self.lifecycle.as_mut();
        let Some(lifecycle) = lifecycle
            .filter(|lifecycle| lifecycle.is_unreported && lifecycle.first_update_at.is_none())
        else {
            return false;
        };
        lifecycle.is_unreported = false;
        lifecycle.status.sequence += 1;
        let state = match lifecycle.status.run {
            _ if is_killing || self.state == TaskState::TaskKilling => TaskState::TaskKilling,
            Some(_) => TaskState::TaskRunning,
            None => TaskState::TaskStarting,
        };
        let message = lifecycle.summary();
        let mut status = self.status(now, state, random);
        status.message = message;
        // Each status is complete, so it replaces those that have not been sent yet.
        while self.pending.len() > 1 && self.pending.back().is_some_and(|s| s.state() == state) {
            self.pending.pop_back();
        }
        self.push(status);
        true
    }

    /// Records that the launch is waiting for something. This is reported once all earlier updates
    /// are acknowledged.
    pub(in super::super) fn note_waiting(&mut self, message: String) {
        if let Some(lifecycle) = &mut self.lifecycle
            && lifecycle.status.phase() == WirePhase::Creating
        {
            lifecycle.waiting_reason = Some(message);
            lifecycle.is_unreported |= self.pending.is_empty();
        }
    }

    pub(in super::super) fn lifecycle_status(&self) -> Option<Box<LifecycleStatus>> {
        Some(Box::new(self.lifecycle.as_ref()?.status.clone()))
    }

    /// Prepares the task's terminal update.
    pub(in super::super) fn end_lifecycle(&mut self, verdict: &mut TaskVerdict) {
        let Some(lifecycle) = &mut self.lifecycle else {
            return;
        };
        let status = &mut lifecycle.status;
        let run = status.run.as_ref();
        match (verdict.state, verdict.reason) {
            (TaskState::TaskFailed, Some(Reason::TaskHealthCheckStatusUpdated)) => {
                let reason = run.and_then(|run| run.message.clone());
                verdict.message = reason.unwrap_or_else(|| verdict.message.clone());
            }
            (_, Some(Reason::TaskKilledDuringLaunch)) if run.is_some() => {
                "Killed before its next restart".clone_into(&mut verdict.message);
            }
            _ => {}
        }
        status.set_phase(WirePhase::Ended);
        status.backoff_seconds = None;
        status.sequence += 1;
        (lifecycle.hook, lifecycle.is_unreported) = (None, false);
    }

    /// The lifecycle's fields of a progress record.
    pub(in super::super) fn lifecycle_progress(&self) -> TaskProgress {
        let Some(lifecycle) = &self.lifecycle else {
            return TaskProgress::default();
        };
        TaskProgress {
            lifecycle: Some(lifecycle.status.clone()),
            restart_at_ns: lifecycle.restart_at.map(Timestamp::as_nanos),
            attempts: Some(lifecycle.n_attempts),
            container_id: Some(self.container.as_str().to_owned()),
            address: self.address.map(|address| address.to_string()),
            hook: lifecycle.hook.map(|hook| hook.kind.into()),
            owes_signal: lifecycle.is_signal_pending.then_some(true),
            ..Default::default()
        }
    }

    /// The inverse of [`Self::lifecycle_progress`]. A hook that was running is run again.
    pub(in super::super::super) fn recover_lifecycle(
        &mut self,
        (position, progress): (u32, &TaskProgress),
        is_lost: bool,
    ) {
        let long_ago = Timestamp::from_secs(0);
        self.supervise(long_ago, position);
        let Some(lifecycle) = &mut self.lifecycle else {
            return;
        };
        lifecycle.status = progress.lifecycle.clone().unwrap_or_default();
        lifecycle.restart_at = progress.restart_at_ns.map(Timestamp::from_nanos);
        lifecycle.n_attempts = progress.attempts();
        lifecycle.hook = progress
            .hook
            .map(|_| PendingHook::due(progress.hook(), long_ago));
        lifecycle.is_signal_pending = progress.owes_signal();
        lifecycle.is_unreported = self.state == TaskState::TaskStaging;
        lifecycle.is_lost = is_lost;
        if let Some(container) = ContainerId::parse(progress.container_id()) {
            self.container = container;
        }
        self.address = progress.address().parse().ok();
        self.recovering &= !self.is_idle();
    }
}

impl LifecycleState {
    /// The `message` of its status, which `allot task show` and `allot why` print.
    fn summary(&self) -> Option<String> {
        let status = &self.status;
        let restarts = match status.restarts() {
            0 => None,
            1 => Some("Restarted once".to_owned()),
            n => Some(format!("Restarted {n} times")),
        };
        let phase_message = match status.phase() {
            WirePhase::Waiting => Some("Waiting for earlier tasks of its group".to_owned()),
            WirePhase::Creating => self.waiting_reason.clone(),
            WirePhase::Running => status.probe_failure.clone().filter(|_| !status.ready()),
            WirePhase::Backoff => {
                let cause = status.launch_error.clone();
                let cause = cause.or_else(|| status.run.as_ref().map(run_end_message));
                Some(format!(
                    "Backing off for {} s before the next attempt: {}",
                    status.backoff_seconds(),
                    cause.unwrap_or_default()
                ))
            }
            WirePhase::Ended => None,
        };
        let parts: Vec<String> = restarts.into_iter().chain(phase_message).collect();
        (!parts.is_empty()).then(|| parts.join(". "))
    }
}

fn run_end_message(run: &Run) -> String {
    let exit = || super::super::verdict::exit_message("Command", &run.exit.unwrap_or_default());
    run.message.clone().unwrap_or_else(exit)
}
