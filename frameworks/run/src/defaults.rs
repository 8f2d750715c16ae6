//! Derives a run's default role and Unix account from the user's permissions, and checks that the
//! user is admitted.

use allotment_operator::ClusterClient;
use allotment_proto::allot::access_client::AccessClient;
use allotment_proto::allot::{GetClusterRequest, WhoAmIRequest};
use allotment_security::{Caller, Credentials, Object, Right};
use allotment_types::Role;
use tonic::Code;

/// `None` on an unsecured cluster, and on errors, which the subscription then reports.
pub(crate) async fn caller(ctx: &ClusterClient) -> Option<Caller> {
    Credentials::of_process().ok()?.material()?;
    let mut access = AccessClient::new(ctx.leader().await.ok()?);
    let view = access.who_am_i(WhoAmIRequest {}).await.ok()?.into_inner();
    let grants = view.rights.iter().filter_map(|right| right.parse().ok());
    Some(Caller::new(
        view.kind?.parse().ok()?,
        view.name?,
        grants.collect(),
    ))
}

/// The role `*` and the local account. Where those are not allowed, the user's first role and the
/// account of their name in the cluster.
pub async fn role_and_account(ctx: &ClusterClient) -> (Role, String) {
    role_and_account_of(caller(ctx).await.as_ref())
}

pub(crate) fn role_and_account_of(caller: Option<&Caller>) -> (Role, String) {
    let local = allotment_operator::host::user();
    let Some(caller) = caller else {
        return (Role::star(), local);
    };
    let first = caller.roles().next().and_then(|role| role.parse().ok());
    let role = first.filter(|_| !caller.can(Right::Run, Object::Cluster));
    let caller_account = caller.name().filter(|_| caller.may_run_as(&local).is_err());
    (
        role.unwrap_or_else(Role::star),
        caller_account.map_or(local, ToOwned::to_owned),
    )
}

/// Fails if the leader rejects the user, and not for any other reason.
pub async fn check_admitted(ctx: &ClusterClient) -> anyhow::Result<()> {
    let Ok(mut operator) = ctx.find_operator().await else {
        return Ok(());
    };
    match operator.get_cluster(GetClusterRequest::default()).await {
        Err(status)
            if matches!(
                status.code(),
                Code::Unauthenticated | Code::PermissionDenied
            ) =>
        {
            Err(ctx.refused(&status))
        }
        _ => Ok(()),
    }
}
