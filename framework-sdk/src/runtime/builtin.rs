//! The routes that every framework has.

use std::sync::Arc;

use axum::extract::{self, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Extension, Json};
use http::StatusCode;
use serde::Deserialize;
use serde_json::json;

use super::explanation::{Query, Report};
use super::process::{Leader, Process, Status};
use super::replication::{self, ReplicatedDirectory};
use super::routes::{Access, Audit, Routes, RuntimeRouteKind, Scope};
use super::service::Service;
use crate::security::Caller;

/// Adds `/health` and `/v1/why`, `/metrics` unless the framework has its own, and replication.
pub(super) fn add<S: Service>(mut routes: Routes<S>) -> Routes<S> {
    if !routes.contains("/metrics") {
        let rule = (Access::PerObject, S::METRICS, RuntimeRouteKind::Route);
        routes = routes.add("/metrics", rule, get(metrics::<S>));
    }
    if routes.is_replicated() {
        let rule = (
            Access::PerObject,
            Scope::Process,
            RuntimeRouteKind::Rpc(Audit::Always),
        );
        routes = routes.add(
            replication::FOLLOW_PATH,
            rule,
            post(replication::follow::<S>),
        );
    }
    routes
        .local("/health", Access::Public, get(health::<S>))
        .route("/v1/why", S::WHY, get(why::<S>))
}

/// Serves `/health`. A process that waits for a leader is healthy, unless only an operator can end
/// the wait.
async fn health<S: Service>(State(process): State<Arc<Process<S>>>) -> Response {
    let status = process.status().borrow().clone();
    let directory = process.service.directory();
    let stall = directory.and_then(ReplicatedDirectory::stall);
    let sickness = directory.and_then(ReplicatedDirectory::sickness);
    let mut code = StatusCode::OK;
    let mut body = match (status, sickness.or_else(|| process.obstacle()).or(stall)) {
        (Status::Leading, None) => json!({ "healthy": true }),
        (Status::Standby(leader), None) => json!({ "healthy": true, "leader": leader }),
        (Status::Waiting(reason), None) => json!({ "healthy": true, "waiting": reason }),
        (Status::Stopped(reason), _) | (_, Some(reason)) => {
            code = StatusCode::SERVICE_UNAVAILABLE;
            json!({ "healthy": false, "message": reason })
        }
    };
    body["version"] = env!("CARGO_PKG_VERSION").into();
    if let Some(directory) = directory {
        body["replica"] = directory.replica_id().into();
        if let Some(disk) = directory.disk_health() {
            body["disk"] = json!(disk);
        }
        if let Some(group) = directory.group() {
            body["replicas"] = json!(group);
        }
    }
    (code, Json(body)).into_response()
}

async fn metrics<S: Service>(State(process): State<Arc<Process<S>>>) -> Response {
    let disks = process
        .service
        .directory()
        .map(ReplicatedDirectory::disk_healths);
    process
        .metrics()
        .await
        .with_disks(&disks.unwrap_or_default())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WhyQueryParameters {
    subject: Option<String>,
}

async fn why<S: Service>(
    State(process): State<Arc<Process<S>>>,
    leader: Leader<S>,
    caller: Option<Extension<Caller>>,
    extract::Query(WhyQueryParameters { subject }): extract::Query<WhyQueryParameters>,
) -> Response {
    let caller = caller.map_or_else(|| Caller::anonymous(Vec::new()), |Extension(caller)| caller);
    match S::explain(&process, &leader, Query { subject, caller }).await {
        Ok(items) => Json(Report { items }).into_response(),
        Err(failure) => S::render(failure),
    }
}
