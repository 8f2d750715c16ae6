//! Converts a task's wire description into a container launch, or into a rejection.

use std::time::Duration;

use allotment_containerizer::spec::confinement::requests_revocable_cpus;
use allotment_containerizer::spec::gpus::CUDA_DEVICES;
pub use allotment_containerizer::spec::{ContainerLaunch, FetchUri};
use allotment_proto::convert::{resources_from_wire, variable_from_wire};
use allotment_proto::mesos::framework_info::capability::Type;
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{self, TaskState};
use allotment_proto::single_user;
use allotment_types::{
    AgentId, ExecutorId, Fixed, FrameworkId, ResourceName, Resources, Role, TaskId,
};

use super::check;
use super::image::{ImageAndNetwork, SANDBOX};
use super::lifecycle::{LifecycleSpec, first_attempt, lifecycle_of};
use super::logs;
use super::network::{check_held_ports, join_cluster};
use super::options;
use super::shared;
use super::volumes::{persistent_mounts, resolve_persistent};
use super::{AgentCoreSettings, Confinement, ContainerId, SandboxId, SandboxOwner};

/// The memory of a task that requests none, as in Mesos.
const MEM_DEFAULT: Fixed = Fixed::units(32);
/// The minimum memory limit. No program starts with less.
const MEM_MIN: Fixed = Fixed::units(4);
/// Limits on the size of one task's command, close to the kernel's own.
const ARGUMENTS_MAX: usize = 100_000;
const URIS_MAX: usize = 1000;

/// Why a task is rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaunchRejection {
    pub(super) state: TaskState,
    pub(super) reason: Reason,
    pub(super) message: String,
}

/// A command names nothing to run. The text has the task or command as its subject.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EmptyCommandError {
    #[error("has an empty shell command; set CommandInfo.value")]
    Shell,
    #[error("names no program; set CommandInfo.value, or use a shell command")]
    Program,
}

/// Why an environment variable is rejected. It never contains the value.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EnvVariableError {
    #[error("variable {name:?} {reason}")]
    Value { name: String, reason: &'static str },
    #[error("variable {name:?} configures the agent and cannot be a secret; give it a `value`")]
    SecretSetting { name: String },
    #[error("variable {name:?} has an invalid name; a name must not be empty or contain `=`")]
    InvalidName { name: String },
}

/// The default executor's run that a task's container belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct GroupRun {
    pub(super) executor: ExecutorId,
    pub(super) container: ContainerId,
}

/// The inputs from which a container's launch is planned.
struct LaunchInputs<'a> {
    /// "task x" or "executor x".
    subject: String,
    command: &'a mesos::CommandInfo,
    /// The resources, limits and container settings. An executor's are converted to a task's form.
    info: &'a mesos::TaskInfo,
    sandbox: SandboxId,
    resources: Resources,
    confinement: Confinement,
    variables: Vec<(&'static str, String)>,
}

