//! Sends the core's writes to the API server.

use std::time::Duration;

use http::Method;
use http::header::CONTENT_TYPE;
use tracing::{debug, warn};

use crate::core::{ApiServerWrite, ApiWriteFailure, ApiWriteVerb};

/// Longer than an admission webhook may take.
const TIMEOUT: Duration = Duration::from_secs(35);

pub(super) async fn send(
    client: &kube::Client,
    write: ApiServerWrite,
) -> Result<String, ApiWriteFailure> {
    let (method, content_type, query) = match write.verb {
        ApiWriteVerb::Create => (Method::POST, "application/json", ""),
        ApiWriteVerb::Delete => (Method::DELETE, "application/json", ""),
        ApiWriteVerb::Patch => (Method::PATCH, "application/strategic-merge-patch+json", ""),
        ApiWriteVerb::Apply => (
            Method::PATCH,
            "application/apply-patch+yaml",
            "?fieldManager=allotment&force=true",
        ),
    };
    let failed = |code, message: String| ApiWriteFailure { code, message };
    let request = http::Request::builder()
        .method(method)
        .uri(format!("{}{query}", write.path))
        .header(CONTENT_TYPE, content_type)
        .body(write.body.into_bytes())
        .map_err(|error| failed(400, error.to_string()))?;
    let result = match tokio::time::timeout(TIMEOUT, client.request_text(request)).await {
        Ok(Ok(body)) => Ok(body),
        Ok(Err(kube::Error::Api(status))) => Err(failed(status.code, status.message)),
        Ok(Err(error)) => Err(failed(503, error.to_string())),
        Err(_) => Err(failed(503, "the API server did not respond".to_owned())),
    };
    // A namespace that is being deleted takes no Events.
    let is_routine = |code: u16| {
        matches!(code, 404 | 409 | 429 | 503)
            || code == 403 && write.path.split('/').nth(5) == Some("events")
    };
    result.inspect_err(
        |ApiWriteFailure { code, message }| match is_routine(*code) {
            true => debug!(
                path = write.path,
                code,
                reason = message,
                "write not applied"
            ),
            false => warn!(
                path = write.path,
                code,
                reason = message,
                "the API server rejected a write"
            ),
        },
    )
}
