//! Tasks that share an executor: members of a default executor's group, and tasks of a custom
//! executor, which is the only source of their status.

use std::collections::VecDeque;
use std::net::IpAddr;

use allotment_proto::convert::is_terminal;
use allotment_proto::mesos::task_status::Source;
use allotment_proto::mesos::{self, TaskState, TaskStatus};
use allotment_types::{AgentId, ExecutorId, FrameworkId, Resources, Timestamp};
use bytes::Bytes;
use prost::Message;

use super::super::launch::GroupRun;
use super::super::random::AgentRandom;
use super::super::sandbox::ContainerId;
use super::{AgentTask, AgentTaskPhase, TaskVerdict};

/// The most unacknowledged updates of one task. An executor that sends more is asked to wait and
/// keeps them. The terminal update is always accepted.
const PENDING_MAX: usize = 64;
/// The most bytes of unacknowledged updates of one task.
const PENDING_BYTES_MAX: usize = 4 << 20;
/// The largest update, in bytes.
pub(in super::super) const UPDATE_LEN_MAX: usize = 1 << 20;
/// How many update UUIDs are kept to detect an executor's duplicates.
const RECEIVED_MAX: usize = 2 * PENDING_MAX;

/// The environment that a task runs in.
#[derive(Debug)]
pub(in super::super) enum TaskHost {
    /// A container of its own, for a task that names no executor. The agent itself acts as Mesos'
    /// command executor.
    CommandExecutor,
    /// A container of its own, in a group of the default executor.
    Group {
        executor: ExecutorId,
        group: u64,
        /// The executor's run.
        parent: ContainerId,
    },
    /// A custom executor.
    CustomExecutor(CustomExecutorTask),
}

/// The state of a task that a custom executor runs.
#[derive(Debug)]
pub(in super::super) struct CustomExecutorTask {
    pub(in super::super) executor: ExecutorId,
    /// The task's group, if it was launched in one.
    pub(in super::super) group: Option<u64>,
    /// The launch has been sent to the executor.
    pub(in super::super) sent: bool,
    /// `Some` once a kill was requested. The inner value is the request's kill policy, if it has
    /// one.
    pub(in super::super) requested_kill: Option<Option<mesos::KillPolicy>>,
    /// The UUIDs of received updates, oldest first.
    pub(super) received: VecDeque<Bytes>,
}

impl CustomExecutorTask {
    pub(in super::super) const fn new(executor: ExecutorId, group: Option<u64>) -> Self {
        Self {
            executor,
            group,
            sent: false,
            requested_kill: None,
            received: VecDeque::new(),
        }
    }
}

/// The result of handling an executor's status update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum ExecutorUpdateResult {
    /// The update was new and has been accepted.
    Accepted,
    /// The update was a duplicate, or the task has already ended.
    Ignored,
    /// Too many updates are unacknowledged.
    QueueFull,
}

impl AgentTask {
    /// A task that a custom executor is to run.
    pub(in super::super) fn hosted(
        agent: &AgentId,
        framework: &FrameworkId,
        info: mesos::TaskInfo,
        container: ContainerId,
        resources: Resources,
        hosted: CustomExecutorTask,
    ) -> Self {
        Self {
            phase: AgentTaskPhase::Hosted,
            checks: Vec::new(),
            host: TaskHost::CustomExecutor(hosted),
            ..Self::starting(agent, framework, info, container, resources)
        }
    }

    /// Makes the task a member of a group of the default executor.
    pub(in super::super) fn in_group(
        mut self,
        executor: ExecutorId,
        group: u64,
        parent: ContainerId,
    ) -> Self {
        self.host = TaskHost::Group {
            executor,
            group,
            parent,
        };
        self
    }

    pub(in super::super) const fn host(&self) -> &TaskHost {
        &self.host
    }

    /// The default executor's run that the task belongs to.
    pub(in super::super) fn group_run(&self) -> Option<GroupRun> {
        match &self.host {
            TaskHost::Group {
                executor, parent, ..
            } => Some(GroupRun {
                executor: executor.clone(),
                container: parent.clone(),
            }),
            TaskHost::CommandExecutor | TaskHost::CustomExecutor(_) => None,
        }
    }

