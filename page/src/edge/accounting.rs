//! Usage over a period, as JSON and CSV. The master checks the visitor's permissions.

use allotment_proto::allot::{GetUsageRequest, UsageView};
use axum::Json;
use axum::extract::Query;
use axum::response::{IntoResponse as _, Response};
use http::header;
use serde::Deserialize;
use serde_json::json;

use super::WebUiRequest;
use super::problem::{WebUiError, WebUiResult};
use crate::model::csv::usage_csv;
use crate::model::listing::ListFilter;

/// A [`GetUsageRequest`] as query parameters.
#[derive(Debug, Deserialize)]
pub(super) struct UsageQueryParams {
    since: Option<u64>,
    until: Option<u64>,
    /// Separated by commas.
    #[serde(default)]
    by: String,
    role: Option<String>,
    user: Option<String>,
    framework: Option<String>,
}

async fn fetch(
    WebUiRequest { page, visitor }: WebUiRequest,
    params: UsageQueryParams,
) -> Result<UsageView, WebUiError> {
    let request = visitor.request(GetUsageRequest {
        since: params.since,
        until: params.until,
        by: params.by.split_terminator(',').map(str::to_owned).collect(),
        role: params.role,
        user: params.user,
        framework: params.framework,
    });
    let mut operator = page
        .master
        .operator()
        .max_decoding_message_size(allotment_proto::ANSWER_LEN_MAX);
    Ok(operator.get_usage(request).await?.into_inner())
}

pub(super) async fn list(
    visit: WebUiRequest,
    Query(params): Query<UsageQueryParams>,
    Query(filter): Query<ListFilter>,
) -> WebUiResult {
    let view = fetch(visit, params).await?;
    let mut page = filter.page(&view.rows, |row| json!(row));
    page["since"] = json!(view.since);
    page["until"] = json!(view.until);
    page["by"] = json!(view.by);
    page["total"] = json!(view.total);
    page["warnings"] = json!(view.warnings);
    Ok(Json(page))
}

pub(super) async fn csv(
    visit: WebUiRequest,
    Query(params): Query<UsageQueryParams>,
) -> Result<Response, WebUiError> {
    let headers = [
        (header::CONTENT_TYPE, "text/csv; charset=utf-8"),
        (
            header::CONTENT_DISPOSITION,
            "attachment; filename=usage.csv",
        ),
    ];
    Ok((headers, usage_csv(&fetch(visit, params).await?)).into_response())
}
