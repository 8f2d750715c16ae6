//! The routes that need no credentials by themselves: HTTP triggers, and notifications of S3 servers.

use std::sync::Arc;

use allotment_framework_sdk::runtime::{Access, Failure, OriginalTarget, Routes, now, read_body};
use allotment_framework_sdk::security::{AuthContext, Object, Peer, Right};
use allotment_security::origin;
use axum::Extension;
use axum::body::Body;
use axum::extract::{ConnectInfo, Request, State};
use axum::response::Response;
use axum::routing::{any, post};
use http::StatusCode;

use super::invoke::read_payload;
use super::{Functions, FunctionsLeader, FunctionsProcess};
use crate::core::{self, FunctionAction, FunctionsNotice};
use crate::definition::{EVENT_LEN_MAX, PAYLOAD_LEN_MAX};
use crate::link::CallItem;
use crate::{gateway, s3};

pub(super) fn routes(routes: Routes<Functions>) -> Routes<Functions> {
    routes
        .call("/http/{*path}", Access::Public, any(call))
        .call("/ingress/{*path}", Access::Token, any(call))
        .call("/v1/s3-events", Access::Public, post(notify))
}

/// This needs no authentication: it only triggers an earlier listing, with the function's own
/// credentials.
async fn notify(leader: FunctionsLeader, request: Request) -> Result<StatusCode, Failure> {
    let (head, body) = request.into_parts();
    let body = read_body(&head.headers, body, EVENT_LEN_MAX).await?;
    let body = serde_json::from_slice(&body)
        .map_err(|error| Failure::invalid(format!("the notification is not JSON: {error}")))?;
    let hints = s3::notified(&body)
        .into_iter()
        .map(|(bucket, key)| FunctionsNotice::Hint { bucket, key });
    leader.handle.notify(hints.collect()).await;
    Ok(StatusCode::OK)
}

async fn call(
    State(process): State<Arc<FunctionsProcess>>,
    leader: FunctionsLeader,
    (Extension(auth), Extension(OriginalTarget(uri))): (
        Extension<AuthContext>,
        Extension<OriginalTarget>,
    ),
    ConnectInfo(peer): ConnectInfo<Peer>,
    request: Request,
) -> Result<Response, Failure> {
    let (kind, below) = first_segment(uri.path());
    let (api, mut path) = first_segment(below);
    let has_own_origin = kind == "ingress";
    if has_own_origin {
        let signature;
        (signature, path) = first_segment(path);
        if !leader
            .state
            .settings
            .signer
            .verify(&format!("/ingress/{api}/{signature}"))
        {
            return Err(Failure::unavailable(
                "the ingress does not have this leader's routes yet; try again",
            ));
        }
    }
    let host = origin::addressed(&request).map(|it| it.host().to_owned());
    let is_cross_origin = origin::is_foreign(&request, host.as_slice());
    let (mut head, body) = request.into_parts();
    let forwarded = |name: &str| {
        head.headers
            .get(name)
            .and_then(|it| it.to_str().ok())
            .filter(|_| has_own_origin)
    };
    let source_ip =
        forwarded("x-forwarded-for").map_or_else(|| peer.address.ip().to_string(), str::to_owned);
    let is_plaintext = forwarded("x-forwarded-proto") == Some("http");
    if has_own_origin {
        // The client has signed the target that it sent.
        let query = uri
            .query()
            .map(|query| format!("?{query}"))
            .unwrap_or_default();
        let target = format!("{path}{query}").parse().map_err(Failure::invalid)?;
        head.extensions.insert(OriginalTarget(target));
    }
    let route_key = (api.to_owned(), head.method.clone(), path.to_owned());
    let found = leader
        .handle
        .peek(move |core| core.route(&route_key.0, &route_key.1, &route_key.2))
        .await?;
    let (function, found) = found.ok_or_else(|| {
        let reason = format!(
            "Not Found: no function has a route for {} {path} in the API {api}",
            head.method
        );
        Failure::new(StatusCode::NOT_FOUND, reason)
    })?;
    let body = read_payload(&head.headers, body, PAYLOAD_LEN_MAX).await?;
    let mut user = None;
    if !found.route.public {
        if is_cross_origin {
            return Err(Failure::new(
                StatusCode::FORBIDDEN,
                "a page of another origin may not call a private function; make it public",
            ));
        }
        if is_plaintext && peer.is_encrypted {
            return Err(Failure::new(
                StatusCode::UPGRADE_REQUIRED,
                "this function needs credentials, so it needs TLS: use https",
            ));
        }
        auth.about(format!("function {}", function.name));
        let caller = process
            .verify_signature(auth, &head, &body)
            .await?
            .caller()
            .await?;
        let allowed = caller.may(Right::Run, Object::Role(function.role()));
        allowed.map_err(|reason| Failure::denied(&caller, &reason))?;
        user = caller.name().map(str::to_owned);
    }
    let request_id = uuid::Uuid::new_v4().to_string();
    let call = gateway::GatewayRequest {
        api,
        method: &head.method,
        path,
        query: uri.query().unwrap_or_default(),
        headers: &head.headers,
        body: &body,
        source_ip,
        user: user.as_deref(),
        request_id: &request_id,
        now: now(),
    };
    let payload = gateway::event(&call, &found).to_string();
    if payload.len() > PAYLOAD_LEN_MAX {
        let reason =
            format!("the request is larger than {PAYLOAD_LEN_MAX} bytes as an event; send less");
        return Err(Failure::new(StatusCode::PAYLOAD_TOO_LARGE, reason));
    }
    let item = CallItem {
        payload: payload.into(),
        request_id,
        ..CallItem::default()
    };
    let outcome = leader
        .handle
        .ask(core::FunctionsRequest::On(
            function,
            FunctionAction::Call(item),
        ))
        .await??;
    // The error itself is in the function's log, and is not for an anonymous caller.
    let response = match outcome.is_error {
        true => Err("the function failed; see `allot function logs`".to_owned()),
        false => gateway::response(found.route.format, &outcome.payload)
            .map_err(|cause| format!("the function's result is not a valid response: {cause}")),
    };
    let failure = |cause| {
        Failure::new(
            StatusCode::BAD_GATEWAY,
            format!("Internal server error: {cause}"),
        )
    };
    let mut response = response.map_err(failure)?;
    if !has_own_origin {
        gateway::sandbox(&mut response);
    }
    Ok(response.map(Body::from))
}

/// A path's first segment, and the rest, which starts with a slash.
fn first_segment(path: &str) -> (&str, &str) {
    let path = path.trim_start_matches('/');
    path.find('/').map_or((path, "/"), |at| path.split_at(at))
}
