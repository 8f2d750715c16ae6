//! The supported submit commands, and the handling of all others.
//!
//! An unsupported command that would change what runs, when or where is rejected: a job that
//! silently ran without its GPUs would be worse than no job.

/// A supported submit command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the names are HTCondor's")]
pub enum SubmitCommand {
    AccountingGroup,
    AccountingGroupUser,
    Arguments,
    BatchName,
    CheckpointExitCode,
    ConcurrencyLimits,
    ContainerImage,
    ContainerServiceNames,
    ContainerTargetDir,
    DockerImage,
    DockerNetworkType,
    DockerOverrideEntrypoint,
    DockerPullPolicy,
    Environment,
    Error,
    Executable,
    Getenv,
    Hold,
    InitialDir,
    Input,
    Log,
    MachineCount,
    MaxIdle,
    MaxMaterialize,
    MaxRetries,
    MountUnderScratch,
    NiceUser,
    Notification,
    Output,
    OutputDestination,
    PreserveRelativePaths,
    Priority,
    Rank,
    RequestCpus,
    RequestDisk,
    RequestGpus,
    RequestMemory,
    Requirements,
    RetryRequestMemory,
    RetryRequestMemoryIncrease,
    RetryRequestMemoryMax,
    RetryUntil,
    ShouldTransferFiles,
    SuccessExitCode,
    TransferCheckpointFiles,
    TransferExecutable,
    TransferInput,
    TransferOutput,
    TransferOutputRemaps,
    TransferPlugins,
    Universe,
    UseX509UserProxy,
    WhenToTransferOutput,
    X509UserProxy,
}

