//! The inputs and effects of the core.

use std::net::IpAddr;
use std::time::Duration;

pub use allotment_containerizer::spec::{ContainerOutcome, OutOfMemory};
use allotment_proto::internal::allot;
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::{executor, mesos};
use allotment_types::{AgentId, FaultDomain, Fixed, Resources, Timestamp};

use super::check::{CheckKind, CheckProbe, CheckProbeResult};
use super::departure::ExitPolicy;
use super::exec::ExecError;
use super::executor::ExecutorSettings;
use super::executors::ExecutorCallError;
use super::launch::ContainerLaunch;
use super::logs::LogBound;
use super::nested::{NestedCommand, NestedCommandResult, NestedId, Nesting};
use super::oversubscription::{CpuSample, Oversubscription};
use super::sandbox::{ContainerId, SandboxId};
use super::shared::SharedVolumeCommand;

/// The settings of the core while an agent runs.
#[derive(Debug, Clone)]
pub struct AgentCoreSettings {
    /// Tasks of different teams may have fractions of one GPU.
    pub shares_gpus_between_teams: bool,
    /// The name of the machine in offers.
    pub hostname: String,
    /// The host and port at which others reach this agent.
    pub address: (String, u16),
    /// The address of tasks on the host's network; `None` if none is known that others can reach.
    pub ip: Option<IpAddr>,
    /// Changes with every boot of the machine.
    pub boot_id: String,
    /// The total resources. In a running core, this includes reservations and volumes created at
    /// run time.
    pub resources: Resources,
    /// Offer allocated but unused CPU as revocable; `None`: off.
    pub oversubscription: Option<Oversubscription>,
    /// The attributes by which frameworks select agents.
    pub attributes: Vec<mesos::Attribute>,
    /// The agent's fault domain.
    pub domain: Option<FaultDomain>,
    /// The number of configured masters.
    pub n_masters: usize,
    /// The first wait before connecting again.
    pub reconnect_min: Duration,
    /// The longest such wait.
    pub reconnect_max: Duration,
    /// The time between SIGTERM and SIGKILL for tasks without a kill policy.
    pub kill_grace: Duration,
    /// The longest time that the sandboxes of terminated tasks are kept.
    pub gc_delay: Duration,
    /// The part of the disk to keep free, in thousandths (Mesos' `--gc_disk_headroom`).
    pub gc_headroom_permille: u32,
    /// The absolute path of the work directory.
    pub work_dir: String,
    /// Environment variables that every task gets unless it sets them itself.
    pub environment: Vec<(String, String)>,
    /// Whether tasks survive their agent and are recovered by the next one.
    pub tasks_outlive_agent: bool,
    /// The default size limit of stdout and of stderr.
    pub log_limit: LogBound,
    /// The settings for custom executors.
    pub executors: ExecutorSettings,
    /// When the agent leaves by itself.
    pub exit: ExitPolicy,
}

impl AgentCoreSettings {
    /// The URL at which this agent serves.
    pub fn url(&self) -> String {
        format!("http://{}:{}", self.address.0, self.address.1)
    }
}

