//! The lifecycle of one task and its stream of status updates.
//!
//! A task's updates are sent one at a time: each follows the acknowledgement of the previous one.
//! An update is retried after 10 s, then with a doubling delay of up to 10 min, and immediately on
//! a new session (Mesos' task status update manager).
//!
//! - `durable`: the state that must survive an agent restart.
//! - `hosted`: tasks in groups, and tasks that a custom executor runs.
//! - `listing`: a task's entry in the operator APIs.
//! - `supervised`: restarts, probes and hooks of a task with a lifecycle.
//! - `updates`: the update stream. `verdict`: the terminal status for a container's exit.

mod durable;
mod hosted;
mod listing;
mod supervised;
mod updates;
mod verdict;

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Duration;

use allotment_proto::convert::resources_from_wire;
use allotment_proto::internal::allot;
use allotment_proto::mesos::task_status::{Reason, Source};
use allotment_proto::mesos::{self, TaskState, TaskStatus};
use allotment_types::{AgentId, FrameworkId, Resources, Timestamp};

use super::check;
use super::check::{CheckKind, CheckOutcome, CheckProbeResult, Checker};
use super::launch::LaunchRejection;
use super::random::AgentRandom;
use super::sandbox::ContainerId;
use super::{AgentCoreSettings, AgentEffect, ContainerOutcome};
pub(super) use hosted::{CustomExecutorTask, ExecutorUpdateResult, TaskHost, UPDATE_LEN_MAX};
pub(super) use supervised::{NextRunError, framework_data};
use updates::InFlight;
pub(super) use updates::{network, running_delay};
use verdict::TaskKillInProgress;
pub(super) use verdict::TaskVerdict;

/// How often one run of the agent relaunches a task whose container never started. A task whose
/// launch crashes the launcher must not do so forever.
const RELAUNCHES_MAX: u32 = 3;

/// One task that this agent has received.
#[derive(Debug)]
pub struct AgentTask {
    agent: AgentId,
    framework: FrameworkId,
    info: mesos::TaskInfo,
    container: ContainerId,
    resources: Resources,
    host: TaskHost,
    phase: AgentTaskPhase,
    state: TaskState,
    pending: VecDeque<TaskStatus>,
    in_flight: Option<InFlight>,
    /// Its TASK_RUNNING while that is held back, and until when. It is not persisted.
    delayed_running_update: Option<Box<(Timestamp, TaskStatus)>>,
    /// Whether its framework is gone, so that no more updates are sent.
    forgotten: bool,
    lifecycle: Option<Box<supervised::LifecycleState>>,
    checks: Vec<Checker>,
    /// The last result of its health check.
    healthy: Option<bool>,
    /// Whether its progress differs from the last checkpoint.
    changed: bool,
    /// Whether its container's state is known only from an earlier run's checkpoint.
    recovering: bool,
    /// Whether it was launched before the machine's last boot.
    is_from_earlier_boot: bool,
    /// How often this run has relaunched it.
    n_relaunches: u32,
    /// Its container's own address or the agent's; `None` until that is known.
    address: Option<IpAddr>,
    /// It was rejected, so it never had a container or a sandbox.
    rejected: bool,
    /// The latest status of each state, oldest first. Encoded, which takes a fifth of the memory.
    statuses: Vec<(TaskState, Box<[u8]>)>,
    /// Updates that the metrics do not include yet, and the reason of the last one.
    uncounted: (u32, Option<Reason>),
    /// This task's key in the core's index of deadlines.
    pub(super) indexed_deadline: Option<Timestamp>,
}

#[derive(Debug)]
enum AgentTaskPhase {
    /// Launched, but not yet running.
    Starting {
        /// Set if it is being killed before it started.
        killed: Option<TaskKillReason>,
    },
    Running {
        pid: i32,
        complete_by: Option<Timestamp>,
    },
    /// SIGTERM was sent.
    Killing {
        pid: i32,
        /// When SIGKILL follows; `None` once it has.
        destroy_at: Option<Timestamp>,
        kill_reason: TaskKillReason,
    },
    /// It is assigned to a custom executor, or queued for one.
    Hosted,
    Ended,
}

