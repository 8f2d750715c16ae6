//! `allot kubernetes rm`.

use std::time::Duration;

use allotment_operator::ClusterClient;
use allotment_operator::failure::usage;
use allotment_proto::allot::secrets_client::SecretsClient;
use allotment_proto::allot::{
    ListFrameworksRequest, ListTasksRequest, RemoveFrameworkRequest, SecretPath, SetQuotaRequest,
};

use super::apps::{self, ControlPlaneApps};
use super::installation;
use crate::NAME;
use crate::plane::Plane;

/// The options that select the data to remove.
#[derive(Debug)]
pub struct UninstallOptions {
    /// Also delete all Kubernetes objects and the control plane's keys.
    pub delete_data: bool,
    /// Leave the claims' data on their nodes.
    pub keep_claims: bool,
    /// How long to wait for the pods to exit.
    pub timeout: Duration,
}

/// Stops the control plane and its pods.
pub async fn uninstall(ctx: &ClusterClient, args: &UninstallOptions) -> anyhow::Result<()> {
    let plane = installation(ctx).await?.plane;
    if args.delete_data {
        check_nodes_respond(ctx, &plane).await?;
    }
    if args.delete_data && !args.keep_claims {
        check_no_volumes(ctx).await?;
    }
    let apps = ControlPlaneApps::find(ctx).await?;
    apps.scale(&apps::names(), 0).await?;
    let refused = |status| ctx.refused(&status);
    let mut operator = ctx.operator().await?;
    let listed = operator
        .list_frameworks(ListFrameworksRequest {})
        .await
        .map_err(refused)?;
    for framework in listed
        .into_inner()
        .frameworks
        .into_iter()
        .filter(|it| it.name == NAME)
    {
        let request = RemoveFrameworkRequest {
            framework_id: framework.id,
        };
        operator.remove_framework(request).await.map_err(refused)?;
    }
    apps::wait(ctx, args.timeout, async || {
        let listed = operator.list_tasks(ListTasksRequest::default()).await;
        let mut tasks = listed.map_err(refused)?.into_inner().tasks.into_iter();
        let left =
            tasks.find(|task| task.framework_name == NAME && task.state != "TASK_UNREACHABLE");
        Ok(left.map(|task| format!("the container {} has not exited yet", task.name)))
    })
    .await?;
    let no_quota = SetQuotaRequest {
        role: NAME.to_owned(),
        ..Default::default()
    };
    operator.set_quota(no_quota).await.map_err(refused)?;
    if !args.delete_data {
        return Ok(());
    }
    apps.delete().await?;
    let mut secrets = SecretsClient::new(ctx.leader().await?);
    let listed = secrets
        .list(SecretPath {
            path: format!("/{NAME}"),
        })
        .await
        .map_err(refused)?;
    for secret in listed.into_inner().secrets {
        secrets
            .delete(SecretPath { path: secret.path })
            .await
            .map_err(refused)?;
    }
    Ok(())
}

/// A disconnected node keeps its etcd and its keys, and would return with them.
async fn check_nodes_respond(ctx: &ClusterClient, plane: &Plane) -> anyhow::Result<()> {
    let mut agents = allotment_operator::node::agents(ctx).await?;
    agents.retain(|agent| plane.members.iter().any(|it| it.agent == agent.id));
    match agents.iter().find(|agent| agent.state != "registered") {
        Some(agent) => Err(usage(format!(
            "node {} is {}, so its data cannot be deleted; bring it back, or run `allot node rm {}` if it is lost",
            agent.hostname, agent.state, agent.id
        ))),
        None => Ok(()),
    }
}

/// Without their objects, nothing would ever free the claims' volumes.
async fn check_no_volumes(ctx: &ClusterClient) -> anyhow::Result<()> {
    let agents = allotment_operator::node::agents(ctx).await?;
    let disks = agents.iter().flat_map(|agent| &agent.total.scalars);
    match disks.filter(|disk| disk.lot().contains("pvc-")).count() {
        0 => Ok(()),
        n => Err(usage(format!(
            "agents still hold the volumes of claims ({n}); pass --keep-claims to keep their data for a restore. To destroy that data permanently instead, delete the claims with kubectl; `allot kubernetes backup` does not contain it"
        ))),
    }
}
