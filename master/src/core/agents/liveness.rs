//! Agent liveness: pings, lost sessions, unreachable agents and agents that unregister.

use std::time::Duration;

use allotment_proto::mesos::TaskState;
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::scheduler;
use allotment_types::{AgentId, FrameworkId, TaskId, Timestamp};

use super::super::io::ConnId;
use super::super::output::{EventSubject, empty_event};
use super::super::registry::RegistryRecord;
use super::super::state::MasterStateChange;
use super::super::tasks::reconcile::time_info;
use super::super::tasks::task::master_status;
use super::super::text::format_span;
use super::super::timers::MasterTimer;
use super::super::{HANDSHAKE_TIMEOUT, MasterCore};
use super::agent::AgentState;

/// How long an unreachable agent is remembered while it may still have tasks (Mesos: two weeks).
const UNREACHABLE_RETENTION: Duration = Duration::from_secs(14 * 24 * 3600);
/// How long an unreachable agent without known tasks is remembered. This is shorter because
/// machines are often replaced.
pub(in super::super) const EMPTY_AGENT_RETENTION: Duration = Duration::from_secs(24 * 3600);

impl MasterCore {
    pub(in super::super) fn on_agent_opened(&mut self, conn: ConnId) {
        self.agent_conns.insert(conn, None);
        let at = self.out.now + HANDSHAKE_TIMEOUT;
        self.timers.set(at, MasterTimer::RegisterTimeout(conn));
    }

    pub(in super::super) fn on_register_timeout(&mut self, conn: ConnId) {
        if self.agent_conns.get(&conn) == Some(&None) {
            self.agent_conns.remove(&conn);
            self.out.close_agent(
                conn,
                "no `register` message was received within 15 s".to_owned(),
            );
        }
    }

    pub(in super::super) fn on_ping_due(&mut self, conn: ConnId) {
        let (interval, misses_max) = self.ping_schedule();
        let Some(Some(session)) = self.agent_conns.get_mut(&conn) else {
            return;
        };
        if session.pings_unanswered >= misses_max {
            let (agent, last_heard) = (session.agent.clone(), session.last_heard);
            let misses = session.pings_unanswered;
            self.agent_conns.remove(&conn);
            self.out
                .close_agent(conn, format!("{misses} pings were not answered"));
            self.disconnect_agent(&agent, last_heard);
            return;
        }
        let has_answered = session.pings_unanswered == 0;
        session.pings_unanswered += 1;
        if session.has_lifetime {
            let agent = session.agent.clone();
            self.announce_end(&agent);
        }
        self.ping(conn);
        let delay = if has_answered {
            self.staggered_ping_delay(conn, interval)
        } else {
            interval
        };
        self.timers
            .set(self.out.now + delay, MasterTimer::Ping(conn));
    }

    pub(in super::super) fn on_agent_closed(&mut self, conn: ConnId) {
        if let Some(Some(session)) = self.agent_conns.remove(&conn) {
            self.disconnect_agent(&session.agent, self.out.now);
        }
    }

    pub(in super::super) fn drop_session(&mut self, conn: ConnId, agent: &AgentId, reason: &str) {
        self.agent_conns.remove(&conn);
        self.out.close_agent(conn, reason.to_owned());
        self.disconnect_agent(agent, self.out.now);
    }

    /// Handles a lost session. `last_heard` is the last time that the agent was known to be alive.
    fn disconnect_agent(&mut self, id: &AgentId, last_heard: Timestamp) {
        let Some(agent) = self.agents.get_mut(id) else {
            return;
        };
        self.out.activity.agent_timeouts_started += 1;
        let until = (last_heard + self.config.agent_timeout).max(self.out.now);
        agent.state = AgentState::Disconnected {
            since: self.out.now,
            until,
        };
        let message = format!(
            "agent {} disconnected; it will be marked unreachable in {:.0?}",
            agent.hostname,
            until.since(self.out.now)
        );
        self.out
            .publish("agent-disconnected", EventSubject::agent(id), message);
        self.set_agent_timeout(id, until);
        self.allocator.set_agent_active(id, false);
        self.rescind_offers_of_agent(id);
        self.update_network(|network, cluster| network.unsubscribe_peer(cluster, id));
        self.review_agents_soon();
    }

    /// Sets the timer of a missing agent. Fast detection needs none: its review decides for all
    /// agents together.
    pub(in super::super) fn set_agent_timeout(&mut self, id: &AgentId, until: Timestamp) {
        if !self.config.detection.is_fast {
            self.timers
                .set(until, MasterTimer::AgentTimeout(id.clone()));
        }
    }

