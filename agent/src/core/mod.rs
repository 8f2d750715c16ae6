//! The agent's decisions: when to register, what to start and kill, and what to report.
//!
//! - [`io`]: inputs and effects. `dispatch`: routes each input. `changes`: those of its own port.
//! - [`master_session`]: finding a master and staying registered with it.
//! - [`task`]: one task and its stream of status updates; `tasks`: the agent's handling of tasks.
//! - `executor`: the lifecycle of one executor; `executors`: communication with custom executors;
//!   `groups`: the default executor, which is built into the agent.
//! - `lifecycle`: start order, restarts, probes and hooks in those groups.
//! - [`check`]: checks and health checks.
//! - [`confinement`]: a task's container settings beyond its command. [`image`], [`network`]: its
//!   files and addresses; [`docker`]: Docker's parameters for all of that.
//! - [`exec`]: additional programs in a task's container; [`nested`]: those that run without an
//!   attached client.
//! - `standalone`: containers that an operator launches without a framework. `step_containers`:
//!   those that a job starts inside its task.
//! - `listing`: the state that the operator API shows; `history`: the completed part of it.
//! - `gpus`: the assignment of GPUs to tasks. `gpu_health`: those that get none.
//! - `garbage`: how long sandboxes are kept.
//! - `departure`: when the agent leaves by itself.
//! - [`disk_pressure`]: when the disk is too full for new tasks.
//! - [`sandbox`]: container names and sandbox paths.
//! - [`launch`]: converts a task's description into a container launch or a rejection.
//! - `options`: the options of a task beyond Mesos' fields.
//! - [`logs`]: the size limits of a task's output.
//! - `metering`: usage accounting.
//! - `oversubscription`: unused CPU offered as revocable, and evictions.
//! - [`checkpoint`]: the state that an earlier run persisted; [`recover`]: recovery from it.
//! - [`volumes`]: reservations and volumes created at run time.
//! - [`shared`]: the volumes that the tasks of a group share.
//! - [`random`]: the seeded generator behind ids and jitter.
//! - `spec`: re-exports the container descriptions, which the containerizer's crate defines.
//! - `register`: the registration message and the master's reply.
//!
//! [`AgentCore`] takes inputs and the time, and returns effects. The edge starts processes, fetches
//! files and sends bytes.
//!
//! Terms:
//!
//! - The *core* is this module, which does no I/O. The *edge* is the code that performs its
//!   effects.
//! - A *run* of a task or executor is one launch of it, named by a container id (`runs/ID` in
//!   Mesos' sandbox paths). A *group run* is a run of the default executor. An *earlier run* of the
//!   agent is an earlier agent process.
//! - A *command task* names no executor. A *hosted* task is run by a custom executor.
//! - A *session* is one numbered connection to a master. In `exec` and in the containerizer, it is
//!   an additional program with an attached client.

pub(crate) mod changes;
pub mod check;
pub mod checkpoint;
mod departure;
pub mod disk_pressure;
mod dispatch;
pub mod exec;
mod executor;
mod executors;
mod garbage;
pub(crate) mod gpu_health;
mod gpus;
mod group_control;
mod groups;
mod history;
pub mod image;
pub mod io;
pub mod launch;
mod lifecycle;
mod listing;
mod log_source;
pub mod logs;
pub mod master_session;
mod metering;
pub mod nested;
pub mod network;
mod options;
mod oversubscription;
pub mod random;
pub mod recover;
mod register;
pub mod shared;
mod spec;
mod standalone;
pub(crate) mod step_containers;
pub mod task;
mod tasks;
pub(crate) mod volume_holders;
pub mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use allotment_containerizer::spec::LaunchAttempt;
use allotment_proto::internal::allot;
use allotment_proto::mesos;
use allotment_types::{AgentId, Effects, ExecutorId, FrameworkId, Resources, TaskId, Timestamp};

