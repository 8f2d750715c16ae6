//! Keyed tasks for the pure core of a framework.

use allotment_types::{Effects, FrameworkId, Timestamp};

use super::outcome::TaskOutcome;
use super::spec::{KeyedTask, SubmitError};
use super::table::{FRAMEWORK, StopReason, TaskTable};
use crate::runtime::{Entries, Explanation, Input, KeyValue, Metric, Query, Start};
use crate::scheduling::{SchedulingCall, Workload as _};
use crate::store::TableError;

/// Runs tasks by key inside a [`Framework`](crate::runtime::Framework), and keeps them and the
/// framework's id in its records, under the prefix `tasks/`.
///
/// In each step, call [`Self::receive`], then submit and cancel tasks and take their
/// [outcomes](Self::next_outcome), and return [`Self::finish_turn`] with your own records and
/// effects added. An outcome then counts exactly once: it is removed in the same commit that
/// stores what you made of it.
#[derive(Debug)]
pub struct KeyedTasks {
    pub(super) table: TaskTable,
    kind: &'static str,
}

/// The numbers of tasks now, and of attempts since this process became the leader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TaskCounts {
    /// The tasks without a current attempt.
    pub waiting: usize,
    /// The tasks with one.
    pub running: usize,
    /// The attempts that were launched.
    pub launches: u64,
    /// The attempts that failed.
    pub failures: u64,
    /// The attempts that the cluster ended.
    pub losses: u64,
}

impl KeyedTasks {
    /// Takes its records out of `stored`, and resumes their tasks.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn load(start: &Start, stored: &mut Entries) -> Result<Self, TableError> {
        let table = TaskTable::load(start, stored)?;
        let kind = "task";
        Ok(Self { table, kind })
    }

    /// Sets the name that `allot why` uses for the tasks, such as `daemon`.
    #[must_use]
    pub const fn with_kind(mut self, kind: &'static str) -> Self {
        self.kind = kind;
        self
    }

    /// The result for [`Framework::id`](crate::runtime::Framework::id).
    pub const fn framework_id(&self) -> Option<&FrameworkId> {
        self.table.framework.as_ref()
    }

    /// Handles the master's input and the passing of time. Returns any other input.
    pub fn receive<Request, Notice>(
        &mut self,
        now: Timestamp,
        input: Input<Request, Notice>,
    ) -> Option<Input<Request, Notice>> {
        let table = &mut self.table;
        table.now = now;
        let mut other = None;
        match input {
            Input::Event(event) => table.receive(now, event),
            Input::Plan(plan) => table.receive_plan(plan),
            Input::Removed(reason) => {
                table.framework = None;
                table.records.extend([FRAMEWORK.delete()]);
                for key in table.by_task.values().cloned().collect::<Vec<_>>() {
                    table.mark_lost(&key, &reason);
                }
            }
            input => other = Some(input),
        }
        table.run_timers();
        other
    }

    /// Adds a task. Submitting the same definition again has no effect until its outcome is taken.
    ///
    /// # Errors
    /// The task is invalid, its key has another definition, or the store is full.
    pub fn submit(&mut self, task: KeyedTask) -> Result<(), SubmitError> {
        match self.get(&task.key) {
            Some(known) if *known != task => Err(SubmitError::KeyInUse(task.key)),
            Some(_) => Ok(()),
            None => self.table.put(task),
        }
    }

    /// Adds a task, or replaces another definition of its key. The old attempt is killed first, and
    /// only the new definition gets an outcome. It also undoes a cancellation that is under way.
    ///
    /// # Errors
    /// The task is invalid, or the store is full.
    pub fn replace(&mut self, task: KeyedTask) -> Result<(), SubmitError> {
        let row = self.table.rows.get(&task.key);
        if row.is_some_and(|row| row.definition == task && !row.is_cancelled()) {
            return Ok(());
        }
        self.table.put(task)
    }

    /// Stops a task. Its outcome follows when its attempt has ended. Returns whether it exists.
    pub fn cancel(&mut self, key: &str) -> bool {
        self.table.stop(&key.to_owned(), StopReason::Cancelled);
        self.get(key).is_some()
    }

    /// The definition of a task whose outcome has not been taken.
    pub fn get(&self, key: &str) -> Option<&KeyedTask> {
        self.table.rows.get(key).map(|row| &row.definition)
    }

    /// Takes the outcome of the next task that has ended, which frees its key.
    pub fn next_outcome(&mut self) -> Option<TaskOutcome> {
        self.table.take_outcome()
    }

    /// Places tasks, and returns the records and calls of this step.
    pub fn finish_turn<Effect: From<SchedulingCall>>(&mut self) -> Effects<KeyValue, Effect> {
        let calls = self.table.finish_turn(self.table.now);
        Effects {
            persist: self.take_records(),
            then: calls.into_iter().map(Effect::from).collect(),
        }
    }

    /// The records so far, for a core that finishes one turn after several steps.
    pub fn take_records(&mut self) -> Vec<KeyValue> {
        Vec::from_iter(std::mem::take(&mut self.table.records))
    }

    /// The result for [`Framework::next_deadline`](crate::runtime::Framework::next_deadline).
    pub fn next_deadline(&self) -> Option<Timestamp> {
        let timer = self.table.timers.first().map(|(at, _)| *at);
        let scheduler = self.table.scheduler.next_deadline();
        timer.into_iter().chain(scheduler).min()
    }

    /// The result for [`Framework::explain`](crate::runtime::Framework::explain). A subject is a key.
    pub fn explain(&self, now: Timestamp, query: &Query) -> Vec<Explanation> {
        (self.table).explain(now, self.kind, query.subject.as_deref())
    }

    /// The numbers of tasks and attempts.
    pub fn counts(&self) -> TaskCounts {
        let running = self.table.by_task.len();
        TaskCounts {
            waiting: self.table.rows.len() - running,
            running,
            ..self.table.counts
        }
    }
}

impl TaskCounts {
    /// The result for [`Service::metrics`](crate::runtime::Service::metrics).
    pub fn metrics(self) -> Vec<Metric> {
        vec![
            Metric::gauge("waiting", "Tasks without an attempt", self.waiting),
            Metric::gauge("running", "Tasks with an attempt", self.running),
            Metric::counter("launches", "Attempts launched", self.launches),
            Metric::counter("failures", "Attempts that failed", self.failures),
            Metric::counter("losses", "Attempts that the cluster ended", self.losses),
        ]
    }
}
