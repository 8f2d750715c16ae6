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
pub(crate) const ASK_AGAIN_MIN: Duration = Duration::from_secs(5);
/// The longest delay. A master gives up on agents that do not return after minutes.
pub(crate) const ASK_AGAIN_MAX: Duration = Duration::from_secs(300);

/// The tasks that were launched or reconciled, and have had no update since.
#[derive(Debug, Default)]
pub(crate) struct Launched {
    tasks: BTreeMap<TaskId, Option<AgentId>>,
    /// The tasks among them whose reconciliation has had no response yet.
    in_doubt: BTreeSet<TaskId>,
    /// The time of the next retry, and the delay before it.
    again: Option<(Timestamp, Duration)>,
}

impl Launched {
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
    pub(crate) fn ask(&mut self, now: Timestamp, tasks: &mut [(TaskId, Option<AgentId>)]) {
        for (task, agent) in tasks {
            let has_room = self.tasks.len() < LAUNCHED_MAX;
            match self.tasks.get_mut(task) {
                Some(known) if agent.is_none() => agent.clone_from(known),
                Some(known) => known.clone_from(agent),
                None if has_room => {
                    self.tasks.insert(task.clone(), agent.clone());
                }
                None => continue,
            }
            self.in_doubt.insert(task.clone());
        }
        if !self.in_doubt.is_empty() {
            self.again = Some((now + ASK_AGAIN_MIN, ASK_AGAIN_MIN));
        }
    }

    /// Records that an update with a definite state arrived for a task.
    pub(crate) fn heard(&mut self, task: &TaskId) {
        self.tasks.remove(task);
        if self.in_doubt.remove(task) && self.in_doubt.is_empty() {
            self.again = None;
        }
    }

    /// Marks all launches so far as possibly lost. Returns the tasks to reconcile, if any.
    pub(crate) fn doubt_all(&mut self, now: Timestamp) -> Vec<(TaskId, Option<AgentId>)> {
        self.in_doubt = self.tasks.keys().cloned().collect();
        self.again = (!self.in_doubt.is_empty()).then(|| (now + ASK_AGAIN_MIN, ASK_AGAIN_MIN));
        self.doubted()
    }

    /// When [`Self::ask_again`] is due.
    pub(crate) fn again_at(&self) -> Option<Timestamp> {
        self.again.map(|(at, _)| at)
    }

    /// The tasks without a response, if it is time to retry.
    pub(crate) fn ask_again(&mut self, now: Timestamp) -> Vec<(TaskId, Option<AgentId>)> {
        match self.again {
            Some((at, pause)) if at <= now => {
                let pause = ExponentialBackoff::new(ASK_AGAIN_MIN, ASK_AGAIN_MAX).after(pause);
                self.again = Some((now + pause, pause));
                self.doubted()
            }
            Some(_) | None => Vec::new(),
        }
    }

    fn doubted(&self) -> Vec<(TaskId, Option<AgentId>)> {
        self.tasks
            .iter()
            .filter(|(task, _)| self.in_doubt.contains(*task))
            .map(|(task, agent)| (task.clone(), agent.clone()))
            .collect()
    }
}
