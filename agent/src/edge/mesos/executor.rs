//! Mesos' executor API: `POST /api/v1/executor`, JSON or protobuf, events as RecordIO.

use allotment_client::mesos::{Codec, Failure};
use allotment_proto::executor::{Call, call};
use allotment_security::incoming::PeerSocket;
use axum::Router;
use axum::body::Body;
use axum::extract::{ConnectInfo, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use futures_util::stream;
use tokio::sync::mpsc;

use super::super::executors::{CallError, ExecutorService};
use super::super::query::AgentQuery;
use super::tokenless::TokenlessAuthenticator;
use crate::internal::core::ExecutorCallError;

pub(in super::super) fn router(
    service: ExecutorService,
    queries: mpsc::Sender<AgentQuery>,
) -> Router {
    Router::new()
        .route("/api/v1/executor", post(executor))
        .with_state((service, TokenlessAuthenticator::new(queries)))
}

async fn executor(
    State((service, tokenless)): State<(ExecutorService, TokenlessAuthenticator)>,
    ConnectInfo(socket): ConnectInfo<PeerSocket>,
    headers: HeaderMap,
    body: Body,
) -> Response {
    let answered = answer((&service, &tokenless), &socket, &headers, body).await;
    let mut response = answered.into_response();
    if let Some(scheme) = response.headers_mut().get_mut(header::WWW_AUTHENTICATE) {
        *scheme = HeaderValue::from_static("Bearer realm=\"Allotment\"");
    }
    response
}

async fn answer(
    (service, tokenless): (&ExecutorService, &TokenlessAuthenticator),
    socket: &PeerSocket,
    headers: &HeaderMap,
    body: Body,
) -> Result<Response, Failure> {
    let token = token(headers);
    let mut from = None;
    if token.is_none() && service.authenticate {
        let container = tokenless.container_of(socket).await?;
        from = Some(
            container.ok_or_else(|| call_failure(ExecutorCallError::unauthenticated().into()))?,
        );
    }
    let call: Call = Codec::of_request(headers)?.read(body).await?;
    let codec = match call.r#type() {
        call::Type::Unknown => return Err(super::api::unsupported()),
        call::Type::Subscribe => Codec::of_response(headers)?,
        call::Type::Update | call::Type::Message | call::Type::Heartbeat => Codec::Json,
    };
    let Some(events) = service
        .call(token, from, call)
        .await
        .map_err(call_failure)?
    else {
        return Ok(StatusCode::ACCEPTED.into_response());
    };
    Ok(
        codec.stream(stream::unfold(events, move |mut events| async move {
            let event = events.next().await?;
            Some((codec.record(&event), events))
        })),
    )
}

fn token(headers: &HeaderMap) -> Option<String> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    bearer(value)
}

/// The bearer token of an `authorization` header. Other schemes do not identify executors.
pub(in super::super) fn bearer(value: &str) -> Option<String> {
    let (scheme, token) = value.split_once(' ')?;
    scheme
        .eq_ignore_ascii_case("bearer")
        .then(|| token.trim().to_owned())
}

fn call_failure(error: CallError) -> Failure {
    let status = match &error {
        CallError::Stopping => StatusCode::SERVICE_UNAVAILABLE,
        CallError::Refused(refusal) => match refusal {
            ExecutorCallError::Unauthorized(_) => StatusCode::UNAUTHORIZED,
            ExecutorCallError::Invalid(_) => StatusCode::BAD_REQUEST,
            ExecutorCallError::Forbidden(_) => StatusCode::FORBIDDEN,
            ExecutorCallError::TooMany(_) => StatusCode::TOO_MANY_REQUESTS,
        },
    };
    Failure::new(status, error.to_string())
}
