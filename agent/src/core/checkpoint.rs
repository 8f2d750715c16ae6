//! Rebuilds an agent's state by replaying its checkpoint records.
//!
//! An invalid record loses only its own information: it is reported, and the other records still
//! apply. The edge stores the records and protects their integrity.

mod error;

use std::collections::{BTreeMap, BTreeSet};

pub use allotment_containerizer::spec::RecoveredContainer;
use allotment_proto::convert::{resources_from_wire, resources_to_wire};
use allotment_proto::{allot, mesos};
use allotment_types::{AgentId, ExecutorId, FrameworkId, Resources, TaskId};

use super::AgentTaskKey;
use super::confinement::Confinement;
use super::executor::{AgentExecutorKey, is_default};
use super::io::Record;
use super::nested;
use super::sandbox::{ContainerId, SandboxId, SandboxOwner};
use super::task::{CustomExecutorTask, TaskHost};
pub use error::CheckpointRecordError;

/// The state of an agent according to its records.
#[derive(Debug, Default)]
pub struct Checkpoint {
    agent: Option<AgentId>,
    /// The machine's boot id when the checkpoint was written; empty if nothing was written.
    boot_id: String,
    resources: Option<Resources>,
    frameworks: BTreeMap<FrameworkId, mesos::FrameworkInfo>,
    tasks: BTreeMap<AgentTaskKey, SavedTask>,
    executors: BTreeMap<AgentExecutorKey, SavedExecutor>,
    nested: BTreeMap<ContainerId, nested::NestedContainer>,
}

/// A task as it was when the agent exited.
#[derive(Debug)]
pub(super) struct SavedTask {
    pub(super) agent: AgentId,
    pub(super) framework: FrameworkId,
    pub(super) info: mesos::TaskInfo,
    pub(super) container: ContainerId,
    pub(super) progress: allot::TaskProgress,
    pub(super) host: TaskHost,
    /// For a task with a lifecycle, its index in its group.
    pub(super) position: Option<u32>,
}

/// An executor as it was when the agent exited.
#[derive(Debug, Clone)]
pub(super) struct SavedExecutor {
    pub(super) agent: AgentId,
    pub(super) info: mesos::ExecutorInfo,
    pub(super) container: ContainerId,
    /// The token of a custom executor.
    pub(super) token: Option<String>,
    pub(super) progress: Option<allot::ExecutorProgress>,
}