impl SubmitCommand {
    /// HTCondor's name and its alternative spellings, all in lower case. The first one that is set
    /// is used.
    pub fn names(self) -> &'static [&'static str] {
        match self {
            Self::AccountingGroup => &["accounting_group"],
            Self::AccountingGroupUser => &["accounting_group_user", "acctgroupuser"],
            Self::Arguments => &["arguments", "args"],
            Self::BatchName => &["batch_name", "jobbatchname"],
            Self::CheckpointExitCode => &["checkpoint_exit_code", "successcheckpointexitcode"],
            Self::ConcurrencyLimits => &["concurrency_limits", "concurrencylimits"],
            Self::ContainerImage => &["container_image", "containerimage"],
            Self::ContainerServiceNames => &["container_service_names", "containerservicenames"],
            Self::ContainerTargetDir => &["container_target_dir", "containertargetdir"],
            Self::DockerImage => &["docker_image", "dockerimage"],
            Self::DockerNetworkType => &["docker_network_type", "dockernetworktype"],
            Self::DockerOverrideEntrypoint => {
                &["docker_override_entrypoint", "dockeroverrideentrypoint"]
            }
            Self::DockerPullPolicy => &["docker_pull_policy", "dockerpullpolicy"],
            Self::Environment => &["environment", "env"],
            Self::Error => &["error", "stderr"],
            Self::Executable => &["executable"],
            Self::Getenv => &["getenv", "get_env"],
            Self::Hold => &["hold"],
            Self::InitialDir => &["initialdir", "initial_dir", "iwd", "job_iwd"],
            Self::Input => &["input", "stdin"],
            Self::Log => &["log", "userlog"],
            Self::MachineCount => &["machine_count", "machinecount", "node_count"],
            Self::MaxIdle => &["max_idle", "materialize_max_idle"],
            Self::MaxMaterialize => &["max_materialize", "jobmaterializelimit"],
            Self::MaxRetries => &["max_retries", "jobmaxretries"],
            Self::MountUnderScratch => &["mount_under_scratch", "mountunderscratch"],
            Self::NiceUser => &["nice_user", "niceuser"],
            Self::Notification => &["notification", "jobnotification"],
            Self::Output => &["output", "stdout"],
            Self::OutputDestination => &["output_destination", "outputdestination"],
            Self::PreserveRelativePaths => &["preserve_relative_paths", "preserverelativepaths"],
            Self::Priority => &["priority", "prio", "jobprio"],
            Self::Rank => &["rank", "preferences"],
            Self::RequestCpus => &["request_cpus", "requestcpus"],
            Self::RequestDisk => &["request_disk", "requestdisk"],
            Self::RequestGpus => &["request_gpus", "requestgpus"],
            Self::RequestMemory => &["request_memory", "requestmemory"],
            Self::Requirements => &["requirements"],
            Self::RetryRequestMemory => &["retry_request_memory", "retryrequestmemory"],
            Self::RetryRequestMemoryIncrease => &[
                "retry_request_memory_increase",
                "retryrequestmemoryincrease",
            ],
            Self::RetryRequestMemoryMax => &["retry_request_memory_max", "retryrequestmemorymax"],
            Self::RetryUntil => &["retry_until"],
            Self::ShouldTransferFiles => &["should_transfer_files", "shouldtransferfiles"],
            Self::SuccessExitCode => &["success_exit_code", "jobsuccessexitcode"],
            Self::TransferCheckpointFiles => &["transfer_checkpoint_files", "transfercheckpoint"],
            Self::TransferExecutable => &["transfer_executable", "transferexecutable"],
            Self::TransferInput => &["transfer_input_files", "transferinputfiles"],
            Self::TransferOutput => &["transfer_output_files", "transferoutputfiles"],
            Self::TransferOutputRemaps => &["transfer_output_remaps", "transferoutputremaps"],
            Self::TransferPlugins => &["transfer_plugins", "transferplugins"],
            Self::Universe => &["universe", "jobuniverse"],
            Self::UseX509UserProxy => &["use_x509userproxy"],
            Self::X509UserProxy => &["x509userproxy"],
            Self::WhenToTransferOutput => &["when_to_transfer_output", "whentotransferoutput"],
        }
    }

    const ALL: [Self; 54] = [
        Self::AccountingGroup,
        Self::AccountingGroupUser,
        Self::Arguments,
        Self::BatchName,
        Self::CheckpointExitCode,
        Self::ConcurrencyLimits,
        Self::ContainerImage,
        Self::ContainerServiceNames,
        Self::ContainerTargetDir,
        Self::DockerImage,
        Self::DockerNetworkType,
        Self::DockerOverrideEntrypoint,
        Self::DockerPullPolicy,
        Self::Environment,
        Self::Error,
        Self::Executable,
        Self::Getenv,
        Self::Hold,
        Self::InitialDir,
        Self::Input,
        Self::Log,
        Self::MachineCount,
        Self::MaxIdle,
        Self::MaxMaterialize,
        Self::MaxRetries,
        Self::MountUnderScratch,
        Self::NiceUser,
        Self::Notification,
        Self::Output,
        Self::OutputDestination,
        Self::PreserveRelativePaths,
        Self::Priority,
        Self::Rank,
        Self::RequestCpus,
        Self::RequestDisk,
        Self::RequestGpus,
        Self::RequestMemory,
        Self::Requirements,
        Self::RetryRequestMemory,
        Self::RetryRequestMemoryIncrease,
        Self::RetryRequestMemoryMax,
        Self::RetryUntil,
        Self::ShouldTransferFiles,
        Self::SuccessExitCode,
        Self::TransferCheckpointFiles,
        Self::TransferExecutable,
        Self::TransferInput,
        Self::TransferOutput,
        Self::TransferOutputRemaps,
        Self::TransferPlugins,
        Self::Universe,
        Self::UseX509UserProxy,
        Self::WhenToTransferOutput,
        Self::X509UserProxy,
    ];
}

