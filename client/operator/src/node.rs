//! Lists and finds agents.

use allotment_proto::allot::{AgentView, ListAgentsRequest};

use crate::ClusterClient;
use crate::view::pick;

/// What to do about an agent that its disk keeps out of offers. Its report has no kind of fault.
pub(crate) const DISK_ADVICE: &str = "if that disk is full, delete files on it or enlarge it; otherwise check `dmesg` there, and save its volumes with `allot volume export --all DIR --node NODE`";

pub async fn agents(ctx: &ClusterClient) -> anyhow::Result<Vec<AgentView>> {
    let answer = ctx
        .operator()
        .await?
        .list_agents(ListAgentsRequest {})
        .await;
    Ok(answer
        .map_err(|status| ctx.refused(&status))?
        .into_inner()
        .agents)
}

pub async fn find(ctx: &ClusterClient, node: &str) -> anyhow::Result<AgentView> {
    let agents = agents(ctx).await?;
    let found = pick("node", node, &agents, |a| (&a.id, &a.hostname))?;
    Ok(found.clone())
}