/// Plans the launch of a task's container.
pub(super) fn plan_launch(
    settings: &AgentCoreSettings,
    agent: &AgentId,
    framework: &mesos::FrameworkInfo,
    (framework_id, id, container): (&FrameworkId, &TaskId, &ContainerId),
    info: &mesos::TaskInfo,
    free: &Resources,
    run: Option<&GroupRun>,
) -> Result<ContainerLaunch, LaunchRejection> {
    let invalid = |problem: String| LaunchRejection::invalid(format!("task {id} {problem}"));
    check::parse_checks(info).map_err(|problem| invalid(format!("asks for {problem}")))?;
    match (lifecycle_of(info), run) {
        (None, _) => {}
        (Some(lifecycle), Some(_)) => {
            LifecycleSpec::from_wire(lifecycle).map_err(|error| invalid(error.to_string()))?;
        }
        (Some(_), None) => {
            let reason =
                "has a lifecycle outside a group; use LAUNCH_GROUP with the default executor";
            return Err(invalid(reason.to_owned()));
        }
    }
    let grace = info.kill_policy.as_ref();
    let grace = grace.and_then(|policy| policy.grace_period.as_ref());
    reject_negative("kill_policy.grace_period", grace).map_err(invalid)?;
    reject_negative("max_completion_time", info.max_completion_time.as_ref()).map_err(invalid)?;
    let resources = check_fit(
        settings,
        agent,
        framework,
        &format!("task {id}"),
        info,
        free,
    )?;
    let command = info.command.as_ref();
    let command = command.ok_or_else(|| invalid("has no command; set TaskInfo.command".into()))?;
    let confinement = match run {
        None => Confinement::for_task(info),
        Some(_) => Confinement::for_group_task(info),
    };
    let (owner, executor) = match run {
        None => (SandboxOwner::Task(id.clone()), id.as_str()),
        Some(run) => {
            let owner = SandboxOwner::Nested {
                task: id.clone(),
                executor: run.executor.clone(),
                parent: run.container.clone(),
            };
            (owner, run.executor.as_str())
        }
    };
    let inputs = LaunchInputs {
        subject: format!("task {id}"),
        command,
        info,
        sandbox: SandboxId {
            framework: framework_id.clone(),
            owner,
            container: container.clone(),
        },
        resources,
        confinement: confinement.map_err(|problem| invalid(format!("asks for {problem}")))?,
        variables: vec![
            ("MESOS_TASK_ID", id.to_string()),
            ("MESOS_EXECUTOR_ID", executor.to_owned()),
        ],
    };
    build_launch(settings, agent, framework, inputs)
}

/// Plans the launch of a custom executor's container, which holds its tasks' resources in addition
/// to its own.
pub(super) fn plan_executor(
    settings: &AgentCoreSettings,
    agent: &AgentId,
    framework: &mesos::FrameworkInfo,
    (framework_id, id, container): (&FrameworkId, &ExecutorId, &ContainerId),
    (info, held, token): (&mesos::ExecutorInfo, &[mesos::Resource], &str),
    free: &Resources,
) -> Result<ContainerLaunch, LaunchRejection> {
    let invalid = |problem: String| LaunchRejection::invalid(format!("executor {id} {problem}"));
    let command = info.command.as_ref();
    let command =
        command.ok_or_else(|| invalid("has no command; set ExecutorInfo.command".into()))?;
    reject_negative("shutdown_grace_period", info.shutdown_grace_period.as_ref())
        .map_err(invalid)?;
    let requested = mesos::TaskInfo {
        resources: held.to_vec(),
        container: info.container.clone().map(Box::new),
        labels: info.labels.clone(),
        discovery: info.discovery.clone(),
        ..Default::default()
    };
    let subject = format!("executor {id}");
    let resources = check_fit(settings, agent, framework, &subject, &requested, free)?;
    let mut confinement = Confinement::for_task(&requested)
        .map_err(|problem| invalid(format!("asks for {problem}")))?;
    confinement.revocable = requests_revocable_cpus(&info.resources);
    let grace = settings.shutdown_grace(info);
    let mut variables = vec![
        ("MESOS_EXECUTOR_ID", id.to_string()),
        ("MESOS_EXECUTOR_SHUTDOWN_GRACE_PERIOD", duration_text(grace)),
        ("MESOS_EXECUTOR_AUTHENTICATION_TOKEN", token.to_owned()),
        ("MESOS_HTTP_COMMAND_EXECUTOR", "0".to_owned()),
        ("LIBPROCESS_PORT", "0".to_owned()),
    ];
    if settings.tasks_outlive_agent {
        let executors = &settings.executors;
        variables.extend([
            (
                "MESOS_RECOVERY_TIMEOUT",
                duration_text(executors.recovery_timeout),
            ),
            (
                "MESOS_SUBSCRIPTION_BACKOFF_MAX",
                duration_text(executors.reregistration_timeout),
            ),
        ]);
    }
    let inputs = LaunchInputs {
        subject,
        command,
        info: &requested,
        sandbox: SandboxId {
            framework: framework_id.clone(),
            owner: SandboxOwner::Executor(id.clone()),
            container: container.clone(),
        },
        resources,
        confinement,
        variables,
    };
    build_launch(settings, agent, framework, inputs)
}

