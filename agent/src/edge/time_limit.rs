//! `POST /time-limit`: changes how much longer a task may run.

use std::time::Duration;

use allotment_client::guard::AuthContext;
use allotment_security::{Object, PrincipalKind, Right};
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::post;
use axum::{Extension, Router};
use bytes::Bytes;
use serde::Deserialize;
use tokio::sync::mpsc;

use super::files::parse_task_ids;
use super::guard::audited;
use super::query::{self, AgentQuery};
use crate::internal::core::changes::AgentChange;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TimeLimitRequest {
    framework_id: String,
    task_id: String,
    /// Absent: it has no limit.
    remaining_seconds: Option<u32>,
}

pub(super) fn router(queries: mpsc::Sender<AgentQuery>) -> Router {
    let routes = Router::new().route("/time-limit", post(set));
    routes.with_state(queries)
}

async fn set(
    State(queries): State<mpsc::Sender<AgentQuery>>,
    Extension(auth): Extension<AuthContext>,
    body: Bytes,
) -> Result<Response, (StatusCode, String)> {
    // A user's own framework must not outlast its role's longest run time. The guard has checked
    // that a service account may run in every role, as that of the batch queue does.
    let caller = auth.caller().await;
    if !caller.is_ok_and(|it| it.kind() == Some(PrincipalKind::Program)) {
        let checked = auth.may_in(Right::Operate, Object::Cluster).await;
        checked.map_err(|status| (StatusCode::FORBIDDEN, status.message().to_owned()))?;
    }
    let request: TimeLimitRequest = serde_json::from_slice(&body)
        .map_err(|error| (StatusCode::BAD_REQUEST, format!("invalid request: {error}")))?;
    let (framework, task) = parse_task_ids(&request.framework_id, &request.task_id)
        .map_err(|status| (StatusCode::BAD_REQUEST, status.message().to_owned()))?;
    auth.about(format!("task {task}"));
    let change = AgentChange::TimeLimit {
        framework,
        task,
        remaining: (request.remaining_seconds).map(|seconds| Duration::from_secs(seconds.into())),
    };
    query::change(&queries, change).await?;
    Ok(audited(StatusCode::NO_CONTENT))
}