    /// Marks an agent unreachable, if its timeout has passed.
    pub(in super::super) fn mark_unreachable_if_due(&mut self, id: &AgentId) {
        let Some(agent) = self.agents.get_mut(id) else {
            return;
        };
        match agent.state {
            AgentState::Disconnected { until, .. } | AgentState::Recovering { until, .. }
                if until <= self.out.now => {}
            AgentState::Registered { .. }
            | AgentState::Disconnected { .. }
            | AgentState::Recovering { .. }
            | AgentState::Unreachable { .. } => return,
        }
        let never_returned = matches!(agent.state, AgentState::Recovering { .. });
        self.out.activity.agents_not_recovered += u64::from(never_returned);
        let since = self.out.now;
        agent.state = AgentState::Unreachable { since };
        let hostname = agent.hostname.clone();
        self.out.counters.agents_unreachable += 1;
        self.out.persist(agent.record());
        self.out.publish(
            "agent-unreachable",
            EventSubject::agent(id),
            format!("agent {hostname} is unreachable: it did not respond within the timeout"),
        );
        let at = since + EMPTY_AGENT_RETENTION;
        self.timers.set(at, MasterTimer::ForgetAgent(id.clone()));
        for (framework, task) in self.tasks_of(id) {
            self.mark_task_unreachable(id, &framework, &task);
        }
        self.release_executors(id);
        self.rescind_inverse_offers_of_agent(id);
        self.update_network(|network, cluster| network.withdraw_peer(cluster, id));
        self.allocator.remove_agent(id);
        if let Some(agent) = self.agents.get_mut(id) {
            agent.reset_revocable();
        }
        self.announce_agent_lost(id);
        // Fast detection holds back in a partition, so this agent is lost, often with the old leader.
        if self.config.detection.is_fast {
            self.stop_awaiting_agent(id);
        }
    }

    fn tasks_of(&self, id: &AgentId) -> Vec<(FrameworkId, TaskId)> {
        let tasks = self.agents.get(id).map(|a| &a.tasks);
        tasks.into_iter().flatten().cloned().collect()
    }

    /// Marks a task on an unreachable agent. It may still be running, and may be reported again.
    fn mark_task_unreachable(
        &mut self,
        agent: &AgentId,
        framework_id: &FrameworkId,
        task_id: &TaskId,
    ) {
        self.release_task(framework_id, task_id);
        let now = self.out.now;
        let Some(framework) = self.frameworks.get_mut(framework_id) else {
            return;
        };
        let removed = framework.is_removed();
        let Some(task) = framework.tasks.get_mut(task_id) else {
            return;
        };
        if removed {
            // It is killed when the agent re-registers.
            return self.archive_task(framework_id, task_id);
        }
        if task.is_terminal_update_sent() {
            // The agent would have resent this until it was acknowledged.
            let last = task.status.as_deref().filter(|_| task.unacknowledged);
            if let Some(status) = last.cloned() {
                framework.send_update(&mut self.out, status);
            }
            return;
        }
        let mut status = master_status(
            now,
            task_id.into(),
            Some(agent),
            TaskState::TaskUnreachable,
            Reason::AgentRemoved,
            format!("agent {agent} is unreachable"),
        );
        status.unreachable_time = Some(time_info(now));
        task.unacknowledged = false;
        if task.is_terminal() {
            // The framework has not received the terminal update. It arrives only if the agent
            // re-registers.
            task.status = Some(Box::new(status.clone()));
        } else {
            task.state = TaskState::TaskUnreachable;
            task.since = now;
        }
        let message = format!("task {task_id} of {} is unreachable", framework.info.name);
        self.out.publish(
            "task-unreachable",
            EventSubject {
                agent: Some(agent),
                framework: Some(framework_id),
                task: Some(task_id),
            },
            message,
        );
        framework.send_update(&mut self.out, status);
        self.task_changed(MasterStateChange::TaskUpdated, framework_id, task_id);
    }

    pub(super) fn announce_agent_lost(&mut self, agent: &AgentId) {
        self.agent_removed(agent);
        self.send_agent_failure(agent);
    }

