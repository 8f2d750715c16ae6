//! `GET /usage/FRAMEWORK/TASK`: a task's current resource usage.
//! `GET /usage/FRAMEWORK/TASK/history`: its samples over time.

use allotment_client::guard::AuthContext;
use allotment_containerizer::{clock, process_tree_usage};
use allotment_security::Right;
use allotment_types::{FrameworkId, TaskId};
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::get;
use axum::{Extension, Json, Router};
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};

use super::files::parse_task_ids;
use super::query::AgentQuery;

pub(super) fn router(queries: mpsc::Sender<AgentQuery>) -> Router {
    let routes = Router::new()
        .route("/usage/{framework}/{task}", get(usage))
        .route("/usage/{framework}/{task}/history", get(history));
    routes.with_state(queries)
}

async fn usage(
    State(queries): State<mpsc::Sender<AgentQuery>>,
    Extension(auth): Extension<AuthContext>,
    Path((framework, task)): Path<(String, String)>,
) -> Result<Json<Value>, (StatusCode, String)> {
    let (framework, task) = authorize(&auth, &framework, &task).await?;
    let (reply, answer) = oneshot::channel();
    let _ = queries
        .send(AgentQuery::Init {
            framework,
            task: task.clone(),
            reply,
        })
        .await;
    let init = answer.await.ok().flatten().ok_or_else(|| {
        let reason = format!("task {task} is not running in its own container on this agent");
        (StatusCode::NOT_FOUND, reason)
    })?;
    let usage = tokio::task::spawn_blocking(move || process_tree_usage(init)).await;
    let usage =
        usage.map_err(|join_error| (StatusCode::INTERNAL_SERVER_ERROR, join_error.to_string()))?;
    Ok(Json(json!({
        "time": clock::now().as_secs_f64(),
        "cpu_seconds": usage.cpu_seconds,
        "memory_bytes": usage.memory_kib * 1024,
        "processes": usage.processes,
    })))
}

async fn history(
    State(queries): State<mpsc::Sender<AgentQuery>>,
    Extension(auth): Extension<AuthContext>,
    Path((framework, task)): Path<(String, String)>,
) -> Result<Json<Value>, (StatusCode, String)> {
    let (framework, task) = authorize(&auth, &framework, &task).await?;
    let (reply, answer) = oneshot::channel();
    let _ = queries
        .send(AgentQuery::UsageHistory {
            framework,
            task,
            reply,
        })
        .await;
    let points = answer.await.unwrap_or_default().into_iter();
    let samples = points.map(|(time, reading)| {
        json!({
            "time": time.as_secs_f64(),
            "cpu_seconds": reading.cpu_seconds,
            "memory_bytes": reading.memory_bytes,
        })
    });
    Ok(Json(json!({ "samples": samples.collect::<Value>() })))
}

async fn authorize(
    auth: &AuthContext,
    framework: &str,
    task: &str,
) -> Result<(FrameworkId, TaskId), (StatusCode, String)> {
    let as_http = |code| move |status: tonic::Status| (code, status.message().to_owned());
    let (framework, task) =
        parse_task_ids(framework, task).map_err(as_http(StatusCode::BAD_REQUEST))?;
    let may = auth.may(Right::View, framework.as_str(), task.as_str());
    may.await.map_err(|status| match status.code() {
        tonic::Code::Unauthenticated => as_http(StatusCode::UNAUTHORIZED)(status),
        _ => as_http(StatusCode::FORBIDDEN)(status),
    })?;
    Ok((framework, task))
}
