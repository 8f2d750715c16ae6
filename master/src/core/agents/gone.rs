//! Agents that operators removed because they are gone.
//!
//! Their tasks were declared gone and restarted elsewhere. Such an agent may still re-register, but
//! its remaining tasks are killed. Mesos' `MARK_AGENT_GONE` also bans the agent's id.

use std::collections::BTreeMap;

use allotment_proto::allot;
use allotment_proto::mesos::TaskState;
use allotment_proto::mesos::task_status::Reason;
use allotment_types::{AgentId, Timestamp};

use super::super::MasterCore;
use super::super::io::MasterRequestError;
use super::super::output::EventSubject;
use super::super::registry::RegistryRecord;
use super::super::tasks::task::PendingTaskKill;
use super::super::timers::MasterTimer;
use super::agent::MasterAgent;

/// How many removed agents are remembered.
const GONE_AGENTS_MAX: usize = 1000;

/// A removed agent. The oldest sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct GoneAgent {
    since: Timestamp,
    /// Whether its id may never register again.
    is_banned: bool,
}

/// The removed agents.
#[derive(Debug, Default)]
pub(in super::super) struct GoneAgents(BTreeMap<AgentId, GoneAgent>);

impl GoneAgents {
    pub(in super::super) fn add(&mut self, id: AgentId, since: Timestamp, is_banned: bool) {
        self.0.insert(id, GoneAgent { since, is_banned });
    }

    pub(in super::super) fn contains(&self, id: &AgentId) -> bool {
        self.0.contains_key(id)
    }

    pub(super) fn is_banned(&self, id: &AgentId) -> bool {
        self.0.get(id).is_some_and(|agent| agent.is_banned)
    }

    /// Removes an entry. Returns whether it existed.
    pub(in super::super) fn remove(&mut self, id: &AgentId) -> bool {
        self.0.remove(id).is_some()
    }

    /// Removes and returns the oldest entry if there are more than `max`.
    fn evict_oldest(&mut self, max: usize) -> Option<AgentId> {
        if self.0.len() <= max {
            return None;
        }
        let oldest = self.0.iter().min_by_key(|(_, agent)| **agent);
        let id = oldest.map(|(id, _)| id.clone())?;
        self.0.remove(&id);
        Some(id)
    }
}

impl MasterCore {
    pub(in super::super) fn operator_remove_agent(
        &mut self,
        request: &allot::RemoveAgentRequest,
    ) -> Result<(), MasterRequestError> {
        let id = self.find_agent(&request.agent)?;
        let Some(agent) = self.agents.get(&id) else {
            return Ok(());
        };
        if agent.session().is_some() && !agent.unresponsive {
            return Err(MasterRequestError::Precondition(format!(
                "agent {} is registered and responding; use `allot node drain` to stop its \
                 tasks, or send it SIGUSR1 to make it leave the cluster",
                agent.hostname
            )));
        }
        self.remove_as_gone(&id, false);
        Ok(())
    }

    /// MARK_AGENT_GONE. The agent may be connected, and is ordered to shut down when it registers
    /// again.
    pub(in super::super) fn mark_agent_gone(
        &mut self,
        id: &AgentId,
    ) -> Result<(), MasterRequestError> {
        if !self.gone_agents.contains(id) {
            self.agent_by_id(id)?;
            self.remove_as_gone(id, true);
        }
        Ok(())
    }

    pub(in super::super) fn on_drained(&mut self, id: &AgentId) {
        if (self.agents.get(id)).is_some_and(MasterAgent::has_only_last_tasks_to_drain) {
            self.drain(id);
        }
        if self
            .agents
            .get(id)
            .is_some_and(MasterAgent::is_due_to_be_gone)
        {
            self.remove_as_gone(id, true);
        }
    }

    /// Removes an agent, reports its tasks as gone and records it in the registry. With
    /// `is_banned`, its id cannot register again.
    fn remove_as_gone(&mut self, id: &AgentId, is_banned: bool) {
        if let Some(conn) = self.agents.get(id).and_then(MasterAgent::session) {
            self.agent_conns.remove(&conn);
            self.out
                .close_agent(conn, "an operator removed the agent".to_owned());
        }
        let end = (
            TaskState::TaskGoneByOperator,
            Reason::AgentRemovedByOperator,
        );
        self.remove_agent(
            id,
            end,
            "an operator removed the agent and marked it as gone",
        );
        let Some(agent) = self.agents.remove(id) else {
            return;
        };
        if let Some(at) = agent.maintenance.window_end() {
            self.timers
                .cancel(at, MasterTimer::MaintenanceOver(id.clone()));
        }
        // This also deletes its maintenance settings.
        self.out
            .persist(RegistryRecord::AgentRemoved(id.to_string()));
        if let RegistryRecord::Agent(mut record) = agent.record() {
            let now = self.out.now.as_nanos();
            // Masters of earlier versions read this record as an unreachable agent.
            record.unreachable_since = Some(now);
            record.gone_since = Some(now);
            record.operations.clear();
            record.is_banned = is_banned.then_some(true);
            self.out.persist(RegistryRecord::Agent(record));
        }
        self.gone_agents.add(id.clone(), self.out.now, is_banned);
        if let Some(oldest) = self.gone_agents.evict_oldest(GONE_AGENTS_MAX) {
            self.out
                .persist(RegistryRecord::AgentRemoved(oldest.to_string()));
        }
        let message = format!("agent {} was removed by an operator", agent.hostname);
        self.out
            .publish("agent-removed", EventSubject::agent(id), message);
        self.announce_agent_lost(id);
    }

    /// Marks all tasks of a previously removed agent to be killed.
    pub(super) fn mark_tasks_for_kill(&mut self, id: &AgentId) {
        let tasks = self.agents.get(id).map(|agent| agent.tasks.clone());
        for (framework, task) in tasks.unwrap_or_default() {
            let framework = self.frameworks.get_mut(&framework);
            if let Some(task) = framework.and_then(|f| f.tasks.get_mut(&task)) {
                task.kill.get_or_insert_with(PendingTaskKill::default);
                self.demand.on_task_changed(&task.agent);
            }
        }
    }
}