pub use check::{CheckKind, CheckProbe, CheckProbeResult};
pub use checkpoint::{Checkpoint, RecoveredContainer};
pub use confinement::Confinement;
pub use departure::{Departure, ExitPolicy};
pub use exec::{AttachableTask, ExecCommand, ExecError};
pub use executor::ExecutorSettings;
use executor::{AgentExecutor, AgentExecutorKey};
pub use executors::{ExecutorCallError, TokenlessExecutor};
use history::CompletedHistory;
pub use io::{
    AgentCoreSettings, AgentCounters, AgentEffect, AgentInput, AgentOverview, ContainerOutcome,
    ExecutorStates, OutOfMemory, Record, is_externally_visible, must_survive_power_loss,
};
pub use launch::ContainerLaunch;
pub use lifecycle::{ProbeProtocol, ProbeRequest};
pub use listing::{
    AgentListing, ContainerPart, ExecutorRunIds, ListedContainer, ListedExecutor, ListedFramework,
    ListedTask, ListedTaskStage,
};
pub(crate) use log_source::LogSource;
pub use logs::{LogBound, LogBounds};
use master_session::MasterSession;
use metering::Metering;
pub use metering::{UsagePoint, UsageReading};
pub use nested::{
    NestedCommand, NestedCommandResult, NestedEnd, NestedId, NestedKillMode, NestedState,
    NestedView, Nesting,
};
use oversubscription::OversubscriptionEstimator;
pub use oversubscription::{CpuSample, CpuTarget, Oversubscription};
use random::AgentRandom;
pub use recover::ResourcesShrunkError;
pub use sandbox::{ContainerId, SandboxId, SandboxOwner};
pub use spec::{confinement, docker, sandbox};
pub use standalone::STANDALONE;
use task::{AgentTask, TaskHost};

/// How long an agent that shuts down permanently waits for frameworks to acknowledge status
/// updates, so that it can send the remaining ones.
const UPDATE_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

type AgentStep = Effects<Record, AgentEffect>;
type AgentTaskKey = (FrameworkId, TaskId);

/// The whole state of one agent.
#[derive(Debug)]
pub struct AgentCore {
    settings: AgentCoreSettings,
    random: AgentRandom,
    agent: Option<AgentId>,
    session: MasterSession,
    tasks: BTreeMap<AgentTaskKey, AgentTask>,
    containers: BTreeMap<ContainerId, AgentTaskKey>,
    /// Each task's next deadline, so that a step costs the same with ten tasks as with ten
    /// thousand.
    deadlines: BTreeSet<(Timestamp, AgentTaskKey)>,
    frameworks: BTreeMap<FrameworkId, AgentFramework>,
    executors: BTreeMap<AgentExecutorKey, AgentExecutor>,
    executor_containers: BTreeMap<ContainerId, AgentExecutorKey>,
    /// Streams that custom executors have open.
    executor_streams: BTreeMap<u64, AgentExecutorKey>,
    executor_deadlines: BTreeSet<(Timestamp, AgentExecutorKey)>,
    /// Groups with lifecycles in which a task has changed during this step.
    changed_groups: BTreeSet<lifecycle::GroupKey>,
    /// Each framework's latest firewall, and when it arrived.
    firewalls: BTreeMap<FrameworkId, (Timestamp, allotment_proto::internal::allot::Firewall)>,
    nested: nested::NestedContainers,
    metering: Metering,
    gpu_health: gpu_health::GpuHealth,
    free: Resources,
    /// `None` unless this agent oversubscribes.
    estimator: Option<OversubscriptionEstimator>,
    /// The sandboxes of terminated tasks, by deletion time.
    sandbox_deletions: BTreeMap<(Timestamp, SandboxId), AgentId>,
    /// The containers with a project's results whose end no framework has acknowledged, and until
    /// when their sandboxes stay however full the disk is.
    unclaimed_results: BTreeMap<ContainerId, Timestamp>,
    /// How much earlier sandboxes are deleted because of disk usage.
    retention_reduction: Duration,
    shutdown_phase: ShutdownPhase,
    departure_state: departure::DepartureState,
    /// The master's explanation, once an operator has marked this agent as gone.
    removal: Option<String>,
    /// Whether the master's last message accepted this agent under its earlier id.
    has_just_reregistered: bool,
    /// See [`Self::take_restored_volume`].
    restored_volumes: BTreeSet<String>,
    counts: AgentCounters,
    history: CompletedHistory,
    started: Timestamp,
}

/// A framework with tasks or executors here.
#[derive(Debug)]
struct AgentFramework {
    info: mesos::FrameworkInfo,
    /// The number of its tasks and executors.
    n_users: usize,
}

