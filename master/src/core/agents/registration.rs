//! Validates an agent's registration message, part by part.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_allocator::Grant;
use allotment_proto::convert::ResourceError;
use allotment_proto::internal::allot;
use allotment_proto::mesos::TaskState;
use allotment_proto::policy::{TaskPolicy, launched_millis};
use allotment_proto::{MESSAGE_LEN_MAX, convert, mesos};
use allotment_types::role::RoleError;
use allotment_types::{
    AgentId, ExecutorId, FrameworkId, IdError, Resources, Role, TaskId, Timestamp,
};
use bytes::Bytes;
use prost::Message;

use super::super::resource_cache::ResourceCache;
use super::super::tasks::updates::is_agent_reportable_state;
use super::super::text::truncated;
use super::agent::{attribute_error, parse_url};
use super::executors::{MasterExecutor, MasterExecutorKey};

/// The most attributes of one agent.
const ATTRIBUTES_MAX: usize = 1000;

/// The longest description of an agent: each of its offers carries most of it.
const AGENT_LEN_MAX: usize = MESSAGE_LEN_MAX / 2;

/// Why an agent's `Register` message is invalid.
#[derive(Debug, thiserror::Error)]
pub(in crate::internal::core) enum AgentRegistrationError {
    #[error(transparent)]
    Id(#[from] IdError),
    #[error(transparent)]
    Role(#[from] RoleError),
    #[error("the agent's {field} is empty; set it")]
    EmptyField { field: &'static str },
    #[error(
        "the agent's {field} {value:?} is too long or contains control characters; the limit is \
         {max} bytes"
    )]
    InvalidField {
        field: &'static str,
        value: String,
        max: usize,
    },
    #[error(
        "the agent's description has {len} bytes, and the limit is {AGENT_LEN_MAX}; configure \
         fewer attributes and resources"
    )]
    TooLarge { len: usize },
    #[error("the agent's url {url:?} is not a valid address; use `http://host:port`")]
    InvalidUrl { url: String },
    #[error("the agent's resources are invalid: {error}")]
    InvalidResources { error: ResourceError },
    #[error("the agent has no resources; configure cpus and mem")]
    NoResources,
    #[error("the agent has {count} attributes; the limit is {ATTRIBUTES_MAX}")]
    TooManyAttributes { count: usize },
    #[error("the agent's attribute {name:?} {problem}")]
    InvalidAttribute { name: String, problem: &'static str },
    #[error("the agent's remaining lifetime {seconds} is not a valid number of seconds")]
    InvalidLifetime { seconds: f64 },
    #[error("a framework that the agent reports has no id")]
    MissingFrameworkId,
    #[error(
        "the agent reports task {task} of framework {framework}, but does not report that \
         framework"
    )]
    UnknownTaskFramework {
        task: TaskId,
        framework: FrameworkId,
    },
    #[error("the agent reports task {task} in state {state}, which only a master may report")]
    InvalidTaskState { task: TaskId, state: &'static str },
    #[error("the agent reports task {task} with invalid resources: {error}")]
    InvalidTaskResources { task: TaskId, error: ResourceError },
    #[error(
        "the agent reports tasks that exceed its resources: task {task} holds {resources}, but \
         the others leave only {free} of {total}"
    )]
    TasksExceedResources {
        task: TaskId,
        resources: Box<Resources>,
        free: Box<Resources>,
        total: Box<Resources>,
    },
    #[error("the agent reports task {task} twice")]
    DuplicateTask { task: TaskId },
    #[error(
        "the agent reports executor {executor} of framework {framework}, but does not report \
         that framework"
    )]
    UnknownExecutorFramework {
        executor: ExecutorId,
        framework: FrameworkId,
    },
    #[error("the agent reports executor {executor} with invalid resources: {error}")]
    InvalidExecutorResources {
        executor: ExecutorId,
        error: ResourceError,
    },
    #[error(
        "the agent reports executors that exceed its resources: executor {executor} holds \
         {resources}, but the others leave only {free} of {total}"
    )]
    ExecutorsExceedResources {
        executor: ExecutorId,
        resources: Box<Resources>,
        free: Box<Resources>,
        total: Box<Resources>,
    },
    #[error("the agent reports executor {executor} twice")]
    DuplicateExecutor { executor: ExecutorId },
}

