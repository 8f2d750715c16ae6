//! Custom executors: starting them with their first task, sending them tasks, handling their calls,
//! and shutting them down.
//!
//! The rules are Mesos' (`slave.cpp`):
//!
//! - An executor that does not subscribe in time is killed.
//! - When an executor exits, its tasks fail (TASK_FAILED, REASON_EXECUTOR_TERMINATED).
//! - Updates are acknowledged to the executor once they are checkpointed.
//! - An executor that resubscribes to a restarted agent includes everything that is still
//!   unacknowledged.

pub(super) mod authentication;
mod calls;
mod termination;

pub use authentication::TokenlessExecutor;
pub(super) use termination::{status_of_exit, wait_status};

use std::collections::BTreeSet;

use allotment_proto::convert::resources_from_wire;
use allotment_proto::executor::{self, event};
use allotment_proto::mesos;
use allotment_types::{AgentId, ExecutorId, FrameworkId, Resources, TaskId, Timestamp};

use super::executor::{
    AgentExecutor, AgentExecutorKey, AgentExecutorKind, CustomExecutorPhase, CustomExecutorState,
    empty_event,
};
use super::launch;
use super::launch::LaunchRejection;
use super::oversubscription::check_same_priority;
use super::sandbox::ContainerId;
use super::task::{AgentTask, CustomExecutorTask, TaskHost};
use super::{AgentCore, AgentEffect, AgentStep, Record};

/// The largest message between an executor and its framework, in bytes.
const MESSAGE_DATA_MAX: usize = 4 << 20;

/// Why an executor's call was rejected. The call had no effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ExecutorCallError {
    /// The caller did not authenticate as that executor.
    #[error("{0}")]
    Unauthorized(String),
    /// The call is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The executor is not subscribed, or may not make this call now.
    #[error("{0}")]
    Forbidden(String),
    /// The queue is full. The executor may retry later.
    #[error("{0}")]
    TooMany(String),
}

/// The agent and framework on whose behalf tasks are launched.
#[derive(Debug)]
pub(super) struct TaskLaunchContext<'a> {
    pub(super) agent: AgentId,
    pub(super) framework: FrameworkId,
    pub(super) info: &'a mesos::FrameworkInfo,
    /// The framework expects TASK_STARTING before TASK_RUNNING.
    pub(super) has_mesos_semantics: bool,
    /// Executors that the master believes to be here.
    pub(super) expected_executors: &'a [mesos::ExecutorId],
}

/// Whether tasks for a custom executor were launched as a task group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExecutorTaskGrouping {
    Individual,
    Group,
}

impl AgentCore {
    /// Assigns tasks to a custom executor, starting it if it is not running.
    pub(super) fn launch_in_executor(
        &mut self,
        now: Timestamp,
        context: &TaskLaunchContext<'_>,
        info: &mesos::ExecutorInfo,
        tasks: Vec<(TaskId, mesos::TaskInfo)>,
        grouping: ExecutorTaskGrouping,
        step: &mut AgentStep,
    ) {
        let found = ExecutorId::try_from(&info.executor_id)
            .map_err(|error| LaunchRejection::invalid(error.to_string()))
            .and_then(|id| {
                let task_resources: Vec<_> = tasks
                    .iter()
                    .flat_map(|(_, t)| t.resources.clone())
                    .collect();
                let key = (context.framework.clone(), id);
                let is_new_executor =
                    self.find_or_start_executor(context, &key, info, &task_resources, step)?;
                Ok((key, is_new_executor))
            });
        let (key, is_new_executor) = match found {
            Ok(found) => found,
            Err(rejection) => {
                for (id, task) in tasks {
                    self.reject_task(now, context, (id, task), &rejection, step);
                }
                return;
            }
        };
        let group = if grouping == ExecutorTaskGrouping::Group {
            self.executors
                .get_mut(&key)
                .map(AgentExecutor::next_group_number)
        } else {
            None
        };
        for (id, task) in tasks {
            let fit_result = launch::check_fit(
                &self.settings,
                &context.agent,
                context.info,
                &format!("task {id}"),
                &task,
                &self.free,
            );
            let validated = fit_result.and_then(|resources| {
                check_same_priority(info, &id, &resources)?;
                if !is_new_executor && resources.volumes().next().is_some() {
                    return Err(LaunchRejection::invalid(format!(
                        "task {id} asks for a persistent volume, but its executor is already \
                         running and cannot mount new volumes; request it in the executor's \
                         first task"
                    )));
                }
                Ok(resources)
            });
            let resources = match validated {
                Ok(resources) => resources,
                Err(rejection) => {
                    self.reject_task(now, context, (id, task), &rejection, step);
                    continue;
                }
            };
            let Some(executor) = self.executors.get_mut(&key) else {
                return;
            };
            executor.tasks.insert(id.clone());
            let container = executor.container.clone();
            if let Some(custom) = executor.custom_state_mut() {
                custom.queue.push_back(id.clone());
            }
            self.free.subtract(&resources.unshared());
            let hosted = CustomExecutorTask::new(key.1.clone(), group);
            let (agent, framework) = (&context.agent, &context.framework);
            let task = AgentTask::hosted(agent, framework, task, container, resources, hosted);
            self.add_task(now, (context.framework.clone(), id), task, step);
        }
        self.resize_executor(&key, step);
        self.send_queued_tasks(now, &key, step);
    }