impl Checkpoint {
    /// Applies the next record.
    ///
    /// # Errors
    /// The invalid record and its consequence.
    pub fn apply(&mut self, record: Record) -> Result<(), CheckpointRecordError> {
        match record {
            Record::Agent(agent) => {
                self.boot_id = agent.boot_id;
                let resources = resources_from_wire(&agent.resources)
                    .map_err(|error| CheckpointRecordError::Resources { error })?;
                self.resources = Some(resources);
                let id = agent.agent_id.as_ref().map(AgentId::try_from).transpose();
                self.agent = id.map_err(|error| CheckpointRecordError::AgentId { error })?;
            }
            Record::Framework(framework) => {
                let info = framework.framework;
                let id = info
                    .id
                    .as_ref()
                    .ok_or(CheckpointRecordError::FrameworkWithoutId)?;
                let id = FrameworkId::try_from(id)?;
                self.frameworks.insert(id, info);
            }
            Record::Task(task) => {
                let key = parse_task_key(&task.framework_id, &task.task.task_id)?;
                let agent = AgentId::try_from(&task.agent_id)?;
                let container = ContainerId::parse(&task.container_id).ok_or_else(|| {
                    CheckpointRecordError::TaskContainerId {
                        task: key.1.clone(),
                        container_id: task.container_id.clone(),
                    }
                })?;
                let progress = allot::TaskProgress {
                    framework_id: task.framework_id,
                    task_id: task.task.task_id.clone(),
                    phase: allot::task_progress::Phase::Starting.into(),
                    state: mesos::TaskState::TaskStaging.into(),
                    ..Default::default()
                };
                let saved = SavedTask {
                    agent,
                    framework: key.0.clone(),
                    host: task_host(&task.task, task.group, task.parent_container_id.as_deref())?,
                    position: task.position,
                    info: task.task,
                    container,
                    progress,
                };
                self.tasks.insert(key, saved);
            }
            Record::Progress(progress) => {
                let key = parse_task_key(&progress.framework_id, &progress.task_id)?;
                self.task(&key)?.progress = progress;
            }
            Record::Acknowledged(acknowledged) => {
                let key = parse_task_key(&acknowledged.framework_id, &acknowledged.task_id)?;
                let pending = &mut self.task(&key)?.progress.pending;
                pending.retain(|status| status.uuid.as_ref() != Some(&acknowledged.uuid));
            }
            Record::Over(finished) => {
                self.tasks
                    .remove(&parse_task_key(&finished.framework_id, &finished.task_id)?);
            }
            Record::Executor(executor) => {
                let info = executor.executor;
                let key = executor_key(&executor.framework_id, &info.executor_id)?;
                let agent = AgentId::try_from(&executor.agent_id)?;
                let container = ContainerId::parse(&executor.container_id).ok_or_else(|| {
                    CheckpointRecordError::ExecutorContainerId {
                        executor: key.1.clone(),
                        container_id: executor.container_id.clone(),
                    }
                })?;
                let saved = SavedExecutor {
                    agent,
                    info,
                    container,
                    token: executor.token,
                    progress: None,
                };
                self.executors.insert(key, saved);
            }
            Record::ExecutorProgress(progress) => {
                let key = executor_key(&progress.framework_id, &progress.executor_id)?;
                let executor = self.executors.get_mut(&key).ok_or_else(|| {
                    CheckpointRecordError::MissingExecutor {
                        executor: key.1.clone(),
                        framework: key.0.clone(),
                    }
                })?;
                executor.progress = Some(progress);
            }
            Record::ExecutorOver(finished) => {
                let key = executor_key(&finished.framework_id, &finished.executor_id)?;
                self.executors.remove(&key);
            }
            Record::Nested(nested) => {
                let (container, entry) = nested::NestedContainer::recovered(nested)?;
                self.nested.insert(container, entry);
            }
            Record::NestedEnded(ended) => {
                let container = ContainerId::parse(&ended.container_id);
                let entry = container.and_then(|id| self.nested.get_mut(&id));
                let entry = entry.ok_or_else(|| CheckpointRecordError::MissingNested {
                    container_id: ended.container_id.clone(),
                })?;
                entry.apply_exit(ended);
            }
            Record::NestedOver(finished) => {
                if let Some(container) = ContainerId::parse(&finished.container_id) {
                    self.nested.remove(&container);
                }
            }
        }
        Ok(())
    }

    fn task(&mut self, key: &AgentTaskKey) -> Result<&mut SavedTask, CheckpointRecordError> {
        self.tasks
            .get_mut(key)
            .ok_or_else(|| CheckpointRecordError::MissingTask {
                task: key.1.clone(),
                framework: key.0.clone(),
            })
    }

    /// The agent's id, once a master has assigned one.
    pub const fn agent(&self) -> Option<&AgentId> {
        self.agent.as_ref()
    }

    /// Uses an id that was stored elsewhere if the records have none.
    pub fn or_agent(&mut self, agent: Option<AgentId>) {
        if self.agent.is_none() {
            self.agent = agent;
        }
    }

    /// The agent's total resources.
    pub const fn resources(&self) -> Option<&Resources> {
        self.resources.as_ref()
    }

