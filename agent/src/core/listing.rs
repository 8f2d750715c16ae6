//! A snapshot of the agent's frameworks, executors, tasks and containers, without secrets.
//!
//! The edge filters it by permission, measures the containers and writes the responses.

use std::collections::BTreeMap;
use std::sync::Arc;

use allotment_proto::details;
use allotment_proto::mesos::{self, TaskState};
use allotment_types::{AgentId, FrameworkId, Resources};
use bytes::Bytes;

use super::executor::{AgentExecutor, AgentExecutorKind, CustomExecutorPhase};
use super::task::{AgentTask, TaskHost, network};
use super::{AgentCore, Confinement, ContainerId, ExecutorStates, SandboxId, launch};

/// Everything that the operator API lists, except containers.
#[derive(Debug)]
pub struct AgentListing {
    /// The agent.
    pub agent: mesos::AgentInfo,
    /// Its resources, with reservations and volumes.
    pub total: Resources,
    /// The part that tasks and executors hold.
    pub allocated: Resources,
    /// The frameworks of all executors and tasks.
    pub frameworks: BTreeMap<FrameworkId, ListedFramework>,
    /// Custom and default executors, the completed ones first.
    pub executors: Vec<Arc<ListedExecutor>>,
    /// Tasks, the completed ones first.
    pub tasks: Vec<Arc<ListedTask>>,
}

/// A framework that has or had work on this agent.
#[derive(Debug)]
pub struct ListedFramework {
    /// As the master last sent it.
    pub info: mesos::FrameworkInfo,
    /// All of its executors and tasks here are completed.
    pub is_completed: bool,
}

/// One run of an executor. A command task has its own, with the task's id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExecutorRunIds {
    /// The agent's id at the launch.
    pub agent: AgentId,
    /// The framework.
    pub framework: FrameworkId,
    /// The executor's id.
    pub executor: String,
    /// The executor's container.
    pub container: ContainerId,
}

/// A custom or default executor.
#[derive(Debug)]
pub struct ListedExecutor {
    /// Its ids.
    pub executor_run: ExecutorRunIds,
    /// Its description.
    pub info: mesos::ExecutorInfo,
    /// Its own resources, without those of its tasks.
    pub resources: Resources,
    /// The role that they are allocated to.
    pub role: String,
    /// It has exited.
    pub is_completed: bool,
}

/// Which of Mesos' lists a task is in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListedTaskStage {
    /// It waits for its executor to subscribe.
    Queued,
    /// It is starting or running.
    Launched,
    /// Its terminal update is not acknowledged yet.
    Terminated,
    /// Its terminal update is acknowledged.
    Completed,
}

/// A task.
#[derive(Debug)]
pub struct ListedTask {
    /// Its executor.
    pub executor_run: ExecutorRunIds,
    /// Its id.
    pub id: String,
    /// Its name.
    pub name: String,
    /// It names no executor.
    pub is_command: bool,
    /// Its list.
    pub stage: ListedTaskStage,
    /// Its latest state.
    pub state: TaskState,
    /// Its resources.
    pub resources: Resources,
    /// The role that they are allocated to.
    pub role: String,
    /// The user who submitted it, according to its framework.
    pub owner: Option<String>,
    /// Its statuses and the rest of its description, for [`details::decode`].
    pub details: Bytes,
}

/// A container that runs or is starting.
#[derive(Debug, Clone)]
pub struct ListedContainer {
    /// The container of its executor; `None` for a standalone container and those in it.
    pub executor_container: Option<ContainerId>,
    /// Its id as clients name it, its addresses and its first process.
    pub status: mesos::ContainerStatus,
    /// The process trees whose statistics are summed. A default executor has one for each task.
    pub parts: Vec<ContainerPart>,
}

/// A process tree to measure.
#[derive(Debug, Clone)]
pub struct ContainerPart {
    /// The name of its cgroups.
    pub container: ContainerId,
    /// Its first process, while it runs.
    pub init: Option<i32>,
    /// Only the limits are set.
    pub limits: mesos::ResourceStatistics,
}

impl ExecutorRunIds {
    /// Its sandbox, relative to the work directory.
    pub fn directory(&self) -> String {
        let executor = SandboxId::executor_directory(&self.agent, &self.framework, &self.executor);
        format!("{executor}/runs/{}", self.container)
    }
}

impl ContainerPart {
    pub(super) fn new(container: &ContainerId, init: Option<i32>, resources: &Resources) -> Self {
        let cpus = Some(resources.cpus().as_f64());
        let memory = Some(launch::memory_bytes(resources));
        let limits = mesos::ResourceStatistics {
            cpus_limit: cpus,
            cpus_soft_limit: cpus,
            mem_limit_bytes: memory,
            mem_soft_limit_bytes: memory,
            disk_limit_bytes: launch::disk_bytes(resources),
            ..Default::default()
        };
        Self {
            container: container.clone(),
            init: init.filter(|pid| *pid > 0),
            limits: if resources.is_empty() {
                Default::default()
            } else {
                limits
            },
        }
    }

    /// Replaces the requests with `TaskInfo.limits`.
    pub(super) fn with_limits_of(mut self, info: &mesos::TaskInfo) -> Self {
        if let Some(cpus) = info.limits.get("cpus") {
            self.limits.cpus_limit = Some(cpus.value);
        }
        if let Some(bytes) = Confinement::memory_limit_bytes(info) {
            self.limits.mem_limit_bytes = Some(bytes);
        }
        self
    }
}

