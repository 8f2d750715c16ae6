//! Functions, schedules and Kubernetes' pods. Their frameworks check the visitor's permissions.

use axum::Json;
use axum::extract::{Path, Query};
use axum::response::Response;
use bytes::Bytes;
use http::{Method, StatusCode, Uri};
use serde::Deserialize;
use serde_json::{Value, json};

use super::WebUiRequest;
use super::problem::{WebUiError, WebUiResult};
use super::remote::{items, text};
use crate::model::listing::ListFilter;

/// Proxies the requests about one function or schedule, and the submission of a job.
pub(super) async fn proxy(
    visit: WebUiRequest,
    Path(route): Path<String>,
    method: Method,
    uri: Uri,
    body: Bytes,
) -> Result<Response, WebUiError> {
    let framework = match route.split('/').next() {
        Some("functions") => "functions",
        Some("schedules" | "jobs") => "batch",
        _ => {
            return Err(WebUiError::new(
                StatusCode::NOT_FOUND,
                "not found; open /ui/",
            ));
        }
    };
    visit
        .framework(framework)
        .await?
        .proxy(method, &uri, body)
        .await
}

fn function_row(view: &Value) -> Value {
    let definition = &view["definition"];
    let state = match (view["problem"].is_null(), view["workers"] == 0) {
        (false, _) => "waiting",
        (true, true) => "idle",
        (true, false) => "running",
    };
    let id = match text(&view["unique_name"]) {
        "" => text(&view["name"]),
        unique => unique,
    };
    json!({
        "id": id,
        "name": view["name"],
        "state": state,
        "role": definition["role"],
        "runtime": definition["runtime"],
        "is_map": definition["temporary"],
        "workers": view["workers"],
        "waiting": view["waiting"],
        "failed_events": view["failed_events"],
        "problem": view["problem"],
    })
}

pub(super) async fn functions(
    visit: WebUiRequest,
    Query(filter): Query<ListFilter>,
) -> WebUiResult {
    let framework = visit.framework("functions").await?;
    let (views, problems) =
        tokio::try_join!(framework.get("/v1/functions"), framework.get("/v1/why"))?;
    let states = items(&problems["items"])
        .iter()
        .map(|it| (text(&it["id"]), &it["state"]));
    let states = std::collections::BTreeMap::from_iter(states);
    let mut rows = Vec::from_iter(items(&views).iter().map(function_row));
    for row in &mut rows {
        if let Some(state) = states.get(text(&row["id"])) {
            row["state"] = (*state).clone();
        }
    }
    Ok(Json(filter.search(&rows, &["name", "role", "runtime"])))
}

#[derive(Debug, Deserialize)]
pub(super) struct FunctionQuery {
    id: String,
}

pub(super) async fn function_why(
    visit: WebUiRequest,
    Query(FunctionQuery { id }): Query<FunctionQuery>,
) -> WebUiResult {
    let target = format!("/v1/why?subject={}", crate::escaped(&id));
    visit
        .framework("functions")
        .await?
        .get(&target)
        .await
        .map(Json)
}

pub(super) async fn schedules(
    visit: WebUiRequest,
    Query(filter): Query<ListFilter>,
) -> WebUiResult {
    let all = visit.framework("batch").await?.get("/v1/schedules").await?;
    let fields = ["name", "owner", "expression", "command"];
    Ok(Json(filter.search(items(&all["schedules"]), &fields)))
}

#[derive(Debug, Deserialize)]
pub(super) struct PodQuery {
    id: Option<String>,
}

pub(super) async fn pods(
    visit: WebUiRequest,
    Query(filter): Query<ListFilter>,
    Query(PodQuery { id }): Query<PodQuery>,
) -> WebUiResult {
    let caller_caches = visit.page.caches.for_caller(&visit.visitor.caller);
    let fetch = async { visit.framework("kubernetes").await?.get("/v1/pods").await };
    let all = caller_caches.pods.get(fetch).await?;
    let mut pods = filter.select(items(&all), &["id", "role", "node", "controller"]);
    pods.retain(|pod| id.as_ref().is_none_or(|id| pod["id"] == **id));
    Ok(Json(filter.page(&pods, |pod| (*pod).clone())))
}
