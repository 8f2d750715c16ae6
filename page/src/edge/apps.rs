//! The services framework: its apps and pods as one list, and its own API for the rest.

use std::collections::BTreeMap;
use std::sync::Arc;

use allotment_client::apps::AppsRequest;
use axum::Json;
use axum::extract::Query;
use axum::response::Response;
use bytes::Bytes;
use http::{Method, Uri};
use serde_json::{Value, json};

use super::WebUiRequest;
use super::problem::{WebUiError, WebUiResult};
use super::remote::{items, text};
use crate::model::groups;
use crate::model::listing::ListFilter;

/// Proxies Marathon's API, which the browser may not call at another origin.
pub(super) async fn marathon(
    visit: WebUiRequest,
    method: Method,
    uri: Uri,
    body: Bytes,
) -> Result<Response, WebUiError> {
    visit
        .framework("services")
        .await?
        .proxy(method, &uri, body)
        .await
}

fn app_row(app: &Value) -> Value {
    let state = if !items(&app["deployments"]).is_empty() {
        "deploying"
    } else if app["instances"] == 0 {
        "suspended"
    } else {
        app["allotStatus"]["state"].as_str().unwrap_or("running")
    };
    let labels = app["labels"].as_object().into_iter().flatten();
    let labels: Vec<String> = labels
        .map(|(name, value)| format!("{name}={}", text(value)))
        .collect();
    json!({
        "id": app["id"],
        "state": state,
        "running": app["tasksRunning"],
        "instances": app["instances"],
        "cpus": app["cpus"],
        "mem": app["mem"],
        "labels": labels.join(" "),
    })
}

fn pod_row(pod: &Value) -> Value {
    let sum = |resource: &str| -> f64 {
        let containers = items(&pod["spec"]["containers"]).iter();
        containers
            .filter_map(|container| container["resources"][resource].as_f64())
            .sum()
    };
    let stable = items(&pod["instances"])
        .iter()
        .filter(|i| i["status"] == "STABLE");
    app_row(&json!({
        "id": pod["id"],
        "tasksRunning": stable.count(),
        "instances": pod["spec"]["scaling"]["instances"],
        "cpus": sum("cpus"),
        "mem": sum("mem"),
        "labels": pod["spec"]["labels"],
    }))
}

async fn rows(visit: &WebUiRequest) -> Result<Vec<Value>, WebUiError> {
    let services = visit.framework("services").await?;
    let list = AppsRequest::list();
    let (apps, pods, explanations) = tokio::join!(
        services.get(list.target()),
        services.get("/v2/pods/::status"),
        services.get("/v2/why"),
    );
    // An older version supports only apps.
    let (apps, pods, explanations) = (
        apps?,
        pods.unwrap_or_default(),
        explanations.unwrap_or_default(),
    );
    let apps = items(&apps["apps"]).iter().map(app_row);
    let all = apps.chain(items(&pods).iter().map(pod_row));
    let mut rows: BTreeMap<String, Value> =
        all.map(|row| (text(&row["id"]).to_owned(), row)).collect();
    for concern in items(&explanations["attention"]) {
        if let Some(row) = rows.get_mut(text(&concern["id"])) {
            row["state"] = concern["state"].clone();
            row["headline"] = concern["headline"].clone();
        }
    }
    Ok(rows.into_values().collect())
}

async fn cached_rows(visit: &WebUiRequest) -> Result<Arc<Vec<Value>>, WebUiError> {
    let caller_caches = visit.page.caches.for_caller(&visit.visitor.caller);
    caller_caches.apps.get(rows(visit)).await
}

pub(super) async fn list(visit: WebUiRequest, Query(filter): Query<ListFilter>) -> WebUiResult {
    Ok(Json(
        filter.search(&cached_rows(&visit).await?, &["id", "labels"]),
    ))
}

pub(super) async fn groups(visit: WebUiRequest, Query(filter): Query<ListFilter>) -> WebUiResult {
    let apps = cached_rows(&visit).await?;
    let tree = groups::tree(&filter.select(&apps, &["id", "labels"]));
    Ok(Json(filter.page(&tree, Value::clone)))
}

pub(super) async fn deployments(
    visit: WebUiRequest,
    Query(filter): Query<ListFilter>,
) -> WebUiResult {
    let all = visit
        .framework("services")
        .await?
        .get("/v2/deployments")
        .await?;
    Ok(Json(filter.search(
        items(&all),
        &["id", "affectedApps", "affectedPods"],
    )))
}
