//! The routes: Allotment's own below `/v1`, and Kubernetes' for Spark.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use allotment_framework_sdk::runtime::{Access, Failure, Leader, Process, Routes, read_body};
use allotment_framework_sdk::security::{Object, Right, teams};
use allotment_framework_sdk::{Bytes, Role};
use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use http::request::Parts;
use http::{Method, StatusCode, header};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::permissions::{SparkVisitor, authorities};
use super::{SparkService, refresh_survey};
use crate::core::request::{self, BODY_LEN_MAX, SparkAction, SparkRequestScope};
use crate::core::{SparkRequest, SparkResponse};

type SparkRouteState = State<Arc<Process<SparkService>>>;

/// The settings that `allot spark conf` needs: the response to `GET /v1/site/NAMESPACE`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct SparkSiteSettings {
    /// See [`SparkConfig::shared`](crate::SparkConfig::shared).
    pub shared: Option<String>,
    /// See [`SparkConfig::distribution`](crate::SparkConfig::distribution).
    pub distribution: Option<String>,
    /// On a secured cluster, the token with which Spark acts on the caller's behalf.
    pub token: Option<String>,
    /// On a secured cluster, the CA certificates that Spark must trust, in PEM.
    pub authorities: Option<String>,
}

impl IntoResponse for SparkResponse {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        (status, Json(self.body)).into_response()
    }
}

impl From<Failure> for SparkResponse {
    fn from(failure: Failure) -> Self {
        Self::error(failure.status.as_u16(), failure.message)
    }
}

pub(super) fn routes(routes: Routes<SparkService>) -> Routes<SparkService> {
    routes
        .route("/", Access::PerObject, get(list))
        .route("/v1/applications", Access::PerObject, get(list))
        .route(
            "/v1/applications/{id}",
            Access::PerObject,
            get(show).delete(remove),
        )
        .route("/v1/site/{namespace}", Access::PerObject, get(site))
        .fallback(Access::PerObject, any(kubernetes))
}

/// After this response, Spark's client requests its watch again as a plain stream.
pub(super) fn decline_websocket(request: &Parts) -> Option<Response> {
    let protocol = request.headers.get(header::UPGRADE)?;
    let is_websocket = protocol.as_bytes().eq_ignore_ascii_case(b"websocket");
    is_websocket.then(|| Json(json!({})).into_response())
}

fn role_of(app: &Value) -> Object<'_> {
    app["role"].as_str().map_or(Object::Something, Object::Role)
}

async fn list(
    State(process): SparkRouteState,
    leader: Leader<SparkService>,
    visitor: SparkVisitor,
) -> Result<SparkResponse, SparkResponse> {
    refresh_survey(&process, &leader).await;
    let mut answer = leader.handle.ask(SparkRequest::List).await?;
    if let Some(Value::Array(apps)) = answer.body.get_mut("applications") {
        apps.retain(|app| visitor.caller.can(Right::View, role_of(app)));
    }
    Ok(answer)
}

async fn show(
    State(process): SparkRouteState,
    leader: Leader<SparkService>,
    visitor: SparkVisitor,
    Path(id): Path<String>,
) -> Result<SparkResponse, SparkResponse> {
    refresh_survey(&process, &leader).await;
    let answer = leader.handle.ask(SparkRequest::Show(id)).await?;
    visitor.may(Right::View, role_of(&answer.body))?;
    Ok(answer)
}

async fn remove(
    leader: Leader<SparkService>,
    visitor: SparkVisitor,
    Path(id): Path<String>,
) -> Result<SparkResponse, SparkResponse> {
    visitor.auth.about(format!("Spark application {id}"));
    let found = leader.handle.ask(SparkRequest::Show(id.clone())).await?;
    if found.status != 200 {
        return Err(found);
    }
    let owner = found.body["owner"].as_str();
    let right = match owner.is_some() && owner != visitor.caller.name() {
        true => Right::Operate,
        false => Right::Run,
    };
    visitor.may(right, role_of(&found.body))?;
    Ok(leader.handle.ask(SparkRequest::Remove(id)).await?)
}

