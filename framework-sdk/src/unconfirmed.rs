//! Tracks tasks without a status update: which ones to reconcile, and when to retry.
//!
//! A launch that was in flight when a stream broke may or may not have arrived. The master responds
//! to reconciliation, but not until the task's agent has reregistered (Mesos: `reconciliation.md`).
//! So the request is retried with backoff until every task has an update. The framework's own
//! reconciliation requests are retried too: a restarted framework asks about the launches of its
//! previous run, which no session remembers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_types::ExponentialBackoff;
use allotment_types::{AgentId, TaskId, Timestamp};

/// The maximum number of tracked launches without an update. Further ones are left to the
/// framework's own reconciliation.
const LAUNCHED_MAX: usize = 65_536;
/// The first delay before a reconciliation is retried. A connected agent responds well within it.
pub(crate) const RECONCILE_RETRY_MIN: Duration = Duration::from_secs(5);
/// The longest delay. A master gives up on agents that do not return after minutes.
pub(crate) const RECONCILE_RETRY_MAX: Duration = Duration::from_secs(300);

/// The tasks that were launched or reconciled, and have had no update since.
#[derive(Debug, Default)]
pub(crate) struct UnconfirmedTasks {
    tasks: BTreeMap<TaskId, Option<AgentId>>,
    /// The tasks among them whose reconciliation has had no response yet.
    reconciling: BTreeSet<TaskId>,
    /// The time of the next retry, and the delay before it.
    next_retry: Option<(Timestamp, Duration)>,
}

impl UnconfirmedTasks {
    /// Records that this task was sent for launch on the agent.
    pub(crate) fn add(&mut self, task: &TaskId, agent: &AgentId) {
        if self.tasks.len() < LAUNCHED_MAX {
            self.tasks.insert(task.clone(), Some(agent.clone()));
        }
    }

    /// Records that the framework reconciles these tasks, and fills in missing agents that are
    /// known here.
    ///
    /// The master reports an unknown task as gone if its agent is registered without it. Without an
    /// agent id, it cannot give a definite state.
    pub(crate) fn on_reconcile(&mut self, now: Timestamp, tasks: &mut [(TaskId, Option<AgentId>)]) {
        for (task, agent) in tasks {
            let has_room = self.tasks.len() < LAUNCHED_MAX;
            match self.tasks.get_mut(task) {
                Some(known_agent) if agent.is_none() => agent.clone_from(known_agent),
                Some(known_agent) => known_agent.clone_from(agent),
                None if has_room => {
                    self.tasks.insert(task.clone(), agent.clone());
                }
                None => continue,
            }
            self.reconciling.insert(task.clone());
        }
        if !self.reconciling.is_empty() {
            self.next_retry = Some((now + RECONCILE_RETRY_MIN, RECONCILE_RETRY_MIN));
        }
    }

    /// Records that an update with a definite state arrived for a task.
    pub(crate) fn on_update(&mut self, task: &TaskId) {
        self.tasks.remove(task);
        if self.reconciling.remove(task) && self.reconciling.is_empty() {
            self.next_retry = None;
        }
    }

    /// Marks all launches so far as possibly lost. Returns the tasks to reconcile, if any.
    pub(crate) fn reconcile_all(&mut self, now: Timestamp) -> Vec<(TaskId, Option<AgentId>)> {
        self.reconciling = self.tasks.keys().cloned().collect();
        self.next_retry = (!self.reconciling.is_empty())
            .then(|| (now + RECONCILE_RETRY_MIN, RECONCILE_RETRY_MIN));
        self.unreconciled()
    }

    /// When [`Self::retry_due`] is due.
    pub(crate) fn retry_at(&self) -> Option<Timestamp> {
        self.next_retry.map(|(at, _)| at)
    }

    /// The tasks without a response, if it is time to retry.
    pub(crate) fn retry_due(&mut self, now: Timestamp) -> Vec<(TaskId, Option<AgentId>)> {
        match self.next_retry {
            Some((at, pause)) if at <= now => {
                let pause =
                    ExponentialBackoff::new(RECONCILE_RETRY_MIN, RECONCILE_RETRY_MAX).after(pause);
                self.next_retry = Some((now + pause, pause));
                self.unreconciled()
            }
            Some(_) | None => Vec::new(),
        }
    }

    fn unreconciled(&self) -> Vec<(TaskId, Option<AgentId>)> {
        self.tasks
            .iter()
            .filter(|(task, _)| self.reconciling.contains(*task))
            .map(|(task, agent)| (task.clone(), agent.clone()))
            .collect()
    }
}