    /// The resources that its tasks and executors hold. A shared volume counts once.
    pub fn held(&self) -> Resources {
        let total = self.resources.clone().unwrap_or_default();
        let mut held = Resources::EMPTY;
        let executor_resources = self.executors.values().map(SavedExecutor::resources);
        let live = self.tasks.values().filter(|saved| saved.is_live());
        for resources in executor_resources.chain(live.map(SavedTask::resources)) {
            let resources = resources.naming_volumes_of(&total);
            held.add(&resources.unshared());
            let shared = resources.shared();
            held.add(&shared.minus(&held));
        }
        held
    }

    /// The containers that may still exist.
    pub fn containers(&self) -> Vec<RecoveredContainer> {
        let live = self.tasks.iter();
        let live = live.filter(|(_, saved)| saved.is_live() && !saved.is_idle());
        let tasks = live.filter_map(|((framework, task), saved)| {
            let owner = match &saved.host {
                TaskHost::CommandExecutor => SandboxOwner::Task(task.clone()),
                TaskHost::Group {
                    executor, parent, ..
                } => SandboxOwner::Nested {
                    task: task.clone(),
                    executor: executor.clone(),
                    parent: parent.clone(),
                },
                TaskHost::CustomExecutor(_) => return None,
            };
            let sandbox = SandboxId {
                framework: framework.clone(),
                owner,
                container: saved.container.clone(),
            };
            let latest = ContainerId::parse(saved.progress.container_id());
            Some(RecoveredContainer {
                container: latest.unwrap_or_else(|| saved.container.clone()),
                sandbox: sandbox.directory(&saved.agent),
                group_run: sandbox.group_run().cloned(),
                nested: None,
                disk_limit_bytes: Confinement::disk_limit(&saved.info),
            })
        });
        let custom = self.executors.iter().filter(|(_, e)| e.token.is_some());
        let executors = custom.map(|((framework, executor), saved)| {
            let sandbox = SandboxId {
                framework: framework.clone(),
                owner: SandboxOwner::Executor(executor.clone()),
                container: saved.container.clone(),
            };
            RecoveredContainer {
                container: saved.container.clone(),
                sandbox: sandbox.directory(&saved.agent),
                group_run: None,
                nested: None,
                disk_limit_bytes: None,
            }
        });
        let nested = self.nested.iter().filter(|(_, entry)| entry.is_live());
        let nested = nested.map(|(container, entry)| RecoveredContainer {
            container: container.clone(),
            sandbox: entry.sandbox.clone(),
            group_run: None,
            nested: Some(entry.nesting.clone()),
            disk_limit_bytes: None,
        });
        tasks.chain(executors).chain(nested).collect()
    }

    /// The runs of default executors whose networks must stay, even without a container.
    pub fn held_networks(&self) -> BTreeSet<ContainerId> {
        let live = self.tasks.values().filter(|saved| saved.is_live());
        live.filter_map(|saved| match (&saved.host, saved.position) {
            (TaskHost::Group { parent, .. }, Some(_)) => Some(parent.clone()),
            _ => None,
        })
        .collect()
    }

    pub(super) fn boot_id(&self) -> &str {
        &self.boot_id
    }

    /// Splits this into frameworks, executors and tasks. A framework whose record is lost is
    /// returned with only its id.
    pub(super) fn into_parts(self) -> CheckpointParts {
        let Self {
            mut frameworks,
            tasks,
            executors,
            nested,
            ..
        } = self;
        let owners: BTreeSet<&FrameworkId> = tasks
            .keys()
            .map(|(framework, _)| framework)
            .chain(executors.keys().map(|(framework, _)| framework))
            .collect();
        for framework in &owners {
            let placeholder = || mesos::FrameworkInfo {
                id: Some((*framework).into()),
                ..Default::default()
            };
            frameworks
                .entry((*framework).clone())
                .or_insert_with(placeholder);
        }
        frameworks.retain(|id, _| owners.contains(id));
        CheckpointParts {
            frameworks,
            executors,
            tasks,
            nested,
        }
    }
}

