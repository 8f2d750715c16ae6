//! The routes that need no credentials by themselves: HTTP triggers, and notifications of S3 servers.

use std::sync::Arc;

use allotment_framework_sdk::runtime::{
    Access, Failure, OriginalClient, OriginalTarget, Routes, Service as _, now, read_body,
};
use allotment_framework_sdk::security::{AuthContext, Object, Peer, Right};
use allotment_security::http::spelled_header_names;
use allotment_security::origin;
use axum::Extension;
use axum::body::Body;
use axum::extract::{ConnectInfo, Request, State};
use axum::response::Response;
use axum::routing::{any, post};
use http::request::Parts;
use http::{Method, StatusCode, Uri, header};
use percent_encoding::percent_decode_str;

use super::invoke::read_payload;
use super::origins::OWN_PORT;
use super::{Functions, FunctionsLeader, FunctionsProcess};
use crate::gateway::event::{GatewayRequest, event};
use crate::gateway::{self, RouteMatch, cors, response};
use crate::internal::core::{self, FunctionAction, FunctionsNotice, StoredFunction};
use crate::internal::definition::{EVENT_LEN_MAX, PAYLOAD_LEN_MAX};
use crate::link::CallItem;
use crate::s3;
use crate::trigger::{GatewayPayloadFormat, Http};

pub(super) fn routes(routes: Routes<Functions>) -> Routes<Functions> {
    routes
        .site("/http/{*path}", Access::Public, any(call))
        .site("/origin/{*path}", Access::Public, any(call))
        .site("/ingress/{*path}", Access::Token, any(call))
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

/// The way in which a request has reached an API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ApiEntry {
    /// Below `/http/API` on the framework's port.
    Shared,
    OwnPort,
    Ingress,
}

/// A request for an API, apart from its body.
struct ApiVisit {
    entry: ApiEntry,
    api: String,
    /// The path and query below the API.
    target: Uri,
    host: String,
    client: OriginalClient,
    is_cross_origin: bool,
    /// The client sent no TLS to the ingress of a secured cluster.
    is_exposed: bool,
}

impl ApiVisit {
    fn read(
        leader: &FunctionsLeader,
        (uri, peer, mut client): (&Uri, &Peer, OriginalClient),
        request: &Request,
    ) -> Result<Self, Failure> {
        let (kind, below) = first_segment(uri.path());
        let (api, mut path) = first_segment(below);
        let text = |name: &str| request.headers().get(name).and_then(|it| it.to_str().ok());
        let entry = match kind {
            "ingress" => {
                let signature;
                (signature, path) = first_segment(path);
                if !(leader.state.settings.signer).verify(&format!("/ingress/{api}/{signature}")) {
                    return Err(Failure::unavailable(
                        "the ingress does not have this leader's routes yet; try again",
                    ));
                }
                let address = text("x-forwarded-for").and_then(|it| it.parse().ok());
                client.address = address.unwrap_or(client.address);
                client.is_encrypted = text("x-forwarded-proto") != Some("http");
                ApiEntry::Ingress
            }
            "origin" if text(OWN_PORT).is_some() => ApiEntry::OwnPort,
            "origin" => {
                let reason = "Not Found: use the URL that `allot function show` prints";
                return Err(Failure::new(StatusCode::NOT_FOUND, reason));
            }
            _ => ApiEntry::Shared,
        };
        let addressed = origin::addressed(request);
        let names = Vec::from_iter(addressed.iter().map(|it| it.host().to_owned()));
        let query = uri.query().map(|it| format!("?{it}")).unwrap_or_default();
        Ok(Self {
            entry,
            api: percent_decode_str(api).decode_utf8_lossy().into_owned(),
            target: format!("{path}{query}").parse().map_err(Failure::invalid)?,
            host: addressed.map(|it| it.to_string()).unwrap_or_default(),
            is_cross_origin: origin::is_foreign(request, &names),
            is_exposed: entry == ApiEntry::Ingress && !client.is_encrypted && peer.is_encrypted,
            client,
        })
    }

    /// The best route for a method, or for any, among those that `is_wanted`.
    async fn route(
        &self,
        leader: &FunctionsLeader,
        method: Option<Method>,
        is_wanted: fn(&Http) -> bool,
    ) -> Result<Option<(Arc<StoredFunction>, RouteMatch)>, Failure> {
        let (api, path) = (self.api.clone(), self.target.path().to_owned());
        let has_stage = self.entry == ApiEntry::OwnPort;
        let matches = move |route: &Http| {
            is_wanted(route).then(|| gateway::matches(route, method.as_ref(), &path, has_stage))?
        };
        leader
            .handle
            .peek(move |core| core.route(&api, matches))
            .await
    }

    /// The gateway's own response to `OPTIONS`. A REST API's route for that method comes first.
    async fn preflight(
        &self,
        leader: &FunctionsLeader,
        head: &Parts,
        found: Option<&RouteMatch>,
    ) -> Result<Option<Response>, Failure> {
        let is_explicit =
            |it: &RouteMatch| it.rank.1 && it.route.format == GatewayPayloadFormat::V1;
        if head.method != Method::OPTIONS || found.is_some_and(is_explicit) {
            return Ok(None);
        }
        let with_cors = self
            .route(leader, None, |route| route.cors.is_some())
            .await?;
        let response = with_cors.and_then(|(_, it)| cors::preflight(&it.route, &head.headers));
        Ok(response.map(|it| it.map(Body::from)))
    }

