//! Launches tasks on the offers that the framework under test accepted.

use allotment_types::{AgentId, Resources, Timestamp};

use super::{Harness, HarnessTask, rules};
use crate::api::{Call, Command, Event, Executor, Task, TaskState};
use crate::carve;

/// How tasks are launched.
#[derive(Debug, Clone, Copy)]
pub(super) enum HarnessLaunchMode<'a> {
    /// Unreserved amounts that a task requests may be taken from reserved resources.
    Carved,
    /// The offers must contain the resources exactly as the task requests them.
    Exact,
    /// As a group, in this executor.
    Group(&'a Executor),
}

impl<F: FnMut(Timestamp, Event) -> Vec<Call>> Harness<F> {
    /// Validates and starts `tasks`, and subtracts their resources from `pool`. Panics if a master
    /// would reject one.
    pub(super) fn launch(
        &mut self,
        agent: &AgentId,
        pool: &mut Resources,
        tasks: Vec<Task>,
        launch: HarnessLaunchMode<'_>,
    ) {
        for mut task in tasks {
            let id = task.id.clone();
            let group = match launch {
                HarnessLaunchMode::Group(executor) => Some(executor),
                HarnessLaunchMode::Carved | HarnessLaunchMode::Exact => None,
            };
            if let Some(reason) = rules::rejection_reason(&task, group) {
                panic!("task {id} cannot be launched: {reason}");
            }
            assert!(
                self.updates.tasks().all(|other| *other != id),
                "task id {id} belongs to a task whose last update is not acknowledged yet; \
                 acknowledge it first or choose another id"
            );
            let task_executor = match &task.command {
                Command::InExecutor { executor, .. } => Some(&**executor),
                _ => group,
            };
            if let Some(executor) = task_executor {
                self.executors.add_task(agent, executor, &id, pool);
            }
            if matches!(launch, HarnessLaunchMode::Carved)
                && let Some(carved) = carve(&mut pool.clone(), &task.resources)
            {
                task.resources = carved;
            }
            assert!(
                pool.contains(&task.resources),
                "task {id} requests {} but its offers contain only {pool}",
                task.resources
            );
            pool.subtract(&task.resources);
            let launched = HarnessTask {
                agent: agent.clone(),
                task,
                state: TaskState::TaskStaging,
            };
            assert!(
                self.tasks.insert(id.clone(), launched).is_none(),
                "task id {id} is in use by a live task"
            );
        }
    }
}