    /// Sends FAILURE to every framework.
    pub(in super::super) fn send_agent_failure(&mut self, agent: &AgentId) {
        for framework in self.frameworks.values() {
            if let Some(conn) = framework.conn() {
                let mut event = empty_event(scheduler::event::Type::Failure);
                event.failure = Some(Box::new(scheduler::event::Failure {
                    agent_id: Some(agent.into()),
                    ..Default::default()
                }));
                self.out.send_framework(conn, event);
            }
        }
    }

    pub(in super::super) fn on_unregister(&mut self, conn: ConnId, id: &AgentId) {
        self.out.activity.agent_unregistrations += 1;
        self.agent_conns.remove(&conn);
        self.out
            .close_agent(conn, "the agent unregistered".to_owned());
        // The agent cannot resend its last report.
        self.commit_usage();
        self.drop_unstarted_tasks(id);
        let end = (TaskState::TaskGone, Reason::AgentRemoved);
        self.remove_agent(id, end, "the agent left the cluster");
        if let Some(agent) = self.agents.remove(id) {
            let message = format!("agent {} left the cluster", agent.hostname);
            self.out
                .publish("agent-unregistered", EventSubject::agent(id), message);
        }
        self.out
            .persist(RegistryRecord::AgentRemoved(id.to_string()));
        self.announce_agent_lost(id);
    }

    /// An agent reports on every task that it took before it unregisters. So the others never
    /// started, and their frameworks may launch them again as if the offer had been rescinded.
    fn drop_unstarted_tasks(&mut self, id: &AgentId) {
        for (framework_id, task_id) in self.tasks_of(id) {
            let framework = self.frameworks.get(&framework_id);
            let task = framework.and_then(|framework| framework.tasks.get(&task_id));
            if task.is_some_and(|task| task.state == TaskState::TaskStaging) {
                let (state, reason) = (TaskState::TaskDropped, Reason::InvalidOffers);
                let message = "the agent left the cluster before it started the task".to_owned();
                self.end_task(&framework_id, &task_id, state, reason, message);
            }
        }
    }

    /// Ends the tasks, executors and offers of an agent that leaves permanently.
    pub(super) fn remove_agent(
        &mut self,
        id: &AgentId,
        (state, reason): (TaskState, Reason),
        cause: &str,
    ) {
        self.out.counters.agents_removed += 1;
        // A new leader does not wait for it any longer.
        self.stop_awaiting_agent(id);
        self.rescind_offers_of_agent(id);
        for (framework_id, task_id) in self.tasks_of(id) {
            let task = self
                .frameworks
                .get(&framework_id)
                .and_then(|f| f.tasks.get(&task_id));
            let (state, message) = match task {
                Some(task) if task.is_terminal_update_sent() => {
                    self.archive_task(&framework_id, &task_id);
                    continue;
                }
                Some(task) if task.is_terminal() => (
                    task.state,
                    "the agent reported this state, but left the cluster before sending the \
                     details",
                ),
                Some(_) | None => (state, cause),
            };
            self.end_task(&framework_id, &task_id, state, reason, message.to_owned());
        }
        self.release_executors(id);
        self.rescind_inverse_offers_of_agent(id);
        self.update_network(|network, cluster| network.forget_peer(cluster, id));
        self.allocator.remove_agent(id);
    }

    pub(in super::super) fn on_forget_agent_due(&mut self, id: &AgentId) {
        let Some(AgentState::Unreachable { since }) = self.agents.get(id).map(|a| a.state) else {
            return;
        };
        let now = self.out.now;
        let retention_end = since + UNREACHABLE_RETENTION;
        let has_tasks = self.agents.get(id).is_some_and(|a| !a.tasks.is_empty());
        let at = if has_tasks {
            retention_end
        } else {
            since + EMPTY_AGENT_RETENTION
        };
        if at > now {
            // Its tasks may be dropped much earlier, so check again periodically.
            let recheck_at = at.min(now + EMPTY_AGENT_RETENTION);
            self.timers
                .set(recheck_at, MasterTimer::ForgetAgent(id.clone()));
            return;
        }
        for (framework, task) in self.tasks_of(id) {
            self.archive_task(&framework, &task);
        }
        self.agents.remove(id);
        self.update_network(|network, cluster| network.forget_peer(cluster, id));
        self.out
            .persist(RegistryRecord::AgentRemoved(id.to_string()));
        self.out.publish(
            "agent-forgotten",
            EventSubject::agent(id),
            format!(
                "agent {id} was unreachable for {} and was removed from the registry",
                format_span(since, now)
            ),
        );
    }
}
