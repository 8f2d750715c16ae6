//! `allot kubernetes down`.

use allotment_kubernetes::NAME;
use allotment_proto::allot::secrets_client::SecretsClient;
use allotment_proto::allot::{
    ListFrameworksRequest, RemoveFrameworkRequest, SecretPath, SetQuotaRequest,
};

use super::apps::{self, Apps};
use super::installation;
use crate::context::Context;
use crate::output;
use crate::roles::usage;

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Also delete all Kubernetes objects and the control plane's keys; claims must be deleted first
    #[arg(long)]
    delete_data: bool,
}

pub(super) async fn run(ctx: &Context, args: &Args) -> anyhow::Result<()> {
    installation(ctx).await?;
    if args.delete_data {
        check_no_volumes(ctx).await?;
    }
    let apps = Apps::find(ctx).await?;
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
    let no_quota = SetQuotaRequest {
        role: NAME.to_owned(),
        ..Default::default()
    };
    operator.set_quota(no_quota).await.map_err(refused)?;
    if !args.delete_data {
        return output::line(
            "Kubernetes and its pods are stopped; `allot kubernetes up` resumes with the same objects and volumes",
        );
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
    output::line("Kubernetes is deleted")
}

/// Without their objects, nothing would ever free the claims' volumes.
async fn check_no_volumes(ctx: &Context) -> anyhow::Result<()> {
    let agents = crate::node::agents(ctx).await?;
    let disks = agents.iter().flat_map(|agent| &agent.total.scalars);
    match disks.filter(|disk| disk.lot().contains("pvc-")).count() {
        0 => Ok(()),
        n => Err(usage(format!(
            "agents still hold the volumes of claims ({n}); while Kubernetes is up, delete their pods and run `kubectl delete pvc --all --all-namespaces`"
        ))),
    }
}
