//! Handles status updates from agents and task termination.

use allotment_allocator::{Grant, Recovery};
use allotment_proto::convert;
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::master_message::Message;
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{TaskState, TaskStatus};
use allotment_types::{AgentId, FrameworkId, TaskId};
use bytes::Bytes;

use super::super::MasterCore;
use super::super::io::ConnId;
use super::super::output::StepOutput;
use super::super::state::MasterStateChange;
use super::super::tables::ClusterTables;
use super::super::timers::MasterTimer;
use super::super::views::rows::RUN_HISTORY_MAX;
use super::ahead::ReleaseTarget;
use super::event::{TaskChange, TaskEvent};
use super::task::master_status;

/// Whether an agent may report this state. The other states are set only by the master, so an agent
/// that reports one is in error.
pub(in super::super) fn is_agent_reportable_state(state: TaskState) -> bool {
    match state {
        TaskState::TaskUnreachable | TaskState::TaskUnknown | TaskState::TaskGoneByOperator => {
            false
        }
        TaskState::TaskStaging
        | TaskState::TaskStarting
        | TaskState::TaskRunning
        | TaskState::TaskKilling
        | TaskState::TaskFinished
        | TaskState::TaskFailed
        | TaskState::TaskKilled
        | TaskState::TaskError
        | TaskState::TaskLost
        | TaskState::TaskDropped
        | TaskState::TaskGone => true,
    }
}

/// The ids of a valid status update, which its acknowledgement repeats.
struct StatusUpdateIds {
    framework_id: FrameworkId,
    task_id: TaskId,
    uuid: Bytes,
}

/// Returns `None` if the update has a state that only the master sets, names another agent, or has
/// a malformed id or UUID.
fn validate_update(
    agent_id: &AgentId,
    framework_id: &allotment_proto::mesos::FrameworkId,
    status: &TaskStatus,
    latest_state: TaskState,
) -> Option<StatusUpdateIds> {
    let reported_agent = status.agent_id.as_ref().map(|a| a.value.as_str());
    if !is_agent_reportable_state(latest_state)
        || !is_agent_reportable_state(status.state())
        || reported_agent != Some(agent_id.as_str())
    {
        return None;
    }
    Some(StatusUpdateIds {
        framework_id: FrameworkId::try_from(framework_id).ok()?,
        task_id: TaskId::try_from(&status.task_id).ok()?,
        uuid: status.uuid.clone().filter(|uuid| uuid.len() == 16)?,
    })
}

impl MasterCore {
    /// Handles a task's status update from an agent: records the state, forwards the update to the
    /// framework, and releases the resources of a terminal task.
    ///
    /// The master acknowledges the updates of a removed framework itself.
    pub(in super::super) fn on_status_update(
        &mut self,
        session: ConnId,
        agent_id: &AgentId,
        update: allot::StatusUpdate,
    ) {
        self.out.counters.updates_received += 1;
        let mut latest = update.latest_state();
        let mut status = update.status;
        // The decoded UUID is a slice of the receive buffer, and would keep the whole buffer alive
        // as long as the task.
        status.uuid = status.uuid.map(|uuid| Bytes::copy_from_slice(&uuid));
        let Some(StatusUpdateIds {
            framework_id,
            task_id,
            uuid,
        }) = validate_update(agent_id, &update.framework_id, &status, latest)
        else {
            self.out.counters.updates_invalid += 1;
            return;
        };
        let acknowledge = |out: &mut StepOutput| {
            let ack = allot::Acknowledge {
                framework_id: (&framework_id).into(),
                task_id: (&task_id).into(),
                uuid: uuid.clone(),
            };
            out.send_agent(session, Message::Acknowledge(ack));
        };
        self.attribute_to_drain(agent_id, &framework_id, &mut status, &mut latest);
        let Some(framework) = self.frameworks.get_mut(&framework_id) else {
            // Agents report their frameworks when they register, so this framework was removed
            // afterwards.
            let shutdown = allot::ShutdownFramework {
                framework_id: (&framework_id).into(),
            };
            self.out
                .send_agent(session, Message::ShutdownFramework(shutdown));
            return;
        };
        let is_framework_removed = framework.is_removed();
        let conn = framework.conn();
        let reported_state = status.state();
        let Some(task) = framework
            .tasks
            .get_mut(&task_id)
            .filter(|task| task.agent == *agent_id)
        else {
            // Either the last acknowledgement was lost and the framework will send it again, or the
            // task does not belong to this agent: it is an old run of an id that was abandoned and
            // reused.
            let is_on_other_agent = framework.tasks.contains_key(&task_id);
            if is_framework_removed || is_on_other_agent || !convert::is_terminal(reported_state) {
                acknowledge(&mut self.out);
                if !convert::is_terminal(latest) {
                    let kill = allot::Kill {
                        framework_id: (&framework_id).into(),
                        task_id: (&task_id).into(),
                        kill_policy: None,
                    };
                    self.out.send_agent(session, Message::Kill(kill));
                }
            } else if conn.is_some() {
                framework.send_update(&mut self.out, status);
            }
            return;
        };
        if let Some(reason) = task
            .kill
            .as_ref()
            .and_then(|kill| kill.preemption_reason.as_ref())
            && matches!(
                reported_state,
                TaskState::TaskKilling | TaskState::TaskKilled
            )
        {
            status.set_reason(Reason::ContainerPreempted);
            status.message = Some(reason.to_string());
        }
        // A resent older update must not revive a terminal task.
        if !task.is_terminal() && task.state != latest {
            task.state = latest;
            task.since = self.out.now;
            self.demand.on_task_changed(&task.agent);
        }
        if reported_state == TaskState::TaskRunning {
            task.running_at.get_or_insert(task.since);
        }
        let ended = task.is_terminal();
        let is_new_state = task
            .status
            .as_ref()
            .is_none_or(|s| s.state() != reported_state);
        if is_new_state {
            count_status(&mut self.out, &status);
            self.out.publish_task(TaskEvent {
                agent: agent_id.clone(),
                framework: framework.id.clone(),
                task: task_id.clone(),
                framework_name: framework.info.name.clone(),
                hostname: self.agents.get(agent_id).map(|a| a.hostname.clone()),
                change: TaskChange::of(&status),
            });
        }
        task.unacknowledged = !is_framework_removed;
        task.note_lifecycle(&status);
        task.status = Some(Box::new(status.clone()));
        let member_status = self
            .network
            .is_member(&framework_id, &task_id)
            .then(|| status.clone());
        if is_framework_removed {
            acknowledge(&mut self.out);
        } else {
            framework.send_update(&mut self.out, status);
        }
        if is_new_state {
            self.task_changed(MasterStateChange::TaskUpdated, &framework_id, &task_id);
        }
        match member_status {
            Some(status) => self.update_network(|network, cluster| {
                network.observe_status(cluster, &framework_id, &task_id, &status)
            }),
            None if latest == TaskState::TaskRunning => self.update_network(|network, cluster| {
                network.schedule_task_naming(cluster, &framework_id, &task_id)
            }),
            None => {}
        }
        if ended {
            self.release_or_hand_over(&framework_id, &task_id);
        }
        if is_framework_removed && convert::is_terminal(reported_state) {
            self.archive_task(&framework_id, &task_id);
        }
    }