/// An input to the agent's core.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "one is made for each message and moved once; a box would be an allocation for each"
)]
pub enum AgentInput {
    /// Time passed; sent at [`super::AgentCore::next_deadline`].
    Tick,
    /// The connection with this number is established.
    Connected {
        /// The connection's number, from [`AgentEffect::Connect`].
        session: u64,
    },
    /// The connection with this number broke or could not be established.
    Disconnected {
        /// The connection's number.
        session: u64,
    },
    /// A message from the master.
    Master {
        /// The connection's number.
        session: u64,
        /// The message.
        message: allot::MasterMessage,
    },
    /// A container's program has started.
    Started {
        /// The container.
        container: ContainerId,
        /// The PID of the container's init.
        pid: i32,
        /// Its own address; `None`: it uses the host's.
        address: Option<IpAddr>,
    },
    /// A container is still being prepared, for example while its image is pulled.
    Preparing {
        /// The container.
        container: ContainerId,
        /// A description of the progress.
        message: String,
    },
    /// The image of a task with a lifecycle is on this machine.
    ImageResolved {
        /// The task's container.
        container: ContainerId,
        /// `NAME@sha256:…`.
        image_id: String,
    },
    /// A container has explained its exit, which is reported next.
    ExitMessage {
        /// The task's container.
        container: ContainerId,
        /// At most a few KiB.
        message: String,
    },
    /// A container has terminated.
    Ended {
        /// The container.
        container: ContainerId,
        /// How it terminated.
        outcome: ContainerOutcome,
        /// The files that the task left in its sandbox.
        sandbox: allot::SandboxSummary,
    },
    /// A call from a custom executor, not yet authenticated. Answered by
    /// [`AgentEffect::AnswerExecutor`].
    ExecutorCall {
        /// The call's number. For a SUBSCRIBE, it also identifies the resulting event stream.
        number: u64,
        /// The caller's authentication token.
        token: Option<String>,
        /// The container that owns the other end of its connection, if the edge has proven that.
        caller_container: Option<ContainerId>,
        /// The call.
        call: Box<executor::Call>,
    },
    /// An executor's event stream was closed.
    ExecutorClosed {
        /// The stream's number.
        number: u64,
    },
    /// A command for a nested container. Answered by [`AgentEffect::AnswerNested`].
    Nested {
        /// The command's number.
        number: u64,
        /// The nested container.
        id: NestedId,
        /// The command.
        command: NestedCommand,
    },
    /// A probe has finished.
    Probed {
        /// The container of the probed task.
        container: ContainerId,
        /// The kind of check.
        kind: CheckKind,
        /// The result.
        probed: CheckProbeResult,
    },
    /// The files of a shared volume were replaced, or could not be.
    FilesReplaced {
        /// The run of the default executor.
        run: ContainerId,
        /// The result for its framework.
        answer: allot::FilesReplaced,
    },
    /// The edge sampled the containers of [`super::AgentCore::metered_containers`].
    UsageSampled {
        /// One for each container that still has processes.
        readings: Vec<(ContainerId, super::UsageReading)>,
    },
    /// The containers of [`super::AgentCore::cpu_targets`] were measured.
    CpuSampled {
        /// The time of the measurement.
        at: Timestamp,
        /// One for each container that still runs.
        samples: Vec<CpuSample>,
    },
    /// A sandbox of an earlier run was found in the work directory.
    SandboxFound {
        /// The sandbox.
        sandbox: SandboxId,
        /// The agent id in its path.
        agent: AgentId,
        /// When it was last changed.
        modified: Timestamp,
    },
    /// The usage of the work directory's disk.
    DiskUsage {
        /// Thousandths that are in use.
        used_permille: u32,
    },
    /// The number of responses that are sending output has changed.
    Streams {
        /// How many there are now.
        n_open: usize,
    },
    /// The leader does not accept this agent's credentials.
    Unauthenticated {
        /// Its explanation.
        message: String,
    },
    /// The operator stops this agent permanently: its tasks are killed, and it unregisters from the
    /// master.
    Stop,
    /// The process exits and another will replace it. Its tasks keep running.
    Leave,
}

/// Whether a shutdown of the machine explains an outcome. A shutdown sends SIGTERM, SIGHUP
/// and finally SIGKILL to every process, and a shell reports those as 128 plus the signal.
pub(super) fn may_be_shutdown(outcome: &ContainerOutcome) -> bool {
    let ContainerOutcome::Exited {
        exit,
        out_of_memory,
        disk_exceeded,
        ..
    } = outcome
    else {
        return true;
    };
    let signal = exit.signal.or_else(|| Some(exit.code? - 128));
    let is_shutdown_signal = matches!(signal, Some(libc::SIGTERM | libc::SIGHUP | libc::SIGKILL));
    is_shutdown_signal && out_of_memory.is_none() && disk_exceeded.is_none()
}

/// A checkpoint record, which must be persisted before a step's effects become visible.
///
/// `Over`, `ExecutorOver` and `NestedOver` are stored names: each removes a completed task,
/// executor or nested container from the checkpoint.
pub type Record = allot::checkpoint_record::Record;

/// Whether a record must survive a power loss, not only an exit of the agent. That applies to state
/// which is about to be reported.
///
/// It does not apply to a launch that has not been reported yet. After a power loss that task is
/// missing from the registration, and its framework, which has received no update, reconciles it. A
/// task that was reported as running might never be reconciled, and a master that restarted in the
/// meantime knows of it only from this agent.
pub fn must_survive_power_loss(record: &Record) -> bool {
    match record {
        Record::Agent(_) => true,
        Record::Progress(progress) => !progress.pending.is_empty(),
        Record::Framework(_)
        | Record::Task(_)
        | Record::Acknowledged(_)
        | Record::Over(_)
        | Record::Executor(_)
        | Record::ExecutorProgress(_)
        | Record::ExecutorOver(_)
        | Record::Nested(_)
        | Record::NestedEnded(_)
        | Record::NestedOver(_) => false,
    }
}

