//! The grace period of runs on unreachable agents.
//!
//! The master reports a silent agent within seconds, which suits services. A job that runs again
//! loses its progress, so the queue gives the agent longer to return.

use allotment_framework_sdk::Update;
use allotment_framework_sdk::api::TaskState;
use allotment_types::Timestamp;

use super::QueueCore;

impl QueueCore {
    /// Handles an update, unless it reports a live run as unreachable: that one waits for the grace
    /// period. Any other update of the task cancels the wait.
    pub(super) fn receive_update(&mut self, now: Timestamp, update: Update) {
        let failed = self.failed_step.take();
        let failed_step = failed.and_then(|(task, step)| (task == update.task).then_some(step));
        let job = self
            .tasks
            .get(&update.task)
            .and_then(|key| self.jobs.get(key));
        let is_live = job
            .and_then(|job| job.running())
            .is_some_and(|running| running.ending.is_none());
        let grace = self.settings.unreachable_grace;
        if update.state == TaskState::TaskUnreachable && is_live && !grace.is_zero() {
            let waiting = self.unreachable.entry(update.task.clone());
            waiting.or_insert((now + grace, update));
        } else {
            self.unreachable.remove(&update.task);
            self.on_update(now, update, failed_step);
        }
    }

    /// Treats the runs whose grace period has ended as lost.
    pub(super) fn expire_unreachable(&mut self, now: Timestamp) {
        let (expired, waiting) = std::mem::take(&mut self.unreachable)
            .into_iter()
            .partition(|(_, (deadline, _))| *deadline <= now);
        self.unreachable = waiting;
        for (_, update) in expired.into_values() {
            self.on_update(now, update, None);
        }
    }
}
