//! The state of each node of the control plane.

use allotment_operator::ClusterClient;
use allotment_proto::allot::ListTasksRequest;
use futures_util::future::{join, try_join_all};
use serde::Serialize;

use super::installation;
use crate::NAME;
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
    /// Whether its kube-controller-manager is running.
    pub controller_manager_running: bool,
    /// Whether its kube-scheduler is running.
    pub scheduler_running: bool,
    /// Whether its process of the framework is running.
    pub framework_running: bool,
}

/// Asks every node's etcd and API server. It needs neither *services* nor the framework.
pub async fn status(ctx: &ClusterClient) -> anyhow::Result<Vec<PlaneNodeStatus>> {
    let installation = installation(ctx).await?;
    let agents = allotment_operator::node::agents(ctx).await?;
    let listed = ctx
        .operator()
        .await?
        .list_tasks(ListTasksRequest::default())
        .await;
    let mut tasks = listed
        .map_err(|status| ctx.refused(&status))?
        .into_inner()
        .tasks;
    tasks.retain(|task| task.role == NAME && task.state == "TASK_RUNNING");
    let nodes = installation.plane.nodes().into_iter().map(async |node| {
        let probe = installation.probe(&node).await?;
        let (etcd_ready, api_server_ready) =
            join(Etcd::responds(&installation, &node.host), probe.is_ready()).await;
        let agent = agents.iter().find(|agent| agent.id == node.agent);
        // The name of an app's task is its id in reverse.
        let runs = |program: &str| {
            let app = node.app(program);
            let name = Vec::from_iter(app.trim_start_matches('/').rsplit('/')).join(".");
            tasks.iter().any(|task| task.name == name)
        };
        anyhow::Ok(PlaneNodeStatus {
            agent_state: agent.map_or("removed", |it| &it.state).to_owned(),
            etcd_app: node.app("etcd"),
            etcd_ready,
            server: installation.plane.server_on(&node),
            api_server_ready,
            controller_manager_running: runs("kube-controller-manager"),
            scheduler_running: runs("kube-scheduler"),
            framework_running: runs("framework"),
            node: node.hostname,
            agent_id: node.agent,
        })
    });
    try_join_all(nodes).await
}
