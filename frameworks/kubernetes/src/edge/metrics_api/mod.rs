//! `metrics.k8s.io`, for `kubectl top` and the HorizontalPodAutoscaler.
//!
//! The API server authorizes each request before it passes it on, and evaluates its selectors.

mod samples;

use std::collections::BTreeMap;

use allotment_framework_sdk::{AgentId, FrameworkId};
use axum::extract::{Path, RawQuery, State};
use axum::routing::get;
use axum::{Json, Router};
use futures_util::StreamExt as _;
use http::StatusCode;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use serde_json::{Value, json};

pub(super) use self::samples::UsageSamples;
use self::samples::{UsageSample, UsageSubject};
use super::listener::ControlPlaneHandlerState;
use crate::core::MeasuredObject;
use crate::spec::system::METRICS_API;
use crate::spec::{key_of, resources, status};

/// The agents that one request asks at a time.
const AGENTS_AT_ONCE: usize = 256;
const METADATA_ONLY: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";

type MetricsResult<T> = Result<T, (StatusCode, Json<Value>)>;

#[derive(Deserialize)]
struct MetricsPath {
    resource: String,
    namespace: Option<String>,
    name: Option<String>,
}

#[derive(Deserialize)]
struct ListedObjects {
    items: Option<Vec<ListedObject>>,
}

#[derive(Deserialize)]
struct ListedObject {
    metadata: ObjectMeta,
}

pub(super) fn routes() -> Router<ControlPlaneHandlerState> {
    let paths = [
        "{resource}",
        "{resource}/{name}",
        "namespaces/{namespace}/{resource}",
        "namespaces/{namespace}/{resource}/{name}",
    ];
    let router = Router::new().route(&format!("/apis/{METRICS_API}"), get(discovery));
    paths.iter().fold(router, |router, path| {
        router.route(&format!("/apis/{METRICS_API}/{path}"), get(read))
    })
}

async fn discovery() -> Json<Value> {
    let resources = [("nodes", "NodeMetrics"), ("pods", "PodMetrics")].map(|(name, kind)| {
        json!({
            "name": name,
            "singularName": "",
            "namespaced": name == "pods",
            "kind": kind,
            "verbs": ["get", "list"],
        })
    });
    Json(json!({
        "kind": "APIResourceList",
        "apiVersion": "v1",
        "groupVersion": METRICS_API,
        "resources": resources,
    }))
}

fn failure(code: StatusCode, message: impl ToString) -> (StatusCode, Json<Value>) {
    let status = json!({
        "kind": "Status", "apiVersion": "v1", "status": "Failure", "code": code.as_u16(),
        "reason": code.canonical_reason().map(|it| it.replace(' ', "")), "message": message.to_string(),
    });
    (code, Json(status))
}

async fn read(
    State(site): State<ControlPlaneHandlerState>,
    Path(path): Path<MetricsPath>,
    RawQuery(query): RawQuery,
) -> MetricsResult<Json<Value>> {
    let is_name = |text: &String| {
        text.chars()
            .all(|c| c.is_ascii_alphanumeric() || "-.".contains(c))
    };
    let is_valid = path.namespace.iter().chain(&path.name).all(is_name);
    let kind = match (path.resource.as_str(), &path.namespace) {
        ("nodes", None) if is_valid => "NodeMetrics",
        ("pods", _) if is_valid => "PodMetrics",
        _ => {
            return Err(failure(
                StatusCode::NOT_FOUND,
                "the metrics API has only nodes and pods, with valid names",
            ));
        }
    };
    let objects = select(&site.client, &path, &query.unwrap_or_default()).await?;
    let keys: Vec<_> = objects.iter().map(key_of).collect();
    let found = site.handle.peek(move |core| core.measured(&keys)).await;
    let (framework, measured) = found.map_err(|it| failure(it.status, it.message))?;
    let samples = match &framework {
        Some(framework) => sample(&site, framework, &measured).await,
        None => BTreeMap::new(),
    };
    let mut items = objects
        .iter()
        .zip(&measured)
        .filter_map(|(meta, measured)| {
            let measured = measured.as_ref()?;
            item(kind, meta, measured, samples.get(&measured.agent)?)
        });
    let Some(name) = path.name else {
        let items: Vec<Value> = items.collect();
        return Ok(Json(json!({
            "kind": format!("{kind}List"),
            "apiVersion": METRICS_API,
            "metadata": {},
            "items": items,
        })));
    };
    let missing = || {
        failure(
            StatusCode::NOT_FOUND,
            format!("{kind} {name:?} not found; it is not running, or its agent does not respond"),
        )
    };
    items.next().map(Json).ok_or_else(missing)
}