/// How a submit command is handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SubmitCommandSupport {
    /// It is supported.
    Known(SubmitCommand),
    /// It is one of [`POLICIES`].
    Policy,
    /// It is accepted and has no effect. The text explains why.
    NoEffect(&'static str),
    /// It is rejected unless it is empty or has a value without effect. The text gives the
    /// alternative.
    Refused(&'static str),
    /// A user-defined macro.
    Custom,
}

const POLICY: &str = "removed jobs get SIGTERM first, and SIGKILL after the agent's grace period";
const CHECKPOINT: &str =
    "the queue keeps the checkpoints of jobs that exit with checkpoint_exit_code";
const CONTAINER: &str =
    "container jobs support only an image, a network, ports and mounted directories; remove it";
const UNIVERSE: &str = "the grid and vm universes are not supported";
const TRANSFER: &str = "every new or changed file at the top of the sandbox is transferred back, or the files \
     listed in transfer_output_files; remove it";
const SCHEDULE: &str = "see docs/reference/batch.md for the commands that set a start time";

/// The rejected commands, in lower case. A trailing `*` matches any suffix.
const REFUSED: &[(&str, &str)] = &[
    ("append_files", TRANSFER),
    ("checkpoint_*", CHECKPOINT),
    ("container_*", CONTAINER),
    (
        "concurrency_limits_expr",
        "list the limits in concurrency_limits",
    ),
    ("cron_*", SCHEDULE),
    ("deferral_*", SCHEDULE),
    (
        "docker_send_credentials",
        "agents pull with the credentials of their own Docker configuration; remove it",
    ),
    ("docker_*", CONTAINER),
    ("encrypt_*", TRANSFER),
    ("grid_*", UNIVERSE),
    ("hold_kill_sig", POLICY),
    ("kill_sig*", POLICY),
    ("max_transfer_*", TRANSFER),
    ("noop_job*", "remove the job instead"),
    (
        "public_input_files",
        "list the files in transfer_input_files",
    ),
    ("remove_kill_sig", POLICY),
    ("root_dir", "specify an image with container_image instead"),
    ("success_checkpoint*", CHECKPOINT),
    ("vm_*", UNIVERSE),
];

/// Commands that set a text attribute of the job.
pub(super) const TEXT_ATTRIBUTES: [(&str, &str); 3] = [
    ("remote_initialdir", "RemoteIwd"),
    ("submit_event_notes", "SubmitEventNotes"),
    ("submit_event_user_notes", "SubmitEventUserNotes"),
];

/// A command whose value is a policy expression that is evaluated during the job's life.
#[derive(Debug)]
pub struct PolicyCommand {
    /// Its name in submit files.
    pub command: &'static str,
    /// Its name in the job's ad.
    pub attribute: &'static str,
    /// The default value, which has no effect.
    pub neutral_value: &'static str,
}

const fn policy(
    command: &'static str,
    attribute: &'static str,
    neutral_value: &'static str,
) -> PolicyCommand {
    PolicyCommand {
        command,
        attribute,
        neutral_value,
    }
}

/// All policy commands.
pub const POLICIES: &[PolicyCommand] = &[
    policy("allowed_execute_duration", "AllowedExecuteDuration", ""),
    policy("allowed_job_duration", "AllowedJobDuration", ""),
    policy("leave_in_queue", "LeaveJobInQueue", "false"),
    policy("on_exit_hold", "OnExitHold", "false"),
    policy("on_exit_hold_reason", "OnExitHoldReason", ""),
    policy("on_exit_hold_subcode", "OnExitHoldSubCode", ""),
    policy("on_exit_remove", "OnExitRemove", "true"),
    policy("periodic_hold", "PeriodicHold", "false"),
    policy("periodic_hold_reason", "PeriodicHoldReason", ""),
    policy("periodic_hold_subcode", "PeriodicHoldSubCode", ""),
    policy("periodic_release", "PeriodicRelease", "false"),
    policy("periodic_remove", "PeriodicRemove", "false"),
    policy("periodic_vacate", "PeriodicVacate", "false"),
];

fn is_policy(name: &str) -> bool {
    let mut policies = POLICIES.iter();
    policies.any(|p| name == p.command || name.eq_ignore_ascii_case(p.attribute))
        || START_TIMES.iter().any(|(names, _)| names.contains(&name))
}

/// The attributes of the policies and of the start times.
pub(crate) fn policy_attributes() -> impl Iterator<Item = &'static str> {
    let start_times = START_TIMES.map(|(_, attribute)| attribute);
    POLICIES.iter().map(|it| it.attribute).chain(start_times)
}