/// Why a task is killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TaskKillReason {
    Requested,
    MaxCompletionTime,
    /// The agent is shutting down permanently and kills its tasks.
    AgentStops,
    /// Its health check failed too often.
    Unhealthy,
    /// Another task of its group failed or was killed.
    Group,
    /// Its framework shut down its executor.
    ExecutorShutdown,
    /// Its revocable cpus were revoked.
    Evicted,
    /// A probe or hook of its lifecycle failed. It may be restarted.
    ProbeFailed,
    /// No MAIN task of its group is left.
    MainTasksEnded,
}

/// A request to kill a task.
#[derive(Debug)]
pub(super) struct TaskKillRequest {
    pub(super) grace: Duration,
    pub(super) reason: TaskKillReason,
    /// The framework understands TASK_KILLING.
    pub(super) reports_killing: bool,
}

/// The grace period of a kill policy, if it sets one.
pub(super) fn grace(policy: Option<&mesos::KillPolicy>) -> Option<Duration> {
    let nanoseconds = policy?.grace_period.as_ref()?.nanoseconds;
    Some(Duration::from_nanos(
        u64::try_from(nanoseconds).unwrap_or(0),
    ))
}

impl AgentTask {
    /// A task whose container is being created.
    pub(super) fn starting(
        agent: &AgentId,
        framework: &FrameworkId,
        info: mesos::TaskInfo,
        container: ContainerId,
        resources: Resources,
    ) -> Self {
        Self {
            agent: agent.clone(),
            framework: framework.clone(),
            // A task with invalid checks was rejected, and is not checked.
            checks: check::parse_checks(&info).unwrap_or_default(),
            lifecycle: None,
            healthy: None,
            info,
            container,
            resources,
            host: TaskHost::CommandExecutor,
            phase: AgentTaskPhase::Starting { killed: None },
            state: TaskState::TaskStaging,
            pending: VecDeque::new(),
            in_flight: None,
            delayed_running_update: None,
            forgotten: false,
            changed: true,
            recovering: false,
            is_from_earlier_boot: false,
            n_relaunches: 0,
            address: None,
            rejected: false,
            statuses: Vec::new(),
            uncounted: (0, None),
            indexed_deadline: None,
        }
    }

    /// A rejected task, which exists only to send its terminal update.
    pub(super) fn rejected(
        now: Timestamp,
        (agent, framework): (&AgentId, &FrameworkId),
        info: mesos::TaskInfo,
        container: ContainerId,
        rejection: &LaunchRejection,
        random: &mut AgentRandom,
    ) -> Self {
        let mut task = Self::starting(agent, framework, info, container, Resources::EMPTY);
        task.phase = AgentTaskPhase::Ended;
        task.rejected = true;
        let mut status = task.status(now, rejection.state, random);
        status.source = Some(Source::Agent.into());
        status.reason = Some(rejection.reason.into());
        status.message = Some(rejection.message.clone());
        status.container_status = None;
        task.push(status);
        task
    }

    /// Whether [`Self::progress`] must be checkpointed. Returns true once for each change.
    pub(super) const fn take_changed(&mut self) -> bool {
        std::mem::replace(&mut self.changed, false)
    }

    /// Whether it has made no progress since its launch, which its checkpoint already records.
    pub(super) fn is_untouched(&self) -> bool {
        let has_progress = match (&self.phase, &self.host) {
            (AgentTaskPhase::Starting { killed: None }, _) => {
                self.was_attempted() || self.has_reported()
            }
            (AgentTaskPhase::Hosted, TaskHost::CustomExecutor(hosted)) => {
                hosted.sent || hosted.requested_kill.is_some()
            }
            _ => true,
        };
        !has_progress && self.pending.is_empty() && !self.forgotten
    }

    pub(super) const fn info(&self) -> &mesos::TaskInfo {
        &self.info
    }

    pub(super) const fn agent(&self) -> &AgentId {
        &self.agent
    }

    pub(super) const fn container(&self) -> &ContainerId {
        &self.container
    }

    /// Whether its container has not been reported in this run yet.
    pub(super) const fn is_recovering(&self) -> bool {
        self.recovering
    }

    /// Whether it never started and may be launched in a new container.
    pub(super) const fn may_relaunch(&self) -> bool {
        matches!(self.phase, AgentTaskPhase::Starting { killed: None })
            && !self.has_lifecycle()
            && !self.forgotten
            && !self.is_from_earlier_boot
            && self.n_relaunches < RELAUNCHES_MAX
    }

