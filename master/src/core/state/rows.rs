//! Copies of tasks, agents and frameworks that are cheap to make and can be used outside the event
//! loop.

use std::sync::Arc;
use std::time::Duration;

use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{DrainState, TaskState};
use allotment_proto::{convert, details, mesos};
use allotment_types::{AgentId, ExecutorId, FrameworkId, Resources, Role, TaskId, Timestamp};
use bytes::Bytes;

use super::super::agents::agent::{AgentState, MasterAgent};
use super::super::frameworks::framework::{FrameworkState, MasterFramework};
use super::super::operator::maintenance::Activity;
use super::super::tasks::task::{EndedTask, MasterTask, master_status, state_for};

/// The list that Mesos shows a task in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskList {
    /// Live, or ended with an unacknowledged update.
    Active,
    /// On an unreachable agent.
    Unreachable,
    /// Ended and acknowledged.
    Completed,
}

/// A task.
#[derive(Debug, Clone, PartialEq)]
pub struct MasterTaskRow {
    /// Its id.
    pub id: TaskId,
    /// Its framework.
    pub framework: FrameworkId,
    /// Its agent.
    pub agent: AgentId,
    /// The role that its resources are allocated to.
    pub role: Role,
    /// The resources that it holds or held.
    pub resources: Resources,
    /// Its latest state.
    pub state: TaskState,
    /// Where it is listed.
    pub list: TaskList,
    /// The user who submitted it.
    pub owner: Option<Arc<str>>,
    /// When it was launched.
    pub launched_at: Timestamp,
    name: String,
    executor: Option<ExecutorId>,
    running_at: Option<Timestamp>,
    since: Timestamp,
    status: Option<Box<mesos::TaskStatus>>,
    details: Bytes,
}

impl MasterTaskRow {
    /// The task without its `resources`. Its `statuses` are the latest one, and before it the start
    /// of TASK_RUNNING if that was earlier.
    pub fn to_task(&self) -> mesos::Task {
        let mut task = details::decode(&self.details);
        let reported = task
            .statuses
            .pop()
            .map(|last_status| details::status(&last_status));
        task.statuses.clear();
        let latest = self.status.as_deref().cloned().or(reported);
        let latest = latest.or_else(|| {
            (self.state != TaskState::TaskStaging).then(|| self.bare_status(self.state, self.since))
        });
        if let Some(latest) = latest {
            if let Some(at) = self
                .running_at
                .filter(|_| latest.state() != TaskState::TaskRunning)
            {
                task.statuses
                    .push(self.bare_status(TaskState::TaskRunning, at));
            }
            task.status_update_state = latest.uuid.is_some().then_some(latest.state);
            task.status_update_uuid.clone_from(&latest.uuid);
            task.statuses.push(latest);
        }
        task.name.clone_from(&self.name);
        task.task_id = (&self.id).into();
        task.framework_id = (&self.framework).into();
        task.executor_id = self.executor.as_ref().map(Into::into);
        task.agent_id = (&self.agent).into();
        task.set_state(self.state);
        task
    }

    /// Its approximate size in memory, in bytes.
    pub fn size(&self) -> usize {
        let status = self
            .status
            .as_deref()
            .map_or(0, prost::Message::encoded_len);
        size_of::<Self>() + self.name.len() + self.details.len() + status
    }

    fn bare_status(&self, state: TaskState, at: Timestamp) -> mesos::TaskStatus {
        bare_status(&self.id, &self.agent, state, at)
    }
}

fn bare_status(id: &TaskId, agent: &AgentId, state: TaskState, at: Timestamp) -> mesos::TaskStatus {
    mesos::TaskStatus {
        task_id: id.into(),
        state: state.into(),
        agent_id: Some(agent.into()),
        timestamp: Some(at.as_secs_f64()),
        ..Default::default()
    }
}

