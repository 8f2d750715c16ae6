//! The executors of the framework under test, which hold their own resources.

use std::collections::{BTreeMap, BTreeSet};

use allotment_types::{AgentId, ExecutorId, Resources, TaskId};

use crate::api::Executor;

#[derive(Debug)]
struct HarnessExecutor {
    executor: Executor,
    tasks: BTreeSet<TaskId>,
    /// It exits when its last task has ended.
    exits_when_idle: bool,
}

/// The running executors, by agent.
#[derive(Debug, Default)]
pub(super) struct HarnessExecutors(BTreeMap<(AgentId, ExecutorId), HarnessExecutor>);

impl HarnessExecutors {
    /// Adds a task to `executor`. A new executor takes its resources from `pool`.
    pub(super) fn add_task(
        &mut self,
        agent: &AgentId,
        executor: &Executor,
        task: &TaskId,
        pool: &mut Resources,
    ) {
        let id = &executor.id;
        let running = self
            .0
            .entry((agent.clone(), id.clone()))
            .or_insert_with(|| {
                let needs = &executor.resources;
                assert!(
                    pool.contains(needs),
                    "executor {id} requests {needs} but the offers contain only {pool}"
                );
                pool.subtract(needs);
                HarnessExecutor {
                    executor: executor.clone(),
                    tasks: BTreeSet::new(),
                    exits_when_idle: executor.command.is_none(),
                }
            });
        assert!(
            running.executor == *executor,
            "executor {id} is already running with a different definition; use the same \
             definition, or choose another ID"
        );
        running.tasks.insert(task.clone());
    }

    /// Removes a task that has ended. Returns its executor's resources if the executor exited with
    /// it.
    pub(super) fn remove_task(&mut self, agent: &AgentId, task: &TaskId) -> Option<Resources> {
        let (key, running) = self.0.iter_mut().find(|((executor_agent, _), running)| {
            executor_agent == agent && running.tasks.contains(task)
        })?;
        running.tasks.remove(task);
        let key = key.clone();
        self.exit_if_idle(&key)
    }

    /// Shuts down an executor. Returns its resources if it exits immediately.
    pub(super) fn shut_down(
        &mut self,
        agent: &AgentId,
        executor: &ExecutorId,
    ) -> Option<Resources> {
        let key = (agent.clone(), executor.clone());
        self.0.get_mut(&key)?.exits_when_idle = true;
        self.exit_if_idle(&key)
    }

    pub(super) fn forget_agent(&mut self, agent: &AgentId) {
        self.0
            .retain(|(executor_agent, _), _| executor_agent != agent);
    }

    fn exit_if_idle(&mut self, key: &(AgentId, ExecutorId)) -> Option<Resources> {
        let running = self.0.get(key)?;
        if !running.exits_when_idle || !running.tasks.is_empty() {
            return None;
        }
        Some(self.0.remove(key)?.executor.resources)
    }
}