    /// Finds or starts an executor. Returns true if it was started now.
    fn find_or_start_executor(
        &mut self,
        context: &TaskLaunchContext<'_>,
        key: &AgentExecutorKey,
        info: &mesos::ExecutorInfo,
        task_resources: &[mesos::Resource],
        step: &mut AgentStep,
    ) -> Result<bool, LaunchRejection> {
        let gone = || LaunchRejection::executor_gone(context.info, &key.1);
        match self.executors.get(key) {
            Some(held) if held.takes_tasks() => return Ok(false),
            Some(_) => return Err(gone()),
            None if context
                .expected_executors
                .iter()
                .any(|id| id.value == key.1.as_str()) =>
            {
                return Err(gone());
            }
            None => {}
        }
        let container = self.random.container_id();
        let token = self.settings.executor_token(&container);
        let held: Vec<_> = info
            .resources
            .iter()
            .chain(task_resources)
            .cloned()
            .collect();
        let launch = launch::plan_executor(
            &self.settings,
            &context.agent,
            context.info,
            (&key.0, &key.1, &container),
            (info, &held, &token),
            &self.free,
        )?;
        let executor_resources = resources_from_wire(&info.resources)
            .map_err(|error| LaunchRejection::invalid(format!("executor {}: {error}", key.1)))?
            .naming_volumes_of(&self.settings.resources);
        let custom = CustomExecutorState {
            container_resources: launch.resources.clone(),
            ..CustomExecutorState::new(token)
        };
        self.add_executor(
            context,
            key,
            info,
            (container, executor_resources),
            AgentExecutorKind::Custom(Box::new(custom)),
            step,
        );
        if let Some(warning) = super::docker::ignored_parameters_warning(info.container.as_ref()) {
            let (framework, id) = key;
            let text = format!("executor {id} of framework {framework}: {warning}");
            step.then.push(AgentEffect::Warn(text));
        }
        step.then.push(AgentEffect::Start(Box::new(launch)));
        Ok(true)
    }

    /// Adds an executor to the agent's state and checkpoints it.
    pub(super) fn add_executor(
        &mut self,
        context: &TaskLaunchContext<'_>,
        key: &AgentExecutorKey,
        info: &mesos::ExecutorInfo,
        (container, resources): (ContainerId, Resources),
        kind: AgentExecutorKind,
        step: &mut AgentStep,
    ) {
        self.free.subtract(&resources.unshared());
        let executor = AgentExecutor {
            agent: context.agent.clone(),
            framework: key.0.clone(),
            id: key.1.clone(),
            info: info.clone(),
            container: container.clone(),
            resources,
            tasks: BTreeSet::new(),
            next_group: 0,
            kind,
        };
        step.persist.push(Record::Executor(executor.checkpoint()));
        self.executor_containers.insert(container, key.clone());
        self.executors.insert(key.clone(), executor);
        self.retain_framework(&key.0);
    }