/// The requested resources, if they fit into `free`.
pub(super) fn check_fit(
    settings: &AgentCoreSettings,
    agent: &AgentId,
    framework: &mesos::FrameworkInfo,
    subject: &str,
    info: &mesos::TaskInfo,
    free: &Resources,
) -> Result<Resources, LaunchRejection> {
    let resources = resources_from_wire(&info.resources)
        .map_err(|error| LaunchRejection::invalid(format!("{subject}: {error}")))?;
    let resources = resources.naming_volumes_of(&settings.resources);
    let shortfalls = free.shortfalls(&resources);
    if shortfalls.is_empty() {
        return Ok(resources);
    }
    let shortfalls: Vec<String> = shortfalls.iter().map(ToString::to_string).collect();
    Err(LaunchRejection {
        state: dropped_state(framework),
        reason: Reason::ResourcesUnknown,
        message: format!(
            "{subject} no longer fits on agent {agent}: {}; wait for the next offer",
            shortfalls.join(", ")
        ),
    })
}

/// A container's memory limit, in bytes.
pub(super) fn memory_bytes(resources: &Resources) -> u64 {
    let requested = resources.mem();
    let memory = if requested.is_zero() {
        MEM_DEFAULT
    } else {
        requested.max(MEM_MIN)
    };
    memory.thousandths().saturating_mul(1 << 20) / 1000
}

/// A sandbox's disk limit, in bytes; `None` if no disk was requested.
pub(super) fn disk_bytes(resources: &Resources) -> Option<u64> {
    let sandbox = resources.filter(|_, lot| lot.disk().is_none());
    let disk = sandbox.scalar(&ResourceName::DISK).thousandths();
    (disk > 0).then(|| disk.saturating_mul(1 << 20) / 1000)
}

/// Rejects a task for another user on an agent that cannot switch users. Running it as the wrong
/// user would give it that user's files and keys.
fn check_user(settings: &AgentCoreSettings, host_user: Option<&str>) -> Result<(), String> {
    let mut attributes = settings.attributes.iter();
    let single_user_value = attributes.find(|attribute| attribute.name == single_user::ATTRIBUTE);
    match single_user_value
        .and_then(|attribute| attribute.text.as_ref())
        .zip(host_user)
    {
        Some((single_user_value, user))
            if !single_user::accepts(&single_user_value.value, user) =>
        {
            let agent_user = single_user_value
                .value
                .split('/')
                .next()
                .unwrap_or_default();
            Err(format!(
                " must run as {user}, but the agent on {} runs as {agent_user} and cannot change its user; \
                 use an agent that runs as root. With --no-switch-user, this one runs all tasks as {agent_user}",
                settings.hostname
            ))
        }
        _ => Ok(()),
    }
}