async fn site(
    State(process): SparkRouteState,
    visitor: SparkVisitor,
    Path(namespace): Path<String>,
) -> Result<Json<SparkSiteSettings>, SparkResponse> {
    let scope = SparkRequestScope::of(&namespace, process.role())
        .map_err(|error| SparkResponse::error(400, error.to_string()))?;
    visitor.may(Right::Run, Object::Role(scope.role.as_str()))?;
    let config = &process.service.config;
    Ok(Json(SparkSiteSettings {
        shared: config.shared.clone(),
        distribution: config.distribution.clone(),
        token: visitor.token,
        authorities: authorities(&process),
    }))
}

async fn kubernetes(
    State(process): SparkRouteState,
    leader: Leader<SparkService>,
    visitor: SparkVisitor,
    request: http::Request<Body>,
) -> Result<Response, SparkResponse> {
    let (head, body) = request.into_parts();
    let body = read_body(&head.headers, body, BODY_LEN_MAX).await.map_err(|_| {
        SparkResponse::error(413, format!("the body is incomplete or is larger than {BODY_LEN_MAX} bytes; keep large files out \
             of SPARK_CONF_DIR"))
    })?;
    // Any web page can make a browser post text or a form to this machine, but no JSON.
    let is_json = head
        .headers
        .get(header::CONTENT_TYPE)
        .is_some_and(|kind| kind.as_bytes().starts_with(b"application/json"));
    if head.method == Method::POST && !is_json {
        return Err(SparkResponse::error(
            415,
            "send the body with Content-Type: application/json",
        ));
    }
    let query = Query::<BTreeMap<String, String>>::try_from_uri(&head.uri)
        .map_err(|error| SparkResponse::error(400, error.body_text()))?;
    let route = (head.method.as_str(), head.uri.path());
    let (mut scope, mut action) = request::read(route, &query, &body, process.role())?;
    let role = scope.role.clone();
    let right = if head.method == Method::GET {
        Right::View
    } else {
        Right::Run
    };
    visitor.auth.about(match &action {
        SparkAction::CreatePod(pod) => format!("Spark pod {} in role {role}", pod.name()),
        _ => format!("role {role}"),
    });
    visitor.may(right, Object::Role(role.as_str()))?;
    scope.caller = visitor.caller.name().map(str::to_owned);
    if right == Right::Run {
        visitor.check_framework(&process, &role).await?;
    }
    if let SparkAction::CreatePod(pod) = &mut action {
        match pod.user() {
            Some(user) => visitor.may_run_as(user)?,
            None if visitor.may_run_as(&process.service.config.user).is_ok() => {}
            None if role == Role::star() => pod.run_as(teams::account("spark")),
            None => pod.run_as(teams::account(role.as_str())),
        }
        if let Some((token, authorities)) = visitor.token.zip(authorities(&process)) {
            pod.set_driver_credentials(token, authorities);
        }
    }
    let is_watch = matches!(action, SparkAction::WatchPods(_));
    let request = SparkRequest::Spark(scope, action);
    if !is_watch {
        return Ok(leader.handle.ask(request).await?.into_response());
    }
    match leader.handle.watch(request).await? {
        (answer, events) if answer.status == 200 => Ok(stream(events)),
        (answer, _) => Err(answer),
    }
}

/// Streams the events of a watch. The runtime ends the stream if the permission to see them is
/// revoked.
fn stream(events: mpsc::Receiver<Bytes>) -> Response {
    let lines = futures_util::stream::unfold(events, |mut events| async move {
        let line = events.recv().await?;
        Some((Ok::<_, Infallible>(line), events))
    });
    (
        [(header::CONTENT_TYPE, "application/json")],
        Body::from_stream(lines),
    )
        .into_response()
}
