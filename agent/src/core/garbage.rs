//! How long the sandboxes of terminated tasks are kept: for `gc_delay`, and less the fuller the
//! disk is, as in Mesos. Results that nobody has taken are not deleted early.

use std::time::Duration;

use allotment_types::{AgentId, Timestamp};

use super::{AgentCore, AgentCoreSettings, AgentEffect, AgentStep, SandboxId, SandboxOwner};

/// The minimum time that a sandbox is kept after its task, however full the disk is.
///
/// Clients fetch the output right after the terminal update, and Mesos' rule alone would delete it
/// immediately on a nearly full disk. Deleting the last ten minutes' sandboxes would not save a
/// disk that fills that fast.
const RETENTION_MIN: Duration = Duration::from_secs(10 * 60);

/// How much earlier than `gc_delay` sandboxes are deleted at this disk usage, given in thousandths.
///
/// In Mesos a sandbox is kept for `gc_delay * max(0, 1 - gc_disk_headroom - usage)`. Here it is
/// kept for at least [`RETENTION_MIN`], if `gc_delay` is that long.
fn retention_cut(settings: &AgentCoreSettings, used_permille: u32) -> Duration {
    let unavailable_permille = settings
        .gc_headroom_permille
        .saturating_add(used_permille)
        .min(1000);
    let early = settings.gc_delay / 1000 * unavailable_permille;
    early.min(settings.gc_delay.saturating_sub(RETENTION_MIN))
}

impl AgentCore {
    /// Schedules the deletion of an earlier run's sandbox that was found in the work directory.
    pub(super) fn on_sandbox_found(
        &mut self,
        sandbox: SandboxId,
        agent: AgentId,
        modified: Timestamp,
    ) {
        if !self.is_in_use(&sandbox) {
            let at = modified + self.settings.gc_delay;
            self.sandbox_deletions.insert((at, sandbox), agent);
        }
    }

    /// Adjusts sandbox retention to the current disk usage.
    pub(super) fn on_disk_usage(&mut self, used_permille: u32) {
        self.retention_reduction = retention_cut(&self.settings, used_permille);
    }

    /// When the next sandbox is deleted.
    pub(super) fn next_collection(&self) -> Option<Timestamp> {
        let ((at, _), _) = self.sandbox_deletions.first_key_value()?;
        Some(*at - self.retention_reduction)
    }

    /// Whether a framework may still fetch the output of a task that has ended. It acknowledges the
    /// end only after that.
    fn is_awaited(&self, now: Timestamp, sandbox: &SandboxId) -> bool {
        let SandboxOwner::Task(task) = &sandbox.owner else {
            return false;
        };
        let task = self.tasks.get(&(sandbox.framework.clone(), task.clone()));
        let kept_until = self.unclaimed_results.get(&sandbox.container);
        task.is_some_and(|it| it.is_ended() && *it.container() == sandbox.container)
            || kept_until.is_some_and(|until| now < *until)
    }

    pub(super) fn collect_garbage(&mut self, now: Timestamp, step: &mut AgentStep) {
        while let Some(entry) = self.sandbox_deletions.first_entry() {
            if entry.key().0 - self.retention_reduction > now {
                break;
            }
            let ((_, sandbox), agent) = entry.remove_entry();
            if self.is_awaited(now, &sandbox) {
                let pause = (self.settings.gc_delay).clamp(Duration::from_secs(1), RETENTION_MIN);
                let at = now + self.retention_reduction + pause;
                self.sandbox_deletions.insert((at, sandbox), agent);
                continue;
            }
            self.unclaimed_results.remove(&sandbox.container);
            step.then
                .push(AgentEffect::DeleteSandbox { agent, sandbox });
        }
    }
}