/// The contents of a checkpoint.
#[derive(Debug)]
pub(super) struct CheckpointParts {
    pub(super) frameworks: BTreeMap<FrameworkId, mesos::FrameworkInfo>,
    pub(super) executors: BTreeMap<AgentExecutorKey, SavedExecutor>,
    pub(super) tasks: BTreeMap<AgentTaskKey, SavedTask>,
    pub(super) nested: BTreeMap<ContainerId, nested::NestedContainer>,
}

impl SavedExecutor {
    /// The executor's own resources, which were validated when it was accepted.
    pub(super) fn resources(&self) -> Resources {
        resources_from_wire(&self.info.resources).unwrap_or_default()
    }
}

/// The executor or group that a checkpointed task runs in.
fn task_host(
    task: &mesos::TaskInfo,
    group: Option<u64>,
    parent: Option<&str>,
) -> Result<TaskHost, CheckpointRecordError> {
    let Some(info) = &task.executor else {
        return Ok(TaskHost::CommandExecutor);
    };
    let executor = ExecutorId::try_from(&info.executor_id).map_err(|error| {
        CheckpointRecordError::TaskExecutorId {
            task: task.task_id.value.clone(),
            error,
        }
    })?;
    match (is_default(info), group, parent.and_then(ContainerId::parse)) {
        (true, Some(group), Some(parent)) => Ok(TaskHost::Group {
            executor,
            group,
            parent,
        }),
        // A rejected task never joined its group.
        (true, None, None) => Ok(TaskHost::CommandExecutor),
        (true, ..) => Err(CheckpointRecordError::TaskWithoutGroup {
            task: task.task_id.value.clone(),
        }),
        (false, ..) => Ok(TaskHost::CustomExecutor(CustomExecutorTask::new(
            executor, group,
        ))),
    }
}

fn executor_key(
    framework: &mesos::FrameworkId,
    executor: &mesos::ExecutorId,
) -> Result<AgentExecutorKey, CheckpointRecordError> {
    let framework = FrameworkId::try_from(framework)
        .map_err(|error| CheckpointRecordError::FrameworkId { error })?;
    let executor = ExecutorId::try_from(executor)
        .map_err(|error| CheckpointRecordError::ExecutorId { error })?;
    Ok((framework, executor))
}

impl SavedTask {
    /// It has a lifecycle, and no container at the moment.
    fn is_idle(&self) -> bool {
        use allot::lifecycle_status::Phase;
        let status = self.progress.lifecycle.as_ref();
        self.position.is_some()
            && status.is_none_or(|lifecycle_status| {
                matches!(lifecycle_status.phase(), Phase::Waiting | Phase::Backoff)
            })
    }

    fn is_live(&self) -> bool {
        self.progress.phase() != allot::task_progress::Phase::Ended
    }

    /// The resources that it holds while it is live. They were validated when it was accepted.
    pub(super) fn resources(&self) -> Resources {
        if self.is_live() && self.framework.as_str() != super::STANDALONE {
            resources_from_wire(&self.info.resources).unwrap_or_default()
        } else {
            Resources::EMPTY
        }
    }
}

/// The record of the agent itself.
pub(super) fn agent_record(
    agent: Option<&AgentId>,
    boot_id: &str,
    resources: &Resources,
) -> Record {
    Record::Agent(allot::AgentCheckpoint {
        agent_id: agent.map(Into::into),
        boot_id: boot_id.to_owned(),
        resources: resources_to_wire(resources, None),
    })
}

fn parse_task_key(
    framework: &mesos::FrameworkId,
    task: &mesos::TaskId,
) -> Result<AgentTaskKey, CheckpointRecordError> {
    let framework = FrameworkId::try_from(framework)
        .map_err(|error| CheckpointRecordError::FrameworkId { error })?;
    let task = TaskId::try_from(task).map_err(|error| CheckpointRecordError::TaskId { error })?;
    Ok((framework, task))
}