/// The pods or nodes that a request names.
async fn select(
    client: &kube::Client,
    path: &MetricsPath,
    query: &str,
) -> MetricsResult<Vec<ObjectMeta>> {
    if query
        .split('&')
        .any(|pair| ["watch=true", "watch=1"].contains(&pair))
    {
        return Err(failure(
            StatusCode::METHOD_NOT_ALLOWED,
            "metrics cannot be watched; list them",
        ));
    }
    let is_selector =
        |pair: &&str| pair.starts_with("labelSelector=") || pair.starts_with("fieldSelector=");
    let selectors = match &path.name {
        Some(name) => format!("fieldSelector=metadata.name%3D{name}"),
        None => Vec::from_iter(query.split('&').filter(is_selector)).join("&"),
    };
    let scope = path
        .namespace
        .as_ref()
        .map(|it| format!("/namespaces/{it}"))
        .unwrap_or_default();
    let request = http::Request::get(format!(
        "/api/v1{scope}/{}?resourceVersion=0&{selectors}",
        path.resource
    ));
    let request = request
        .header(http::header::ACCEPT, METADATA_ONLY)
        .body(Vec::new());
    let request = request.map_err(|error| failure(StatusCode::BAD_REQUEST, error))?;
    let body = client
        .request_text(request)
        .await
        .map_err(|error| match error {
            kube::Error::Api(status) if status.code == 400 => {
                failure(StatusCode::BAD_REQUEST, status.message)
            }
            other => failure(StatusCode::SERVICE_UNAVAILABLE, other),
        })?;
    let listed: ListedObjects =
        serde_json::from_str(&body).map_err(|error| failure(StatusCode::BAD_GATEWAY, error))?;
    Ok(listed
        .items
        .into_iter()
        .flatten()
        .map(|it| it.metadata)
        .collect())
}

async fn sample(
    site: &ControlPlaneHandlerState,
    framework: &FrameworkId,
    measured: &[Option<MeasuredObject>],
) -> BTreeMap<AgentId, BTreeMap<UsageSubject, UsageSample>> {
    let mut by_agent: BTreeMap<AgentId, Vec<UsageSubject>> = BTreeMap::new();
    for object in measured.iter().flatten() {
        let subjects = by_agent.entry(object.agent.clone()).or_default();
        subjects.extend(object.containers.iter().map(|(_, task)| Some(task.clone())));
        subjects.extend(object.containers.is_empty().then_some(None));
    }
    site.samples.drop_old();
    let requests = futures_util::stream::iter(by_agent).map(|(agent, subjects)| async move {
        let samples = site
            .samples
            .get(&site.sandboxes, (framework, &agent), &subjects)
            .await;
        (agent, samples)
    });
    requests.buffer_unordered(AGENTS_AT_ONCE).collect().await
}

/// `None` unless everything was measured, because a partial sum would mislead the autoscaler.
fn item(
    kind: &str,
    meta: &ObjectMeta,
    measured: &MeasuredObject,
    samples: &BTreeMap<UsageSubject, UsageSample>,
) -> Option<Value> {
    let usage = |sample: &UsageSample| {
        json!({
            "cpu": format!("{}n", resources::round_up(sample.cores * 1e9)),
            "memory": format!("{}Ki", sample.memory_bytes / 1024),
        })
    };
    let first = samples.get(&measured.containers.first().map(|(_, task)| task.clone()))?;
    let mut item = json!({
        "kind": kind,
        "apiVersion": METRICS_API,
        "metadata": {
            "name": meta.name,
            "namespace": meta.namespace,
            "labels": meta.labels,
            "creationTimestamp": status::time(first.time),
        },
        "timestamp": status::time(first.time),
        "window": format!("{:.3}s", first.window),
    });
    if measured.containers.is_empty() {
        item["usage"] = usage(first);
    } else {
        let containers = measured.containers.iter().map(|(name, task)| {
            Some(json!({ "name": name, "usage": usage(samples.get(&Some(task.clone()))?) }))
        });
        item["containers"] = containers.collect::<Option<Value>>()?;
    }
    Some(item)
}
