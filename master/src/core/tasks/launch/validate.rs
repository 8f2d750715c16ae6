//! Validates tasks before launch, and checks that they fit into their offers.

mod error;
mod fields;
mod groups;

use allotment_allocator::Grant;
use allotment_proto::convert::{self, ResourceError};
use allotment_proto::limits::RunTimeExceeded;
use allotment_proto::mesos;
use allotment_proto::policy::TaskPolicy;
use allotment_types::gpus::{InvalidGpuCount, check_gpus, is_fraction};
use allotment_types::{
    AgentId, ExecutorId, Fixed, FrameworkId, IdError, ResourceValue, Resources, Role, Shortfall,
    TaskId,
};
use prost::Message;

use self::error::LaunchFieldError;
use super::size;
use crate::internal::core::agents::agent::MasterAgent;
use crate::internal::core::agents::equivalence::{self, DifferingField};
use crate::internal::core::agents::executors;
use crate::internal::core::agents::executors::MasterExecutor;
use crate::internal::core::agents::gpus::{GpuShare, gpus_of};
use crate::internal::core::frameworks::accept::AcceptedResources;
use crate::internal::core::frameworks::framework::MasterFramework;
use crate::internal::core::network::error::PublishPortsError;
use crate::internal::core::offers::operations::{PartialDiskError, check_whole_disks};
use crate::internal::core::resource_cache::ResourceCache;
use crate::internal::core::text::truncated;

/// The longest task name, in bytes.
const NAME_MAX: usize = 4096;

/// The maximum number of one framework's tasks that are live or await an acknowledgement: about
/// 100 MB of memory. Beyond it, the framework can launch only on agents that have fewer than the
/// second number, so the bound grows with the cluster.
const TASKS_MAX: usize = 100_000;
const AGENT_TASKS_MAX: usize = 1000;

