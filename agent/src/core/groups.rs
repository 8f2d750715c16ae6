//! The default executor, which is built into the agent: groups of tasks that start and terminate
//! together, as in Mesos' `default_executor.cpp`.
//!
//! Each task of a group has its own container. Its sandbox is inside the executor's, whose
//! directories the tasks may share as volumes. TASK_RUNNING is reported once all of them run. If a
//! task terminates in any state other than TASK_FINISHED, the rest of its group is killed. The
//! executor exists as long as one of its tasks does.

use std::net::IpAddr;

use allotment_proto::convert::{ResourceError, resources_from_wire};
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{self, TaskState};
use allotment_types::{AgentId, ExecutorId, Resources, TaskId, Timestamp};

use super::docker::Options;
use super::executor::{Executor, ExecutorKey, Kind};
use super::executors::Launcher;
use super::launch;
use super::launch::{GroupRun, Launch, Refusal};
use super::lifecycle;
use super::network::{Network, NetworkRequestError};
use super::sandbox::ContainerId;
use super::task::{Host, Kill, Task, Why};
use super::volumes;
use super::volumes::Mounted;
use super::{Core, Effect, Key, Step};

impl Core {
    /// Starts the tasks of a group, or none of them.
    pub(super) fn launch_group(
        &mut self,
        now: Timestamp,
        from: &Launcher<'_>,
        info: &mesos::ExecutorInfo,
        mut tasks: Vec<(TaskId, mesos::TaskInfo)>,
        step: &mut Step,
    ) {
        self.name_gpus(tasks.iter_mut().map(|(_, task)| task));
        let completed =
            lifecycle::complete_group(&mut tasks).map_err(|error| invalid(error.to_string()));
        match completed.and_then(|()| self.plan_group(from, info, &tasks)) {
            Ok((key, own, run, launches)) => {
                if let Some(own) = own {
                    let container = run.container.clone();
                    self.begin_executor(from, &key, info, (container, own), Kind::Default, step);
                }
                let Some(executor) = self.executors.get_mut(&key) else {
                    return;
                };
                let group = executor.take_group();
                executor
                    .tasks
                    .extend(tasks.iter().map(|(id, _)| id.clone()));
                for (((id, task), launch), position) in tasks.into_iter().zip(launches).zip(0..) {
                    let task_key = (from.framework.clone(), id);
                    let (container, resources) =
                        (launch.container.clone(), launch.resources.clone());
                    self.free.subtract(&resources.unshared());
                    self.containers.insert(container.clone(), task_key.clone());
                    let mut task =
                        Task::starting(&from.agent, &from.framework, task, container, resources)
                            .in_group(key.1.clone(), group, run.container.clone());
                    task.supervise(now, position);
                    self.report_start(now, from, &mut task, step);
                    if !task.has_lifecycle() {
                        step.then.push(Effect::Start(Box::new(launch)));
                    } else if launch.network.own.is_none() {
                        task.set_address(self.settings.ip);
                    }
                    self.take_on(now, task_key, task, step);
                }
            }
            Err(refusal) => {
                for (id, task) in tasks {
                    self.refuse(now, from, (id, task), &refusal, step);
                }
            }
        }
    }