impl AgentFramework {
    fn has_capability(&self, wanted: mesos::framework_info::capability::Type) -> bool {
        launch::has_capability(&self.info, wanted)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ShutdownPhase {
    Running,
    /// Killing tasks.
    KillingTasks,
    /// Nothing runs any more, but some terminal updates are unsent, because each task's updates are
    /// sent one at a time.
    FlushingUpdates {
        /// The deadline for sending them.
        until: Timestamp,
    },
    Done,
}

impl AgentCore {
    /// An agent without tasks. `agent` is the id of an earlier run.
    fn new(settings: AgentCoreSettings, agent: Option<AgentId>, seed: u64, now: Timestamp) -> Self {
        // Use a separate generator, because the main one's numbers must not be disclosed.
        let process = AgentRandom::new(!seed).next_u64();
        let random = AgentRandom::new(seed);
        let session = MasterSession::new(now, process);
        Self {
            free: settings.capacity(),
            estimator: settings
                .oversubscription
                .map(|o| OversubscriptionEstimator::new(o.evict_after)),
            settings,
            random,
            agent,
            session,
            tasks: BTreeMap::new(),
            containers: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            frameworks: BTreeMap::new(),
            executors: BTreeMap::new(),
            executor_containers: BTreeMap::new(),
            executor_streams: BTreeMap::new(),
            executor_deadlines: BTreeSet::new(),
            changed_groups: BTreeSet::new(),
            firewalls: BTreeMap::new(),
            nested: nested::NestedContainers::default(),
            metering: Metering::new(process),
            gpu_health: gpu_health::GpuHealth::default(),
            sandbox_deletions: BTreeMap::new(),
            unclaimed_results: BTreeMap::new(),
            retention_reduction: Duration::ZERO,
            shutdown_phase: ShutdownPhase::Running,
            departure_state: departure::DepartureState::default(),
            removal: None,
            has_just_reregistered: false,
            restored_volumes: BTreeSet::new(),
            counts: AgentCounters::default(),
            history: CompletedHistory::default(),
            started: now,
        }
    }

    /// The next time at which [`AgentInput::Tick`] has an effect.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        if self.shutdown_phase == ShutdownPhase::Done {
            return None;
        }
        self.deadlines
            .first()
            .map(|(at, _)| *at)
            .into_iter()
            .chain(self.executor_deadlines.first().map(|(at, _)| *at))
            .chain(
                self.session
                    .next_deadline()
                    .filter(|_| self.removal.is_none()),
            )
            .chain(match self.shutdown_phase {
                ShutdownPhase::FlushingUpdates { until } => Some(until),
                ShutdownPhase::Running | ShutdownPhase::KillingTasks | ShutdownPhase::Done => None,
            })
            .chain(self.next_collection())
            .chain(self.gpu_health.next_deadline())
            .chain(self.next_departure().map(|(at, _)| at))
            .min()
    }

    /// A summary of the agent's state.
    pub fn overview(&self) -> AgentOverview {
        let count = |predicate: fn(&AgentTask) -> bool| {
            self.framework_tasks().filter(|t| predicate(t)).count()
        };
        let executors = self.executors.values();
        let idle = executors.filter(|e| e.kind.is_custom() && e.tasks.is_empty());
        AgentOverview {
            idle_executors: idle.clone().count(),
            held_idle: idle.fold(Resources::EMPTY, |sum, e| sum.plus(&e.resources)),
            agent: self.agent.clone(),
            registered: self.session.is_registered(),
            tasks_starting: count(AgentTask::is_starting),
            tasks_staging: count(|t| t.is_starting() && t.state() == mesos::TaskState::TaskStaging),
            tasks_running: count(AgentTask::is_running),
            containers_with_image: self.n_containers_with_image(),
            tasks_killing: count(AgentTask::is_killing),
            tasks_recovering: count(AgentTask::is_recovering),
            executors: self.executors.len(),
            executor_states: self.executor_states(),
            frameworks: self.frameworks.len() - usize::from(self.has_standalone()),
            sandbox_age_max: self
                .settings
                .gc_delay
                .saturating_sub(self.retention_reduction),
            updates_pending: self.framework_tasks().map(AgentTask::n_pending).sum(),
            sandboxes_kept: self.sandbox_deletions.len(),
            total: self.settings.resources.clone(),
            free: self
                .free
                .filter(|name, lot| self.settings.resources.get(name, lot).is_some()),
            revocable_cpus_total: self.revocable_estimate(),
            revocable_cpus_used: self.revocable_held(),
            counts: self.counts,
        }
    }

    fn n_containers_with_image(&self) -> usize {
        let tasks = self
            .containers
            .values()
            .filter_map(|key| self.tasks.get(key));
        let task_containers = tasks.filter_map(|task| task.info().container.as_deref());
        let executors = self.executors.values().filter(|item| item.kind.is_custom());
        let executor_container_infos = executors.filter_map(|item| item.info.container.as_ref());
        let container_infos = task_containers.chain(executor_container_infos);
        container_infos
            .filter(|item| {
                item.docker.is_some()
                    || item.mesos.as_ref().is_some_and(|item| item.image.is_some())
            })
            .count()
    }

    /// Whether a task is running here or is about to start.
    pub fn is_live(&self, framework: &FrameworkId, task: &TaskId) -> bool {
        let key = (framework.clone(), task.clone());
        self.tasks.get(&key).is_some_and(|task| !task.is_ended())
    }

    /// The PID of the init of a task's own container, while it runs.
    pub fn init_of(&self, framework: &FrameworkId, task: &TaskId) -> Option<i32> {
        let task = self.tasks.get(&(framework.clone(), task.clone()))?;
        task.pid().filter(|pid| *pid > 0)
    }

