//! Lists and shows agent pools. The controller checks the visitor's permissions.

use axum::Json;
use axum::extract::Query;
use serde::Deserialize;
use serde_json::json;

use super::WebUiRequest;
use super::problem::{WebUiError, WebUiResult};

#[derive(Debug, Deserialize)]
pub(super) struct PoolQuery {
    id: String,
}

pub(super) async fn list(visit: WebUiRequest) -> WebUiResult {
    let pools = visit.framework("pools").await?.get("/v1/pools").await?;
    Ok(Json(json!({ "pools": pools })))
}

pub(super) async fn show(
    visit: WebUiRequest,
    Query(PoolQuery { id }): Query<PoolQuery>,
) -> WebUiResult {
    // The name becomes part of a path.
    if id.is_empty() || !id.chars().all(|c| c.is_ascii_alphanumeric() || c == '-') {
        return Err(WebUiError::invalid(format!(
            "invalid pool name {id:?}: see `allot pool list`"
        )));
    }
    let controller = visit.framework("pools").await?;
    controller.get(&format!("/v1/pools/{id}")).await.map(Json)
}