/// Whether an effect reports something that must still be true after a power loss.
///
/// The other effects act on this machine, and a power loss undoes them. An edge may perform them as
/// soon as their records would survive an exit of its process, ahead of earlier reporting effects,
/// but in order among themselves. Creating or destroying a volume is a barrier: no effect may
/// overtake it.
pub fn is_externally_visible(effect: &AgentEffect) -> bool {
    match effect {
        AgentEffect::Start(_)
        | AgentEffect::Terminate(_)
        | AgentEffect::Destroy(_)
        | AgentEffect::Resize { .. }
        // Executors do not survive a power loss either.
        | AgentEffect::AnswerExecutor { .. }
        | AgentEffect::ToExecutor { .. }
        | AgentEffect::CloseExecutor { .. }
        | AgentEffect::AnswerNested { .. }
        | AgentEffect::RemoveNestedSandbox { .. }
        | AgentEffect::Shared { .. }
        | AgentEffect::Probe { .. }
        | AgentEffect::ReleaseNetwork(_)
| AgentEffect::SetFirewall { .. }
        | AgentEffect::Warn(_) => false,
        AgentEffect::Connect { .. }
        | AgentEffect::Disconnect { .. }
        | AgentEffect::Send { .. }
        | AgentEffect::Release(_)
        | AgentEffect::DeleteSandbox { .. }
        | AgentEffect::MakeVolume { .. }
        | AgentEffect::DestroyVolume { .. }
        | AgentEffect::Stopped => true,
    }
}

/// An action for the edge to perform.
#[derive(Debug, Clone, PartialEq)]
pub enum AgentEffect {
    /// Connect to the master with this index.
    Connect {
        /// The number of the new connection.
        session: u64,
        /// The index among the configured masters.
        master: usize,
    },
    /// Drop a connection.
    Disconnect {
        /// The connection's number.
        session: u64,
        /// The reason, for the log.
        reason: String,
    },
    /// Send to the master.
    Send {
        /// The connection's number.
        session: u64,
        /// The message.
        message: Box<allot::AgentMessage>,
    },
    /// Create a sandbox, fetch files and start a container.
    Start(Box<ContainerLaunch>),
    /// Send SIGTERM to all processes in a container.
    Terminate(ContainerId),
    /// Send SIGKILL to all processes in a container, or stop preparing it.
    Destroy(ContainerId),
    /// A container's exit is persisted, so the containerizer can forget it.
    Release(ContainerId),
    /// No task with a lifecycle is left in this run of the default executor, so its network need
    /// not outlast its containers.
    ReleaseNetwork(ContainerId),
    /// Replace the firewall of a framework's groups.
    SetFirewall {
        /// The framework.
        framework: allotment_types::FrameworkId,
        /// Each of its groups is named by its executor's run.
        firewall: allot::Firewall,
    },
    /// Change the resource limits of an executor's container.
    Resize {
        /// The container.
        container: ContainerId,
        /// The resources of the executor and its tasks.
        resources: Resources,
        /// Its memory limit in bytes.
        memory_bytes: u64,
        /// The disk limit of its sandbox in bytes; `None`: not measured.
        disk_limit_bytes: Option<u64>,
    },
    /// Respond to a custom executor's call.
    AnswerExecutor {
        /// The call's number.
        number: u64,
        /// Whether the call was accepted.
        answer: Result<(), ExecutorCallError>,
    },
    /// Send to a custom executor.
    ToExecutor {
        /// The stream's number.
        number: u64,
        /// The event.
        event: Box<executor::Event>,
    },
    /// Close a custom executor's stream after the events already sent on it.
    CloseExecutor {
        /// The stream's number.
        number: u64,
    },
    /// Respond to a command for a nested container.
    AnswerNested {
        /// The command's number.
        number: u64,
        /// The result.
        answer: Result<NestedCommandResult, ExecError>,
    },
    /// Remove the sandbox of a nested container that never ran.
    RemoveNestedSandbox {
        /// The sandbox of its top-level ancestor, relative to the work directory.
        sandbox: String,
        /// Its position below that ancestor.
        nesting: Nesting,
    },
    /// Run a probe.
    Probe {
        /// The container of the task to probe.
        container: ContainerId,
        /// The kind of check.
        kind: CheckKind,
        /// The probe's action.
        probe: CheckProbe,
        /// The probe's timeout.
        timeout: Duration,
    },
    /// Change or remove the shared volumes of a default executor.
    Shared {
        /// Its run.
        run: ContainerId,
        /// The operation.
        command: SharedVolumeCommand,
    },
    /// Delete a sandbox.
    DeleteSandbox {
        /// The agent id in its path.
        agent: AgentId,
        /// The sandbox.
        sandbox: SandboxId,
    },
    /// Create an empty directory for a volume. Any files there were left by a destroyed volume.
    MakeVolume {
        /// The directory, relative to the work directory.
        directory: String,
    },
    /// Delete a volume and its contents.
    DestroyVolume {
        /// The directory, relative to the work directory.
        directory: String,
    },
    /// A line for the log that an operator may want to act on.
    Warn(String),
    /// The shutdown is complete, and the agent may exit.
    Stopped,
}

