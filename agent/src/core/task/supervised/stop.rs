//! Stopping a task with a lifecycle: `pre_stop`, then its turn among the sidecars, then the signal.

use std::time::Duration;

use allotment_proto::allot::lifecycle::Stage;
use allotment_proto::allot::task_progress::Hook as WireHook;
use allotment_types::Timestamp;

use super::super::super::AgentEffect;
use super::super::{AgentTask, AgentTaskPhase, TaskKillReason, TaskKillRequest};
use super::probing::PendingHook;

/// A program whose signal was delayed has at least this long to exit, as in Kubernetes.
const GRACE_MIN: Duration = Duration::from_secs(2);

impl AgentTask {
    pub(in super::super) fn kill_supervised(
        &mut self,
        now: Timestamp,
        request: &TaskKillRequest,
        effects: &mut Vec<AgentEffect>,
    ) {
        let is_idle = self.is_idle();
        let Some(lifecycle) = self.lifecycle.as_deref_mut() else {
            return;
        };
        let deadline = now + request.grace;
        match &mut self.phase {
            AgentTaskPhase::Starting { killed: Some(_) }
            | AgentTaskPhase::Hosted
            | AgentTaskPhase::Ended => return,
            AgentTaskPhase::Starting { killed } => {
                *killed = Some(request.reason);
                effects.extend((!is_idle).then(|| AgentEffect::Destroy(self.container.clone())));
            }
            AgentTaskPhase::Running { pid, .. } => {
                self.phase = AgentTaskPhase::Killing {
                    pid: *pid,
                    destroy_at: Some(deadline),
                    kill_reason: request.reason,
                };
                let has_hook = lifecycle.spec.pre_stop.is_some();
                lifecycle.hook = has_hook.then(|| PendingHook::due(WireHook::PreStop, now));
                lifecycle.is_signal_pending = true;
                lifecycle.set_ready(false);
                lifecycle.is_unreported |= request.reports_killing;
            }
            AgentTaskPhase::Killing {
                destroy_at,
                kill_reason,
                ..
            } => {
                // A framework kills a group task by task. The first kill may end the group before
                // the others arrive with their own grace periods.
                let overrules = request.reason == TaskKillReason::Requested
                    && matches!(
                        kill_reason,
                        TaskKillReason::Group | TaskKillReason::MainTasksEnded
                    );
                if let Some(at) = destroy_at {
                    *at = if overrules {
                        deadline
                    } else {
                        deadline.min(*at)
                    };
                }
                if overrules || *kill_reason == TaskKillReason::ProbeFailed {
                    lifecycle.is_unreported |=
                        request.reports_killing && *kill_reason == TaskKillReason::ProbeFailed;
                    *kill_reason = request.reason;
                }
            }
        }
        self.changed = true;
        if request.grace.is_zero() || lifecycle.hook.is_none() && !self.waits_for_turn() {
            self.signal(now, effects);
        }
    }

    /// A sidecar keeps serving until the tasks that started after it have ended.
    fn waits_for_turn(&self) -> bool {
        let AgentTaskPhase::Killing { kill_reason, .. } = self.phase else {
            return false;
        };
        let is_with_group = matches!(
            kill_reason,
            TaskKillReason::Requested
                | TaskKillReason::Group
                | TaskKillReason::ExecutorShutdown
                | TaskKillReason::MainTasksEnded
        );
        is_with_group && self.stage() == Stage::Sidecar
    }

    /// Sends the stop signal if nothing delays it any more. Returns whether it did.
    pub(in super::super::super) fn signal_if_due(
        &mut self,
        now: Timestamp,
        is_next_sidecar: bool,
        effects: &mut Vec<AgentEffect>,
    ) -> bool {
        let lifecycle = self.lifecycle.as_ref();
        let is_due = lifecycle
            .is_some_and(|lifecycle| lifecycle.is_signal_pending && lifecycle.hook.is_none())
            && (is_next_sidecar || !self.waits_for_turn());
        if is_due {
            self.signal(now + GRACE_MIN, effects);
        }
        is_due
    }

    /// Stops waiting for the hook and for other tasks when the grace period has expired.
    pub(super) fn signal_if_overdue(&mut self, now: Timestamp, effects: &mut Vec<AgentEffect>) {
        if matches!(self.phase, AgentTaskPhase::Killing { destroy_at: Some(at), .. } if at <= now) {
            self.signal(now + GRACE_MIN, effects);
        }
    }

    /// Sends the stop signal if it is pending. SIGKILL follows no sooner than `not_before`.
    fn signal(&mut self, not_before: Timestamp, effects: &mut Vec<AgentEffect>) {
        let Some(lifecycle) = self
            .lifecycle
            .as_mut()
            .filter(|lifecycle| lifecycle.is_signal_pending)
        else {
            return;
        };
        (lifecycle.hook, lifecycle.is_signal_pending) = (None, false);
        if let AgentTaskPhase::Killing {
            destroy_at: Some(at),
            ..
        } = &mut self.phase
        {
            *at = not_before.max(*at);
        }
        self.changed = true;
        effects.push(AgentEffect::Terminate(self.container.clone()));
    }

    pub(in super::super) fn is_signal_pending(&self) -> bool {
        self.lifecycle
            .as_ref()
            .is_some_and(|lifecycle| lifecycle.is_signal_pending)
    }
}