    /// Moves it to a new container.
    pub(super) fn relaunch(&mut self, agent: &AgentId, container: ContainerId) {
        self.agent = agent.clone();
        self.container = container;
        self.n_relaunches += 1;
        self.recovering = false;
    }

    /// Repeats the kill requests that an earlier run may not have delivered.
    pub(super) fn repeat_kill(&self, effects: &mut Vec<AgentEffect>) {
        let container = || self.container.clone();
        match self.phase {
            AgentTaskPhase::Hosted => {}
            _ if self.is_idle() => {}
            _ if self.forgotten => effects.push(AgentEffect::Destroy(container())),
            AgentTaskPhase::Starting { killed: Some(_) }
            | AgentTaskPhase::Killing {
                destroy_at: None, ..
            } => effects.push(AgentEffect::Destroy(container())),
            AgentTaskPhase::Killing { .. } if self.is_signal_pending() => {}
            AgentTaskPhase::Killing { .. } => effects.push(AgentEffect::Terminate(container())),
            AgentTaskPhase::Starting { killed: None }
            | AgentTaskPhase::Running { .. }
            | AgentTaskPhase::Ended => {}
        }
    }

    pub(super) const fn framework(&self) -> &FrameworkId {
        &self.framework
    }

    pub(super) const fn resources(&self) -> &Resources {
        &self.resources
    }

    /// `free` plus its own resources: the amount against which its launch can be planned again.
    pub(super) fn available_with_own(&self, free: &Resources) -> Resources {
        free.plus(&self.requested().unshared())
    }

    /// Its resources, even if it holds none: standalone containers and recovered ended tasks.
    fn requested(&self) -> Resources {
        if self.resources.is_empty() {
            return resources_from_wire(&self.info.resources).unwrap_or_default();
        }
        self.resources.clone()
    }

    pub(super) fn drains_last(&self) -> bool {
        allotment_proto::network::drains_last(self.info.labels.as_ref())
    }

    pub(super) fn is_standalone(&self) -> bool {
        self.framework.as_str() == super::STANDALONE
    }

    pub(super) const fn state(&self) -> TaskState {
        self.state
    }

    pub(super) const fn is_starting(&self) -> bool {
        match self.phase {
            AgentTaskPhase::Starting { .. } => true,
            AgentTaskPhase::Hosted => {
                !matches!(self.state, TaskState::TaskRunning | TaskState::TaskKilling)
            }
            AgentTaskPhase::Running { .. }
            | AgentTaskPhase::Killing { .. }
            | AgentTaskPhase::Ended => false,
        }
    }

    pub(super) const fn is_running(&self) -> bool {
        match self.phase {
            AgentTaskPhase::Running { .. } => true,
            AgentTaskPhase::Hosted => matches!(self.state, TaskState::TaskRunning),
            AgentTaskPhase::Starting { .. }
            | AgentTaskPhase::Killing { .. }
            | AgentTaskPhase::Ended => false,
        }
    }

    pub(super) const fn is_killing(&self) -> bool {
        match self.phase {
            AgentTaskPhase::Killing { .. } => true,
            AgentTaskPhase::Hosted => matches!(self.state, TaskState::TaskKilling),
            AgentTaskPhase::Starting { .. }
            | AgentTaskPhase::Running { .. }
            | AgentTaskPhase::Ended => false,
        }
    }

    pub(super) const fn is_ended(&self) -> bool {
        matches!(self.phase, AgentTaskPhase::Ended)
    }

    pub(super) const fn is_forgotten(&self) -> bool {
        self.forgotten
    }

    /// Whether it has terminated and has no pending updates.
    pub(super) fn is_completed(&self) -> bool {
        matches!(self.phase, AgentTaskPhase::Ended) && self.pending.is_empty()
    }

    pub(super) fn kill_policy_grace(&self) -> Option<Duration> {
        grace(self.info.kill_policy.as_ref())
    }