/// Validates the inputs and builds the launch. This part is common to tasks and custom executors.
fn build_launch(
    settings: &AgentCoreSettings,
    agent: &AgentId,
    framework: &mesos::FrameworkInfo,
    inputs: LaunchInputs<'_>,
) -> Result<ContainerLaunch, LaunchRejection> {
    let LaunchInputs {
        subject,
        command,
        info,
        sandbox,
        resources,
        mut confinement,
        mut variables,
    } = inputs;
    let invalid = |problem: String| LaunchRejection::invalid(format!("{subject}{problem}"));
    check_user(settings, command.effective_host_user(framework)).map_err(invalid)?;
    // Use the resources as requested. The held ones name volumes as the agent does, without this
    // container's mount paths.
    let requested =
        resources_from_wire(&info.resources).map_err(|error| invalid(format!(": {error}")))?;
    let volumes = persistent_mounts(&requested).map_err(|problem| {
        invalid(format!(
            " asks for {problem}; use a relative `container_path`, and mount that sandbox path \
             elsewhere in `container.volumes`"
        ))
    })?;
    let default_executor = info
        .executor
        .as_deref()
        .filter(|_| sandbox.group_run().is_some());
    let image_and_network =
        ImageAndNetwork::from_wire(info.container.as_deref(), command, default_executor);
    let ImageAndNetwork {
        image,
        mut network,
        environment: container_variables,
    } = image_and_network.map_err(|problem| invalid(format!(" asks for {problem}")))?;
    check_held_ports(&network, &resources.ports())
        .map_err(|problem| invalid(format!(" asks for {problem}")))?;
    let persistent = (&volumes[..], image.is_some());
    resolve_persistent(&mut confinement.volumes, persistent, &settings.work_dir)
        .map_err(|problem| invalid(format!(" asks for {problem}")))?;
    let (mounted, volumes): (Vec<_>, Vec<_>) = volumes
        .into_iter()
        .partition(|volume| volume.read_only || image.is_some());
    for volume in mounted {
        let host_path = volume.host_path(&settings.work_dir);
        confinement
            .add_persistent(&volume.path, volume.read_only, host_path)
            .map_err(|problem| invalid(format!(" asks for {problem}")))?;
    }
    let image_arguments = image.as_ref().and_then(|image| image.arguments.clone());
    let (program, argv) = match image_arguments {
        // The image determines the program.
        Some(arguments) => (String::new(), arguments),
        None => program_and_argv(command).map_err(|problem| invalid(format!(" {problem}")))?,
    };
    if !command.wrapper.is_empty() && confinement.startup.is_some() {
        let reason = " has both `command.wrapper` and `container.startup`; omit one of them";
        return Err(invalid(reason.to_owned()));
    }
    confinement.wrapper.clone_from(&command.wrapper);
    confinement.may_be_short = !super::task::running_delay(info).is_zero();
    let n_arguments = command.wrapper.len() + argv.len();
    if command.uris.len() > URIS_MAX || n_arguments > ARGUMENTS_MAX {
        return Err(invalid(format!(
            " has {} URIs and {} arguments; the limits are {URIS_MAX} and {ARGUMENTS_MAX}",
            command.uris.len(),
            n_arguments
        )));
    }
    let directory = match &image {
        Some(_) => SANDBOX.to_owned(),
        None => format!("{}/{}", settings.work_dir, sandbox.directory(agent)),
    };
    let role = info
        .resources
        .iter()
        .find_map(|resource| resource.allocation_info.as_ref()?.role.clone())
        .unwrap_or_else(|| Role::star().to_string());
    join_cluster(&mut network, info, &role)
        .map_err(|problem| invalid(format!(" asks for {problem}")))?;
    // Mesos sets it only in Docker containers, and programs use it to detect one.
    if info
        .container
        .as_ref()
        .is_some_and(|container_info| container_info.docker.is_some())
    {
        let name = format!("mesos-{}", sandbox.container.as_str());
        variables.push(("MESOS_CONTAINER_NAME", name));
    }
    let host_path = (agent, &sandbox.framework, directory.as_str());
    // An image's programs are at its own paths, so the host's variables do not apply.
    let host_env = if image.is_some() {
        &[][..]
    } else {
        &settings.environment
    };
    // These variables cannot select GPUs other than the assigned ones.
    let has_gpus = !resources.scalar(&ResourceName::GPUS).is_zero();
    let overrides = container_variables.into_iter();
    let overrides = overrides.filter(|(name, _)| !has_gpus || name != CUDA_DEVICES);
    let environment = build_environment(
        settings,
        host_path,
        (role, variables),
        (host_env, command, overrides),
    )
    .map_err(|problem| invalid(format!(": {problem}")))?;
    let logs = logs::log_bounds(settings.log_limit, &environment)
        .map_err(|problem| invalid(format!(": {problem}")))?;
    let uris = command
        .uris
        .iter()
        .map(|uri| FetchUri {
            value: uri.value.clone(),
            executable: uri.executable.unwrap_or(false),
            extract: uri.extract(),
            cache: uri.cache.unwrap_or(false),
            output_file: uri.output_file.clone(),
        })
        .collect();
    let mut launch = ContainerLaunch {
        container: sandbox.container.clone(),
        attempt: lifecycle_of(info).map(|variables| first_attempt(variables, &sandbox.container)),
        sandbox,
        agent: agent.clone(),
        program,
        argv,
        environment,
        user: command.effective_host_user(framework).map(str::to_owned),
        uris,
        volumes,
        logs,
        memory_bytes: Confinement::memory_limit_bytes(info)
            .unwrap_or_else(|| memory_bytes(&resources)),
        confinement,
        image,
        network,
        resources,
        shared: None,
        nested: None,
    };
    options::apply(&mut launch, info).map_err(|problem| invalid(format!(" asks for {problem}")))?;
    shared::add_shared_volumes(&mut launch, default_executor, &settings.work_dir)
        .map_err(|problem| invalid(format!(" asks for {problem}")))?;
    Ok(launch)
}

