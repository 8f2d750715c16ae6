//! `POST /step-containers`: starts the container of a job's step, and returns once it runs.
//!
//! The caller is the job's supervisor, which has its task's token and no other credentials.

use allotment_client::guard::AuthContext;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::post;
use axum::{Extension, Router};
use bytes::Bytes;
use tokio::sync::mpsc;
use tonic::Code;

use super::guard::audited;
use super::nested::NestedService;
use super::query::{AgentQuery, ask};
use crate::internal::core::{NestedCommand, NestedId};

type RouteState = (mpsc::Sender<AgentQuery>, NestedService);

pub(super) fn router(queries: mpsc::Sender<AgentQuery>, nested: NestedService) -> Router {
    let routes = Router::new().route("/step-containers", post(start));
    routes.with_state((queries, nested))
}

async fn start(
    State((queries, nested)): State<RouteState>,
    Extension(auth): Extension<AuthContext>,
    body: Bytes,
) -> Result<Response, (StatusCode, String)> {
    let request = serde_json::from_slice(&body)
        .map_err(|error| (StatusCode::BAD_REQUEST, format!("invalid request: {error}")))?;
    let planned = ask(&queries, |reply| {
        AgentQuery::StepContainer(Box::new(request), reply)
    });
    let stopping = || {
        (
            StatusCode::SERVICE_UNAVAILABLE,
            "the agent is stopping".to_owned(),
        )
    };
    let info = (planned.await.ok_or_else(stopping)?)
        .map_err(|error| (StatusCode::UNAUTHORIZED, error.to_string()))?;
    let id = NestedId {
        name: info.task_id.value.clone(),
        parents: Vec::new(),
    };
    auth.about(format!("container {}", id.name));
    let launched = nested.launch(&id, NestedCommand::LaunchStandalone(Box::new(info)));
    match launched.await {
        Ok(_) => Ok(audited(StatusCode::NO_CONTENT)),
        Err(status) if status.code() == Code::Unavailable => Err(stopping()),
        Err(status) => Err((StatusCode::CONFLICT, status.message().to_owned())),
    }
}