/// A task that an agent reports.
#[derive(Debug)]
pub(super) struct ReportedTask {
    pub(in super::super) name: String,
    pub(in super::super) executor: Option<ExecutorId>,
    pub(in super::super) role: Option<Role>,
    pub(in super::super) resources: Resources,
    pub(in super::super) state: TaskState,
    pub(in super::super) policy: Option<Box<TaskPolicy>>,
    pub(in super::super) is_movable: bool,
    pub(in super::super) shared_gpu: Option<u32>,
    pub(in super::super) owner: Option<std::sync::Arc<str>>,
    pub(in super::super) launched_at: Option<Timestamp>,
    pub(in super::super) details: Bytes,
}

/// A registration whose every part was checked on its own.
#[derive(Debug)]
pub(super) struct AgentRegistration {
    pub(in super::super) id: Option<AgentId>,
    pub(in super::super) info: mesos::AgentInfo,
    pub(in super::super) url: String,
    pub(in super::super) wire_url: mesos::Url,
    pub(in super::super) version: String,
    pub(in super::super) total: Resources,
    pub(in super::super) tasks: BTreeMap<(FrameworkId, TaskId), ReportedTask>,
    pub(in super::super) executors: BTreeMap<MasterExecutorKey, MasterExecutor>,
    pub(in super::super) frameworks: BTreeMap<FrameworkId, mesos::FrameworkInfo>,
    pub(in super::super) attempt: Option<allot::Attempt>,
    /// The agent's remaining lifetime.
    pub(in super::super) remaining: Option<Duration>,
}

impl AgentRegistration {
    pub(in super::super) fn new(
        register: allot::Register,
        cache: &mut ResourceCache,
    ) -> Result<Self, AgentRegistrationError> {
        let info = register.agent;
        let bounded = |field: &'static str, text: &str, max: usize| {
            if text.is_empty() {
                return Err(AgentRegistrationError::EmptyField { field });
            }
            if text.len() > max || text.chars().any(char::is_control) {
                return Err(AgentRegistrationError::InvalidField {
                    field,
                    value: truncated(text),
                    max,
                });
            }
            Ok(())
        };
        let len = info.encoded_len();
        if len > AGENT_LEN_MAX {
            return Err(AgentRegistrationError::TooLarge { len });
        }
        bounded("hostname", &info.hostname, 255)?;
        bounded("version", &register.version, 64)?;
        let id = info.id.as_ref().filter(|id| !id.value.is_empty());
        let id = id.map(AgentId::try_from).transpose()?;
        let wire_url =
            parse_url(&register.url).ok_or_else(|| AgentRegistrationError::InvalidUrl {
                url: truncated(&register.url),
            })?;
        let total = cache
            .parse(&info.resources)
            .map_err(|error| AgentRegistrationError::InvalidResources { error })?;
        if total.is_empty() {
            return Err(AgentRegistrationError::NoResources);
        }
        if info.attributes.len() > ATTRIBUTES_MAX {
            return Err(AgentRegistrationError::TooManyAttributes {
                count: info.attributes.len(),
            });
        }
        for attribute in &info.attributes {
            if let Some(fault) = attribute_error(attribute) {
                let name = truncated(&attribute.name);
                return Err(AgentRegistrationError::InvalidAttribute {
                    name,
                    problem: fault,
                });
            }
        }
        let remaining = register.remaining_seconds.map(|seconds| {
            Duration::try_from_secs_f64(seconds)
                .map_err(|_| AgentRegistrationError::InvalidLifetime { seconds })
        });
        let remaining = remaining.transpose()?;
        let mut frameworks = BTreeMap::new();
        for framework in register.frameworks {
            let id = framework
                .id
                .as_ref()
                .ok_or(AgentRegistrationError::MissingFrameworkId)?;
            let id = FrameworkId::try_from(id)?;
            frameworks.insert(id, framework);
        }
        let mut free = total.clone();
        let executors = checked_executors(register.executors, (&total, &mut free), &frameworks)?;
        let tasks = checked_tasks(register.tasks, (&total, free), &frameworks, cache)?;
        Ok(Self {
            id,
            info,
            url: register.url,
            wire_url,
            version: register.version,
            total,
            tasks,
            executors,
            frameworks,
            attempt: register.attempt,
            remaining,
        })
    }
}