/// Formats a duration as Mesos does (stout): a whole number in the largest possible unit.
fn duration_text(duration: Duration) -> String {
    let nanos = duration.as_nanos();
    let units = [
        (3_600_000_000_000, "hrs"),
        (60_000_000_000, "mins"),
        (1_000_000_000, "secs"),
        (1_000_000, "ms"),
        (1000, "us"),
    ];
    let unit = units
        .iter()
        .find(|(unit, _)| nanos >= *unit && nanos.is_multiple_of(*unit));
    match unit {
        Some((unit, name)) => format!("{}{name}", nanos / unit),
        None => format!("{nanos}ns"),
    }
}

impl LaunchRejection {
    pub(super) fn invalid(message: String) -> Self {
        Self {
            state: TaskState::TaskError,
            reason: Reason::TaskInvalid,
            message,
        }
    }

    /// The rejection for a task whose executor is gone without the master knowing yet.
    pub(super) fn executor_gone(framework: &mesos::FrameworkInfo, executor: &ExecutorId) -> Self {
        Self {
            state: dropped_state(framework),
            reason: Reason::ExecutorTerminated,
            message: format!(
                "executor {executor} has exited or is shutting down; launch the task on another \
                 offer"
            ),
        }
    }
}

/// TASK_DROPPED, or TASK_LOST for frameworks that are not partition-aware.
pub(super) fn dropped_state(framework: &mesos::FrameworkInfo) -> TaskState {
    if has_capability(framework, Type::PartitionAware) {
        TaskState::TaskDropped
    } else {
        TaskState::TaskLost
    }
}

