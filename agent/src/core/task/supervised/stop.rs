//! Stopping a task with a lifecycle: `pre_stop`, then its turn among the sidecars, then the signal.

use std::time::Duration;

use allotment_proto::allot::lifecycle::Stage;
use allotment_proto::allot::task_progress::Hook as Kind;
use allotment_types::Timestamp;

use super::super::super::Effect;
use super::super::{Kill, Phase, Task, Why};
use super::probing::Hook;

/// A program whose signal was delayed has at least this long to exit, as in Kubernetes.
const GRACE_MIN: Duration = Duration::from_secs(2);

impl Task {
    pub(in super::super) fn kill_supervised(
        &mut self,
        now: Timestamp,
        order: &Kill,
        effects: &mut Vec<Effect>,
    ) {
        let is_idle = self.is_idle();
        let Some(own) = self.lifecycle.as_deref_mut() else {
            return;
        };
        let deadline = now + order.grace;
        match &mut self.phase {
            Phase::Starting { killed: Some(_) } | Phase::Hosted | Phase::Ended => return,
            Phase::Starting { killed } => {
                *killed = Some(order.why);
                effects.extend((!is_idle).then(|| Effect::Destroy(self.container.clone())));
            }
            Phase::Running { pid, .. } => {
                self.phase = Phase::Killing {
                    pid: *pid,
                    destroy_at: Some(deadline),
                    why: order.why,
                };
                let has_hook = own.spec.pre_stop.is_some();
                own.hook = has_hook.then(|| Hook::due(Kind::PreStop, now));
                own.owes_signal = true;
                own.set_ready(false);
                own.is_unreported |= order.tells_killing;
            }
            Phase::Killing {
                destroy_at, why, ..
            } => {
                // A framework kills a group task by task. The first kill may end the group before
                // the others arrive with their own grace periods.
                let overrules =
                    order.why == Why::Asked && matches!(why, Why::Group | Why::MainTasksEnded);
                if let Some(at) = destroy_at {
                    *at = if overrules {
                        deadline
                    } else {
                        deadline.min(*at)
                    };
                }
                if overrules || *why == Why::ProbeFailed {
                    own.is_unreported |= order.tells_killing && *why == Why::ProbeFailed;
                    *why = order.why;
                }
            }
        }
        self.changed = true;
        if order.grace.is_zero() || own.hook.is_none() && !self.waits_for_turn() {
            self.signal(now, effects);
        }
    }

    /// A sidecar keeps serving until the tasks that started after it have ended.
    fn waits_for_turn(&self) -> bool {
        let Phase::Killing { why, .. } = self.phase else {
            return false;
        };
        let is_with_group = matches!(
            why,
            Why::Asked | Why::Group | Why::ExecutorShutdown | Why::MainTasksEnded
        );
        is_with_group && self.stage() == Stage::Sidecar
    }

    /// Sends the stop signal if nothing delays it any more. Returns whether it did.
    pub(in super::super::super) fn signal_if_due(
        &mut self,
        now: Timestamp,
        is_next_sidecar: bool,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let own = self.lifecycle.as_ref();
        let is_due = own.is_some_and(|own| own.owes_signal && own.hook.is_none())
            && (is_next_sidecar || !self.waits_for_turn());
        if is_due {
            self.signal(now + GRACE_MIN, effects);
        }
        is_due
    }

    /// Stops waiting for the hook and for other tasks when the grace period has expired.
    pub(super) fn signal_if_overdue(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        if matches!(self.phase, Phase::Killing { destroy_at: Some(at), .. } if at <= now) {
            self.signal(now + GRACE_MIN, effects);
        }
    }

    /// Sends the stop signal if it is pending. SIGKILL follows no sooner than `not_before`.
    fn signal(&mut self, not_before: Timestamp, effects: &mut Vec<Effect>) {
        let Some(own) = self.lifecycle.as_mut().filter(|own| own.owes_signal) else {
            return;
        };
        (own.hook, own.owes_signal) = (None, false);
        if let Phase::Killing {
            destroy_at: Some(at),
            ..
        } = &mut self.phase
        {
            *at = not_before.max(*at);
        }
        self.changed = true;
        effects.push(Effect::Terminate(self.container.clone()));
    }

    pub(in super::super) fn owes_signal(&self) -> bool {
        self.lifecycle.as_ref().is_some_and(|own| own.owes_signal)
    }
}