/// The role that resources are allocated to.
pub(super) fn allocation_role(
    resources: &[mesos::Resource],
    framework: &mesos::FrameworkInfo,
) -> String {
    let mut resources = resources.iter();
    let allocated = resources.find_map(|r| r.allocation_info.as_ref()?.role.as_deref());
    let role = allocated.or_else(|| framework.roles.first().map(String::as_str));
    role.unwrap_or_else(|| framework.role()).to_owned()
}

impl AgentExecutor {
    pub(super) fn listed(&self, framework: &mesos::FrameworkInfo) -> ListedExecutor {
        ListedExecutor {
            executor_run: ExecutorRunIds {
                agent: self.agent.clone(),
                framework: self.framework.clone(),
                executor: self.id.as_str().to_owned(),
                container: self.container.clone(),
            },
            info: mesos::ExecutorInfo {
                framework_id: Some((&self.framework).into()),
                ..details::executor(&self.info)
            },
            resources: self.resources.clone(),
            role: allocation_role(&self.info.resources, framework),
            is_completed: false,
        }
    }
}

impl AgentCore {
    /// The frameworks, executors and tasks, with the recently completed ones.
    pub fn listing(&self) -> AgentListing {
        let info_of = |id: &FrameworkId| self.frameworks.get(id).map(|framework| &framework.info);
        let completed = self.history.frameworks().map(|(id, info)| (id, info, true));
        let active = self
            .frameworks
            .iter()
            .map(|(id, framework)| (id, &framework.info, false));
        let mut frameworks = BTreeMap::new();
        for (id, info, is_completed) in completed.chain(active) {
            if id.as_str() != super::STANDALONE {
                let info = info.clone();
                frameworks.insert(id.clone(), ListedFramework { info, is_completed });
            }
        }
        let executors = self.executors.values();
        let executors = executors.filter_map(|e| Some(e.listed(info_of(&e.framework)?)));
        let tasks = self.tasks.values();
        let tasks = tasks.filter_map(|task| task.listed(info_of(task.framework())?, self.started));
        AgentListing {
            agent: self.agent_info(),
            total: self.settings.resources.clone(),
            allocated: self.settings.capacity().minus(&self.free),
            frameworks,
            executors: self
                .history
                .executors()
                .chain(executors.map(Arc::new))
                .collect(),
            tasks: self.history.tasks().chain(tasks.map(Arc::new)).collect(),
        }
    }

    /// All containers, each after its parent.
    pub fn listed_containers(&self) -> Vec<ListedContainer> {
        let executors = self.executors.values();
        let mut containers: Vec<_> = executors.map(|e| self.executor_container(e)).collect();
        containers.extend(self.tasks.values().filter_map(AgentTask::listed_container));
        let mut nested: Vec<_> = self.nested.live().collect();
        nested.sort_by_key(|(_, entry)| entry.nesting.path.len());
        for (container, entry) in nested {
            let is_root = |listed: &&ListedContainer| {
                (listed.parts.first()).is_some_and(|part| part.container == entry.root)
            };
            let Some(mut listed) = containers.iter().find(is_root).cloned() else {
                continue;
            };
            for name in &entry.nesting.path {
                listed.status.container_id = Some(mesos::ContainerId {
                    value: name.clone(),
                    parent: listed.status.container_id.take().map(Box::new),
                });
            }
            listed.status.executor_pid = entry.init.and_then(|pid| u32::try_from(pid).ok());
            listed.parts = vec![ContainerPart::new(container, entry.init, &Resources::EMPTY)];
            containers.push(listed);
        }
        containers
    }

    fn executor_container(&self, executor: &AgentExecutor) -> ListedContainer {
        let tasks = executor.tasks.iter();
        let tasks =
            tasks.filter_map(|id| self.tasks.get(&(executor.framework.clone(), id.clone())));
        let mut status = mesos::ContainerStatus {
            container_id: Some(mesos::ContainerId {
                value: executor.container.as_str().to_owned(),
                parent: None,
            }),
            ..Default::default()
        };
        let mut parts = Vec::new();
        match &executor.kind {
            AgentExecutorKind::Custom(custom) => {
                let held = tasks.fold(executor.resources.clone(), |sum, t| sum.plus(t.resources()));
                let requested = executor.info.container.as_ref();
                let address = custom
                    .init
                    .and_then(|_| custom.address.or(self.settings.ip));
                status.executor_pid = custom.init.and_then(|pid| u32::try_from(pid).ok());
                status.network_infos =
                    network(address, requested.and_then(|c| c.network_infos.first()));
                parts.push(ContainerPart::new(&executor.container, custom.init, &held));
            }
            AgentExecutorKind::Default => {
                parts.push(ContainerPart::new(
                    &executor.container,
                    None,
                    &executor.resources,
                ));
                for task in tasks.filter_map(AgentTask::listed_container) {
                    if status.network_infos.is_empty() {
                        status.network_infos = task.status.network_infos;
                    }
                    parts.extend(task.parts);
                }
            }
        }
        ListedContainer {
            executor_container: Some(executor.container.clone()),
            status,
            parts,
        }
    }

    pub(super) fn executor_states(&self) -> ExecutorStates {
        let mut states = ExecutorStates::default();
        for task in self
            .framework_tasks()
            .filter(|t| matches!(t.host(), TaskHost::CommandExecutor))
        {
            states.registering += usize::from(task.is_starting());
            states.running += usize::from(task.is_running() || task.is_killing());
        }
        for executor in self.executors.values() {
            match &executor.kind {
                AgentExecutorKind::Custom(custom)
                    if matches!(custom.phase, CustomExecutorPhase::ShuttingDown { .. }) =>
                {
                    states.terminating += 1;
                }
                AgentExecutorKind::Custom(custom) if !custom.subscribed => states.registering += 1,
                AgentExecutorKind::Custom(_) | AgentExecutorKind::Default => states.running += 1,
            }
        }
        states
    }
}