pub(super) fn task_row(
    framework: &MasterFramework,
    id: &TaskId,
    task: &MasterTask,
) -> MasterTaskRow {
    // Mesos counts a removed framework's tasks as killed at once, while they are still stopping.
    let (list, state, status) = if let FrameworkState::Removed { since } = framework.state
        && !task.is_terminal()
    {
        let (state, reason) = (TaskState::TaskKilled, Reason::FrameworkRemoved);
        let message = "the framework was removed".to_owned();
        let status = master_status(since, id.into(), Some(&task.agent), state, reason, message);
        (TaskList::Completed, state, Some(status))
    } else if task.state == TaskState::TaskUnreachable {
        let state = state_for(framework.capabilities, task.state);
        let message = "the agent is unreachable".to_owned();
        let agent = Some(&task.agent);
        let status = master_status(
            task.since,
            id.into(),
            agent,
            state,
            Reason::AgentRemoved,
            message,
        );
        (TaskList::Unreachable, state, Some(status))
    } else {
        let status = task.status.as_deref().map(details::status);
        (TaskList::Active, task.state, status)
    };
    MasterTaskRow {
        id: id.clone(),
        framework: framework.id.clone(),
        agent: task.agent.clone(),
        role: task.grant.role.clone(),
        resources: task.grant.resources.clone(),
        state,
        list,
        owner: task.owner.clone(),
        launched_at: task.launched_at,
        name: task.name.clone(),
        executor: task.executor.clone(),
        running_at: task.running_at,
        since: task.since,
        status: status.map(Box::new),
        details: task.details.clone(),
    }
}

pub(super) fn ended_row(task: &EndedTask) -> MasterTaskRow {
    let status = mesos::TaskStatus {
        message: task.message.clone(),
        reason: task.reason.map(Into::into),
        ..bare_status(&task.id, &task.agent, task.state, task.since)
    };
    MasterTaskRow {
        id: task.id.clone(),
        framework: task.grant.framework.clone(),
        agent: task.agent.clone(),
        role: task.grant.role.clone(),
        resources: task.grant.resources.clone(),
        state: task.state,
        list: TaskList::Completed,
        owner: task.owner.clone(),
        launched_at: task.launched_at,
        name: task.name.clone(),
        executor: task.executor.clone(),
        running_at: task.running_at,
        since: task.since,
        status: Some(Box::new(status)),
        details: task.details.clone(),
    }
}

/// How an agent or a framework is connected to this leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaderConnectionState {
    /// It has a stream.
    Connected,
    /// It had one, and may reconnect.
    Disconnected,
    /// It is known only from the registry.
    Recovered,
    /// The agent is unreachable, or the framework is removed.
    Ended,
}

/// An agent.
#[derive(Debug, Clone, PartialEq)]
pub struct MasterAgentRow {
    /// Its id.
    pub id: AgentId,
    /// Without `resources` and Allotment's own fields.
    pub info: mesos::AgentInfo,
    /// Its `http://host:port`.
    pub url: Arc<str>,
    /// Its connection.
    pub link: LeaderConnectionState,
    /// Its first registration with this leader.
    pub registered_at: Timestamp,
    /// The start of its stream, if that is not its first.
    pub reregistered_at: Option<Timestamp>,
    /// Its total resources, including oversubscribed cores.
    pub total: Resources,
    /// Held by tasks and executors.
    pub used: Resources,
    /// In outstanding offers.
    pub offered: Resources,
    /// An operator deactivated or drained it.
    pub is_deactivated: bool,
    /// Its drain.
    pub drain: Option<mesos::DrainInfo>,
    /// When the drain started.
    pub draining_since: Option<Timestamp>,
}