/// Why a task was not launched.
#[derive(Debug, thiserror::Error)]
pub(super) enum TaskFault {
    #[error(transparent)]
    RunTime(#[from] RunTimeExceeded),
    #[error(transparent)]
    Id(#[from] IdError),
    #[error("the task label {0}")]
    Policy(String),
    #[error(
        "task id {0} is in use by an active task of this framework; kill that task first or \
         choose another id"
    )]
    Live(TaskId),
    #[error(
        "task id {0} belongs to a terminated task whose last update is not acknowledged yet; \
         acknowledge it first or choose another id"
    )]
    Unacknowledged(TaskId),
    #[error(
        "the framework has reached the limit of {TASKS_MAX} active or unacknowledged tasks, \
         and the agent has {AGENT_TASKS_MAX} or more; acknowledge updates, wait for tasks to finish, \
         or use other agents"
    )]
    TooMany,
    #[error("the name has {0} bytes; the limit is {NAME_MAX}")]
    Name(usize),
    #[error(
        "the task specifies agent {named}, but its offers are for agent {offered}; use the agent \
         of the offers"
    )]
    Agent { named: String, offered: AgentId },
    #[error(transparent)]
    Resources(#[from] ResourceError),
    #[error("the task requests no resources; request cpus or mem")]
    NoResources,
    #[error(
        "the task's resources are allocated to role {named}, but its offers are allocated to \
         role {offered}"
    )]
    Role { named: String, offered: Role },
    #[error(
        "the task does not fit in the remaining offered resources: {0}; request less or decline \
         the offers"
    )]
    TooBig(String),
    #[error("the task mixes revocable and non-revocable {0}; request only one kind")]
    MixedRevocable(String),
    #[error(transparent)]
    Partial(#[from] PartialDiskError),
    #[error(transparent)]
    GpuCount(#[from] InvalidGpuCount),
    #[error("{0} is not a valid GPU count {1}; request a whole number")]
    GpuFraction(Fixed, &'static str),
    #[error(
        "{0} is requested by more than one of the tasks and their executor; assign each port or \
         item once"
    )]
    Overlap(Resources),
    #[error("the task's {0}")]
    Field(LaunchFieldError),
    #[error("the executor's {0}")]
    ExecutorField(LaunchFieldError),
    #[error("`share_cgroups` can be false only for tasks in a task group; omit it")]
    OwnCgroups,
    #[error("the task has no command; set `command.value` or `executor`")]
    NoCommand,
    #[error("the task has both a command and an executor; set only one")]
    CommandAndExecutor,
    #[error("the task's executor differs from its group's in {0}; omit `executor` from the tasks")]
    OtherExecutor(DifferingField),
    #[error("resource limits on a task in a group require `share_cgroups` to be false")]
    LimitsInGroup,
    #[error("task {0} appears twice in the group; remove the duplicate")]
    DuplicateInGroup(TaskId),
    #[error("the tasks of a group cannot be sent ahead; remove the label `allot.ahead`")]
    AheadInGroup,
    #[error(
        "the executor has type DEFAULT, which only runs task groups; use LAUNCH_GROUP, or give \
         the task a `command`"
    )]
    DefaultOutsideGroup,
    #[error(
        "the executor has no command; set `command.value`, or use type DEFAULT with a task group"
    )]
    ExecutorNoCommand,
    #[error("the executor has type DEFAULT and a command; omit the command")]
    DefaultWithCommand,
    #[error("no default executor {0} runs on this agent; remove the label `allot.join`")]
    NothingToJoin(String),
    #[error("the executor's type is not set; set DEFAULT or CUSTOM")]
    ExecutorType,
    #[error(
        "the executor specifies framework {named}, but this is framework {expected}; omit the \
         framework id"
    )]
    ExecutorFramework {
        named: String,
        expected: FrameworkId,
    },
    #[error(
        "executor {0} is already running with a different definition of {1}; use the same \
         definition, or choose another id"
    )]
    ExecutorDiffers(ExecutorId, DifferingField),
    #[error(
        "the task's description has {len} bytes, and the limit is {max}; have the task fetch \
         large data instead, for example with `uris`"
    )]
    TooLong { len: usize, max: usize },
    #[error(
        "the executor descriptions on agent {agent} would total {len} bytes, and the limit is \
         {max}; make the description smaller, or use another agent"
    )]
    Executors {
        agent: AgentId,
        len: usize,
        max: usize,
    },
    #[error(transparent)]
    Ports(#[from] PublishPortsError),
    #[error("not supported yet: {0}")]
    Unsupported(&'static str),
}

/// Why a task group was not launched.
#[derive(Debug, thiserror::Error)]
pub(super) enum TaskGroupError {
    #[error(transparent)]
    RunTime(#[from] RunTimeExceeded),
    #[error("the group cannot be launched: {cause}")]
    Group { cause: TaskFault },
    #[error("Task '{id}' is invalid: {cause}")]
    Task { id: String, cause: TaskFault },
    #[error(transparent)]
    Ports(#[from] PublishPortsError),
}

/// A task that is valid by itself, with its requested resources.
#[derive(Debug)]
pub(super) struct ValidatedTask {
    pub(super) id: TaskId,
    pub(super) resources: Resources,
    /// The length of its description.
    pub(super) len: usize,
    pub(super) policy: Option<Box<TaskPolicy>>,
    /// The device of a fraction, which is chosen after validation.
    pub(super) gpu_share: Option<GpuShare>,
}

/// The executor that a task or group specifies, with its new state entry if it is not running yet.
pub(super) type ResolvedExecutor = (ExecutorId, Option<MasterExecutor>);

/// A validated task of a LAUNCH, with its executor.
#[derive(Debug)]
pub(super) struct ValidatedSingleLaunch {
    pub(super) task: ValidatedTask,
    pub(super) executor: Option<ResolvedExecutor>,
}

/// Checks a task of a LAUNCH.
pub(super) fn validate_single(
    framework: &MasterFramework,
    agent: &MasterAgent,
    accepted: &AcceptedResources,
    info: &mesos::TaskInfo,
    cache: &mut ResourceCache,
) -> Result<ValidatedSingleLaunch, TaskFault> {
    let validated = validate_task(framework, agent, accepted, info, cache)?;
    if framework.has_mesos_semantics {
        reject_gpu_fraction(&validated.resources, "in the Mesos API")?;
    } else if info.executor.is_some() {
        reject_gpu_fraction(&validated.resources, "for a task with an executor")?;
    } else if !agent.can_share_gpus() {
        reject_gpu_fraction(
            &validated.resources,
            "for an agent without the feature `gpu-shares`",
        )?;
    }
    groups::check(
        agent,
        info.container.as_deref(),
        groups::ContainerOwnerKind::Other,
    )
    .map_err(TaskFault::Field)?;
    check_description_len(framework, validated.len)?;
    if info.executor.is_none() && has_own_cgroups(info) {
        return Err(TaskFault::OwnCgroups);
    }
    let has_command = specifies_program(info.command.as_ref(), info.container.as_deref());
    let executor = match &info.executor {
        Some(_) if info.command.is_some() => return Err(TaskFault::CommandAndExecutor),
        Some(executor) if is_default(executor) => return Err(TaskFault::DefaultOutsideGroup),
        Some(executor) => Some(resolve_executor(framework, agent, accepted, executor)?),
        None if !has_command => return Err(TaskFault::NoCommand),
        None => None,
    };
    let new = executor.as_ref().and_then(|(_, new)| new.as_ref());
    let mut needed = validated.resources.unshared();
    if let Some(new) = new {
        add_disjoint(&mut needed, &new.grant.resources)?;
    }
    if validated.resources.is_empty() && (info.executor.is_none() || needed.is_empty()) {
        return Err(TaskFault::NoResources);
    }
    check_fit(accepted, &needed, [&validated])?;
    Ok(ValidatedSingleLaunch {
        task: validated,
        executor,
    })
}

/// Gives a group with the label `allot.join` the description of the executor that it joins.
pub(super) fn join_executor(
    framework: &MasterFramework,
    agent: &MasterAgent,
    executor: &mut mesos::ExecutorInfo,
    tasks: &[mesos::TaskInfo],
) -> Result<(), TaskGroupError> {
    use allotment_proto::groups::{JOIN, label};
    if tasks.iter().all(|task| label(task, JOIN).is_none()) {
        return Ok(());
    }
    let id = ExecutorId::try_from(&executor.executor_id).ok();
    let running = id.and_then(|id| agent.executors.get(&(framework.id.clone(), id)));
    let running =
        running
            .filter(|it| is_default(&it.info))
            .ok_or_else(|| TaskGroupError::Group {
                cause: TaskFault::NothingToJoin(truncated(&executor.executor_id.value)),
            })?;
    executor.clone_from(&running.info);
    Ok(())
}

/// Checks the tasks of a LAUNCH_GROUP. If one is invalid, the error message applies to all of them.
pub(super) fn validate_group(
    framework: &MasterFramework,
    agent: &MasterAgent,
    accepted: &AcceptedResources,
    (executor, tasks): (&mesos::ExecutorInfo, &[mesos::TaskInfo]),
    cache: &mut ResourceCache,
) -> Result<(Vec<ValidatedTask>, ResolvedExecutor), TaskGroupError> {
    let group_error = |cause: TaskFault| TaskGroupError::Group { cause };
    if executor.r#type() == mesos::executor_info::Type::Unknown {
        return Err(group_error(TaskFault::ExecutorType));
    }
    let resolved_executor =
        resolve_executor(framework, agent, accepted, executor).map_err(group_error)?;
    let mut needed = Resources::EMPTY;
    if let Some(new) = &resolved_executor.1 {
        needed.add(&new.grant.resources.unshared());
    }
    let mut validated_tasks: Vec<ValidatedTask> = Vec::with_capacity(tasks.len());
    for info in tasks {
        let task_error = |cause: TaskFault| {
            let id = truncated(&info.task_id.value);
            TaskGroupError::Task { id, cause }
        };
        let validated =
            validate_task(framework, agent, accepted, info, cache).map_err(task_error)?;
        if validated_tasks.iter().any(|other| other.id == validated.id) {
            return Err(group_error(TaskFault::DuplicateInGroup(validated.id)));
        }
        if allotment_proto::policy::has_flag(info, allotment_proto::policy::AHEAD) {
            return Err(task_error(TaskFault::AheadInGroup));
        }
        let owner = match is_default(executor) {
            true => groups::ContainerOwnerKind::GroupTask,
            false => groups::ContainerOwnerKind::Other,
        };
        let field_check = groups::check(agent, info.container.as_deref(), owner);
        field_check.map_err(TaskFault::Field).map_err(task_error)?;
        check_group_task(executor, info).map_err(task_error)?;
        reject_gpu_fraction(&validated.resources, "in a task group").map_err(task_error)?;
        add_disjoint(&mut needed, &validated.resources.unshared()).map_err(group_error)?;
        validated_tasks.push(validated);
    }
    // Each task is sent with a copy of the executor's description.
    let executor_len = executor.encoded_len();
    for validated in &mut validated_tasks {
        validated.len += executor_len;
    }
    let len = validated_tasks
        .iter()
        .map(|validated| validated.len)
        .sum::<usize>()
        + executor_len;
    check_description_len(framework, len).map_err(group_error)?;
    check_fit(accepted, &needed, &validated_tasks).map_err(group_error)?;
    Ok((validated_tasks, resolved_executor))
}

/// The checks that apply only to tasks in a group.
fn check_group_task(
    executor: &mesos::ExecutorInfo,
    info: &mesos::TaskInfo,
) -> Result<(), TaskFault> {
    if let Some(task_executor) = &info.executor {
        equivalence::compare(task_executor, executor).map_err(TaskFault::OtherExecutor)?;
    }
    let has_command = specifies_program(info.command.as_ref(), info.container.as_deref());
    if is_default(executor) && !has_command {
        return Err(TaskFault::NoCommand);
    }
    // Frameworks that use lifecycles know that every task has its own cgroups here.
    let has_lifecycle =
        (info.container.as_ref()).is_some_and(|task_executor| task_executor.lifecycle.is_some());
    if !info.limits.is_empty() && !has_own_cgroups(info) && !has_lifecycle {
        return Err(TaskFault::LimitsInGroup);
    }
    if info.resources.is_empty() && !groups::is_init(info) {
        return Err(TaskFault::NoResources);
    }
    Ok(())
}

fn reject_gpu_fraction(resources: &Resources, context: &'static str) -> Result<(), TaskFault> {
    let gpus = gpus_of(resources);
    if is_fraction(gpus) {
        return Err(TaskFault::GpuFraction(gpus, context));
    }
    Ok(())
}

fn has_own_cgroups(info: &mesos::TaskInfo) -> bool {
    let linux = info.container.as_ref().and_then(|c| c.linux_info.as_ref());
    linux.is_some_and(|linux| linux.share_cgroups == Some(false))
}

/// Adds `more` to `needed`, and fails if both contain the same port or set item. A plain sum would
/// count it only once.
fn add_disjoint(needed: &mut Resources, more: &Resources) -> Result<(), TaskFault> {
    for (name, lot, value) in more.iter() {
        if matches!(value, ResourceValue::Scalar(_)) {
            continue;
        }
        let single = Resources::EMPTY.with(name.clone(), lot.clone(), value.clone());
        let common = single.minus(&single.minus(needed));
        if !common.is_empty() {
            return Err(TaskFault::Overlap(common));
        }
    }
    needed.add(more);
    Ok(())
}

/// Whether a program is specified: by the command, or by the image if the command defers to it.
fn specifies_program(
    command: Option<&mesos::CommandInfo>,
    container: Option<&mesos::ContainerInfo>,
) -> bool {
    let Some(command) = command else {
        return false;
    };
    let has_image = |container: &mesos::ContainerInfo| {
        let image = container
            .mesos
            .as_ref()
            .and_then(|mesos| mesos.image.as_ref());
        container.docker.is_some() || image.is_some()
    };
    let value = command.value.as_deref().unwrap_or_default();
    !value.is_empty() || (!command.shell() && container.is_some_and(has_image))
}

fn is_default(executor: &mesos::ExecutorInfo) -> bool {
    executor.r#type() == mesos::executor_info::Type::Default
}

/// Validates an executor's description, or compares it with that of the running executor with the
/// same id.
fn resolve_executor(
    framework: &MasterFramework,
    agent: &MasterAgent,
    accepted: &AcceptedResources,
    info: &mesos::ExecutorInfo,
) -> Result<ResolvedExecutor, TaskFault> {
    let id = ExecutorId::try_from(&info.executor_id)?;
    let foreign = info
        .framework_id
        .as_ref()
        .filter(|f| f.value != framework.id.as_str());
    if let Some(foreign) = foreign {
        return Err(TaskFault::ExecutorFramework {
            named: truncated(&foreign.value),
            expected: framework.id.clone(),
        });
    }
    let name = info.name.as_deref().unwrap_or_default();
    if name.len() > NAME_MAX {
        return Err(TaskFault::Name(name.len()));
    }
    let has_command = specifies_program(info.command.as_ref(), info.container.as_ref());
    match (is_default(info), has_command) {
        (true, _) if info.command.is_some() => return Err(TaskFault::DefaultWithCommand),
        (false, false) => return Err(TaskFault::ExecutorNoCommand),
        _ => {}
    }
    let key = (framework.id.clone(), id);
    if let Some(running) = agent.executors.get(&key) {
        return match equivalence::compare(&running.info, info) {
            Ok(()) => Ok((key.1, None)),
            Err(difference) => Err(TaskFault::ExecutorDiffers(key.1, difference)),
        };
    }
    fields::executor(info).map_err(TaskFault::ExecutorField)?;
    fields::wrapper(&agent.info, info.command.as_ref()).map_err(TaskFault::ExecutorField)?;
    let owner = match is_default(info) {
        true => groups::ContainerOwnerKind::DefaultExecutor,
        false => groups::ContainerOwnerKind::Other,
    };
    groups::check(agent, info.container.as_ref(), owner).map_err(TaskFault::ExecutorField)?;
    size::check_executors_len(agent, info).map_err(|(len, max)| TaskFault::Executors {
        agent: agent.id.clone(),
        len,
        max,
    })?;
    let parsed = convert::resources_from_wire(&info.resources)?;
    let resources = checked_resources(agent, accepted, &info.resources, &parsed)?;
    reject_gpu_fraction(&resources, "for an executor")?;
    if !resources.shared().is_empty() && !is_default(info) {
        return Err(TaskFault::Unsupported(
            "shared volumes in a custom executor's resources; assign them to its tasks",
        ));
    }
    if let Some(shortfalls) = accepted.shared.shortfalls(&resources.shared()).first() {
        return Err(TaskFault::TooBig(shortfalls.to_string()));
    }
    let executor = MasterExecutor {
        info: executors::with_defaults(&framework.id, accepted, info.clone()),
        grant: Grant {
            framework: framework.id.clone(),
            role: accepted.role.clone(),
            resources,
        },
    };
    Ok((key.1, Some(executor)))
}

/// Validates a task by itself, without checking that it fits into its offers.
fn validate_task(
    framework: &MasterFramework,
    agent: &MasterAgent,
    accepted: &AcceptedResources,
    info: &mesos::TaskInfo,
    cache: &mut ResourceCache,
) -> Result<ValidatedTask, TaskFault> {
    let id = TaskId::try_from(&info.task_id)?;
    if let Some(task) = framework.tasks.get(&id) {
        return Err(if task.is_terminal() {
            TaskFault::Unacknowledged(id)
        } else {
            TaskFault::Live(id)
        });
    }
    if framework.tasks.len() >= TASKS_MAX && agent.tasks.len() >= AGENT_TASKS_MAX {
        return Err(TaskFault::TooMany);
    }
    if info.name.len() > NAME_MAX {
        return Err(TaskFault::Name(info.name.len()));
    }
    if info.agent_id.value != accepted.agent.as_str() {
        return Err(TaskFault::Agent {
            named: truncated(&info.agent_id.value),
            offered: accepted.agent.clone(),
        });
    }
    let parsed = cache.parse(&info.resources)?;
    let resources = checked_resources(agent, accepted, &info.resources, &parsed)?;
    fields::task(info, &resources).map_err(TaskFault::Field)?;
    fields::wrapper(&agent.info, info.command.as_ref()).map_err(TaskFault::Field)?;
    let len = size::task_len(info, &accepted.role);
    let policy = TaskPolicy::read(info)
        .map_err(TaskFault::Policy)?
        .map(Box::new);
    Ok(ValidatedTask {
        id,
        resources,
        len,
        policy,
        gpu_share: None,
    })
}

fn check_description_len(framework: &MasterFramework, len: usize) -> Result<(), TaskFault> {
    let max = size::description_len_max(framework);
    if len > max {
        return Err(TaskFault::TooLong { len, max });
    }
    Ok(())
}

/// Checks resources, which must be allocated to the offers' role and must not mix revocable and
/// non-revocable amounts of one name.
fn checked_resources(
    agent: &MasterAgent,
    accepted: &AcceptedResources,
    wire: &[mesos::Resource],
    parsed: &Resources,
) -> Result<Resources, TaskFault> {
    let resources = parsed.naming_volumes_of(&accepted.remaining.plus(&accepted.shared));
    let named = wire
        .iter()
        .filter_map(|r| r.allocation_info.as_ref()?.role.as_deref())
        .find(|role| *role != accepted.role.as_str());
    if let Some(named) = named {
        return Err(TaskFault::Role {
            named: truncated(named),
            offered: accepted.role.clone(),
        });
    }
    for (name, lot, _) in resources.iter() {
        let mixed = resources
            .iter()
            .any(|(other, l, _)| other == name && l.is_revocable() != lot.is_revocable());
        if mixed {
            return Err(TaskFault::MixedRevocable(name.as_str().to_owned()));
        }
    }
    check_gpus(gpus_of(&resources))?;
    check_whole_disks(&resources, &agent.total)?;
    Ok(resources)
}

/// Checks that the accepted resources cover the sum of the unshared resources, and each task's
/// shared volumes.
fn check_fit<'a>(
    accepted: &AcceptedResources,
    needed: &Resources,
    tasks: impl IntoIterator<Item = &'a ValidatedTask>,
) -> Result<(), TaskFault> {
    let mut shortfalls = accepted.remaining.shortfalls(needed);
    for validated in tasks {
        shortfalls.extend(accepted.shared.shortfalls(&validated.resources.shared()));
    }
    if !shortfalls.is_empty() {
        let shortfalls: Vec<String> = shortfalls.iter().map(Shortfall::to_string).collect();
        return Err(TaskFault::TooBig(shortfalls.join(", ")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_add_up_and_ports_are_assigned_once() {
        let parsed = |text: &str| text.parse::<Resources>().unwrap();
        let mut needed = parsed("cpus:1; ports:[1-2]");
        add_disjoint(&mut needed, &parsed("cpus:1; ports:[3-4]")).unwrap();
        assert_eq!(needed, parsed("cpus:2; ports:[1-4]"));
        let error = add_disjoint(&mut needed, &parsed("ports:[4-5]")).unwrap_err();
        assert!(matches!(error, TaskFault::Overlap(common) if common == parsed("ports:[4]")));
    }
}
