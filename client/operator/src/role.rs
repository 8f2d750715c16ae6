//! Lists roles.

use allotment_proto::allot::{ListRolesRequest, RoleView};

use crate::ClusterClient;

pub async fn roles(ctx: &ClusterClient) -> anyhow::Result<Vec<RoleView>> {
    let answer = ctx.operator().await?.list_roles(ListRolesRequest {}).await;
    let answer = answer.map_err(|status| ctx.refused(&status))?;
    Ok(answer.into_inner().roles)
}
