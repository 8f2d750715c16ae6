//! Handling of planned and unplanned agent unavailability.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_framework_sdk::{Offer, Plan};
use allotment_proto::pools;
use allotment_types::{AgentId, Timestamp};

use super::QueueCore;
use super::job::{BatchJob, BatchJobState, JobKey, JobSize};

/// Whether the agent's URL is that of a master's relay.
pub(super) fn is_relayed(agent: &Offer) -> bool {
    let mut attributes = agent.attributes.iter();
    attributes.any(|attribute| attribute.name == pools::RELAY)
}

impl QueueCore {
    /// Updates the runs on relayed agents, whose URLs change with the leading master.
    pub(super) fn follow_relays(&mut self, previous: &Plan, plan: &Plan) {
        let moved = plan.agents.iter().filter(|(id, agent)| {
            let before = previous.agents.get(*id);
            before.is_none_or(|before| before.agent_url != agent.agent_url) && is_relayed(agent)
        });
        let moved: BTreeMap<_, _> = moved.collect();
        if moved.is_empty() {
            return;
        }
        for key in self.tasks.values() {
            if let Some(running) = self.jobs.get_mut(key).and_then(BatchJob::running_mut)
                && let Some(agent) = moved.get(&running.run.agent)
            {
                running.run.agent_url = agent.agent_url.as_str().into();
            }
        }
    }

    /// Whether the cluster has a pool that can start agents.
    pub(crate) fn has_pools(&self) -> bool {
        self.scheduler
            .plan()
            .agents
            .keys()
            .any(|id| pools::is_model(id.as_str()))
    }

    /// How many agents become unavailable within the declared run time of such a job.
    pub(crate) fn n_leaving_during(&self, now: Timestamp, size: JobSize) -> usize {
        let seconds = self.run_time_secs(size);
        let end = now + Duration::from_secs(seconds);
        let agents = self.scheduler.plan().agents.values();
        let real = agents.filter(|agent| seconds > 0 && !pools::is_model(agent.agent.as_str()));
        real.filter(|agent| {
            agent
                .unavailability
                .is_some_and(|window| window.start < end)
        })
        .count()
    }

    /// The jobs with a run on an agent whose end is not yet fully processed.
    fn runs_on(&self, agent: &AgentId) -> Vec<JobKey> {
        let is_on_agent = |key: &&JobKey| match self.jobs.get(key).map(|job| &job.state) {
            Some(BatchJobState::Running(running)) => running.runs().any(|run| run.agent == *agent),
            Some(BatchJobState::Idle | BatchJobState::Held { .. }) | None => false,
        };
        self.tasks.values().filter(is_on_agent).copied().collect()
    }

    /// When the last run on an agent will end. `None` if a job declares no run time.
    pub(super) fn free_at(&self, agent: &AgentId) -> Option<Timestamp> {
        let mut at = Timestamp::ZERO;
        for key in self.runs_on(agent) {
            let job = self.jobs.get(&key)?;
            let BatchJobState::Running(running) = &job.state else {
                continue;
            };
            if job.size.runtime_secs == 0 {
                return None;
            }
            let runtime = Duration::from_secs(job.size.runtime_secs);
            at = at.max(running.run.launched + runtime);
        }
        Some(at)
    }

    /// Handles a lost agent. The master sends updates for its live tasks. Jobs that had finished
    /// there but whose output was not yet transferred run again.
    pub(super) fn on_agent_lost(&mut self, now: Timestamp, agent: &AgentId) {
        self.largest_offers.remove(agent);
        for key in self.runs_on(agent) {
            let job = self.jobs.get(&key).map(|job| &job.state);
            if matches!(job, Some(BatchJobState::Running(running)) if running.ending.is_some()) {
                let reason = "its agent was lost before its output was transferred";
                self.lose_run(now, key, reason);
            }
        }
    }
}
