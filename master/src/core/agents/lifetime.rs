//! Agents that leave at a known time.
//!
//! Every offer states the end as an unavailability. Inverse offers start only shortly before it:
//! frameworks would otherwise answer them for every agent of a pool, all the time.

use std::time::Duration;

use allotment_proto::policy::{RunTime, TaskPolicy};
use allotment_types::AgentId;

use super::super::MasterCore;
use super::super::text::format_span;

/// How long before the end frameworks are asked to leave.
const INVERSE_OFFER_NOTICE: Duration = Duration::from_secs(600);

/// Why a task cannot finish before its agent leaves.
#[derive(Debug, thiserror::Error)]
pub(in crate::internal::core) enum AgentLifetimeError {
    #[error(
        "the task's declared run time is {run_time}, but its agent leaves in {remaining}; use \
         an offer whose unavailability starts later"
    )]
    RunTimeTooLong { run_time: String, remaining: String },
}

impl MasterCore {
    /// Records the lifetime that a registering agent states, before the allocator gets the agent.
    pub(super) fn set_lifetime(&mut self, id: &AgentId, remaining: Option<Duration>) {
        let Some(agent) = self.agents.get_mut(id) else {
            return;
        };
        let before = agent.maintenance;
        let ends_at = remaining.map(|remaining| self.out.now + remaining);
        agent.maintenance.set_unavailability(before.window, ends_at);
        agent.maintenance.is_ending =
            remaining.is_some_and(|remaining| remaining <= INVERSE_OFFER_NOTICE);
        if agent.maintenance.announced_unavailability() != before.announced_unavailability() {
            agent.inverse_responses.clear();
            self.rescind_inverse_offers_of_agent(id);
        }
    }

    /// Starts the inverse offers once the end is near. It runs with each ping.
    pub(super) fn announce_end(&mut self, id: &AgentId) {
        let Some(agent) = self.agents.get_mut(id) else {
            return;
        };
        let before = agent.maintenance;
        if before.is_ending
            || before
                .ends_at
                .is_none_or(|at| at > self.out.now + INVERSE_OFFER_NOTICE)
        {
            return;
        }
        agent.maintenance.is_ending = true;
        let unavailability = agent.maintenance.announced_unavailability();
        if unavailability != before.announced_unavailability() {
            agent.inverse_responses.clear();
            self.rescind_inverse_offers_of_agent(id);
            self.allocator.set_unavailability(id, unavailability);
            self.offers.request_round();
        }
    }

    /// Rejects a task whose declared run time outlasts the agent.
    pub(in super::super) fn check_lifetime(
        &self,
        agent: &AgentId,
        policy: Option<&TaskPolicy>,
    ) -> Result<(), AgentLifetimeError> {
        let Some(RunTime::AtMost(time)) = policy.map(|policy| policy.run_time) else {
            return Ok(());
        };
        let now = self.out.now;
        match self
            .agents
            .get(agent)
            .and_then(|agent| agent.maintenance.ends_at)
        {
            Some(end) if now + time > end => Err(AgentLifetimeError::RunTimeTooLong {
                run_time: format_span(now, now + time),
                remaining: format_span(now, end.max(now)),
            }),
            Some(_) | None => Ok(()),
        }
    }
}