    /// Plans all launches before anything is started. Also returns the executor's resources if it
    /// does not exist yet.
    fn plan_group(
        &mut self,
        from: &Launcher<'_>,
        info: &mesos::ExecutorInfo,
        tasks: &[(TaskId, mesos::TaskInfo)],
    ) -> Result<(ExecutorKey, Option<Resources>, GroupRun, Vec<Launch>), Refusal> {
        let id =
            ExecutorId::try_from(&info.executor_id).map_err(|error| invalid(error.to_string()))?;
        let key = (from.framework.clone(), id);
        let mut free = self.free.clone();
        let (container, own) = match self.executors.get(&key) {
            Some(Executor {
                kind: Kind::Default,
                container,
                ..
            }) => (container.clone(), None),
            Some(_) => {
                return Err(invalid(format!(
                    "executor {} is a custom executor; choose another id for the default executor",
                    key.1
                )));
            }
            None if from.running.iter().any(|id| id.value == key.1.as_str()) => {
                return Err(Refusal::executor_gone(from.info, &key.1));
            }
            None => {
                let own = resources_from_wire(&info.resources)
                    .map_err(|error| invalid(format!("executor {}: {error}", key.1)))?
                    .naming_volumes_of(&self.settings.resources);
                let lacks = free.shortfalls(&own);
                if let Some(lacking) = lacks.first() {
                    return Err(Refusal {
                        state: launch::dropped(from.info),
                        reason: Reason::ResourcesUnknown,
                        message: format!(
                            "executor {} no longer fits on agent {}: {lacking}; wait for the \
                             next offer",
                            key.1, from.agent
                        ),
                    });
                }
                free.subtract(&own.unshared());
                (ContainerId::from_random(&mut self.random), Some(own))
            }
        };
        let run = GroupRun {
            executor: key.1.clone(),
            container,
        };
        check_ports(info, tasks)
            .map_err(|what| invalid(format!("executor {} asks for {what}", key.1)))?;
        let mut launches = Vec::with_capacity(tasks.len());
        for (id, task) in tasks {
            let container = ContainerId::from_random(&mut self.random);
            let (owner, executor) = ((&from.agent, from.info), (&key, info, &run));
            let launch = self.plan_member(owner, executor, (id, &container, task), &free)?;
            free.subtract(&launch.resources.unshared());
            launches.push(launch);
        }
        Ok((key, own, run, launches))
    }

    /// Plans the container of one task of a group, at its launch and at every restart.
    fn plan_member(
        &self,
        (agent, framework): (&AgentId, &mesos::FrameworkInfo),
        (key, info, run): (&ExecutorKey, &mesos::ExecutorInfo, &GroupRun),
        (id, container, task): (&TaskId, &ContainerId, &mesos::TaskInfo),
        free: &Resources,
    ) -> Result<Launch, Refusal> {
        let volumes = self.volumes_of(key, info).map_err(invalid)?;
        let network = shared_network(info, run)
            .map_err(|what| invalid(format!("executor {} asks for {what}", key.1)))?;
        let mut launch = launch::plan(
            &self.settings,
            agent,
            framework,
            (&key.0, id, container),
            task,
            (free, Some(run)),
        )?;
        volumes::lend(&mut launch, &volumes, &self.settings.work_dir)
            .map_err(|what| invalid(format!("task {id} asks for {what}")))?;
        if let (Some(network), None) = (&network, &launch.network.own) {
            launch.network.enter(network);
        }
        if launch.network.own.is_none() {
            launch.set_container_ip(self.settings.ip);
        }
        Ok(launch)
    }

    /// Plans a live task of a group again, with the sandbox of `container`.
    pub(super) fn plan_again(
        &self,
        key: &Key,
        task: &Task,
        container: &ContainerId,
    ) -> Result<Launch, Refusal> {
        let gone = || invalid(format!("the executor of task {} has exited", key.1));
        let run = task.run().ok_or_else(gone)?;
        let executor_key = (key.0.clone(), run.executor.clone());
        let executor = self.executors.get(&executor_key).ok_or_else(gone)?;
        let framework = self.frameworks.get(&key.0).ok_or_else(gone)?;
        self.plan_member(
            (task.agent(), &framework.info),
            (&executor_key, &executor.info, &run),
            (&key.1, container, task.info()),
            &task.room(&self.free),
        )
    }

    /// The persistent volumes of an existing or requested default executor, with their paths in its
    /// sandbox.
    fn volumes_of(
        &self,
        key: &ExecutorKey,
        asked: &mesos::ExecutorInfo,
    ) -> Result<Vec<Mounted>, String> {
        let info = self.executors.get(key).map_or(asked, |there| &there.info);
        let resources = resources_from_wire(&info.resources)
            .map_err(|error| format!("executor {}: {error}", key.1))?;
        volumes::mounted(&resources).map_err(|what| {
            format!(
                "executor {} asks for {what}; use a relative `container_path`",
                key.1
            )
        })
    }

    /// The executor of a task's group, and the group's other live tasks.
    fn mates(&self, key: &Key) -> Option<(ExecutorKey, Vec<Key>)> {
        let Host::Group {
            executor, group, ..
        } = self.tasks.get(key)?.host()
        else {
            return None;
        };
        let executor = (key.0.clone(), executor.clone());
        let mates = self.executors.get(&executor)?.tasks.iter();
        let mates = mates.filter(|id| **id != key.1);
        let mates = mates.map(|id| (key.0.clone(), id.clone())).filter(|mate| {
            let host = self.tasks.get(mate).map(Task::host);
            matches!(host, Some(Host::Group { group: other, .. }) if other == group)
        });
        let mates = mates.collect();
        Some((executor, mates))
    }

