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
const TRACKED_MAX: usize = 10_000;

/// The submissions of one framework that have no running task yet.
#[derive(Debug)]
pub struct Traces {
    /// The export queue. When it is full, traces are dropped, so no loop waits for a collector.
    export_queue: Option<mpsc::Sender<SubmissionTrace>>,
    /// Keyed by the submission's subject.
    waiting: BTreeMap<String, SubmissionTrace>,
    starting: BTreeMap<TaskId, SubmissionTrace>,
}

fn insert_bounded<K: Ord>(
    traces: &mut BTreeMap<K, SubmissionTrace>,
    key: K,
    trace: SubmissionTrace,
) {
    if traces.len() >= TRACKED_MAX {
        let mut times: Vec<Timestamp> = traces.values().map(|trace| trace.received).collect();
        let middle = *times.select_nth_unstable(TRACKED_MAX / 2).1;
        traces.retain(|_, trace| trace.received > middle);
    }
    traces.insert(key, trace);
}

fn launched_tasks(operation: &Operation) -> &[Task] {
    match operation {
        Operation::Launch(tasks) | Operation::LaunchGroup { tasks, .. } => tasks,
        _ => &[],
    }
}

impl Traces {
    /// Creates a recorder from OpenTelemetry's environment variables. Call it within a tokio
    /// runtime. `kind` names the unit that is submitted, such as "app".
    pub fn of_environment(service: &str, kind: &'static str) -> Self {
        let export_queue = export::start(service, kind).unwrap_or_else(|reason| {
            tracing::warn!(reason = reason.to_string(), "trace export is disabled");
            None
        });
        Self {
            export_queue,
            waiting: BTreeMap::new(),
            starting: BTreeMap::new(),
        }
    }

    /// Whether traces are exported.
    pub const fn are_wanted(&self) -> bool {
        self.export_queue.is_some()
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

    /// Records a call from the framework to the master. `submission_of` maps a task to its
    /// submission.
    pub fn on_call(
        &mut self,
        now: Timestamp,
        call: &Call,
        submission_of: impl Fn(&Task) -> Option<String>,
    ) {
        let (agent, tasks): (_, Vec<&Task>) = match call {
            _ if self.waiting.is_empty() => return,
            Call::Accept { agent, tasks, .. } => (agent, tasks.iter().collect()),
            Call::Operate {
                agent, operations, ..
            } => (agent, operations.iter().flat_map(launched_tasks).collect()),
            _ => return,
        };
        for task in tasks {
            if let Some(mut trace) =
                submission_of(task).and_then(|submission| self.waiting.remove(&submission))
            {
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
            && let Some(export_queue) = &self.export_queue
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
            let _dropped = export_queue.try_send(trace);
        }
    }
}
