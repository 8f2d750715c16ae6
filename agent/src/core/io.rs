//! What goes into the core and what comes out of it.

use std::net::IpAddr;
use std::num::NonZeroU64;
use std::time::Duration;

use allotment_proto::mesos::task_status::Reason;
use allotment_proto::{allot, executor, mesos};
use allotment_types::{AgentId, FaultDomain, Fixed, Resources, Timestamp};

use super::check::{Probe, Probed, Which};
use super::departure::ExitPolicy;
use super::exec::NoEntry;
use super::executor::ExecutorSettings;
use super::executors::CallRefusal;
use super::launch::Launch;
use super::logs::LogBound;
use super::nested::{Done, NestedId, NestedOrder, Nesting};
use super::oversubscription::{CpuSample, Oversubscription};
use super::sandbox::{ContainerId, SandboxId};
use super::shared::SharedOrder;

/// What stays the same while an agent runs.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The name of the machine in offers.
    pub hostname: String,
    /// The host that others reach this agent by, and its port.
    pub address: (String, u16),
    /// The address of tasks on the host's network; `None` if none is known that others can reach.
    pub ip: Option<IpAddr>,
    /// Changes with every boot of the machine.
    pub boot_id: String,
    /// Everything there is to offer; in a core that runs, with what was reserved and made volumes
    /// at run time.
    pub resources: Resources,
    /// Offer allocated but unused CPU as revocable; `None`: off.
    pub oversubscription: Option<Oversubscription>,
    /// What frameworks choose by.
    pub attributes: Vec<mesos::Attribute>,
    /// Where it stands.
    pub domain: Option<FaultDomain>,
    /// How many masters there are to try.
    pub n_masters: usize,
    /// The first wait before connecting again.
    pub reconnect_min: Duration,
    /// The longest such wait.
    pub reconnect_max: Duration,
    /// The time between SIGTERM and SIGKILL for tasks without a kill policy.
    pub kill_grace: Duration,
    /// How long sandboxes of ended tasks are kept at most.
    pub gc_delay: Duration,
    /// Thousandths of the disk that are to stay free (Mesos' `--gc_disk_headroom`).
    pub gc_headroom_permille: u32,
    /// The absolute path of the work folder.
    pub work_dir: String,
    /// Environment variables that every task gets unless it sets them itself.
    pub environment: Vec<(String, String)>,
    /// Tasks go on without their agent and are found again by the next one.
    pub tasks_outlive_agent: bool,
    /// The bound of stdout and of stderr, for tasks that set none.
    pub log_bound: LogBound,
    /// How custom executors are dealt with.
    pub executors: ExecutorSettings,
    /// When the agent leaves by itself.
    pub exit: ExitPolicy,
}

impl Settings {
    /// Where this agent serves.
    pub fn url(&self) -> String {
        format!("http://{}:{}", self.address.0, self.address.1)
    }
}

/// A fact that reaches the agent.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "one is made for each message and moved once; a box would be an allocation for each"
)]
pub enum Input {
    /// Time passed; sent at [`super::Core::next_deadline`].
    Tick,
    /// The connection of this number stands.
    Connected {
        /// Counts connections, as [`Effect::Connect`] gave it.
        session: u64,
    },
    /// The connection of this number broke or never stood.
    Disconnected {
        /// Which connection.
        session: u64,
    },
    /// The master said something.
    Master {
        /// On which connection.
        session: u64,
        /// What.
        message: allot::MasterMessage,
    },
    /// The program of a task runs.
    Started {
        /// In which container.
        container: ContainerId,
        /// The container's first process.
        pid: i32,
        /// Its own address; `None`: it has the machine's.
        address: Option<IpAddr>,
    },
    /// Something of a container is on its way, an image for example.
    Preparing {
        /// Of which.
        container: ContainerId,
        /// What is waited for, in words.
        message: String,
    },
    /// The image of a task with a lifecycle is on this machine.
    ImageResolved {
        /// The task's container.
        container: ContainerId,
        /// `NAME@sha256:…`.
        image_id: String,
    },
    /// Nothing runs in a container any more.
    Ended {
        /// Which.
        container: ContainerId,
        /// How it came.
        outcome: Outcome,
        /// What the task left.
        sandbox: allot::SandboxSummary,
    },
    /// A custom executor says something, or somebody who claims to be one. Answered by
    /// [`Effect::AnswerExecutor`].
    ExecutorCall {
        /// Counts calls; of a SUBSCRIBE it names the stream of events from then on.
        number: u64,
        /// What it proves itself with.
        token: Option<String>,
        /// The container that owns the other end of its connection, if the edge has proven that.
        from: Option<ContainerId>,
        /// What it says.
        call: Box<executor::Call>,
    },
    /// A stream of events ended.
    ExecutorClosed {
        /// Which.
        number: u64,
    },
    /// Somebody orders something of a nested container. Answered by [`Effect::AnswerNested`].
    Nested {
        /// Counts these orders.
        number: u64,
        /// Which.
        id: NestedId,
        /// What.
        order: NestedOrder,
    },
    /// A probe was made.
    Probed {
        /// Of the task in this container.
        container: ContainerId,
        /// Which of its checks.
        which: Which,
        /// What came of it.
        probed: Probed,
    },
    /// The files of a shared volume were replaced, or could not be.
    FilesReplaced {
        /// The run of the default executor.
        run: ContainerId,
        /// For its framework.
        answer: allot::FilesReplaced,
    },
    /// The edge sampled the containers of [`super::Core::metered_containers`].
    UsageSampled {
        /// One for each container that still has processes.
        readings: Vec<(ContainerId, super::Reading)>,
    },
    /// The containers of [`super::Core::cpu_targets`] were measured.
    CpuSampled {
        /// The time of the measurement.
        at: Timestamp,
        /// One for each container that still runs.
        samples: Vec<CpuSample>,
    },
    /// A sandbox of an earlier run lies in the work folder.
    SandboxFound {
        /// Whose.
        sandbox: SandboxId,
        /// Under which agent id.
        agent: AgentId,
        /// When it was last changed.
        modified: Timestamp,
    },
    /// How full the disk of the work folder is.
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
    /// The operator ends this agent for good: its tasks end, and the master is told.
    Stop,
    /// The process ends and another will go on in its place: its tasks run on.
    Leave,
}