    /// The executor that the task shares, or may share, with other tasks.
    pub(in super::super) const fn executor(&self) -> Option<&ExecutorId> {
        match &self.host {
            TaskHost::CommandExecutor => None,
            TaskHost::Group { executor, .. }
            | TaskHost::CustomExecutor(CustomExecutorTask { executor, .. }) => Some(executor),
        }
    }

    /// The task's executor state, if a custom executor runs it and it has not ended.
    pub(in super::super) const fn in_executor(&mut self) -> Option<&mut CustomExecutorTask> {
        match (&mut self.host, &self.phase) {
            (TaskHost::CustomExecutor(hosted), AgentTaskPhase::Hosted) => Some(hosted),
            _ => None,
        }
    }

    /// Changes the task's executor state and marks it to be checkpointed before the executor is
    /// notified.
    pub(in super::super) fn change_hosted(&mut self, change: impl FnOnce(&mut CustomExecutorTask)) {
        if let Some(hosted) = self.in_executor() {
            change(hosted);
            self.changed = true;
        }
    }

    /// Handles a status update from the task's executor. The status is complete except for the
    /// fields that the agent adds.
    pub(in super::super) fn on_executor_update(
        &mut self,
        status: TaskStatus,
    ) -> ExecutorUpdateResult {
        let uuid = status.uuid.clone().unwrap_or_default();
        let terminal = is_terminal(status.state());
        let bytes = |status: &TaskStatus| status.encoded_len();
        let n_pending = self.pending.len();
        let n_bytes: usize = self.pending.iter().map(bytes).sum();
        let Some(hosted) = self.in_executor() else {
            return ExecutorUpdateResult::Ignored;
        };
        if hosted.received.contains(&uuid) {
            return ExecutorUpdateResult::Ignored;
        }
        let full = n_pending >= PENDING_MAX || n_bytes + bytes(&status) > PENDING_BYTES_MAX;
        if full && !terminal {
            return ExecutorUpdateResult::QueueFull;
        }
        hosted.received.push_back(uuid);
        if hosted.received.len() > RECEIVED_MAX {
            hosted.received.pop_front();
        }
        if terminal {
            self.phase = AgentTaskPhase::Ended;
        }
        self.healthy = status.healthy.or(self.healthy);
        self.push(status);
        ExecutorUpdateResult::Accepted
    }

    /// Ends a task whose executor has terminated or never received it.
    pub(in super::super) fn end_hosted(
        &mut self,
        now: Timestamp,
        verdict: &TaskVerdict,
        random: &mut AgentRandom,
    ) {
        let mut status = self.status(now, verdict.state, random);
        status.source = Some(Source::Agent.into());
        verdict.apply_to(&mut status);
        self.phase = AgentTaskPhase::Ended;
        self.push(status);
    }

    /// Whether the task's program runs but `TASK_RUNNING` is withheld until the rest of its group
    /// runs too.
    pub(in super::super) fn is_running_unreported(&self) -> bool {
        matches!(self.host, TaskHost::Group { .. })
            && !self.has_lifecycle()
            && matches!(self.phase, AgentTaskPhase::Running { .. })
            && matches!(self.state, TaskState::TaskStaging | TaskState::TaskStarting)
    }

    /// Fills in the fields that an executor's status omits.
    pub(in super::super) fn complete_status(
        &mut self,
        now: Timestamp,
        mut status: TaskStatus,
        (pid, address): (Option<i32>, Option<IpAddr>),
        random: &mut AgentRandom,
    ) -> TaskStatus {
        self.address = address;
        let agent_status = self.status(now, status.state(), random);
        status.agent_id = agent_status.agent_id;
        status.executor_id = agent_status.executor_id;
        status.source = Some(Source::Executor.into());
        status.timestamp = status.timestamp.or(agent_status.timestamp);
        let reported = status.container_status.take().unwrap_or_default();
        let mut container = agent_status.container_status.unwrap_or_default();
        container.executor_pid = pid.and_then(|pid| u32::try_from(pid).ok());
        // The cluster routes to this address, so an executor must not claim another container's.
        if !reported.network_infos.is_empty() && !self.may_have_own_network() {
            container.network_infos = reported.network_infos;
        }
        status.container_status = Some(container);
        status
    }
}
