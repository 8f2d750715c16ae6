//! OpenTelemetry traces from the submission of an app or of jobs to the first task.
//!
//! A framework's loop passes its submissions, calls and updates to [`Traces`]. Without an endpoint
//! in the environment, nothing is recorded. `spans` has a trace in OTLP form, and `export` sends it
//! to a collector.

mod export;
mod spans;

use std::collections::BTreeMap;

use crate::api::TaskState;
use crate::{Call, Operation, Task, Update};
use allotment_types::{TaskId, Timestamp};
use tokio::sync::mpsc;

use spans::SubmissionTrace;

/// The maximum number of submissions tracked at a time. Beyond it the older half is dropped.
const OPEN_MAX: usize = 10_000;

/// The submissions of one framework that have no running task yet.
#[derive(Debug)]
pub struct Traces {
    /// The export queue. When it is full, traces are dropped, so no loop waits for a collector.
    finished: Option<mpsc::Sender<SubmissionTrace>>,
    /// Keyed by the submission's subject.
    waiting: BTreeMap<String, SubmissionTrace>,
    starting: BTreeMap<TaskId, SubmissionTrace>,
}

fn insert_bounded<K: Ord>(open: &mut BTreeMap<K, SubmissionTrace>, key: K, trace: SubmissionTrace) {
    if open.len() >= OPEN_MAX {
        let mut times: Vec<Timestamp> = open.values().map(|trace| trace.received).collect();
        let middle = *times.select_nth_unstable(OPEN_MAX / 2).1;
        open.retain(|_, trace| trace.received > middle);
    }
    open.insert(key, trace);
}

fn launched(operation: &Operation) -> &[Task] {
    match operation {
        Operation::Launch(tasks) | Operation::LaunchGroup { tasks, .. } => tasks,
        _ => &[],
    }
}

impl Traces {
    /// Creates a recorder from OpenTelemetry's environment variables. Call it within a tokio
    /// runtime. `kind` names the unit that is submitted, such as "app".
    pub fn of_environment(service: &str, kind: &'static str) -> Self {
        let finished = export::start(service, kind).unwrap_or_else(|reason| {
            tracing::warn!(reason = reason.to_string(), "trace export is disabled");
            None
        });
        Self {
            finished,
            waiting: BTreeMap::new(),
            starting: BTreeMap::new(),
        }
    }

    /// Whether traces are exported.
    pub const fn are_wanted(&self) -> bool {
        self.finished.is_some()
    }

    /// Records that `subject` arrived at `received`, and became durable at `stored`.
    pub fn on_submitted(&mut self, subject: String, received: Timestamp, stored: Timestamp) {
        if self.are_wanted() {
            let trace = SubmissionTrace {
                subject: subject.clone(),
                received,
                stored,
                ..SubmissionTrace::default()
            };
            insert_bounded(&mut self.waiting, subject, trace);
        }
    }

    /// Drops a submission that finished without a task, so that a later task does not count as its
    /// first.
    pub fn forget(&mut self, subject: &str) {
        self.waiting.remove(subject);
    }

    /// Records a call from the framework to the master. `subject` maps a task to its submission.
    pub fn on_call(
        &mut self,
        now: Timestamp,
        call: &Call,
        subject: impl Fn(&Task) -> Option<String>,
    ) {
        let (agent, tasks): (_, Vec<&Task>) = match call {
            _ if self.waiting.is_empty() => return,
            Call::Accept { agent, tasks, .. } => (agent, tasks.iter().collect()),
            Call::Operate {
                agent, operations, ..
            } => (agent, operations.iter().flat_map(launched).collect()),
            _ => return,
        };
        for task in tasks {
            if let Some(mut trace) = subject(task).and_then(|of| self.waiting.remove(&of)) {
                (trace.launched, trace.agent, trace.task) =
                    (now, agent.to_string(), task.id.to_string());
                insert_bounded(&mut self.starting, task.id.clone(), trace);
            }
        }
    }

    /// Records a status update that the framework received.
    pub fn on_update(&mut self, now: Timestamp, update: &Update) {
        let has_run = matches!(
            update.state,
            TaskState::TaskRunning | TaskState::TaskFinished
        );
        if (has_run || update.is_terminal())
            && let Some(finished) = &self.finished
            && let Some(mut trace) = self.starting.remove(&update.task)
        {
            trace.ended = now;
            trace.failure = (!has_run).then(|| {
                format!(
                    "{}: {}",
                    update.state.as_str_name(),
                    update.message.as_deref().unwrap_or_default()
                )
            });
            let _dropped = finished.try_send(trace);
        }
    }
}
