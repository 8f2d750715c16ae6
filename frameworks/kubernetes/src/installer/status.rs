//! The state of each node of the control plane.

use allotment_operator::ClusterClient;
use futures_util::future::{join, try_join_all};
use serde::Serialize;

use super::installation;
use crate::plane::etcd::Etcd;

/// One node, as its programs respond now.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct PlaneNodeStatus {
    /// Its host name.
    pub node: String,
    /// The id of its agent.
    pub agent_id: String,
    /// That agent's state as in `allot node list`, or `removed`.
    pub agent_state: String,
    /// The app of its etcd. Its other apps have the same number.
    pub etcd_app: String,
    /// Whether its etcd is a voter and has a quorum.
    pub etcd_ready: bool,
    /// The URL of its API server.
    pub server: String,
    /// Whether that API server is ready.
    pub api_server_ready: bool,
}

/// Asks every node's etcd and API server. It needs neither *services* nor the framework.
pub async fn status(ctx: &ClusterClient) -> anyhow::Result<Vec<PlaneNodeStatus>> {
    let installation = installation(ctx).await?;
    let agents = allotment_operator::node::agents(ctx).await?;
    let nodes = installation.plane.nodes().into_iter().map(async |node| {
        let probe = installation.probe(&node).await?;
        let (etcd_ready, api_server_ready) =
            join(Etcd::responds(&installation, &node.host), probe.is_ready()).await;
        let agent = agents.iter().find(|agent| agent.id == node.agent);
        anyhow::Ok(PlaneNodeStatus {
            agent_state: agent.map_or("removed", |it| &it.state).to_owned(),
            etcd_app: node.app("etcd"),
            etcd_ready,
            server: installation.plane.server_on(&node),
            api_server_ready,
            node: node.hostname,
            agent_id: node.agent,
        })
    });
    try_join_all(nodes).await
}
