//! The master's record of a task, and the task states that it reports to frameworks.

use std::sync::Arc;

use allotment_allocator::Grant;
use allotment_proto::mesos::task_status::{Reason, Source};
use allotment_proto::mesos::{KillPolicy, TaskState};
use allotment_proto::{allot, convert, mesos};
use allotment_types::{AgentId, ExecutorId, TaskId, Timestamp};
use bytes::Bytes;

use super::super::frameworks::framework::FrameworkCapabilities;
use super::super::views::rows::{CpuMemSize, TaskRunRecord};

/// The size limit, in bytes, for the details of a completed task. The master retains tens of
/// thousands of completed tasks.
const ENDED_DETAILS_MAX: usize = 4096;

/// A task that is active, or terminal with an update that its framework has not acknowledged.
#[derive(Debug)]
pub(in super::super) struct MasterTask {
    pub(in super::super) name: String,
    /// The executor that the task shares, or may share, with other tasks.
    pub(in super::super) executor: Option<ExecutorId>,
    pub(in super::super) agent: AgentId,
    /// The task's framework, role and resources. The resources are allocated while
    /// `holds_resources` is true.
    pub(in super::super) grant: Grant,
    /// The latest known state, which may be ahead of the last update sent to the framework.
    pub(in super::super) state: TaskState,
    /// Whether the task's resources count as allocated.
    pub(in super::super) holds_resources: bool,
    pub(in super::super) since: Timestamp,
    /// When the framework started waiting to launch the task; see [`TaskRunRecord`].
    pub(in super::super) wanted_at: Timestamp,
    pub(in super::super) launched_at: Timestamp,
    pub(in super::super) running_at: Option<Timestamp>,
    /// The latest status for the framework, as the agent reported it.
    pub(in super::super) status: Option<Box<mesos::TaskStatus>>,
    /// The latest lifecycle state, for a task that has a lifecycle.
    pub(in super::super) latest_lifecycle: Option<Box<super::lifecycle::LatestTaskLifecycle>>,
    /// Whether `status` still awaits its acknowledgement.
    pub(in super::super) unacknowledged: bool,
    /// A requested kill. It is sent again when the agent reregisters.
    pub(in super::super) kill: Option<PendingTaskKill>,
    /// The length of the task's description. The description itself is not stored here.
    pub(in super::super) description_len: usize,
    /// The task policy, parsed from the task's labels.
    pub(in super::super) policy: Option<Box<allotment_proto::policy::TaskPolicy>>,
    /// Its framework ends it on request.
    pub(in super::super) is_movable: bool,
    /// The user who submitted the task, from its labels.
    pub(in super::super) owner: Option<Arc<str>>,
    /// See [`allotment_proto::details`].
    pub(in super::super) details: Bytes,
}

/// A kill request that must be delivered to the agent.
#[derive(Debug, Clone, Default)]
pub(in super::super) struct PendingTaskKill {
    pub(in super::super) policy: Option<KillPolicy>,
    /// The reason for the preemption, which is reported to the framework.
    pub(in super::super) preemption_reason: Option<Arc<str>>,
}

/// The record that is retained for a completed task.
#[derive(Debug)]
pub(in super::super) struct EndedTask {
    pub(in super::super) id: TaskId,
    pub(in super::super) name: String,
    pub(in super::super) executor: Option<ExecutorId>,
    pub(in super::super) agent: AgentId,
    pub(in super::super) hostname: Arc<str>,
    pub(in super::super) agent_url: Arc<str>,
    pub(in super::super) grant: Grant,
    pub(in super::super) state: TaskState,
    pub(in super::super) since: Timestamp,
    pub(in super::super) launched_at: Timestamp,
    pub(in super::super) running_at: Option<Timestamp>,
    pub(in super::super) message: Option<String>,
    pub(in super::super) reason: Option<Reason>,
    pub(in super::super) exit: Option<allot::TaskExit>,
    pub(in super::super) details: Bytes,
    pub(in super::super) owner: Option<Arc<str>>,
}

impl MasterTask {
    pub(in super::super) fn is_terminal(&self) -> bool {
        convert::is_terminal(self.state)
    }

    /// Whether the task is terminal and its terminal update was sent to the framework. An
    /// unacknowledged update may still have to be resent.
    pub(in super::super) fn is_terminal_update_sent(&self) -> bool {
        self.is_terminal() && convert::is_terminal(self.reported_state())
    }

    /// The state last reported to the framework, before translation for its capabilities.
    pub(super) fn reported_state(&self) -> TaskState {
        if self.state == TaskState::TaskUnreachable {
            return self.state;
        }
        match &self.status {
            Some(status) => status.state(),
            // The task's own terminal update, which carries the outcome, is in flight.
            None if self.is_terminal() => TaskState::TaskStaging,
            // The task was just launched, or its agent reported it after a master failover. The
            // state must not regress from the one that an earlier master reported to the framework.
            None => self.state,
        }
    }

    pub(in super::super) fn to_run(&self) -> TaskRunRecord {
        TaskRunRecord {
            framework: self.grant.framework.clone(),
            role: self.grant.role.clone(),
            size: CpuMemSize::of(&self.grant.resources),
            wanted_at: self.wanted_at,
            launched_at: self.launched_at,
            changed_at: self.since,
        }
    }

    pub(super) fn into_ended(
        self,
        id: TaskId,
        hostname: Arc<str>,
        agent_url: Arc<str>,
    ) -> EndedTask {
        let (message, reason, exit) = match self.status {
            Some(status) => {
                let reason = status.reason.is_some().then(|| status.reason());
                (status.message, reason, status.exit)
            }
            None => (None, None, None),
        };
        EndedTask {
            id,
            name: self.name,
            executor: self.executor,
            agent: self.agent,
            hostname,
            agent_url,
            grant: self.grant,
            state: self.state,
            since: self.since,
            launched_at: self.launched_at,
            running_at: self.running_at,
            message,
            reason,
            exit,
            details: Some(self.details)
                .filter(|details| details.len() <= ENDED_DETAILS_MAX)
                .unwrap_or_default(),
            owner: self.owner,
        }
    }
}

/// Translates a state for a framework's capabilities.
///
/// As in Mesos, without PARTITION_AWARE the finer kinds of loss become TASK_LOST, and without
/// TASK_KILLING_STATE a task being killed is running.
pub(in super::super) fn state_for(
    capabilities: FrameworkCapabilities,
    state: TaskState,
) -> TaskState {
    match state {
        TaskState::TaskDropped
        | TaskState::TaskUnreachable
        | TaskState::TaskGone
        | TaskState::TaskGoneByOperator
        | TaskState::TaskUnknown
            if !capabilities.partition_aware =>
        {
            TaskState::TaskLost
        }
        TaskState::TaskKilling if !capabilities.task_killing_state => TaskState::TaskRunning,
        other => other,
    }
}

/// Builds a master-generated status, which has no UUID and is never resent.
pub(in super::super) fn master_status(
    now: Timestamp,
    task: mesos::TaskId,
    agent: Option<&AgentId>,
    state: TaskState,
    reason: Reason,
    message: String,
) -> mesos::TaskStatus {
    mesos::TaskStatus {
        task_id: task,
        state: state.into(),
        message: Some(message),
        source: Some(Source::Master.into()),
        reason: Some(reason.into()),
        agent_id: agent.map(Into::into),
        timestamp: Some(now.as_secs_f64()),
        ..Default::default()
    }
}
