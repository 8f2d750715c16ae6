//! What an agent says when it registers, each part checked on its own.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_allocator::Grant;
use allotment_proto::mesos::TaskState;
use allotment_proto::policy::{TaskPolicy, launched_millis};
use allotment_proto::{MESSAGE_LEN_MAX, allot, convert, mesos};
use allotment_types::{AgentId, ExecutorId, FrameworkId, Resources, Role, TaskId, Timestamp};
use bytes::Bytes;
use prost::Message;

use super::super::tasks::updates::is_agents_state;
use super::super::text::truncated;
use super::agent::{attribute_fault, parse_url};
use super::executors::{Executor, ExecutorKey};

/// The most attributes of one agent.
const ATTRIBUTES_MAX: usize = 1000;

/// The longest description of an agent: each of its offers carries most of it.
const AGENT_LEN_MAX: usize = MESSAGE_LEN_MAX / 2;

/// A task that an agent reports.
#[derive(Debug)]
pub(super) struct Reported {
    pub(in super::super) name: String,
    pub(in super::super) executor: Option<ExecutorId>,
    pub(in super::super) role: Option<Role>,
    pub(in super::super) resources: Resources,
    pub(in super::super) state: TaskState,
    pub(in super::super) policy: Option<Box<TaskPolicy>>,
    pub(in super::super) owner: Option<std::sync::Arc<str>>,
    pub(in super::super) launched_at: Option<Timestamp>,
    pub(in super::super) details: Bytes,
}

/// A registration whose every part was checked on its own.
#[derive(Debug)]
pub(super) struct Registration {
    pub(in super::super) id: Option<AgentId>,
    pub(in super::super) info: mesos::AgentInfo,
    pub(in super::super) url: String,
    pub(in super::super) wire_url: mesos::Url,
    pub(in super::super) version: String,
    pub(in super::super) total: Resources,
    pub(in super::super) tasks: BTreeMap<(FrameworkId, TaskId), Reported>,
    pub(in super::super) executors: BTreeMap<ExecutorKey, Executor>,
    pub(in super::super) frameworks: BTreeMap<FrameworkId, mesos::FrameworkInfo>,
    pub(in super::super) attempt: Option<allot::Attempt>,
    /// Until the end of its lifetime.
    pub(in super::super) remaining: Option<Duration>,
}