fn checked_tasks(
    records: Vec<allot::TaskRecord>,
    (total, mut free): (&Resources, Resources),
    frameworks: &BTreeMap<FrameworkId, mesos::FrameworkInfo>,
    cache: &mut ResourceCache,
) -> Result<BTreeMap<(FrameworkId, TaskId), ReportedTask>, AgentRegistrationError> {
    let mut tasks = BTreeMap::new();
    for record in records {
        let state = record.state();
        let framework = FrameworkId::try_from(&record.framework_id)?;
        let task = TaskId::try_from(&record.task.task_id)?;
        if !frameworks.contains_key(&framework) {
            return Err(AgentRegistrationError::UnknownTaskFramework { task, framework });
        }
        if !is_agent_reportable_state(state) {
            return Err(AgentRegistrationError::InvalidTaskState {
                task,
                state: state.as_str_name(),
            });
        }
        let resources = cache
            .parse(&record.task.resources)
            .map_err(|error| AgentRegistrationError::InvalidTaskResources {
                task: task.clone(),
                error,
            })?
            .naming_volumes_of(total);
        if !convert::is_terminal(state) {
            // Oversubscribed cores are not part of the total.
            if !free.contains(&resources.without_revocable_cpus()) {
                return Err(AgentRegistrationError::TasksExceedResources {
                    task,
                    resources: Box::new(resources),
                    free: Box::new(free),
                    total: Box::new(total.clone()),
                });
            }
            // Shared volumes remain available to other tasks.
            free.subtract(&resources.unshared());
        }
        let role = role_of(&record.task.resources)?;
        let executor = record.task.executor.as_ref().map(|e| &e.executor_id);
        let executor = executor.map(ExecutorId::try_from).transpose();
        let reported = ReportedTask {
            // An earlier version may have launched it with labels that are invalid now.
            policy: TaskPolicy::read(&record.task).ok().flatten().map(Box::new),
            is_movable: allotment_proto::policy::is_movable(&record.task),
            shared_gpu: allotment_proto::gpus::shared_device(&record.task),
            owner: allotment_proto::policy::owner(&record.task).map(Into::into),
            launched_at: launched_millis(&record.task).map(Timestamp::from_millis),
            // A copy, because the decoded bytes would keep the whole registration in memory.
            details: (record.details.as_deref())
                .filter(|details| details.len() <= allotment_proto::details::LEN_MAX)
                .map(Bytes::copy_from_slice)
                .unwrap_or_default(),
            name: record.task.name,
            executor: executor?,
            role,
            resources,
            state,
        };
        if tasks.insert((framework, task.clone()), reported).is_some() {
            return Err(AgentRegistrationError::DuplicateTask { task });
        }
    }
    Ok(tasks)
}

/// The role that resources are allocated to.
fn role_of(resources: &[mesos::Resource]) -> Result<Option<Role>, AgentRegistrationError> {
    resources
        .iter()
        .find_map(|r| r.allocation_info.as_ref()?.role.as_deref())
        .map(Role::parse)
        .transpose()
        .map_err(AgentRegistrationError::Role)
}

fn checked_executors(
    records: Vec<allot::ExecutorRecord>,
    (total, free): (&Resources, &mut Resources),
    frameworks: &BTreeMap<FrameworkId, mesos::FrameworkInfo>,
) -> Result<BTreeMap<MasterExecutorKey, MasterExecutor>, AgentRegistrationError> {
    let mut executors = BTreeMap::new();
    for record in records {
        let info = record.executor;
        let framework = FrameworkId::try_from(&record.framework_id)?;
        let id = ExecutorId::try_from(&info.executor_id)?;
        if !frameworks.contains_key(&framework) {
            return Err(AgentRegistrationError::UnknownExecutorFramework {
                executor: id,
                framework,
            });
        }
        let resources = convert::resources_from_wire(&info.resources)
            .map_err(|error| AgentRegistrationError::InvalidExecutorResources {
                executor: id.clone(),
                error,
            })?
            .naming_volumes_of(total);
        if !free.contains(&resources.without_revocable_cpus()) {
            return Err(AgentRegistrationError::ExecutorsExceedResources {
                executor: id,
                resources: Box::new(resources),
                free: Box::new(free.clone()),
                total: Box::new(total.clone()),
            });
        }
        free.subtract(&resources.unshared());
        let grant = Grant {
            framework: framework.clone(),
            role: role_of(&info.resources)?.unwrap_or_else(Role::star),
            resources,
        };
        let executor = MasterExecutor { info, grant };
        if executors
            .insert((framework, id.clone()), executor)
            .is_some()
        {
            return Err(AgentRegistrationError::DuplicateExecutor { executor: id });
        }
    }
    Ok(executors)
}
