//! Lists and finds frameworks.

use allotment_proto::allot::{FrameworkView, ListFrameworksRequest};

use crate::ClusterClient;
use crate::view::pick;

/// The one framework that `query` names.
pub async fn find(ctx: &ClusterClient, query: &str) -> anyhow::Result<FrameworkView> {
    let frameworks = frameworks(ctx).await?;
    let found = pick("framework", query, &frameworks, |f| (&f.id, &f.name))?;
    Ok(found.clone())
}

pub async fn frameworks(ctx: &ClusterClient) -> anyhow::Result<Vec<FrameworkView>> {
    let mut operator = ctx.operator().await?;
    let answer = operator.list_frameworks(ListFrameworksRequest {}).await;
    let answer = answer.map_err(|status| ctx.refused(&status))?;
    Ok(answer.into_inner().frameworks)
}
