//! The changes that come through the agent's own port, and not from the master.

use std::time::Duration;

use allotment_types::{FrameworkId, TaskId, Timestamp};

use super::gpu_health::WithdrawnBy;
use super::{AgentCore, AgentStep};

#[derive(Debug)]
pub(crate) enum AgentChange {
    /// Withdraws a GPU that has a `problem`, or returns it to service.
    Gpu {
        number: usize,
        by: WithdrawnBy,
        problem: Option<String>,
    },
    /// Lets a task run for this much longer, or without a limit.
    TimeLimit {
        framework: FrameworkId,
        task: TaskId,
        remaining: Option<Duration>,
    },
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AgentChangeError {
    #[error("the agent has no GPU {number}: it has {count}, numbered from 0")]
    NoSuchGpu { number: usize, count: usize },
    #[error("task {task} is not running on this agent, or is already being stopped")]
    NotRunning { task: TaskId },
}

impl AgentCore {
    /// As [`Self::step`].
    pub(crate) fn change(
        &mut self,
        now: Timestamp,
        change: AgentChange,
    ) -> (Result<(), AgentChangeError>, AgentStep) {
        let mut step = AgentStep::none();
        let result = match change {
            AgentChange::Gpu {
                number,
                by,
                problem,
            } => self.set_gpu(number, by, problem, &mut step),
            AgentChange::TimeLimit {
                framework,
                task,
                remaining,
            } => {
                let key = (framework, task);
                let task = self.tasks.get_mut(&key);
                let is_set = task.is_some_and(|task| task.set_time_limit(now, remaining));
                self.advance_task(now, &key, &mut step);
                (is_set.then_some(())).ok_or(AgentChangeError::NotRunning { task: key.1 })
            }
        };
        self.run_due_work(now, &mut step);
        (result, step)
    }
}
