//! The masters, and the processes of each framework.

use std::time::Duration;

use allotment_master::internal::core::rows::UiFrameworkRow;
use allotment_proto::allot::GetMasterStatusRequest;
use allotment_proto::allot::masters_client::MastersClient;
use axum::Json;
use axum::extract::Query;
use bytes::Bytes;
use futures_util::future::join_all;
use http::Method;
use serde_json::{Value, json};

use super::WebUiRequest;
use super::problem::{WebUiError, WebUiResult};
use super::remote::{RemoteComponent, text};
use crate::model::listing::ListFilter;

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// A framework reports its members itself, so their number is limited.
const MEMBERS_MAX: usize = 16;

/// The body of `/health`, which an unhealthy process sends too. Null if it does not respond.
async fn health(process: &RemoteComponent) -> Value {
    let sent = tokio::time::timeout(
        PROBE_TIMEOUT,
        process.send(Method::GET, "/health", Bytes::new()),
    )
    .await;
    let body = sent.ok().and_then(Result::ok).map(|(_, body)| body);
    body.and_then(|body| serde_json::from_slice(&body).ok())
        .unwrap_or_default()
}

fn process_row(component: &str, url: &str, health: &Value, member: &Value) -> Value {
    let state = match health {
        Value::Null => "unreachable",
        _ if health["healthy"] == false => "unhealthy",
        _ if !health["waiting"].is_null() => "waiting",
        _ if health["leader"].is_null() => "leader",
        _ if member["in_sync"] == false => "catching up",
        _ => "standby",
    };
    json!({
        "component": component,
        "address": url.split_once("://").map_or(url, |(_, address)| address),
        "machine": member["host"],
        "state": state,
        "in_sync": member["in_sync"],
        "version": health["version"],
        "message": health["message"].as_str().or_else(|| health["waiting"].as_str()),
    })
}

async fn processes(
    visit: &WebUiRequest,
    framework: &UiFrameworkRow,
) -> Result<Vec<Value>, WebUiError> {
    let (name, leader) = (framework.name.as_str(), visit.remote(framework)?);
    let registered = health(&leader).await;
    let Some(members) = registered["replicas"]["members"].as_object() else {
        let url = framework.url.as_deref().unwrap_or_default();
        return Ok(vec![process_row(name, url, &registered, &Value::Null)]);
    };
    let probes = members.values().take(MEMBERS_MAX).map(async |member| {
        let url = text(&member["url"]);
        process_row(name, url, &health(&leader.at(url)).await, member)
    });
    Ok(join_all(probes).await)
}

async fn gather(visit: &WebUiRequest) -> Result<Vec<Value>, WebUiError> {
    let request = visit.visitor.request(GetMasterStatusRequest {});
    let status = MastersClient::new(visit.page.master.services())
        .get_status(request)
        .await?;
    let masters = status.into_inner().masters.into_iter().map(|master| {
        let state = match (master.leader, master.active) {
            (true, _) => "leader",
            (false, Some(false)) => "unreachable",
            _ if master.role == "learner" => "learner",
            _ => "follower",
        };
        json!({ "component": "master", "address": master.address, "state": state })
    });
    let mut rows = Vec::from_iter(masters);
    let frameworks = visit.frameworks().await?;
    for found in join_all(frameworks.iter().map(|it| processes(visit, it))).await {
        rows.extend(found?);
    }
    Ok(rows)
}

pub(super) async fn list(visit: WebUiRequest, Query(filter): Query<ListFilter>) -> WebUiResult {
    let caller_caches = visit.page.caches.for_caller(&visit.visitor.caller);
    let rows = caller_caches.replicas.get(gather(&visit)).await?;
    Ok(Json(filter.search(
        &rows,
        &["component", "address", "machine", "version"],
    )))
}
