//! Asks the master about the task and its agent.

use std::time::Duration;

use allotment_framework_sdk::Scheduler;
use allotment_operator::{ClusterClient, discover};
use allotment_proto::allot::{GetAgentRequest, ListAgentsRequest, WhyRequest};
use allotment_types::AgentId;

use crate::once::{DEMAND, SingleTaskScheduler};
use crate::waiting;

const EXPLAIN_TIMEOUT: Duration = Duration::from_secs(5);
const LOCATE_TIMEOUT: Duration = Duration::from_secs(1);

/// Explains why the task has no offer yet.
pub async fn reasons(
    ctx: &ClusterClient,
    scheduler: &Scheduler,
    once: &SingleTaskScheduler,
) -> anyhow::Result<String> {
    // For these kinds the agent list gives a better explanation, unless a pool may add agents.
    const CAPACITY_KINDS: [&str; 3] = ["too-large", "no-agent", "occupied"];
    if let Some(reason) = scheduler.plan().reason(DEMAND)
        && (!CAPACITY_KINDS.contains(&reason.kind.as_str())
            || discover::is_connected(ctx, "pools").await)
    {
        return Ok(format!(
            "waiting for an offer of {}: {}\n  {}",
            waiting::amounts(&once.task().resources),
            reason.cause,
            reason.advice
        ));
    }
    let query = async {
        let mut operator = ctx.operator().await?;
        let agents = operator.list_agents(ListAgentsRequest {}).await;
        let mut agents = agents.map_err(|s| ctx.refused(&s))?.into_inner().agents;
        let query = &once.task().resources;
        // A busy master may not have described its agents to this scheduler yet.
        let is_known = !agents.is_empty() && !scheduler.plan().agents.is_empty();
        if let Some(eligible) = once.eligible_agents().filter(|_| is_known) {
            agents.retain(|agent| agent.id.parse().is_ok_and(|id| eligible.contains(&id)));
            if agents.is_empty() {
                let cause = match once.has_outdated_agent() {
                    true => {
                        "the agents are too old for projects; upgrade them, or pass --no-project"
                    }
                    false => {
                        "no agent meets --constraint; `allot node show` lists an agent's attributes"
                    }
                };
                return Ok(format!(
                    "waiting for an offer of {}: {cause}",
                    waiting::amounts(query)
                ));
            }
        }
        if let Some(text) = waiting::outlasts(query, once.effective_run_time(), &agents) {
            return Ok(text);
        }
        let mut text = waiting::explain(query, once.ports(), &agents);
        // If there are free resources, only the allocator knows why they go to other frameworks.
        if let Some(framework) = scheduler.framework()
            && waiting::has_room(query, &agents)
            && let Ok(explanation) = operator
                .why(WhyRequest {
                    subject: framework.to_string(),
                    kind: None,
                })
                .await
        {
            for line in &explanation.into_inner().lines {
                text.push_str("\n  ");
                text.push_str(line);
            }
        }
        Ok(text)
    };
    tokio::time::timeout(EXPLAIN_TIMEOUT, query)
        .await
        .unwrap_or_else(|_| anyhow::bail!("the master does not respond"))
}

/// The agent's current URL. That of a relayed agent changes with the leader.
pub async fn locate(ctx: &ClusterClient, agent: Option<&AgentId>) -> Option<String> {
    let agent_id = agent?.to_string();
    let query = async {
        let mut operator = ctx.operator().await.ok()?;
        operator.get_agent(GetAgentRequest { agent_id }).await.ok()
    };
    let view = tokio::time::timeout(LOCATE_TIMEOUT, query).await.ok()??;
    Some(view.into_inner().url)
}