    /// Its entry in the agent's registration.
    pub(super) fn record(&self) -> allot::TaskRecord {
        let info = &self.info;
        let executor = info.executor.as_ref().map(|executor| {
            Box::new(mesos::ExecutorInfo {
                executor_id: executor.executor_id.clone(),
                ..Default::default()
            })
        });
        let labels = info.labels.iter().flat_map(|label_set| &label_set.labels);
        let labels: Vec<_> = labels
            .filter(|label| allotment_proto::policy::is_policy_label(label))
            .cloned()
            .collect();
        allot::TaskRecord {
            framework_id: (&self.framework).into(),
            task: mesos::TaskInfo {
                name: info.name.clone(),
                task_id: info.task_id.clone(),
                agent_id: info.agent_id.clone(),
                resources: info.resources.clone(),
                executor,
                labels: (!labels.is_empty()).then_some(mesos::Labels { labels }),
                ..Default::default()
            },
            state: self.state.into(),
            details: None,
        }
    }

    /// Requests a kill. Repeated requests can only shorten the wait for SIGKILL.
    pub(super) fn kill(
        &mut self,
        now: Timestamp,
        request: &TaskKillRequest,
        random: &mut AgentRandom,
        effects: &mut Vec<AgentEffect>,
    ) {
        if self.has_lifecycle() {
            return self.kill_supervised(now, request, effects);
        }
        match &mut self.phase {
            AgentTaskPhase::Starting { killed } => {
                if killed.is_none() {
                    *killed = Some(request.reason);
                    self.changed = true;
                    effects.push(AgentEffect::Destroy(self.container.clone()));
                }
            }
            AgentTaskPhase::Running { pid, .. } => {
                self.phase = AgentTaskPhase::Killing {
                    pid: *pid,
                    destroy_at: Some(now + request.grace),
                    kill_reason: request.reason,
                };
                self.changed = true;
                effects.push(AgentEffect::Terminate(self.container.clone()));
                if request.reports_killing {
                    let status = self.status(now, TaskState::TaskKilling, random);
                    self.push(status);
                }
            }
            AgentTaskPhase::Killing { destroy_at, .. } => {
                if let Some(at) = destroy_at
                    && now + request.grace < *at
                {
                    *at = now + request.grace;
                    self.changed = true;
                }
            }
            // The kill is forwarded to its executor; see `executors`.
            AgentTaskPhase::Hosted | AgentTaskPhase::Ended => {}
        }
    }

    /// Kills the task immediately because the agent is stopping.
    pub(super) fn kill_with_agent(&mut self, effects: &mut Vec<AgentEffect>) {
        match &mut self.phase {
            AgentTaskPhase::Starting { killed } => {
                killed.get_or_insert(TaskKillReason::AgentStops);
            }
            AgentTaskPhase::Running { pid, .. } => {
                self.phase = AgentTaskPhase::Killing {
                    pid: *pid,
                    destroy_at: None,
                    kill_reason: TaskKillReason::AgentStops,
                };
            }
            AgentTaskPhase::Killing {
                destroy_at,
                kill_reason,
                ..
            } => {
                *destroy_at = None;
                if *kill_reason == TaskKillReason::ProbeFailed {
                    *kill_reason = TaskKillReason::AgentStops;
                }
            }
            // It terminates with its executor.
            AgentTaskPhase::Hosted | AgentTaskPhase::Ended => return,
        }
        self.changed = true;
        effects.push(AgentEffect::Destroy(self.container.clone()));
    }

    /// Kills the task immediately and drops its updates, because its framework was removed.
    pub(super) fn forget(&mut self, effects: &mut Vec<AgentEffect>) {
        self.forgotten = true;
        self.changed = true;
        self.pending.clear();
        self.in_flight = None;
        if !matches!(self.phase, AgentTaskPhase::Hosted | AgentTaskPhase::Ended) {
            effects.push(AgentEffect::Destroy(self.container.clone()));
        }
    }