pub(super) fn agent_row(agent: &MasterAgent) -> MasterAgentRow {
    let (link, since) = match agent.state {
        AgentState::Registered { since, .. } => (LeaderConnectionState::Connected, since),
        AgentState::Disconnected { since, .. } => (LeaderConnectionState::Disconnected, since),
        AgentState::Recovering { since, .. } => (LeaderConnectionState::Recovered, since),
        AgentState::Unreachable { since } => (LeaderConnectionState::Ended, since),
    };
    let registered_at = agent.registered_at.unwrap_or(since);
    MasterAgentRow {
        id: agent.id.clone(),
        info: mesos::AgentInfo {
            hostname: agent.info.hostname.clone(),
            port: agent.wire_url.as_ref().map(|url| url.address.port),
            attributes: agent.info.attributes.clone(),
            id: agent.info.id.clone(),
            domain: agent.info.domain.clone(),
            ..Default::default()
        },
        url: Arc::clone(&agent.url),
        link,
        registered_at,
        reregistered_at: (link == LeaderConnectionState::Connected && since != registered_at)
            .then_some(since),
        total: agent.capacity(),
        used: agent.dedup_shared(&agent.allocated),
        offered: agent.dedup_shared(&agent.offered),
        is_deactivated: agent.maintenance.activity != Activity::Active,
        drain: match agent.maintenance.activity {
            Activity::Draining { grace } => Some(drain_info(agent, grace)),
            Activity::Active | Activity::Deactivated => None,
        },
        draining_since: agent.maintenance.drain.since,
    }
}

fn drain_info(agent: &MasterAgent, grace: Option<Duration>) -> mesos::DrainInfo {
    let state = match agent.tasks.is_empty() && agent.session().is_some() {
        true => DrainState::Drained,
        false => DrainState::Draining,
    };
    mesos::DrainInfo {
        state: state.into(),
        config: mesos::DrainConfig {
            max_grace_period: grace.map(convert::duration_to_wire),
            mark_gone: Some(agent.maintenance.drain.mark_gone),
        },
    }
}

/// A custom or default executor.
#[derive(Debug, Clone, PartialEq)]
pub struct ExecutorRow {
    /// Without secrets.
    pub info: mesos::ExecutorInfo,
    /// Its framework.
    pub framework: FrameworkId,
    /// Its agent.
    pub agent: AgentId,
    /// The role that its resources are allocated to.
    pub role: Role,
    /// The resources that it holds, excluding those of its tasks.
    pub resources: Resources,
}

/// An outstanding offer.
#[derive(Debug, Clone, PartialEq)]
pub struct OfferRow {
    /// Its id.
    pub id: String,
    /// Its framework.
    pub framework: FrameworkId,
    /// Its agent.
    pub agent: AgentId,
    /// The agent's host name.
    pub hostname: Arc<str>,
    /// The role that it is for.
    pub role: Role,
    /// The offered resources.
    pub resources: Resources,
}

/// A framework.
#[derive(Debug, Clone, PartialEq)]
pub struct MasterFrameworkRow {
    /// Its id.
    pub id: FrameworkId,
    /// The description that it subscribed with, including its id.
    pub info: mesos::FrameworkInfo,
    /// Its roles.
    pub roles: Vec<Role>,
    /// Its connection.
    pub link: LeaderConnectionState,
    /// When `link` last changed.
    pub since: Timestamp,
    /// Its first subscription with this leader.
    pub subscribed_at: Option<Timestamp>,
    /// For each role: the scalars that it uses, and those that it is offered.
    pub held: Vec<(Role, Resources, Resources)>,
    /// The agents that it wants offers for.
    pub offer_constraints: Option<mesos::scheduler::OfferConstraints>,
}

pub(in super::super) fn framework_row(framework: &MasterFramework) -> MasterFrameworkRow {
    let (link, since) = match framework.state {
        FrameworkState::Connected { since, .. } => (LeaderConnectionState::Connected, since),
        FrameworkState::Disconnected { since, .. } => (LeaderConnectionState::Disconnected, since),
        FrameworkState::Recovered { since, .. } => (LeaderConnectionState::Recovered, since),
        FrameworkState::Removed { since } => (LeaderConnectionState::Ended, since),
    };
    let allocations = framework
        .role_allocations
        .iter()
        .map(|(role, allocations)| {
            let (used, offered) = (
                allocations.allocated.to_resources(),
                allocations.offered.to_resources(),
            );
            (role.clone(), used, offered)
        });
    MasterFrameworkRow {
        id: framework.id.clone(),
        info: framework.info.clone(),
        roles: framework.roles.iter().cloned().collect(),
        link,
        since,
        subscribed_at: framework.subscribed_at,
        held: allocations.collect(),
        offer_constraints: framework.offer_constraints.clone(),
    }
}