    /// Handles the start of a task in a group. Once all its tasks run, they are reported to the
    /// framework.
    pub(super) fn on_group_task_started(&mut self, now: Timestamp, key: &Key, step: &mut Step) {
        let Some((_, mut group)) = self.mates(key) else {
            return;
        };
        group.push(key.clone());
        let waits = |key: &Key| self.tasks.get(key).is_some_and(Task::is_starting);
        if group.iter().any(waits) {
            return;
        }
        for key in group {
            if let Some(task) = self.tasks.get_mut(&key)
                && task.is_silent()
            {
                task.announce(now, &mut self.random);
                self.settle(now, &key, step);
            }
        }
    }

    /// Handles a task in a group that has reached this terminal state.
    pub(super) fn on_group_task_over(
        &mut self,
        now: Timestamp,
        key: &Key,
        state: TaskState,
        step: &mut Step,
    ) {
        let Some((executor, mates)) = self.mates(key) else {
            return;
        };
        if state == TaskState::TaskFinished {
            // The other tasks may have been waiting only for this one.
            if let Some(mate) = mates.first() {
                self.on_group_task_started(now, &mate.clone(), step);
            }
        } else if self.tasks.get(key).is_none_or(Task::ends_its_group) {
            self.kill_each(now, &mates, Why::Group, step);
        }
        self.release_network(key, step);
        if let Some(held) = self.executors.get_mut(&executor) {
            held.on_task_over(&key.1);
            if held.tasks.is_empty() {
                self.forget_executor(now, &executor, Some(0), step);
            }
        }
    }

    /// Kills all tasks of a default executor that its framework shuts down.
    pub(super) fn kill_all_groups(&mut self, now: Timestamp, key: &ExecutorKey, step: &mut Step) {
        let tasks = self.executors.get(key).map(|executor| &executor.tasks);
        let tasks = tasks.into_iter().flatten();
        let tasks: Vec<Key> = tasks.map(|id| (key.0.clone(), id.clone())).collect();
        self.kill_each(now, &tasks, Why::ExecutorShutdown, step);
    }

    pub(super) fn kill_each(&mut self, now: Timestamp, keys: &[Key], why: Why, step: &mut Step) {
        for key in keys {
            let tells_killing = self.tells_killing(&key.0);
            if let Some(task) = self.tasks.get_mut(key) {
                let order = Kill {
                    grace: task.own_grace().unwrap_or(self.settings.kill_grace),
                    why,
                    tells_killing,
                };
                task.kill(now, &order, &mut self.random, &mut step.then);
            }
            self.settle(now, key, step);
        }
    }
}

impl Launch {
    /// Sets the address variable for a task of the default executor, as Mesos does.
    pub(crate) fn set_container_ip(&mut self, address: Option<IpAddr>) {
        const NAME: &str = "MESOS_CONTAINER_IP";
        self.fill_in_address(address);
        let is_set = self.environment.iter().any(|(name, _)| name == NAME);
        if let Some(address) = address.filter(|_| self.sandbox.run().is_some() && !is_set) {
            self.environment
                .push((NAME.to_owned(), address.to_string()));
        }
    }
}

/// The executor's own network, if it has one. Tasks that specify no network share it.
fn shared_network(
    info: &mesos::ExecutorInfo,
    run: &GroupRun,
) -> Result<Option<Network>, NetworkRequestError> {
    let Some(container) = &info.container else {
        return Ok(None);
    };
    let mut network = Network::of(container, &Options::default())?;
    network.of_executor = Some(run.container.clone());
    Ok(network.own.is_some().then_some(network))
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
    let network = Network::of(container, &Options::default())?;
    let mut held = Resources::EMPTY;
    for resources in tasks
        .iter()
        .map(|(_, task)| &task.resources)
        .chain([&info.resources])
    {
        held.add(&resources_from_wire(resources)?);
    }
    Ok(network.check_ports(&held.ports())?)
}

fn invalid(message: String) -> Refusal {
    Refusal {
        reason: Reason::TaskGroupInvalid,
        ..Refusal::invalid(message)
    }
}