    /// Handles the start of its container, or the report that a recovered container still runs.
    pub(super) fn on_started(
        &mut self,
        now: Timestamp,
        (pid, address): (i32, Option<IpAddr>),
        settings: &AgentCoreSettings,
        random: &mut AgentRandom,
    ) {
        self.address = address.or(settings.ip);
        if std::mem::replace(&mut self.recovering, false) && self.is_running() {
            for checker in &mut self.checks {
                checker.resume(now);
            }
            self.resume_probing(now);
            // The previous agent process was delaying the TASK_RUNNING update.
            if matches!(self.host, TaskHost::CommandExecutor)
                && self.state != TaskState::TaskRunning
            {
                self.report_running(now, random);
            }
        }
        let AgentTaskPhase::Starting { killed: None } = self.phase else {
            // Either it started while being killed and its exit will follow, or its start is
            // already known.
            return;
        };
        for checker in &mut self.checks {
            checker.start(now);
        }
        let limit =
            self.info.max_completion_time.as_ref().map(|duration| {
                Duration::from_nanos(u64::try_from(duration.nanoseconds).unwrap_or(0))
            });
        self.phase = AgentTaskPhase::Running {
            pid,
            complete_by: limit.map(|limit| now + limit),
        };
        self.begin_run(now);
        if matches!(self.host, TaskHost::CommandExecutor) {
            self.report_running(now, random);
        }
    }

    /// Lets it run for this much longer, or for this long once it has started. Returns false if it
    /// is being killed or has ended.
    pub(super) fn set_time_limit(&mut self, now: Timestamp, remaining: Option<Duration>) -> bool {
        match &mut self.phase {
            AgentTaskPhase::Starting { killed: None } => {
                self.info.max_completion_time = remaining.map(|time| mesos::DurationInfo {
                    nanoseconds: i64::try_from(time.as_nanos()).unwrap_or(i64::MAX),
                });
            }
            AgentTaskPhase::Running { complete_by, .. } => {
                *complete_by = remaining.map(|time| now + time);
                self.changed = true;
            }
            _ => return false,
        }
        true
    }

    /// Reports progress in preparing its container, if all earlier updates have been acknowledged.
    pub(super) fn on_preparing(
        &mut self,
        now: Timestamp,
        message: String,
        random: &mut AgentRandom,
    ) {
        if self.has_lifecycle() {
            return self.note_waiting(message);
        }
        let is_waiting = matches!(self.phase, AgentTaskPhase::Starting { killed: None });
        if !is_waiting || !self.pending.is_empty() {
            return;
        }
        self.report_starting(now, Some(message), random);
    }

    /// Queues TASK_STARTING.
    pub(super) fn report_starting(
        &mut self,
        now: Timestamp,
        message: Option<String>,
        random: &mut AgentRandom,
    ) {
        let mut status = self.status(now, TaskState::TaskStarting, random);
        status.message = message;
        self.push(status);
    }

    /// Handles a probe result. `request` is used to kill the task if it has failed too often.
    pub(super) fn on_probed(
        &mut self,
        now: Timestamp,
        kind: CheckKind,
        probed: &CheckProbeResult,
        request: &TaskKillRequest,
        (random, effects): (&mut AgentRandom, &mut Vec<AgentEffect>),
    ) {
        if !matches!(kind, CheckKind::Check | CheckKind::Health) {
            return self.on_lifecycle_probed(now, (kind, probed), request.grace, effects);
        }
        let running = self.is_running();
        let checker = self.checks.iter_mut().find(|c| c.kind == kind);
        let Some(checker) = checker.filter(|_| running) else {
            return;
        };
        let (reason, message, kill) = match checker.on_probed(now, probed) {
            CheckOutcome::Unchanged => return,
            CheckOutcome::Status(_, message) => (Reason::TaskCheckStatusUpdated, message, false),
            CheckOutcome::Healthy => {
                self.healthy = Some(true);
                (Reason::TaskHealthCheckStatusUpdated, None, false)
            }
            CheckOutcome::Unhealthy { reason: why, kill } => {
                self.healthy = Some(false);
                (Reason::TaskHealthCheckStatusUpdated, Some(why), kill)
            }
        };
        let mut status = self.status(now, TaskState::TaskRunning, random);
        status.reason = Some(reason.into());
        status.message = message;
        // This update supersedes an unsent one, which keeps the queue short for a disconnected
        // framework.
        let replaces = self.pending.len() > 1
            && self.pending.back().is_some_and(|last| {
                last.state() == TaskState::TaskRunning && last.reason == status.reason
            });
        if replaces {
            self.pending.pop_back();
        }
        self.push(status);
        if kill {
            self.kill(now, request, random, effects);
        }
    }