    pub(in super::super) fn on_latest_status(
        &mut self,
        agent: &AgentId,
        latest: &allot::LatestStatus,
    ) {
        let framework = FrameworkId::try_from(&latest.framework_id);
        if let (Ok(id), Ok(task_id)) = (framework, TaskId::try_from(&latest.status.task_id))
            && let Some(task) =
                (self.frameworks.get_mut(&id)).and_then(|f| f.tasks.get_mut(&task_id))
            && task.agent == *agent
        {
            task.note_lifecycle(&latest.status);
            self.update_network(|network, cluster| {
                network.observe_status(cluster, &id, &task_id, &latest.status)
            });
        }
    }

    /// Releases a task's resources. Idempotent.
    pub(in super::super) fn release_task(&mut self, framework_id: &FrameworkId, task_id: &TaskId) {
        self.release_task_to(framework_id, task_id, ReleaseTarget::Allocator);
    }

    pub(super) fn release_task_to(
        &mut self,
        framework_id: &FrameworkId,
        task_id: &TaskId,
        target: ReleaseTarget,
    ) {
        let Some(framework) = self.frameworks.get_mut(framework_id) else {
            return;
        };
        let Some(task) = framework
            .tasks
            .get_mut(task_id)
            .filter(|task| task.holds_resources)
        else {
            return;
        };
        task.holds_resources = false;

        let grant = &task.grant;
        if let Some(role_allocation) = framework.role_allocations.get_mut(&grant.role) {
            role_allocation.allocated.subtract(&grant.resources);
        }
        if let Some(agent) = self.agents.get_mut(&task.agent) {
            agent.allocated.subtract(&grant.resources);
            if !agent.gpus.shares.is_empty() {
                (agent.gpus.shares).remove(&(framework_id.clone(), task_id.clone()));
            }
            let resources =
                agent.release_extra_shared_copies(framework_id, &grant.role, &grant.resources);
            if agent.is_allocatable() && target == ReleaseTarget::Allocator {
                let released = Grant {
                    resources,
                    ..grant.clone()
                };
                let (agent, now) = (&task.agent, self.out.now);
                self.allocator
                    .recover(now, agent, &released, Recovery::Ended);
                self.demand.on_room_freed(agent);
                self.offers.request_round();
                if released.resources.has_revocable_cpus() {
                    let agent = agent.clone();
                    self.trim_revocable(&agent);
                }
            }
        }
        if target == ReleaseTarget::Allocator {
            self.keep_released_room(framework_id, task_id);
        }
        self.update_network(|network, cluster| {
            network.refresh_endpoint(cluster, framework_id, task_id)
        });
    }

