//! How a keyed task has ended.

use std::fmt;

use allotment_types::{AgentId, FrameworkId, TaskId};
use serde::{Deserialize, Serialize};

/// The end of a keyed task, after all its attempts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TaskOutcome {
    /// The task's key.
    pub key: String,
    /// The reason why there is no further attempt.
    pub result: TaskResult,
    /// The number of launches.
    pub attempts: u32,
    /// The last attempt. It is absent if the task was cancelled before its first.
    pub last_attempt: Option<AttemptReport>,
    /// Identifies the definition that ran.
    pub(super) fingerprint: String,
}

/// The reason why a keyed task no longer runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TaskResult {
    /// It exited with code 0.
    Succeeded,
    /// It failed too often, exited with a fatal code, or is invalid.
    Failed,
    /// The cluster ended it too often.
    Lost,
    /// It was cancelled.
    Cancelled,
}

/// One attempt that has ended. Its ids locate its [sandbox](crate::Sandboxes).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AttemptReport {
    /// The framework's id at the time.
    pub framework: FrameworkId,
    /// The attempt's task.
    pub task: TaskId,
    /// Its agent.
    pub agent: AgentId,
    /// The agent's host name.
    pub hostname: String,
    /// The exit code, if it exited by itself.
    pub exit_code: Option<i32>,
    /// The signal that ended it.
    pub signal: Option<i32>,
    /// The cluster's message about its end.
    pub message: String,
}

impl TaskOutcome {
    /// Whether the task exited with code 0.
    pub fn is_success(&self) -> bool {
        self.result == TaskResult::Succeeded
    }
}

impl fmt::Display for TaskResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Lost => "was lost",
            Self::Cancelled => "was cancelled",
        })
    }
}

impl fmt::Display for TaskOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = if self.attempts == 1 { "" } else { "s" };
        let (key, result, attempts) = (&self.key, self.result, self.attempts);
        write!(f, "task {key} {result} after {attempts} attempt{plural}")?;
        match &self.last_attempt {
            Some(last) => write!(f, ", the last on {}: {}", last.hostname, last.message),
            None => Ok(()),
        }
    }
}
