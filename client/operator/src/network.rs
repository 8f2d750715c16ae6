//! Reads the state of the cluster's network.

use allotment_proto::allot::{GetNetworkRequest, NetworkView};

use crate::ClusterClient;

pub async fn fetch(ctx: &ClusterClient, service: Option<String>) -> anyhow::Result<NetworkView> {
    let request = GetNetworkRequest { service };
    let answer = ctx.operator().await?.get_network(request).await;
    Ok(answer.map_err(|status| ctx.refused(&status))?.into_inner())
}