    /// Moves a task from the active tasks to the completed tasks.
    pub(in super::super) fn archive_task(&mut self, framework_id: &FrameworkId, task_id: &TaskId) {
        self.release_task(framework_id, task_id);
        let framework = self.frameworks.get_mut(framework_id);
        let Some(task) = framework.and_then(|framework| framework.tasks.remove(task_id)) else {
            return;
        };
        let cluster = ClusterTables::new(self.out.now, &self.agents, &self.frameworks);
        self.demand.on_task_archived(cluster, (task_id, &task));
        let Some(framework) = self.frameworks.get_mut(framework_id) else {
            return;
        };
        self.network.on_task_forgotten(framework_id, task_id);
        let is_framework_removed = framework.is_removed();
        let (mut hostname, mut url) = Default::default();
        if let Some(agent) = self.agents.get_mut(&task.agent) {
            let key = (framework_id.clone(), task_id.clone());
            agent.tasks.remove(&key);
            let is_work = !agent.last_tasks.remove(&key);
            agent.note_activity(self.out.now, is_work);
            if agent.is_due_to_be_gone() || (is_work && agent.has_only_last_tasks_to_drain()) {
                let drained = MasterTimer::Drained(agent.id.clone());
                self.timers.set(self.out.now, drained);
            }
            hostname = agent.hostname.clone();
            url = agent.url.clone();
            let has_other_tasks = || {
                let mut later =
                    (agent.tasks).range((framework_id.clone(), first_task_id(task_id))..);
                later
                    .next()
                    .is_some_and(|(framework, _)| framework == framework_id)
            };
            if is_framework_removed
                && !has_other_tasks()
                && let Some(session) = agent.session()
            {
                let shutdown = allot::ShutdownFramework {
                    framework_id: framework_id.into(),
                };
                self.out
                    .send_agent(session, Message::ShutdownFramework(shutdown));
            }
        }
        if self.recent_runs.len() >= RUN_HISTORY_MAX {
            self.recent_runs.pop_front();
        }
        self.recent_runs.push_back(task.to_run());
        framework.push_ended_task(task.into_ended(task_id.clone(), hostname, url));
        if framework.is_fully_removed() {
            self.finish_removal(framework_id);
        }
    }

    /// Moves a task to a terminal state by the master's own decision and notifies its framework.
    pub(in super::super) fn end_task(
        &mut self,
        framework_id: &FrameworkId,
        task_id: &TaskId,
        state: TaskState,
        reason: Reason,
        message: String,
    ) {
        let Some(framework) = self.frameworks.get_mut(framework_id) else {
            return;
        };
        let Some(task) = framework.tasks.get_mut(task_id) else {
            return;
        };
        let agent_id = task.agent.clone();
        let status = master_status(
            self.out.now,
            task_id.into(),
            Some(&agent_id),
            state,
            reason,
            message,
        );
        task.state = state;
        task.since = self.out.now;
        task.status = Some(Box::new(status.clone()));
        task.unacknowledged = false;
        count_status(&mut self.out, &status);
        self.out.publish_task(TaskEvent {
            framework: framework_id.clone(),
            task: task_id.clone(),
            framework_name: framework.info.name.clone(),
            hostname: self.agents.get(&agent_id).map(|a| a.hostname.clone()),
            agent: agent_id,
            change: TaskChange::of(&status),
        });
        framework.send_update(&mut self.out, status);
        self.task_changed(MasterStateChange::TaskUpdated, framework_id, task_id);
        self.archive_task(framework_id, task_id);
    }
}

/// The smallest task id, as the start of a range over one framework's tasks. A space is the
/// smallest character that an id may start with.
fn first_task_id(fallback: &TaskId) -> TaskId {
    TaskId::parse(" ").unwrap_or_else(|_| fallback.clone())
}

fn count_status(out: &mut StepOutput, status: &TaskStatus) {
    out.activity.count_end(status);
    let state = status.state();
    let counters = &mut out.counters;
    counters.tasks_gone_by_operator += u64::from(state == TaskState::TaskGoneByOperator);
    let counter = match state {
        TaskState::TaskFinished => &mut counters.tasks_finished,
        TaskState::TaskFailed => &mut counters.tasks_failed,
        TaskState::TaskKilled => &mut counters.tasks_killed,
        TaskState::TaskError => &mut counters.tasks_error,
        TaskState::TaskLost => &mut counters.tasks_lost,
        TaskState::TaskDropped => &mut counters.tasks_dropped,
        TaskState::TaskGone | TaskState::TaskGoneByOperator => &mut counters.tasks_gone,
        TaskState::TaskStaging
        | TaskState::TaskStarting
        | TaskState::TaskRunning
        | TaskState::TaskKilling
        | TaskState::TaskUnreachable
        | TaskState::TaskUnknown => return,
    };
    *counter += 1;
}
