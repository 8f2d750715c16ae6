//! The routes that every framework has.

use std::sync::Arc;

use axum::extract::{self, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Extension, Json};
use http::StatusCode;
use serde::Deserialize;
use serde_json::json;

use super::explanation::{Query, Report};
use super::metrics::Metrics;
use super::process::{Leader, Process, Status};
use super::routes::{Access, Routes, RuntimeRouteKind};
use super::service::Service;
use crate::security::Caller;

/// Adds `/health` and `/v1/why`, and `/metrics` unless the framework has its own.
pub(super) fn add<S: Service>(mut routes: Routes<S>) -> Routes<S> {
    if !routes.contains("/metrics") {
        let rule = (Access::PerObject, S::METRICS, RuntimeRouteKind::Route);
        routes = routes.add("/metrics", rule, get(metrics::<S>));
    }
    routes
        .local("/health", Access::Public, get(health::<S>))
        .route("/v1/why", S::WHY, get(why::<S>))
}

/// Serves `/health`. A process that waits for a leader is healthy, unless only an operator can end
/// the wait.
async fn health<S: Service>(State(process): State<Arc<Process<S>>>) -> Response {
    let status = process.status().borrow().clone();
    let body = match (status, process.obstacle()) {
        (Status::Leading, None) => json!({ "healthy": true }),
        (Status::Standby(leader), None) => json!({ "healthy": true, "leader": leader }),
        (Status::Waiting(reason), None) => json!({ "healthy": true, "waiting": reason }),
        (Status::Stopped(reason), _) | (_, Some(reason)) => {
            let body = json!({ "healthy": false, "message": reason });
            return (StatusCode::SERVICE_UNAVAILABLE, Json(body)).into_response();
        }
    };
    Json(body).into_response()
}

async fn metrics<S: Service>(State(process): State<Arc<Process<S>>>) -> Metrics {
    process.metrics().await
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
