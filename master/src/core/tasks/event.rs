//! The cluster event of a task's launch or new state.
//!
//! A busy master has tens of thousands of these a second, and nobody reads most of them. So they
//! are retained as data, and their text is written when somebody does.

use std::sync::Arc;

use allotment_proto::mesos::{TaskState, TaskStatus};
use allotment_types::{AgentId, FrameworkId, Resources, TaskId};

use super::super::output::EventSubject;
use super::super::text::shortened;

/// The facts of one event, as they were at its time.
#[derive(Debug)]
pub(in super::super) struct TaskEvent {
    pub(in super::super) agent: AgentId,
    pub(in super::super) framework: FrameworkId,
    pub(in super::super) task: TaskId,
    pub(super) framework_name: String,
    /// `None` if the agent was removed.
    pub(super) hostname: Option<Arc<str>>,
    pub(super) change: TaskChange,
}

#[derive(Debug)]
pub(super) enum TaskChange {
    Launched(Resources),
    /// The new state, and the start of the status's message.
    State(TaskState, Option<String>),
}

impl TaskChange {
    pub(super) fn of(status: &TaskStatus) -> Self {
        let message = status.message.as_deref().filter(|text| !text.is_empty());
        let reason = message.map(|text| shortened(text.lines().next().unwrap_or_default(), 500));
        Self::State(status.state(), reason)
    }
}

impl TaskEvent {
    /// `task-running` for TASK_RUNNING.
    pub(in super::super) fn kind(&self) -> String {
        let state = match self.change {
            TaskChange::Launched(_) => TaskState::TaskStaging,
            TaskChange::State(state, _) => state,
        };
        state.as_str_name().to_ascii_lowercase().replace('_', "-")
    }

    pub(in super::super) fn subject(&self) -> EventSubject<'_> {
        EventSubject {
            agent: Some(&self.agent),
            framework: Some(&self.framework),
            task: Some(&self.task),
        }
    }

    pub(in super::super) fn message(&self) -> String {
        let (task, framework) = (&self.task, &self.framework_name);
        let host = self.hostname.as_deref().unwrap_or("a removed agent");
        match &self.change {
            TaskChange::Launched(resources) => {
                format!("launching task {task} of {framework} on {host} with {resources}")
            }
            TaskChange::State(state, None) => {
                format!("task {task} of {framework} {} on {host}", verb(*state))
            }
            TaskChange::State(state, Some(reason)) => {
                format!(
                    "task {task} of {framework} {} on {host}: {reason}",
                    verb(*state)
                )
            }
        }
    }
}

const fn verb(state: TaskState) -> &'static str {
    match state {
        TaskState::TaskStaging => "is staging",
        TaskState::TaskStarting => "is starting",
        TaskState::TaskRunning => "is running",
        TaskState::TaskKilling => "is being killed",
        TaskState::TaskFinished => "finished",
        TaskState::TaskFailed => "failed",
        TaskState::TaskKilled => "was killed",
        TaskState::TaskError => "was rejected",
        TaskState::TaskLost => "was lost",
        TaskState::TaskDropped => "was never started",
        TaskState::TaskUnreachable => "is unreachable",
        TaskState::TaskGone | TaskState::TaskGoneByOperator => "is gone",
        TaskState::TaskUnknown => "is unknown",
    }
}
