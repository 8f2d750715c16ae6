//! The default executor, which is built into the agent: groups of tasks that start and terminate
//! together, as in Mesos' `default_executor.cpp`.
//!
//! Each task of a group has its own container. Its sandbox is inside the executor's, whose
//! directories the tasks may share as volumes. TASK_RUNNING is reported once all of them run. If a
//! task terminates in any state other than TASK_FINISHED, the rest of its group is killed. The
//! executor exists as long as one of its tasks does.

use allotment_proto::convert::{ResourceError, resources_from_wire};
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{self, TaskState};
use allotment_types::{AgentId, ExecutorId, Resources, TaskId, Timestamp};

use super::docker::RunOptions;
use super::executor::{AgentExecutor, AgentExecutorKey, AgentExecutorKind};
use super::executors::TaskLaunchContext;
use super::launch;
use super::launch::{ContainerLaunch, GroupRun, LaunchRejection};
use super::lifecycle;
use super::network::{self, ContainerNetworkSpec, NetworkRequestError};
use super::sandbox::ContainerId;
use super::task::{AgentTask, TaskHost, TaskKillReason, TaskKillRequest};
use super::volumes;
use super::volumes::PersistentMount;
use super::{AgentCore, AgentEffect, AgentStep, AgentTaskKey};

impl AgentCore {
    /// Starts the tasks of a group, or none of them.
    pub(super) fn launch_group(
        &mut self,
        now: Timestamp,
        context: &TaskLaunchContext<'_>,
        info: &mesos::ExecutorInfo,
        mut tasks: Vec<(TaskId, mesos::TaskInfo)>,
        step: &mut AgentStep,
    ) {
        self.assign_gpus(tasks.iter_mut().map(|(_, task)| task));
        let completed = lifecycle::add_default_lifecycles(&mut tasks)
            .map_err(|error| invalid(error.to_string()));
        match completed.and_then(|()| self.plan_group(context, info, &tasks)) {
            Ok((key, new_executor, run, launches)) => {
                if let Some(new_executor) = new_executor {
                    let container = run.container.clone();
                    self.add_executor(
                        context,
                        &key,
                        info,
                        (container, new_executor),
                        AgentExecutorKind::Default,
                        step,
                    );
                    self.protect_executor(&key, step);
                }
                let Some(executor) = self.executors.get_mut(&key) else {
                    return;
                };
                let group = executor.next_group_number();
                executor
                    .tasks
                    .extend(tasks.iter().map(|(id, _)| id.clone()));
                for (((id, task), launch), position) in tasks.into_iter().zip(launches).zip(0..) {
                    let task_key = (context.framework.clone(), id);
                    let (container, resources) =
                        (launch.container.clone(), launch.resources.clone());
                    self.free.subtract(&resources.unshared());
                    self.containers.insert(container.clone(), task_key.clone());
                    let mut task = AgentTask::starting(
                        &context.agent,
                        &context.framework,
                        task,
                        container,
                        resources,
                    )
                    .in_group(key.1.clone(), group, run.container.clone());
                    task.supervise(now, position);
                    self.report_start(now, context, &mut task, step);
                    if !task.has_lifecycle() {
                        step.then.push(AgentEffect::Start(Box::new(launch)));
                    } else if launch.network.kind.is_none() {
                        task.set_address(self.settings.ip);
                    }
                    self.add_task(now, task_key, task, step);
                }
            }
            Err(rejection) => {
                for (id, task) in tasks {
                    self.reject_task(now, context, (id, task), &rejection, step);
                }
            }
        }
    }

