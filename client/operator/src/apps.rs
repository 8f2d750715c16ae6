//! Sends [`AppsRequest`]s to the services framework.

pub use allotment_client::apps::{AppListField, AppsRequest};
use serde_json::Value;

use crate::http::{self, RestResponse};
use crate::rpc::PeerComponent;

/// Sends a request to the framework at `url`. Fails as [`RestResponse::ok`] does.
pub async fn send(
    url: &str,
    request: &AppsRequest,
    body: Option<&Value>,
) -> anyhow::Result<RestResponse> {
    let url = format!("{url}{}", request.target());
    let body = body.map(|body| body.to_string().into());
    http::request(
        PeerComponent::Services,
        request.method().clone(),
        &url,
        body,
    )
    .await?
    .ok()
}