/// The kernel killed a process of a container for want of memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutOfMemory {
    /// The machine had none left, or a group that this agent itself is in. Otherwise the container
    /// reached its own limit.
    pub of_machine: bool,
    /// Its limit.
    pub limit_bytes: u64,
    /// The most that it held, where known.
    pub peak_bytes: Option<NonZeroU64>,
}

/// How a container came to its end.
#[derive(Debug, Clone, PartialEq)]
pub enum Outcome {
    /// The main process ended.
    Exited {
        /// How, and what it used.
        exit: allot::TaskExit,
        /// Set when the kernel killed a process of it for want of memory.
        memory: Option<OutOfMemory>,
        /// It failed, and there is no space left where its sandbox lies.
        disk_full: bool,
        /// Set when it was ended because its sandbox held too much: the limit and what it held,
        /// in bytes.
        disk: Option<(u64, u64)>,
    },
    /// It never ran.
    NotStarted {
        /// The step that failed.
        step: allot::LaunchStep,
        /// One sentence.
        message: String,
    },
    /// No process of it ever was, and none can come to be any more: it may be begun elsewhere.
    NeverBegun,
    /// It was lost sight of and killed.
    Lost {
        /// One sentence.
        message: String,
    },
    /// It ended with an earlier run of the agent or the machine.
    Restarted {
        /// One sentence.
        message: String,
    },
}

impl Outcome {
    /// Whether a shutdown of the machine explains this end. It sends SIGTERM, SIGHUP and at last
    /// SIGKILL to every process, and a shell reports those as 128 plus the signal.
    pub(super) fn may_be_shutdown(&self) -> bool {
        let Self::Exited {
            exit, memory, disk, ..
        } = self
        else {
            return true;
        };
        let signal = exit.signal.or_else(|| Some(exit.code? - 128));
        let is_of_shutdown = matches!(signal, Some(libc::SIGTERM | libc::SIGHUP | libc::SIGKILL));
        is_of_shutdown && memory.is_none() && disk.is_none()
    }
}

/// What must be written down before anybody hears of a step.
pub type Record = allot::checkpoint_record::Record;