    /// Plans all launches before anything is started. Also returns the executor's resources if it
    /// does not exist yet.
    fn plan_group(
        &mut self,
        context: &TaskLaunchContext<'_>,
        info: &mesos::ExecutorInfo,
        tasks: &[(TaskId, mesos::TaskInfo)],
    ) -> Result<
        (
            AgentExecutorKey,
            Option<Resources>,
            GroupRun,
            Vec<ContainerLaunch>,
        ),
        LaunchRejection,
    > {
        let id =
            ExecutorId::try_from(&info.executor_id).map_err(|error| invalid(error.to_string()))?;
        let key = (context.framework.clone(), id);
        let mut free = self.free.clone();
        let (container, new_executor) = match self.executors.get(&key) {
            Some(AgentExecutor {
                kind: AgentExecutorKind::Default,
                container,
                ..
            }) => (container.clone(), None),
            Some(_) => {
                return Err(invalid(format!(
                    "executor {} is a custom executor; choose another id for the default executor",
                    key.1
                )));
            }
            None if context
                .expected_executors
                .iter()
                .any(|id| id.value == key.1.as_str()) =>
            {
                return Err(LaunchRejection::executor_gone(context.info, &key.1));
            }
            None => {
                let new_executor = resources_from_wire(&info.resources)
                    .map_err(|error| invalid(format!("executor {}: {error}", key.1)))?
                    .naming_volumes_of(&self.settings.resources);
                let shortfalls = free.shortfalls(&new_executor);
                if let Some(shortfall) = shortfalls.first() {
                    return Err(LaunchRejection {
                        state: launch::dropped_state(context.info),
                        reason: Reason::ResourcesUnknown,
                        message: format!(
                            "executor {} no longer fits on agent {}: {shortfall}; wait for the \
                             next offer",
                            key.1, context.agent
                        ),
                    });
                }
                free.subtract(&new_executor.unshared());
                (self.random.container_id(), Some(new_executor))
            }
        };
        let run = GroupRun {
            executor: key.1.clone(),
            container,
        };
        check_ports(info, tasks)
            .map_err(|problem| invalid(format!("executor {} asks for {problem}", key.1)))?;
        let mut launches = Vec::with_capacity(tasks.len());
        for (id, task) in tasks {
            let container = self.random.container_id();
            let (owner, executor) = ((&context.agent, context.info), (&key, info, &run));
            let launch = self.plan_member(owner, executor, (id, &container, task), &free)?;
            free.subtract(&launch.resources.unshared());
            launches.push(launch);
        }
        Ok((key, new_executor, run, launches))
    }

    /// Plans the container of one task of a group, at its launch and at every restart.
    fn plan_member(
        &self,
        (agent, framework): (&AgentId, &mesos::FrameworkInfo),
        (key, info, run): (&AgentExecutorKey, &mesos::ExecutorInfo, &GroupRun),
        (id, container, task): (&TaskId, &ContainerId, &mesos::TaskInfo),
        free: &Resources,
    ) -> Result<ContainerLaunch, LaunchRejection> {
        let volumes = self.executor_volumes(key, info).map_err(invalid)?;
        let network = shared_network(info, run)
            .map_err(|problem| invalid(format!("executor {} asks for {problem}", key.1)))?;
        let mut launch = launch::plan_launch(
            &self.settings,
            agent,
            framework,
            (&key.0, id, container),
            task,
            free,
            Some(run),
        )?;
        volumes::add_executor_volumes(&mut launch, &volumes, &self.settings.work_dir)
            .map_err(|problem| invalid(format!("task {id} asks for {problem}")))?;
        self.join_processes(key, task, &mut launch)
            .map_err(|problem| invalid(format!("task {id} asks for {problem}")))?;
        if let (Some(network), None) = (&network, &launch.network.kind) {
            network::enter(&mut launch.network, network);
        }
        if launch.network.kind.is_none() {
            launch.set_container_ip(self.settings.ip);
        }
        Ok(launch)
    }

    /// Plans a live task of a group again, with the sandbox of `container`.
    pub(super) fn replan_member(
        &self,
        key: &AgentTaskKey,
        task: &AgentTask,
        container: &ContainerId,
    ) -> Result<ContainerLaunch, LaunchRejection> {
        let gone = || invalid(format!("the executor of task {} has exited", key.1));
        let run = task.group_run().ok_or_else(gone)?;
        let executor_key = (key.0.clone(), run.executor.clone());
        let executor = self.executors.get(&executor_key).ok_or_else(gone)?;
        let framework = self.frameworks.get(&key.0).ok_or_else(gone)?;
        self.plan_member(
            (task.agent(), &framework.info),
            (&executor_key, &executor.info, &run),
            (&key.1, container, task.info()),
            &task.available_with_own(&self.free),
        )
    }

    /// The persistent volumes of an existing or requested default executor, with their paths in its
    /// sandbox.
    fn executor_volumes(
        &self,
        key: &AgentExecutorKey,
        requested: &mesos::ExecutorInfo,
    ) -> Result<Vec<PersistentMount>, String> {
        let info = self
            .executors
            .get(key)
            .map_or(requested, |existing| &existing.info);
        let resources = resources_from_wire(&info.resources)
            .map_err(|error| format!("executor {}: {error}", key.1))?;
        volumes::persistent_mounts(&resources).map_err(|problem| {
            format!(
                "executor {} asks for {problem}; use a relative `container_path`",
                key.1
            )
        })
    }

    /// The executor of a task's group, and the group's other live tasks.
    fn group_peers(&self, key: &AgentTaskKey) -> Option<(AgentExecutorKey, Vec<AgentTaskKey>)> {
        let TaskHost::Group {
            executor, group, ..
        } = self.tasks.get(key)?.host()
        else {
            return None;
        };
        let executor = (key.0.clone(), executor.clone());
        let peers = self.executors.get(&executor)?.tasks.iter();
        let peers = peers.filter(|id| **id != key.1);
        let peers = peers.map(|id| (key.0.clone(), id.clone())).filter(|peer| {
            let host = self.tasks.get(peer).map(AgentTask::host);
            matches!(host, Some(TaskHost::Group { group: other, .. }) if other == group)
        });
        let peers = peers.collect();
        Some((executor, peers))
    }

