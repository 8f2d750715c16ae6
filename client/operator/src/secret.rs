//! Stores secrets.

use allotment_proto::allot::PutSecretRequest;
use allotment_proto::allot::secrets_client::SecretsClient;

use crate::ClusterClient;

/// Creates or replaces a secret, and returns its full path.
pub async fn set(ctx: &ClusterClient, path: String, value: Vec<u8>) -> anyhow::Result<String> {
    let request = PutSecretRequest {
        path,
        value: value.into(),
    };
    let stored = SecretsClient::new(ctx.leader().await?).put(request).await;
    Ok(stored
        .map_err(|status| ctx.refused(&status))?
        .into_inner()
        .path)
}