    /// Resizes an executor's container to the resources of the executor and its tasks.
    pub(super) fn resize_executor(&mut self, key: &AgentExecutorKey, step: &mut AgentStep) {
        let Some(executor) = self.executors.get_mut(key) else {
            return;
        };
        let mut held = executor.resources.clone();
        for task in &executor.tasks {
            if let Some(task) = self.tasks.get(&(key.0.clone(), task.clone())) {
                held.add(&task.resources().unshared());
            }
        }
        let container = executor.container.clone();
        let Some(custom) = executor.custom_state_mut() else {
            return;
        };
        if custom.container_resources != held {
            custom.container_resources = held.clone();
            step.then.push(AgentEffect::Resize {
                container,
                memory_bytes: launch::memory_bytes(&held),
                disk_limit_bytes: launch::disk_bytes(&held),
                resources: held,
            });
        }
    }

    /// Sends an executor its queued tasks.
    fn send_queued_tasks(&mut self, now: Timestamp, key: &AgentExecutorKey, step: &mut AgentStep) {
        loop {
            let Some(custom) = self
                .executors
                .get_mut(key)
                .and_then(AgentExecutor::custom_state_mut)
            else {
                return;
            };
            let CustomExecutorPhase::Running { .. } = custom.phase else {
                return;
            };
            let Some(stream) = custom.stream else {
                return;
            };
            let address = custom.address.or(self.settings.ip);
            let Some(first) = custom.queue.pop_front() else {
                return;
            };
            let group = self.group_of(&key.0, &first);
            let mut ids = vec![first];
            if group.is_some() {
                let queue = custom_queue(&mut self.executors, key);
                ids.extend(
                    queue
                        .into_iter()
                        .filter(|id| self.group_of(&key.0, id) == group),
                );
                if let Some(custom) = self
                    .executors
                    .get_mut(key)
                    .and_then(AgentExecutor::custom_state_mut)
                {
                    custom.queue.retain(|id| !ids.contains(id));
                }
            }
            let mut infos = Vec::new();
            for id in ids {
                let key = (key.0.clone(), id);
                if let Some(task) = self.tasks.get_mut(&key) {
                    task.change_hosted(|hosted| hosted.sent = true);
                    task.set_address(address);
                    infos.push(task.info().clone());
                }
                self.advance_task(now, &key, step);
            }
            let mut event = empty_event(event::Type::Launch);
            if group.is_some() {
                event = empty_event(event::Type::LaunchGroup);
                let task_group = mesos::TaskGroupInfo { tasks: infos };
                event.launch_group = Some(event::LaunchGroup { task_group });
            } else {
                event.launch = infos.pop().map(|task| event::Launch { task });
            }
            send_to_executor(step, stream, event);
        }
    }

    fn group_of(&self, framework: &FrameworkId, task: &TaskId) -> Option<u64> {
        let task = self.tasks.get(&(framework.clone(), task.clone()))?;
        match task.host() {
            TaskHost::CustomExecutor(hosted) => hosted.group,
            TaskHost::Group { .. } | TaskHost::CommandExecutor => None,
        }
    }
}

impl AgentExecutor {
    pub(super) const fn next_group_number(&mut self) -> u64 {
        self.next_group += 1;
        self.next_group
    }
}

fn custom_queue(
    executors: &mut std::collections::BTreeMap<AgentExecutorKey, AgentExecutor>,
    key: &AgentExecutorKey,
) -> Vec<TaskId> {
    let custom = executors
        .get_mut(key)
        .and_then(AgentExecutor::custom_state_mut);
    custom.map_or_else(Vec::new, |custom| custom.queue.iter().cloned().collect())
}

fn kill_event(id: &TaskId, kill_policy: Option<mesos::KillPolicy>) -> executor::Event {
    let mut event = empty_event(event::Type::Kill);
    event.kill = Some(event::Kill {
        task_id: id.into(),
        kill_policy,
    });
    event
}

fn send_to_executor(step: &mut AgentStep, stream: u64, event: executor::Event) {
    let event = Box::new(event);
    step.then.push(AgentEffect::ToExecutor {
        number: stream,
        event,
    });
}