    /// Handles the start of a task in a group. Once all its tasks run, they are reported to the
    /// framework.
    pub(super) fn on_group_task_started(
        &mut self,
        now: Timestamp,
        key: &AgentTaskKey,
        step: &mut AgentStep,
    ) {
        let Some((_, mut group)) = self.group_peers(key) else {
            return;
        };
        group.push(key.clone());
        let is_starting =
            |key: &AgentTaskKey| self.tasks.get(key).is_some_and(AgentTask::is_starting);
        if group.iter().any(is_starting) {
            return;
        }
        for key in group {
            if let Some(task) = self.tasks.get_mut(&key)
                && task.is_running_unreported()
            {
                task.report_running(now, &mut self.random);
                self.advance_task(now, &key, step);
            }
        }
    }

    /// Handles a task in a group that has reached this terminal state.
    pub(super) fn on_group_task_terminated(
        &mut self,
        now: Timestamp,
        key: &AgentTaskKey,
        state: TaskState,
        step: &mut AgentStep,
    ) {
        let Some((executor, peers)) = self.group_peers(key) else {
            return;
        };
        if state == TaskState::TaskFinished {
            // The other tasks may have been waiting only for this one.
            if let Some(peer) = peers.first() {
                self.on_group_task_started(now, &peer.clone(), step);
            }
        } else if self.tasks.get(key).is_none_or(AgentTask::ends_its_group) {
            self.kill_each(now, &peers, TaskKillReason::Group, step);
        }
        self.release_network(key, step);
        if let Some(agent_executor) = self.executors.get_mut(&executor) {
            agent_executor.on_task_terminated(&key.1);
            if agent_executor.tasks.is_empty() {
                self.forget_executor(now, &executor, Some(0), step);
            }
        }
    }

    /// Kills all tasks of a default executor that its framework shuts down.
    pub(super) fn kill_all_groups(
        &mut self,
        now: Timestamp,
        key: &AgentExecutorKey,
        step: &mut AgentStep,
    ) {
        let tasks = self.executors.get(key).map(|executor| &executor.tasks);
        let tasks = tasks.into_iter().flatten();
        let tasks: Vec<AgentTaskKey> = tasks.map(|id| (key.0.clone(), id.clone())).collect();
        self.kill_each(now, &tasks, TaskKillReason::ExecutorShutdown, step);
    }

    pub(super) fn kill_each(
        &mut self,
        now: Timestamp,
        keys: &[AgentTaskKey],
        reason: TaskKillReason,
        step: &mut AgentStep,
    ) {
        for key in keys {
            let reports_killing = self.reports_killing(&key.0);
            if let Some(task) = self.tasks.get_mut(key) {
                let kill = TaskKillRequest {
                    grace: task.kill_policy_grace().unwrap_or(self.settings.kill_grace),
                    reason,
                    reports_killing,
                };
                task.kill(now, &kill, &mut self.random, &mut step.then);
            }
            self.advance_task(now, key, step);
        }
    }
}

/// The executor's own network, if it has one. Tasks that specify no network share it.
fn shared_network(
    info: &mesos::ExecutorInfo,
    run: &GroupRun,
) -> Result<Option<ContainerNetworkSpec>, NetworkRequestError> {
    let Some(container) = &info.container else {
        return Ok(None);
    };
    let mut network = network::from_wire(container, &RunOptions::default())?;
    network.executor_container = Some(run.container.clone());
    Ok(network.kind.is_some().then_some(network))
}

/// Why the ports that a default executor publishes are rejected.
#[derive(Debug, thiserror::Error)]
enum GroupPortsError {
    #[error(transparent)]
    Network(#[from] NetworkRequestError),
    #[error(transparent)]
    Resources(#[from] ResourceError),
}

/// The ports that the executor's network publishes must be its own or its tasks'.
fn check_ports(
    info: &mesos::ExecutorInfo,
    tasks: &[(TaskId, mesos::TaskInfo)],
) -> Result<(), GroupPortsError> {
    let Some(container) = &info.container else {
        return Ok(());
    };
    let network = network::from_wire(container, &RunOptions::default())?;
    let mut held = Resources::EMPTY;
    for resources in tasks
        .iter()
        .map(|(_, task)| &task.resources)
        .chain([&info.resources])
    {
        held.add(&resources_from_wire(resources)?);
    }
    Ok(network::check_held_ports(&network, &held.ports())?)
}

fn invalid(message: String) -> LaunchRejection {
    LaunchRejection {
        reason: Reason::TaskGroupInvalid,
        ..LaunchRejection::invalid(message)
    }
}