/// Counters since the agent's start, including tasks by terminal state, for metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AgentCounters {
    /// TASK_FINISHED.
    pub finished: u64,
    /// TASK_FAILED.
    pub failed: u64,
    /// TASK_KILLED.
    pub killed: u64,
    /// Any other terminal state.
    pub other: u64,
    /// The part of `other` that is TASK_GONE.
    pub gone: u64,
    /// The part of `other` that is TASK_ERROR.
    pub error: u64,
    /// Tasks whose container could not be launched.
    pub launch_errors: u64,
    /// Tasks that were evicted from revocable resources.
    pub preempted: u64,
    /// Executors that exited, including the implicit ones of command tasks.
    pub executors_terminated: u64,
    /// Status updates that were queued for frameworks.
    pub valid_updates: u64,
    /// Status updates of executors that were rejected.
    pub invalid_updates: u64,
    /// Messages that were forwarded between a framework and its executor.
    pub valid_messages: u64,
    /// Such messages that were dropped.
    pub invalid_messages: u64,
}

impl AgentCounters {
    /// Counts a task that terminated in this state.
    pub(super) const fn add(&mut self, state: mesos::TaskState) {
        match state {
            mesos::TaskState::TaskFinished => self.finished += 1,
            mesos::TaskState::TaskFailed => self.failed += 1,
            mesos::TaskState::TaskKilled => self.killed += 1,
            mesos::TaskState::TaskGone => {
                self.other += 1;
                self.gone += 1;
            }
            mesos::TaskState::TaskError => {
                self.other += 1;
                self.error += 1;
            }
            _ => self.other += 1,
        }
    }

    /// A task queued `n` status updates, of which the last has this reason.
    pub(super) fn add_updates(&mut self, (n, reason): (u32, Option<Reason>)) {
        self.valid_updates += u64::from(n);
        self.launch_errors += u64::from(reason == Some(Reason::ContainerLaunchFailed));
        self.preempted += u64::from(reason == Some(Reason::ContainerPreempted));
    }
}

/// Numbers of executors in the states that Mesos distinguishes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ExecutorStates {
    /// Starting, or not subscribed yet.
    pub registering: usize,
    /// Running.
    pub running: usize,
    /// Shutting down.
    pub terminating: usize,
}

/// A summary of an agent's current state, for metrics and operators.
#[derive(Debug, Clone, PartialEq)]
pub struct AgentOverview {
    /// Its id, once registered.
    pub agent: Option<AgentId>,
    /// Whether it is currently registered with a master.
    pub registered: bool,
    /// Tasks that are being prepared.
    pub tasks_starting: usize,
    /// The part of `tasks_starting` that has had no status update yet.
    pub tasks_staging: usize,
    /// Tasks that run.
    pub tasks_running: usize,
    /// Live containers of tasks and custom executors that have an image.
    pub containers_with_image: usize,
    /// Tasks that are being killed.
    pub tasks_killing: usize,
    /// Tasks of an earlier run whose containers have not been reported yet.
    pub tasks_recovering: usize,
    /// Custom executors, and default ones with tasks.
    pub executors: usize,
    /// Executors by state, including the implicit ones of command tasks.
    pub executor_states: ExecutorStates,
    /// Frameworks that have tasks or executors here.
    pub frameworks: usize,
    /// How long a sandbox is kept at the current disk usage.
    pub sandbox_age_max: Duration,
    /// Custom executors that have no task.
    pub idle_executors: usize,
    /// The resources that idle executors hold until they exit.
    pub held_idle: Resources,
    /// Updates that no framework has acknowledged.
    pub updates_pending: usize,
    /// Sandboxes that wait to be deleted.
    pub sandboxes_kept: usize,
    /// The total resources.
    pub total: Resources,
    /// The resources that no task holds.
    pub free: Resources,
    /// The estimate of allocated but unused cores.
    pub revocable_cpus_total: Fixed,
    /// Revocable cores that tasks hold.
    pub revocable_cpus_used: Fixed,
    /// The counters since the agent's start.
    pub counts: AgentCounters,
}
