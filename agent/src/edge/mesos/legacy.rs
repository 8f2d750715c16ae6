//! Mesos' older endpoints, such as `/state` and `/monitor/statistics`.
//!
//! The `guard` middleware has already checked that the caller may view something, or the cluster
//! for `/flags`.

use std::sync::Arc;

use allotment_client::guard::AuthContext;
use allotment_client::mesos::process::{self, respond_object};
use allotment_client::mesos::{Codec, Failure, Parameters, respond};
use allotment_proto::json;
use allotment_security::{Object, Right};
use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use axum::response::Response;
use axum::routing::get;
use axum::{Extension, Router};

use super::super::guard::audited;
use super::statistics::{ContainerSelection, MeasuredContainer};
use super::view::AuthorizedAgentView;
use super::{AgentOperatorApi, state};

pub(super) fn routes() -> Router<Arc<AgentOperatorApi>> {
    Router::new()
        .route("/state", get(agent_state).post(agent_state))
        .route("/flags", get(flags))
        .route("/version", get(version))
        .route("/metrics/snapshot", get(metrics))
        .route("/containers", get(containers))
        .route("/monitor/statistics", get(statistics))
        .route("/logging/toggle", get(toggle).post(toggle))
}

/// The query string. Extracting it rejects `jsonp`.
#[derive(Debug)]
pub(super) struct QueryString(pub(super) Parameters);

impl<S: Sync> FromRequestParts<S> for QueryString {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Failure> {
        Parameters::parse(parts.uri.query().unwrap_or_default().as_bytes()).map(Self)
    }
}

async fn agent_state(
    State(operator): State<Arc<AgentOperatorApi>>,
    Extension(auth): Extension<AuthContext>,
    _: QueryString,
) -> Result<Response, Failure> {
    let shared = Arc::clone(&operator);
    let write = move |view: AuthorizedAgentView| {
        respond_object(|o| state::write(o, &shared.process, &view))
    };
    operator.with_view(&auth, write).await
}

async fn flags(State(operator): State<Arc<AgentOperatorApi>>, _: QueryString) -> Response {
    respond_object(|object| process::write_flags(object, &operator.process.flags))
}

async fn version(_: QueryString) -> Response {
    respond_object(process::write_version)
}

async fn metrics(
    State(operator): State<Arc<AgentOperatorApi>>,
    _: QueryString,
) -> Result<Response, Failure> {
    Ok(process::metrics_snapshot(&operator.metrics().await?))
}

async fn toggle(
    Extension(auth): Extension<AuthContext>,
    QueryString(query): QueryString,
) -> Result<Response, Failure> {
    if query.get("level").is_none() && query.get("duration").is_none() {
        return process::toggle_logging(&query);
    }
    auth.may_in(Right::Operate, Object::Cluster).await?;
    Ok(audited(process::toggle_logging(&query)))
}

async fn containers(
    State(operator): State<Arc<AgentOperatorApi>>,
    Extension(auth): Extension<AuthContext>,
    QueryString(query): QueryString,
) -> Result<Response, Failure> {
    let flag = |name: &str| match query.get(name) {
        None | Some("false") => Ok(false),
        Some("true") => Ok(true),
        Some(other) => Err(Failure::bad_request(format!(
            "parameter `{name}` must be true or false, but is \"{other:.80}\""
        ))),
    };
    let selection = ContainerSelection {
        nested: flag("show_nested")?,
        standalone: flag("show_standalone")?,
        id: query.get("container_id").map(str::to_owned),
    };
    let measured = operator.measure(&auth, selection).await?;
    Ok(respond_list(&measured, |object, measured| {
        let container = &measured.container;
        object
            .field("container_id", &container.container_id.value)
            .message("status", container.container_status.as_ref());
    }))
}

async fn statistics(
    State(operator): State<Arc<AgentOperatorApi>>,
    Extension(auth): Extension<AuthContext>,
    _: QueryString,
) -> Result<Response, Failure> {
    let mut measured = operator
        .measure(&auth, ContainerSelection::default())
        .await?;
    measured.retain(|measured| measured.container.resource_statistics.is_some());
    Ok(respond_list(&measured, |_, _| {}))
}

/// Responds with an array of each container's executor and statistics, plus the fields that
/// `write_extra` writes.
fn respond_list(
    containers: &[MeasuredContainer],
    write_extra: impl Fn(&mut json::Object<'_>, &MeasuredContainer),
) -> Response {
    let mut body = vec![b'['];
    for (i, measured) in containers.iter().enumerate() {
        if i > 0 {
            body.push(b',');
        }
        let container = &measured.container;
        json::object(&mut body, |object| {
            object
                .optional(
                    "framework_id",
                    container.framework_id.as_ref().map(|id| &id.value),
                )
                .optional(
                    "executor_id",
                    container.executor_id.as_ref().map(|id| &id.value),
                )
                .optional("executor_name", container.executor_name.as_ref())
                .optional("source", measured.source.as_ref())
                .message("statistics", container.resource_statistics.as_ref());
            write_extra(object, measured);
        });
    }
    body.push(b']');
    respond(Codec::Json, body)
}