    /// The custom executor of a task, as long as the task is known here.
    pub fn custom_executor_of(&self, framework: &FrameworkId, task: &TaskId) -> Option<ExecutorId> {
        match self.tasks.get(&(framework.clone(), task.clone()))?.host() {
            TaskHost::CustomExecutor(hosted) => Some(hosted.executor.clone()),
            TaskHost::CommandExecutor | TaskHost::Group { .. } => None,
        }
    }

    /// The task of a container that is running or about to start.
    pub fn task_of(&self, container: &ContainerId) -> Option<(FrameworkId, TaskId)> {
        self.containers.get(container).cloned()
    }

    /// Performs all work that is due: reconnection, the deadlines of tasks and executors, group
    /// lifecycles, sandbox deletion and shutdown. Runs after every input.
    fn run_due_work(&mut self, now: Timestamp, step: &mut AgentStep) {
        self.apply_gpu_withdrawals(now, step);
        if self.shutdown_phase != ShutdownPhase::Done
            && self.removal.is_none()
            && let Some(effect) = self
                .session
                .run_due_work(now, &self.settings, &mut self.random)
        {
            step.then.push(effect);
        }
        let registered_session = self.session.registered_session();
        while let Some((at, _)) = self.deadlines.first()
            && *at <= now
            && let Some((_, key)) = self.deadlines.pop_first()
        {
            self.advance_task(now, &key, step);
        }
        while let Some((at, _)) = self.executor_deadlines.first()
            && *at <= now
            && let Some((_, key)) = self.executor_deadlines.pop_first()
        {
            self.advance_executor(now, &key, step);
        }
        self.advance_groups(now, step);
        self.collect_garbage(now, step);
        self.consider_departure(now, step);
        let empty =
            self.containers.is_empty() && self.executors.is_empty() && !self.nested.any_live();
        if self.shutdown_phase == ShutdownPhase::KillingTasks && empty {
            let until = now + self.flush_timeout();
            self.shutdown_phase = ShutdownPhase::FlushingUpdates { until };
        }
        if let ShutdownPhase::FlushingUpdates { until } = self.shutdown_phase
            && (until <= now || registered_session.is_none() || !self.awaits_frameworks())
        {
            self.shutdown_phase = ShutdownPhase::Done;
            self.flush_usage(now, step);
            if let Some(session) = registered_session {
                send(
                    step,
                    session,
                    allot::agent_message::Message::Unregister(allot::Unregister {}),
                );
            }
            if self.removal.is_some() {
                // Do this last: after a crash before this point, the master rejects the same id
                // again.
                self.agent = None;
                step.persist.push(self.agent_record());
            }
            step.then.push(AgentEffect::Stopped);
        }
    }

    /// Counts one more task or executor of a framework.
    fn retain_framework(&mut self, id: &FrameworkId) {
        if let Some(framework) = self.frameworks.get_mut(id) {
            framework.n_users += 1;
        }
    }

    /// Counts one task or executor less, and forgets the framework with its last one.
    fn release_framework(&mut self, id: &FrameworkId) {
        if let Some(framework) = self.frameworks.get_mut(id) {
            framework.n_users = framework.n_users.saturating_sub(1);
            if framework.n_users == 0 {
                self.frameworks.remove(id);
            }
        }
    }

    /// Stores and checkpoints a framework's description, if it is new or has changed.
    fn remember_framework(
        &mut self,
        id: &FrameworkId,
        info: &mesos::FrameworkInfo,
        step: &mut AgentStep,
    ) {
        let framework = self.frameworks.get(id);
        if framework.is_some_and(|framework| framework.info == *info) {
            return;
        }
        let framework = AgentFramework {
            info: info.clone(),
            n_users: framework.map_or(0, |framework| framework.n_users),
        };
        step.persist.push(framework.record());
        self.frameworks.insert(id.clone(), framework);
    }

    /// Begins a permanent shutdown by killing all tasks and executors.
    fn on_stop(&mut self, now: Timestamp, step: &mut AgentStep) {
        if self.shutdown_phase == ShutdownPhase::Running {
            self.shutdown_phase = ShutdownPhase::KillingTasks;
            for task in self.tasks.values_mut() {
                task.kill_with_agent(&mut step.then);
            }
            self.kill_executors_with_agent(now, step);
            self.advance_all_tasks(now, step);
        }
    }
}

fn send(step: &mut AgentStep, session: u64, message: allot::agent_message::Message) {
    let message = Box::new(allot::AgentMessage {
        message: Some(message),
    });
    step.then.push(AgentEffect::Send { session, message });
}
