//! Waiting or failing work, from the master and from `/v1/why` of every framework that has a URL.
//! An unresponsive framework gets its own row, and does not affect the others.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_framework_sdk::runtime::{Explanation, Report};
use allotment_master::internal::core::rows::UiFrameworkRow;
use axum::Json;
use bytes::Bytes;
use futures_util::future::join_all;
use http::{Method, StatusCode};
use serde_json::Value;

use super::WebUiRequest;
use super::caches::WebTaskQuery;
use super::problem::{WebUiError, WebUiResult};
use super::sandbox::last_stderr_line;
use crate::model::attention::{self, AttentionItem};
use crate::model::format::sentence;

/// How long the list waits for the frameworks.
const FRAMEWORK_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of frameworks queried, in order of subscription. The master reports on the
/// others.
const QUERIED_MAX: usize = 100;
/// The number of failed tasks per framework whose last error line is fetched, and the timeout for
/// that.
const QUOTED_MAX: usize = 10;
const QUOTE_TIMEOUT: Duration = Duration::from_millis(500);

/// A framework's response.
enum FrameworkWhyResponse {
    /// All of the framework's items that the visitor may see.
    Concerns(Vec<AttentionItem>),
    /// The framework has no `/v1/why`.
    Unsupported,
    /// The framework does not respond, for this reason.
    Unresponsive(String),
}

pub(super) async fn all(visit: WebUiRequest) -> WebUiResult {
    let caller_caches = visit.page.caches.for_caller(&visit.visitor.caller);
    let gathered = caller_caches.attention.get(gather(&visit)).await?;
    Ok(Json(Value::clone(&gathered)))
}

async fn gather(visit: &WebUiRequest) -> Result<Value, WebUiError> {
    let page = &visit.page;
    let (summary, agents, ended) = (
        page.summary().await?,
        page.agents().await?,
        page.ended().await?,
    );
    let serving = summary.frameworks.iter();
    let mut serving: Vec<_> = serving
        .filter(|f| f.state == "connected" && f.url.is_some())
        .collect();
    serving.sort_by_key(|framework| framework.since);
    serving.truncate(QUERIED_MAX);
    let responses = join_all(
        serving
            .iter()
            .map(|framework| query_framework(visit, framework)),
    )
    .await;
    let (mut reported, mut explaining) = (Vec::new(), BTreeSet::new());
    for (framework, response) in serving.into_iter().zip(responses) {
        match response {
            FrameworkWhyResponse::Concerns(concerns) => {
                explaining.insert(framework.name.as_str());
                reported.extend(concerns);
            }
            FrameworkWhyResponse::Unsupported => {}
            FrameworkWhyResponse::Unresponsive(reason) => reported.push(AttentionItem {
                headline: sentence(&format!("cannot get the status of its workloads: {reason}")),
                next: "Check that it is running and that the master can reach its address."
                    .to_owned(),
                ..attention::about(framework, "silent")
            }),
        }
    }
    let caller = &visit.visitor.caller;
    let cluster_items = attention::of_cluster((&summary, &explaining), &agents, &ended, caller);
    Ok(attention::folded([cluster_items, reported].concat()))
}

async fn query_framework(visit: &WebUiRequest, framework: &UiFrameworkRow) -> FrameworkWhyResponse {
    let request = async {
        let remote = visit.remote(framework)?;
        remote.send(Method::GET, "/v1/why", Bytes::new()).await
    };
    match tokio::time::timeout(FRAMEWORK_TIMEOUT, request).await {
        Ok(Ok((StatusCode::OK, body))) => match serde_json::from_slice(&body) {
            Ok(Report { items }) => {
                FrameworkWhyResponse::Concerns(concerns(visit, framework, items).await)
            }
            Err(_) => FrameworkWhyResponse::Unsupported,
        },
        Ok(Ok((StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _))) => {
            FrameworkWhyResponse::Concerns(Vec::new())
        }
        Ok(Ok((status, body))) if status.is_server_error() => {
            let body: Value = serde_json::from_slice(&body).unwrap_or_default();
            FrameworkWhyResponse::Unresponsive(
                body["message"]
                    .as_str()
                    .map_or_else(|| format!("HTTP {status}"), str::to_owned),
            )
        }
        Ok(Ok(_)) => FrameworkWhyResponse::Unsupported,
        Ok(Err(problem)) => FrameworkWhyResponse::Unresponsive(problem.message),
        Err(_) => FrameworkWhyResponse::Unresponsive(format!(
            "no response within {} s",
            FRAMEWORK_TIMEOUT.as_secs()
        )),
    }
}

async fn concerns(
    visit: &WebUiRequest,
    framework: &UiFrameworkRow,
    items: Vec<Explanation>,
) -> Vec<AttentionItem> {
    let (mut concerns, mut quotes) = (Vec::new(), Vec::new());
    for (at, mut item) in items.into_iter().enumerate() {
        if let Some(id) = item
            .failed_task
            .take()
            .filter(|_| quotes.len() < QUOTED_MAX)
        {
            let task = WebTaskQuery {
                id,
                framework: None,
            };
            let quote = async move { Some((at, last_stderr_line(visit, &task).await?)) };
            quotes.push(tokio::time::timeout(QUOTE_TIMEOUT, quote));
        }
        concerns.push(attention::of_explanation(framework, item));
    }
    for (at, last_line) in join_all(quotes).await.into_iter().flatten().flatten() {
        concerns[at].said = last_line;
    }
    concerns
}