/// Whether a framework announced a capability.
pub(super) fn has_capability(framework: &mesos::FrameworkInfo, wanted: Type) -> bool {
    framework
        .capabilities
        .iter()
        .any(|capability| capability.r#type() == wanted)
}

/// Rejects a negative duration. Zero is valid and means immediately.
fn reject_negative(name: &str, time: Option<&mesos::DurationInfo>) -> Result<(), String> {
    match time.map(|time| time.nanoseconds) {
        Some(nanoseconds @ ..0) => Err(format!(
            "has a {name} of {nanoseconds} ns; give 0 or more, or omit it"
        )),
        _ => Ok(()),
    }
}

/// Program and argv of a command, with or without a shell.
pub(super) fn program_and_argv(
    command: &mesos::CommandInfo,
) -> Result<(String, Vec<String>), EmptyCommandError> {
    let value = command.value.clone().unwrap_or_default();
    // proto2's default: true.
    if command.shell() {
        if value.is_empty() {
            return Err(EmptyCommandError::Shell);
        }
        let argv = vec!["sh".to_owned(), "-c".to_owned(), value];
        return Ok(("/bin/sh".to_owned(), argv));
    }
    if value.is_empty() {
        return Err(EmptyCommandError::Program);
    }
    let argv = if command.arguments.is_empty() {
        vec![value.clone()]
    } else {
        command.arguments.clone()
    };
    Ok((value, argv))
}

/// A container's environment: the variables that Mesos defines, overridden by the command's own.
fn build_environment(
    settings: &AgentCoreSettings,
    (agent, framework, directory): (&AgentId, &FrameworkId, &str),
    (role, builtin_variables): (String, Vec<(&'static str, String)>),
    (defaults, command, overrides): (
        &[(String, String)],
        &mesos::CommandInfo,
        impl Iterator<Item = (String, String)>,
    ),
) -> Result<Vec<(String, String)>, EnvVariableError> {
    let (host, port) = &settings.address;
    let endpoint = format!("{host}:{port}");
    let general = [
        ("MESOS_FRAMEWORK_ID", framework.to_string()),
        ("MESOS_SLAVE_ID", agent.to_string()),
        ("MESOS_SLAVE_PID", format!("slave(1)@{endpoint}")),
        ("MESOS_AGENT_ENDPOINT", endpoint),
        ("MESOS_DIRECTORY", directory.to_owned()),
        ("MESOS_SANDBOX", directory.to_owned()),
        ("MESOS_ALLOCATION_ROLE", role),
        (
            "MESOS_CHECKPOINT",
            u8::from(settings.tasks_outlive_agent).to_string(),
        ),
    ];
    let requested_variables = command
        .environment
        .iter()
        .flat_map(|environment| &environment.variables);
    let mut merged: indexmap::IndexMap<String, String> = defaults.iter().cloned().collect();
    let builtin_variables = general.into_iter().chain(builtin_variables);
    merged.extend(builtin_variables.map(|(name, value)| (name.to_owned(), value)));
    for variable in requested_variables {
        let (name, value) = self::parse_variable(variable)?;
        if variable.secret.is_some() {
            merged.insert(name, value);
            continue;
        }
        // Only the agent knows the sandbox's path, and not every command has a shell to expand it.
        merged.insert(name, value.replace("${MESOS_SANDBOX}", directory));
    }
    merged.extend(overrides);
    Ok(merged.into_iter().collect())
}

/// Name and value of a variable. The value may be a secret, and belongs in no log or message.
pub(super) fn parse_variable(
    variable: &mesos::environment::Variable,
) -> Result<(String, String), EnvVariableError> {
    let name = &variable.name;
    let value = variable_from_wire(variable).map_err(|reason| EnvVariableError::Value {
        name: name.clone(),
        reason,
    })?;
    // The agent reads these itself, and quotes them in errors. Plugin options may hold a password.
    let is_setting = name.starts_with("CONTAINER_LOGGER_")
        || (name.starts_with("DVDI_VOLUME_") && !name.starts_with("DVDI_VOLUME_OPTS"));
    if is_setting && variable.secret.is_some() {
        return Err(EnvVariableError::SecretSetting { name: name.clone() });
    }
    if name.is_empty() || name.contains(['=', '\0']) {
        return Err(EnvVariableError::InvalidName { name: name.clone() });
    }
    Ok((name.clone(), value.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_written_as_mesos_clients_read_them() {
        let text = |nanos| duration_text(Duration::from_nanos(nanos));
        assert_eq!(text(5_000_000_000), "5secs");
        assert_eq!(text(900_000_000_000), "15mins");
        assert_eq!(text(1_500_000_000), "1500ms");
        assert_eq!(text(7), "7ns");
        assert_eq!(text(0), "0ns");
    }
}