    /// Handles the termination of its container and returns its terminal state. `lost_state` is the
    /// state for a lost task.
    pub(super) fn on_ended(
        &mut self,
        now: Timestamp,
        lost_state: TaskState,
        (outcome, sandbox): (ContainerOutcome, allot::SandboxSummary),
        random: &mut AgentRandom,
    ) -> TaskState {
        let reason = match self.phase {
            AgentTaskPhase::Starting { killed } => killed.map(TaskKillInProgress::before_start),
            AgentTaskPhase::Killing {
                kill_reason: reason,
                ..
            } => Some(TaskKillInProgress::after_start(reason)),
            AgentTaskPhase::Running { .. } | AgentTaskPhase::Hosted | AgentTaskPhase::Ended => None,
        };
        self.recovering = false;
        let outcome = if self.is_from_earlier_boot && super::io::may_be_shutdown(&outcome) {
            ContainerOutcome::Restarted {
                message: "The machine rebooted, and its tasks were lost".to_owned(),
            }
        } else {
            outcome
        };
        let mut terminal = TaskVerdict::from_outcome("Command", reason, &outcome, lost_state);
        self.end_lifecycle(&mut terminal);
        let mut status = self.status(now, terminal.state, random);
        terminal.apply_to(&mut status);
        if let ContainerOutcome::Exited { exit, .. } = outcome {
            status.exit = Some(exit);
            status.sandbox = Some(sandbox);
        } else {
            status.source = Some(Source::Agent.into());
        }
        self.phase = AgentTaskPhase::Ended;
        let state = terminal.state;
        if state == TaskState::TaskFinished {
            self.delayed_running_update = None;
        }
        self.push(status);
        state
    }

    /// Performs the work that is due: the next update, SIGKILL after the grace period, or killing a
    /// task that exceeded its time limit.
    pub(super) fn run_due_work(
        &mut self,
        now: Timestamp,
        online: Option<u64>,
        random: &mut AgentRandom,
        grace: Duration,
        reports_killing: bool,
        effects: &mut Vec<AgentEffect>,
    ) {
        if self.time_limit_deadline().is_some_and(|at| at <= now) {
            let request = TaskKillRequest {
                grace: self.kill_policy_grace().unwrap_or(grace),
                reason: TaskKillReason::MaxCompletionTime,
                reports_killing,
            };
            self.kill(now, &request, random, effects);
        }
        self.supervise_on_time(now, effects);
        if let AgentTaskPhase::Killing { destroy_at, .. } = &mut self.phase
            && destroy_at.is_some_and(|at| at <= now)
        {
            *destroy_at = None;
            self.changed = true;
            effects.push(AgentEffect::Destroy(self.container.clone()));
        }
        if !self.is_running() || self.delayed_until().is_some_and(|at| at <= now) {
            self.push_delayed();
        }
        if self.is_running() {
            let container = &self.container;
            let due = self.checks.iter_mut().filter_map(|checker| {
                checker.take_due(now).then(|| AgentEffect::Probe {
                    container: container.clone(),
                    kind: checker.kind,
                    probe: checker.probe.clone(),
                    timeout: checker.timeout,
                })
            });
            effects.extend(due);
        }
        if let Some(session) = online {
            self.send_due(now, session, effects);
        }
    }

    /// When it is killed for its time limit. A recovered task may have finished while no agent was
    /// running, so its limit waits until its container is reported.
    const fn time_limit_deadline(&self) -> Option<Timestamp> {
        match self.phase {
            AgentTaskPhase::Running { complete_by, .. } if !self.recovering => complete_by,
            _ => None,
        }
    }

    /// When [`Self::run_due_work`] next has something to do.
    pub(super) fn next_deadline(&self, is_registered: bool) -> Option<Timestamp> {
        let phase = match self.phase {
            AgentTaskPhase::Running { .. } => self.time_limit_deadline(),
            AgentTaskPhase::Killing { destroy_at, .. } => destroy_at,
            AgentTaskPhase::Starting { .. } | AgentTaskPhase::Hosted | AgentTaskPhase::Ended => {
                None
            }
        };
        let retry = self
            .in_flight
            .as_ref()
            .filter(|_| is_registered)
            .map(|flight| flight.retry_at);
        let checks = self.checks.iter().filter(|_| self.is_running());
        let checks = checks.filter_map(Checker::next_deadline);
        let others = retry.into_iter().chain(self.delayed_until());
        let others = others.chain(self.next_lifecycle_deadline());
        phase.into_iter().chain(others).chain(checks).min()
    }
}
