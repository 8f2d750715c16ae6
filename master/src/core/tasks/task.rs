//! One task as the master sees it, and how its states are told to frameworks.

use std::sync::Arc;

use allotment_allocator::Grant;
use allotment_proto::mesos::task_status::{Reason, Source};
use allotment_proto::mesos::{KillPolicy, TaskState};
use allotment_proto::{allot, convert, mesos};
use allotment_types::{AgentId, ExecutorId, TaskId, Timestamp};
use bytes::Bytes;

use super::super::frameworks::framework::Capabilities;
use super::super::views::rows::{Run, Size};

/// The most bytes of details that are kept for an ended task. Tens of thousands are remembered.
const ENDED_DETAILS_MAX: usize = 4096;

/// A task that is live, or ended with an update that its framework has not acknowledged.
#[derive(Debug)]
pub(in super::super) struct Task {
    pub(in super::super) name: String,
    /// The one that it shares with others, or may.
    pub(in super::super) executor: Option<ExecutorId>,
    pub(in super::super) agent: AgentId,
    /// Whose, in which role, and how much it holds while `holds`.
    pub(in super::super) grant: Grant,
    /// The newest state known; may be ahead of what the framework has heard.
    pub(in super::super) state: TaskState,
    /// Whether its resources count as allocated.
    pub(in super::super) holds: bool,
    pub(in super::super) since: Timestamp,
    /// As in [`Run`].
    pub(in super::super) wanted_at: Timestamp,
    pub(in super::super) launched_at: Timestamp,
    pub(in super::super) running_at: Option<Timestamp>,
    /// The latest status for the framework, in the agent's words.
    pub(in super::super) status: Option<Box<mesos::TaskStatus>>,
    /// Of a task with a lifecycle.
    pub(in super::super) newest: Option<Box<super::lifecycle::Newest>>,
    /// `status` awaits its acknowledgement.
    pub(in super::super) unacknowledged: bool,
    /// Somebody wants it dead; told again to an agent that comes back.
    pub(in super::super) kill: Option<PendingKill>,
    /// The length of its description, which itself is not kept here.
    pub(in super::super) described: usize,
    /// From its labels.
    pub(in super::super) policy: Option<Box<allotment_proto::policy::TaskPolicy>>,
    /// The user who submitted it, from its labels.
    pub(in super::super) owner: Option<Arc<str>>,
    /// See [`allotment_proto::details`].
    pub(in super::super) details: Bytes,
}

/// A kill that must reach the agent.
#[derive(Debug, Clone, Default)]
pub(in super::super) struct PendingKill {
    pub(in super::super) policy: Option<KillPolicy>,
    /// Why it was preempted, for its framework.
    pub(in super::super) why: Option<Arc<str>>,
}

/// What is remembered of a task that is over.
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

impl Task {
    pub(in super::super) fn is_terminal(&self) -> bool {
        convert::is_terminal(self.state)
    }

    /// Whether it ended and the framework was told how; what it has not acknowledged may have to
    /// be repeated.
    pub(in super::super) fn end_is_told(&self) -> bool {
        self.is_terminal() && convert::is_terminal(self.told_state())
    }

    /// The state that the framework was last told, before its capabilities are looked at.
    pub(super) fn told_state(&self) -> TaskState {
        if self.state == TaskState::TaskUnreachable {
            return self.state;
        }
        match &self.status {
            Some(status) => status.state(),
            // Its own last update, with how it ended, is on the way.
            None if self.is_terminal() => TaskState::TaskStaging,
            // Just launched, or reported by its agent to a master that started since: what an
            // earlier master told the framework must not be taken back.
            None => self.state,
        }
    }

    pub(in super::super) fn run(&self) -> Run {
        Run {
            framework: self.grant.framework.clone(),
            role: self.grant.role.clone(),
            size: Size::of(&self.grant.resources),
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

/// The state as this framework can understand it (Mesos: without PARTITION_AWARE the finer
/// kinds of loss are TASK_LOST; without TASK_KILLING_STATE a task being killed is running).
pub(in super::super) fn state_for(capabilities: Capabilities, state: TaskState) -> TaskState {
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

/// A status that the master makes itself: no uuid, never repeated.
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

/// `task-running` for TASK_RUNNING.
pub(super) fn event_kind(state: TaskState) -> String {
    state.as_str_name().to_ascii_lowercase().replace('_', "-")
}