    /// The user who calls a private function.
    async fn authenticate(
        &self,
        (process, auth): (&FunctionsProcess, AuthContext),
        function: &StoredFunction,
        (head, body): (&Parts, &[u8]),
    ) -> Result<Option<String>, Failure> {
        // A browser adds a password or a certificate by itself, but never a signature or a token.
        let authorization = head.headers.get(header::AUTHORIZATION);
        let is_deliberate = authorization.is_some_and(|it| {
            [&b"AWS4-"[..], b"Bearer "]
                .iter()
                .any(|scheme| it.as_bytes().starts_with(scheme))
        });
        if self.is_cross_origin && !is_deliberate {
            return Err(Failure::new(
                StatusCode::FORBIDDEN,
                "a page of another origin needs a token or a signature to call a private function; \
                 send one, or make the function public",
            ));
        }
        if self.is_exposed {
            return Err(Failure::new(
                StatusCode::UPGRADE_REQUIRED,
                "this function needs credentials, so it needs TLS: use https",
            ));
        }
        auth.about(format!("function {}", function.name));
        let caller = process
            .verify_signature(auth, head, body)
            .await?
            .caller()
            .await?;
        let allowed = caller.may(Right::Run, Object::Role(function.role()));
        allowed.map_err(|reason| Failure::denied(&caller, &reason))?;
        Ok(caller.name().map(str::to_owned))
    }

    async fn invoke(
        &self,
        leader: &FunctionsLeader,
        (function, found): (Arc<StoredFunction>, &RouteMatch),
        (head, body): (&Parts, &[u8]),
        user: Option<&str>,
    ) -> Result<Response, Failure> {
        let spelled_names = match found.route.format {
            GatewayPayloadFormat::V1 => spelled_header_names(head).await,
            GatewayPayloadFormat::V1Http | GatewayPayloadFormat::V2 => Vec::new(),
        };
        let request_id = uuid::Uuid::new_v4().to_string();
        let request = GatewayRequest {
            api: &self.api,
            method: &head.method,
            path: self.target.path(),
            query: self.target.query().unwrap_or_default(),
            headers: &head.headers,
            spelled_names: &spelled_names,
            body,
            host: &self.host,
            is_https: self.client.is_encrypted,
            source_ip: self.client.address,
            has_own_origin: self.entry != ApiEntry::Shared,
            user,
            request_id: &request_id,
            now: now(),
        };
        let payload = event(&request, found).to_string();
        if payload.len() > PAYLOAD_LEN_MAX {
            let reason = format!(
                "the request is larger than {PAYLOAD_LEN_MAX} bytes as an event; send less"
            );
            return Err(Failure::new(StatusCode::PAYLOAD_TOO_LARGE, reason));
        }
        let action = FunctionAction::Call(CallItem {
            payload: payload.into(),
            request_id,
            ..CallItem::default()
        });
        let outcome = leader
            .handle
            .ask(core::FunctionsRequest::On(function, action))
            .await??;
        // The error itself is in the function's log, and is not for an anonymous caller.
        let response = match outcome.is_error {
            true => Err("the function failed; see `allot function logs`".to_owned()),
            false => response::response(found.route.format, &outcome.payload)
                .map_err(|cause| format!("the function's result is not a valid response: {cause}")),
        };
        let mut response = response.map_err(|cause| {
            Failure::new(
                StatusCode::BAD_GATEWAY,
                format!("Internal server error: {cause}"),
            )
        })?;
        if self.entry == ApiEntry::Shared {
            let scheme = if self.client.is_encrypted {
                "https"
            } else {
                "http"
            };
            response::confine(
                &mut response,
                &self.api,
                &format!("{scheme}://{}", self.host),
            );
        }
        Ok(response.map(Body::from))
    }
}

async fn call(
    State(process): State<Arc<FunctionsProcess>>,
    leader: FunctionsLeader,
    (Extension(auth), Extension(OriginalTarget(uri)), Extension(client)): (
        Extension<AuthContext>,
        Extension<OriginalTarget>,
        Extension<OriginalClient>,
    ),
    ConnectInfo(peer): ConnectInfo<Peer>,
    request: Request,
) -> Result<Response, Failure> {
    let visit = ApiVisit::read(&leader, (&uri, &peer, client), &request)?;
    let (mut head, body) = request.into_parts();
    if visit.entry != ApiEntry::Shared {
        // The client has signed the target that it sent.
        head.extensions.insert(OriginalTarget(visit.target.clone()));
    }
    let found = visit
        .route(&leader, Some(head.method.clone()), |_| true)
        .await?;
    if let Some(response) = visit
        .preflight(&leader, &head, found.as_ref().map(|(_, it)| it))
        .await?
    {
        return Ok(response);
    }
    let (function, found) = found.ok_or_else(|| {
        let (method, path, api) = (&head.method, visit.target.path(), &visit.api);
        let reason =
            format!("Not Found: no function has a route for {method} {path} in the API {api}");
        Failure::new(StatusCode::NOT_FOUND, reason)
    })?;
    let answer = async {
        let body = read_payload(&head.headers, body, PAYLOAD_LEN_MAX).await?;
        let user = match found.route.public {
            true => None,
            false => {
                visit
                    .authenticate((&process, auth), &function, (&head, &body))
                    .await?
            }
        };
        visit
            .invoke(&leader, (function, &found), (&head, &body), user.as_deref())
            .await
    };
    let mut response = answer.await.unwrap_or_else(Functions::render);
    cors::apply(&found.route, &head.headers, response.headers_mut());
    Ok(response)
}

/// A path's first segment, and the rest, which starts with a slash.
fn first_segment(path: &str) -> (&str, &str) {
    let path = path.trim_start_matches('/');
    path.find('/').map_or((path, "/"), |at| path.split_at(at))
}