impl Registration {
    pub(in super::super) fn new(register: allot::Register) -> Result<Self, String> {
        let info = register.agent;
        let bounded = |what: &str, text: &str, max: usize| {
            if text.is_empty() {
                return Err(format!("the agent's {what} is empty; set it"));
            }
            if text.len() > max || text.chars().any(char::is_control) {
                return Err(format!(
                    "the agent's {what} {:?} is too long or contains control characters; the \
                     limit is {max} bytes",
                    truncated(text)
                ));
            }
            Ok(())
        };
        let len = info.encoded_len();
        if len > AGENT_LEN_MAX {
            return Err(format!(
                "the agent's description has {len} bytes, and the limit is {AGENT_LEN_MAX}; \
                 configure fewer attributes and resources"
            ));
        }
        bounded("hostname", &info.hostname, 255)?;
        bounded("version", &register.version, 64)?;
        let id = info.id.as_ref().filter(|id| !id.value.is_empty());
        let id = id
            .map(AgentId::try_from)
            .transpose()
            .map_err(|e| e.to_string())?;
        let wire_url = parse_url(&register.url).ok_or_else(|| {
            format!(
                "the agent's url {:?} is not a valid address; use `http://host:port`",
                truncated(&register.url)
            )
        })?;
        let total = convert::resources_from_wire(&info.resources)
            .map_err(|e| format!("the agent's resources are invalid: {e}"))?;
        if total.is_empty() {
            return Err("the agent has no resources; configure cpus and mem".to_owned());
        }
        if info.attributes.len() > ATTRIBUTES_MAX {
            return Err(format!(
                "the agent has {} attributes; the limit is {ATTRIBUTES_MAX}",
                info.attributes.len()
            ));
        }
        for attribute in &info.attributes {
            if let Some(fault) = attribute_fault(attribute) {
                let name = truncated(&attribute.name);
                return Err(format!("the agent's attribute {name:?} {fault}"));
            }
        }
        let remaining = register.remaining_seconds.map(|seconds| {
            Duration::try_from_secs_f64(seconds).map_err(|_| {
                format!("the agent's remaining lifetime {seconds} is not a valid number of seconds")
            })
        });
        let remaining = remaining.transpose()?;
        let mut frameworks = BTreeMap::new();
        for framework in register.frameworks {
            let id = framework
                .id
                .as_ref()
                .ok_or("a framework that the agent reports has no id")?;
            let id = FrameworkId::try_from(id).map_err(|e| e.to_string())?;
            frameworks.insert(id, framework);
        }
        let mut free = total.clone();
        let executors = checked_executors(register.executors, (&total, &mut free), &frameworks)?;
        let tasks = checked_tasks(register.tasks, (&total, free), &frameworks)?;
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
) -> Result<BTreeMap<(FrameworkId, TaskId), Reported>, String> {
    let mut tasks = BTreeMap::new();
    for record in records {
        let state = record.state();
        let framework = FrameworkId::try_from(&record.framework_id).map_err(|e| e.to_string())?;
        let task = TaskId::try_from(&record.task.task_id).map_err(|e| e.to_string())?;
        if !frameworks.contains_key(&framework) {
            return Err(format!(
                "the agent reports task {task} of framework {framework}, but does not report \
                 that framework"
            ));
        }
        if !is_agents_state(state) {
            return Err(format!(
                "the agent reports task {task} in state {}, which only a master may report",
                state.as_str_name()
            ));
        }
        let resources = convert::resources_from_wire(&record.task.resources)
            .map_err(|e| format!("the agent reports task {task} with invalid resources: {e}"))?
            .naming_volumes_of(total);
        if !convert::is_terminal(state) {
            // Oversubscribed cores are not part of the total.
            if !free.contains(&resources.without_revocable_cpus()) {
                return Err(format!(
                    "the agent reports tasks that exceed its resources: task {task} holds \
                     {resources}, but the others leave only {free} of {total}"
                ));
            }
            // Shared volumes stay for the others.
            free.subtract(&resources.unshared());
        }
        let role = role_of(&record.task.resources)?;
        let executor = record.task.executor.as_ref().map(|e| &e.executor_id);
        let executor = executor.map(ExecutorId::try_from).transpose();
        let reported = Reported {
            // An earlier version may have launched it with labels that are invalid now.
            policy: TaskPolicy::read(&record.task).ok().flatten().map(Box::new),
            owner: allotment_proto::policy::owner(&record.task).map(Into::into),
            launched_at: launched_millis(&record.task).map(Timestamp::from_millis),
            // A copy, because the decoded bytes would keep the whole registration in memory.
            details: (record.details.as_deref())
                .filter(|details| details.len() <= allotment_proto::details::LEN_MAX)
                .map(Bytes::copy_from_slice)
                .unwrap_or_default(),
            name: record.task.name,
            executor: executor.map_err(|e| e.to_string())?,
            role,
            resources,
            state,
        };
        if tasks.insert((framework, task.clone()), reported).is_some() {
            return Err(format!("the agent reports task {task} twice"));
        }
    }
    Ok(tasks)
}

/// The role that resources are allocated to.
fn role_of(resources: &[mesos::Resource]) -> Result<Option<Role>, String> {
    resources
        .iter()
        .find_map(|r| r.allocation_info.as_ref()?.role.as_deref())
        .map(Role::parse)
        .transpose()
        .map_err(|e| e.to_string())
}

fn checked_executors(
    records: Vec<allot::ExecutorRecord>,
    (total, free): (&Resources, &mut Resources),
    frameworks: &BTreeMap<FrameworkId, mesos::FrameworkInfo>,
) -> Result<BTreeMap<ExecutorKey, Executor>, String> {
    let mut executors = BTreeMap::new();
    for record in records {
        let info = record.executor;
        let framework = FrameworkId::try_from(&record.framework_id).map_err(|e| e.to_string())?;
        let id = ExecutorId::try_from(&info.executor_id).map_err(|e| e.to_string())?;
        if !frameworks.contains_key(&framework) {
            return Err(format!(
                "the agent reports executor {id} of framework {framework}, but does not report \
                 that framework"
            ));
        }
        let resources = convert::resources_from_wire(&info.resources)
            .map_err(|e| format!("the agent reports executor {id} with invalid resources: {e}"))?
            .naming_volumes_of(total);
        if !free.contains(&resources.without_revocable_cpus()) {
            return Err(format!(
                "the agent reports executors that exceed its resources: executor {id} holds \
                 {resources}, but the others leave only {free} of {total}"
            ));
        }
        free.subtract(&resources.unshared());
        let grant = Grant {
            framework: framework.clone(),
            role: role_of(&info.resources)?.unwrap_or_else(Role::star),
            resources,
        };
        let executor = Executor { info, grant };
        if executors
            .insert((framework, id.clone()), executor)
            .is_some()
        {
            return Err(format!("the agent reports executor {id} twice"));
        }
    }
    Ok(executors)
}