/// Whether a record must outlast a loss of power too, not only the agent's end: what others are
/// about to be told.
///
/// A launch that nobody was told of yet is none of it. Should power fail, its task is missing when
/// the agent registers, and its framework, which has heard nothing, asks. Of a task that was said
/// to run nobody might ever ask: a master that was started anew meanwhile knows of it from us
/// alone.
pub fn outlasts_power(record: &Record) -> bool {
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

/// Whether an effect tells somebody something that must still be true after a loss of power.
///
/// The others act on this machine, and a loss of power undoes them: an edge may do them as soon
/// as their records outlast the end of its process, before earlier effects that tell, in the
/// order among themselves. What makes or destroys volumes is between the two: nothing may pass it.
pub fn tells(effect: &Effect) -> bool {
    match effect {
        Effect::Start(_)
        | Effect::Terminate(_)
        | Effect::Destroy(_)
        | Effect::Resize { .. }
        // Executors end with the power, too.
        | Effect::AnswerExecutor { .. }
        | Effect::ToExecutor { .. }
        | Effect::CloseExecutor { .. }
        | Effect::AnswerNested { .. }
        | Effect::RemoveNestedSandbox { .. }
        | Effect::Shared { .. }
        | Effect::Probe { .. }
        | Effect::ReleaseNetwork(_)
        | Effect::Warn(_) => false,
        Effect::Connect { .. }
        | Effect::Disconnect { .. }
        | Effect::Send { .. }
        | Effect::Release(_)
        | Effect::Collect { .. }
        | Effect::MakeVolume { .. }
        | Effect::DestroyVolume { .. }
        | Effect::Stopped => true,
    }
}

/// What the edge is to do.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Connect to the master of this index.
    Connect {
        /// The number of the new connection.
        session: u64,
        /// Which of the configured masters.
        master: usize,
    },
    /// Drop a connection.
    Disconnect {
        /// Which.
        session: u64,
        /// Why, for the log.
        reason: String,
    },
    /// Send to the master.
    Send {
        /// On which connection.
        session: u64,
        /// What.
        message: Box<allot::AgentMessage>,
    },
    /// Make a sandbox, fetch files and start a container.
    Start(Box<Launch>),
    /// SIGTERM to everything in a container.
    Terminate(ContainerId),
    /// SIGKILL to everything in a container, or stop preparing it.
    Destroy(ContainerId),
    /// How a container ended is written down: nobody else has to remember it.
    Release(ContainerId),
    /// No task with a lifecycle is left in this run of the default executor, so its network need
    /// not outlast its containers.
    ReleaseNetwork(ContainerId),
    /// An executor's container is to hold this much from now on.
    Resize {
        /// Which.
        container: ContainerId,
        /// What the executor and its tasks hold.
        resources: Resources,
        /// Its limit of memory in bytes.
        memory_bytes: u64,
        /// Bytes that its sandbox may hold; `None`: not counted.
        disk_limit_bytes: Option<u64>,
    },
    /// Tell a custom executor what came of its call.
    AnswerExecutor {
        /// Which call.
        number: u64,
        /// Whether it was taken.
        answer: Result<(), CallRefusal>,
    },
    /// Send to a custom executor.
    ToExecutor {
        /// On which stream.
        number: u64,
        /// What.
        event: Box<executor::Event>,
    },
    /// End a custom executor's stream, after what was sent on it.
    CloseExecutor {
        /// Which.
        number: u64,
    },
    /// Tell whoever ordered something of a nested container what came of it.
    AnswerNested {
        /// Which order.
        number: u64,
        /// What came of it.
        answer: Result<Done, NoEntry>,
    },
    /// Remove the sandbox of a nested container that never ran.
    RemoveNestedSandbox {
        /// The sandbox of the topmost container above it, relative to the work folder.
        sandbox: String,
        /// Where it is.
        nesting: Nesting,
    },
    /// Make a probe.
    Probe {
        /// Of the task in this container.
        container: ContainerId,
        /// Which of its checks.
        which: Which,
        /// What to try.
        probe: Probe,
        /// For how long.
        timeout: Duration,
    },
    /// Change or remove the shared volumes of a default executor.
    Shared {
        /// Its run.
        run: ContainerId,
        /// What to do.
        order: SharedOrder,
    },
    /// Delete a sandbox.
    Collect {
        /// Under which agent id.
        agent: AgentId,
        /// Which.
        sandbox: SandboxId,
    },
    /// Make an empty folder for a volume. Whatever lies there was left by one that is gone.
    MakeVolume {
        /// Relative to the work folder.
        folder: String,
    },
    /// Do away with a volume and what is in it.
    DestroyVolume {
        /// Relative to the work folder.
        folder: String,
    },
    /// A line for the log that an operator may want to act on.
    Warn(String),
    /// Everything is ended and said: the agent may go.
    Stopped,
}

/// How many tasks ended how since the start, for metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// TASK_FINISHED.
    pub finished: u64,
    /// TASK_FAILED.
    pub failed: u64,
    /// TASK_KILLED.
    pub killed: u64,
    /// Any other end.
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

impl Counts {
    /// One more task ended, in this state.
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

/// What an agent has and does now, for metrics and people.
#[derive(Debug, Clone, PartialEq)]
pub struct Overview {
    /// Its id, once registered.
    pub agent: Option<AgentId>,
    /// Whether a master knows it now.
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
    /// Tasks of an earlier run whose containers were not heard of yet.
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
    /// What those hold all the same, until they exit.
    pub held_idle: Resources,
    /// Updates that no framework has acknowledged.
    pub updates_pending: usize,
    /// Sandboxes that wait to be deleted.
    pub sandboxes_kept: usize,
    /// Everything there is.
    pub total: Resources,
    /// What no task holds.
    pub free: Resources,
    /// The estimate of allocated but unused cores.
    pub revocable_cpus_total: Fixed,
    /// Revocable cores that tasks hold.
    pub revocable_cpus_used: Fixed,
    /// Since the start.
    pub counts: Counts,
}