/// The commands for a job's start time, each with its spellings and its attribute.
pub(super) const START_TIMES: [(&[&str], &str); 8] = [
    (&["cron_minute", "cronminute"], "CronMinute"),
    (&["cron_hour", "cronhour"], "CronHour"),
    (&["cron_day_of_month", "crondayofmonth"], "CronDayOfMonth"),
    (&["cron_month", "cronmonth"], "CronMonth"),
    (&["cron_day_of_week", "crondayofweek"], "CronDayOfWeek"),
    (&["deferral_time", "deferraltime"], "DeferralTime"),
    (
        &[
            "deferral_window",
            "cron_window",
            "deferralwindow",
            "cronwindow",
        ],
        "DeferralWindow",
    ),
    (
        &[
            "deferral_prep_time",
            "cron_prep_time",
            "deferralpreptime",
            "cronpreptime",
        ],
        "DeferralPrepTime",
    ),
];

/// The attributes that are equivalent to a command, by the command's alternative spelling.
const ATTRIBUTES_KNOWN: &[&str] = &[
    "concurrencylimits",
    "containerimage",
    "dockerimage",
    "jobbatchname",
    "jobmaxretries",
    "jobprio",
    "jobsuccessexitcode",
    "rank",
    "requestcpus",
    "requestdisk",
    "requestgpus",
    "requestmemory",
    "requirements",
    "successcheckpointexitcode",
    "transferoutputremaps",
];

/// Whether the command with these names only copies its text into the job.
pub(super) fn is_text(names: &[&str]) -> bool {
    const TEXTS: [SubmitCommand; 11] = [
        SubmitCommand::Arguments,
        SubmitCommand::Environment,
        SubmitCommand::Error,
        SubmitCommand::InitialDir,
        SubmitCommand::Input,
        SubmitCommand::Log,
        SubmitCommand::Output,
        SubmitCommand::OutputDestination,
        SubmitCommand::TransferInput,
        SubmitCommand::TransferOutput,
        SubmitCommand::TransferOutputRemaps,
    ];
    let is_text = |name| TEXTS.iter().any(|command| command.names().contains(name));
    names.first().is_some_and(is_text)
}

/// Whether `+name` sets what the command `name` sets.
pub fn is_attribute(name: &str) -> bool {
    ATTRIBUTES_KNOWN.contains(&name) || is_policy(name)
}

/// Classifies the command `name`, or the attribute `MY.name`.
pub fn classify(name: &str) -> SubmitCommandSupport {
    let name = name.to_ascii_lowercase();
    if name.starts_with("my.") {
        return SubmitCommandSupport::Custom;
    }
    for command in SubmitCommand::ALL {
        if command.names().contains(&name.as_str()) {
            return SubmitCommandSupport::Known(command);
        }
    }
    if is_policy(&name) {
        return SubmitCommandSupport::Policy;
    }
    // A service's port, with any service name.
    if name.ends_with("_container_port") {
        return SubmitCommandSupport::Custom;
    }
    if let Some((_, instead)) = REFUSED
        .iter()
        .find(|(pattern, _)| matches_pattern(&name, pattern))
    {
        return SubmitCommandSupport::Refused(instead);
    }
    if let Some(reason) = super::no_effect::reason(&name) {
        return SubmitCommandSupport::NoEffect(reason);
    }
    SubmitCommandSupport::Custom
}

pub(super) fn matches_pattern(name: &str, pattern: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(head) => head
            .strip_prefix('*')
            .map_or_else(|| name.starts_with(head), |part| name.contains(part)),
        None => name == pattern,
    }
}

/// Whether `value` of a rejected command only requests the default behaviour.
pub fn is_harmless(name: &str, value: &str) -> bool {
    let value = value.trim().to_ascii_lowercase();
    let name = name.to_ascii_lowercase();
    value.is_empty()
        || matches!(
            (name.as_str(), value.as_str()),
            ("noop_job", "false")
                | (
                    "kill_sig" | "remove_kill_sig" | "hold_kill_sig",
                    "15" | "sigterm"
                )
        )
}
