//! The HTTP layer: parses requests and serializes responses. It makes no decisions.

use std::sync::Arc;

use allotment_framework_sdk::runtime::{
    Access, Failure, Leader, Location, Process, Routes, read_body,
};
use allotment_framework_sdk::security::{AuthContext, Caller, Peer, Right};
use axum::Extension;
use axum::body::Body;
use axum::extract::{ConnectInfo, State};
use axum::response::IntoResponse;
use axum::routing::{any, delete, get, post};
use http::request::Parts;
use http::{HeaderMap, Response, StatusCode, Uri, header};
use serde_json::{Value, json};

use super::permissions::{self, AuthorizationStep};
use super::stream::MarathonEventSubscriber;
use super::{ServicesEdge, about, metrics, volumes};
use crate::core::events::MarathonEvent;
use crate::core::id::AppId;
use crate::core::json::BODY_LEN_MAX;
use crate::core::request::PodRequest;
use crate::core::response::ServicesResponse;
use crate::core::{STATUS_FIELD, ServicesInput, ServicesRequest, request, why};

pub(super) type ServicesProcessState = State<Arc<Process<ServicesEdge>>>;

/// All routes. The fallback is Marathon's API, which `core::request` routes.
pub(super) fn routes(routes: Routes<ServicesEdge>) -> Routes<ServicesEdge> {
    let raml = get(async || {
        text(
            StatusCode::OK,
            "text/plain; charset=utf-8",
            about::API.to_owned(),
        )
    });
    let plugins = get(async || ServicesResponse::ok(json!({ "plugins": [] })));
    let config = get(async |State(process): ServicesProcessState| {
        ServicesResponse::ok(about::config(&process))
    });
    let prometheus = get(async |State(process): ServicesProcessState| process.metrics().await);
    routes
        .local("/", Access::Public, get(root_route))
        .local("/ui", Access::Public, get(root_route))
        .local("/ping", Access::Public, any(ping))
        .local("/public/api", Access::Public, raml.clone())
        .local("/public/api/api.raml", Access::Public, raml)
        .local("/v2/plugins", Access::Public, plugins)
        .local("/config", Access::PerObject, config)
        .local("/metrics", Access::PerObject, get(negotiated_metrics))
        .local("/metrics/prometheus", Access::PerObject, prometheus)
        .local("/v2/info", Access::PerObject, get(about::info))
        .local("/v2/events", Access::PerObject, get(listen))
        .local("/v2/leader", Access::PerObject, get(about::leader))
        .route(
            "/v2/leader",
            Access::Cluster(Right::Operate),
            delete(abdicate),
        )
        .route("/v1/volumes", Access::PerObject, get(volumes::list))
        .route(
            "/v1/volumes",
            Access::Cluster(Right::Administer),
            post(volumes::change),
        )
        .route(
            "/v1/storage/{*group}",
            Access::PerObject,
            get(volumes::of_group),
        )
        .route(
            "/v1/images/{*group}",
            Access::PerObject,
            post(volumes::images),
        )
        .fallback(Access::PerObject, any(marathon))
}

/// Whether the client accepts only JSON, as Marathon's own clients do.
fn accepts_json_only(headers: &HeaderMap) -> bool {
    let accepted = headers.get_all(header::ACCEPT).iter();
    let mut kinds = accepted
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(|kind| kind.split(';').next().unwrap_or_default().trim())
        .peekable();
    kinds.peek().is_some() && kinds.all(|kind| kind.eq_ignore_ascii_case("application/json"))
}

/// Whether this is Marathon's Python client, which fails on any unknown field.
fn is_strict(headers: &HeaderMap) -> bool {
    let agent = headers.get(header::USER_AGENT);
    agent.is_some_and(|agent| agent.as_bytes().starts_with(b"python-requests/"))
        && accepts_json_only(headers)
}

fn is_browser(headers: &HeaderMap) -> bool {
    let accepted = headers.get(header::ACCEPT).and_then(|v| v.to_str().ok());
    accepted.is_some_and(|kinds| kinds.contains("text/html"))
}

async fn root_route(
    State(process): ServicesProcessState,
    uri: Uri,
    headers: HeaderMap,
) -> ServicesResponse {
    if is_browser(&headers) {
        return about::redirect_to_ui(&process).await;
    }
    let reason = format!(
        "route {} not found; see docs/reference/apps.md for the API routes",
        uri.path()
    );
    ServicesResponse::error(404, reason)
}

async fn ping(headers: HeaderMap) -> Response<Body> {
    match accepts_json_only(&headers) {
        true => ServicesResponse::ok(json!("pong")).into_response(),
        false => text(StatusCode::OK, "text/plain", "pong".to_owned()),
    }
}

async fn negotiated_metrics(
    State(process): ServicesProcessState,
    headers: HeaderMap,
) -> Response<Body> {
    let all = process.metrics().await;
    match accepts_json_only(&headers) {
        true => ServicesResponse::ok(metrics::json(&all)).into_response(),
        false => all.into_response(),
    }
}

async fn abdicate(
    State(process): ServicesProcessState,
    leader: Leader<ServicesEdge>,
) -> Response<Body> {
    let answer = match leader.handle.abdicate().await {
        Ok(()) => ServicesResponse::ok(json!({ "message": "Leadership abdicated" })),
        Err(failure) => failure.into(),
    };
    with_leader_header(&process, answer)
}

/// Handles a request of Marathon's API on the leading process.
async fn marathon(
    State(process): ServicesProcessState,
    leader: Leader<ServicesEdge>,
    Extension(auth): Extension<AuthContext>,
    Extension(caller): Extension<Caller>,
    ConnectInfo(peer): ConnectInfo<Peer>,
    request: http::Request<Body>,
) -> Response<Body> {
    let (head, body) = request.into_parts();
    let answer =
        handle_marathon_request((&process, &leader), (&auth, &caller, &peer), &head, body).await;
    let mut answer = answer.unwrap_or_else(|refused| refused);
    if let Some(body) = answer.body.as_mut().filter(|_| is_strict(&head.headers)) {
        body.as_object_mut()
            .and_then(|fields| fields.remove("warnings"));
        remove_status(body);
    }
    with_leader_header(&process, answer)
}

fn remove_status(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_status),
        Value::Object(fields) => {
            fields.retain(|key, value| key != STATUS_FIELD || !value.is_object());
            fields.values_mut().for_each(remove_status);
        }
        _ => {}
    }
}

/// Adds the leading process to a response, as Marathon does.
fn with_leader_header(process: &Process<ServicesEdge>, answer: ServicesResponse) -> Response<Body> {
    let mut response = answer.into_response();
    if let Ok(leader_url) = process.url.parse() {
        response
            .headers_mut()
            .insert("x-marathon-leader", leader_url);
    }
    response
}

/// Parses and authorizes a request, passes it to the core, and filters the response for the caller.
async fn handle_marathon_request(
    (process, leader): (&Process<ServicesEdge>, &Leader<ServicesEdge>),
    (auth, caller, peer): (&AuthContext, &Caller, &Peer),
    head: &Parts,
    body: Body,
) -> Result<ServicesResponse, ServicesResponse> {
    let body = read_body(&head.headers, body, BODY_LEN_MAX).await?;
    let (path, query) = (head.uri.path(), head.uri.query().unwrap_or_default());
    let request = request::parse_request(head.method.as_str(), path, query, &body)?;
    if let Some(object) = permissions::object(&request) {
        auth.about(object);
    }
    if let AuthorizationStep::NeedsLookup(lookup) = permissions::check(caller, &request)? {
        let state = leader.handle.ask(lookup).await?;
        permissions::check_with_state(caller, &request, &state)?;
    }
    permissions::check_roles(caller, &request, process.role().as_str())?;
    // A secret may have been set just before.
    if request.is_write() || matches!(request, ServicesRequest::Why { .. }) {
        process.service.secrets.refresh(&leader.handle).await;
    }
    match request {
        ServicesRequest::Why { .. } => refresh_agents(process, leader, true).await,
        ServicesRequest::Attention => refresh_agents(process, leader, false).await,
        _ => {}
    }
    let events = events_on_success(&request);
    let request = if caller.is_limited() && request.is_write() {
        let (request, caller) = (Box::new(request), caller.clone());
        ServicesRequest::Authenticated { request, caller }
    } else {
        request
    };
    let answer = leader.handle.ask(request).await?;
    for mut event in events.into_iter().filter(|_| answer.status < 300) {
        event.body["clientIp"] = json!(peer.address.ip());
        event.body["uri"] = json!(path);
        process.service.hub.publish(event);
    }
    Ok(permissions::filter_response(caller, answer))
}

/// Sends the agents' resources to the core, `always` or if an instance waits. If the master does
/// not respond, the explanation says so.
pub(super) async fn refresh_agents(
    process: &Process<ServicesEdge>,
    leader: &Leader<ServicesEdge>,
    always: bool,
) {
    let is_needed = always || leader.handle.peek(|core| core.stats().waiting > 0).await == Ok(true);
    if is_needed && let Ok(agents) = process.cluster.details().await {
        let capacities = agents.into_iter().map(agent_capacity).collect();
        leader
            .handle
            .notify(vec![ServicesInput::Agents(capacities)])
            .await;
    }
}

/// The events to publish if a request succeeds.
fn events_on_success(request: &ServicesRequest) -> Vec<MarathonEvent> {
    let event = |kind, id: &str, body| {
        Some(MarathonEvent {
            kind,
            apps: vec![AppId::parse(id).ok()?],
            body,
        })
    };
    let app_event = |id: Option<&str>, body: &Value| {
        let id = AppId::parse(id.or_else(|| body["id"].as_str())?).ok()?;
        let mut definition = body.as_object()?.clone();
        definition.insert("id".to_owned(), json!(id));
        event(
            "api_post_event",
            id.as_str(),
            json!({ "appDefinition": definition }),
        )
    };
    let one = match request {
        ServicesRequest::CreateApp { body, .. } => app_event(None, body),
        ServicesRequest::PutApp { id, body, .. } => app_event(Some(id), body),
        ServicesRequest::PutApps { body, .. } => {
            let all = body.as_array().into_iter().flatten();
            return all.filter_map(|body| app_event(None, body)).collect();
        }
        ServicesRequest::Pod { id, operation } if operation.deploys() => {
            let kind = match operation {
                PodRequest::Put { is_new: true, .. } => "pod_created_event",
                PodRequest::Delete { .. } => "pod_deleted_event",
                _ => "pod_updated_event",
            };
            event(kind, id, json!({}))
        }
        _ => None,
    };
    one.into_iter().collect()
}

/// Streams events. A standby redirects to the leader, as in Marathon.
async fn listen(
    State(process): ServicesProcessState,
    Extension(caller): Extension<Caller>,
    ConnectInfo(peer): ConnectInfo<Peer>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response<Body>, ServicesResponse> {
    if let Location::There(leader) = process.locate().await? {
        let target = uri.path_and_query().map_or("/", |target| target.as_str());
        return Err(ServicesResponse {
            location: Some(format!("{leader}{target}")),
            ..ServicesResponse::empty(302)
        });
    }
    let query = request::RestQuery::parse(uri.query().unwrap_or_default());
    let last = headers.get("last-event-id").and_then(|id| id.to_str().ok());
    let listener = MarathonEventSubscriber {
        caller,
        address: peer.address.to_string(),
        kinds: query.all("event_type").map(str::to_owned).collect(),
        last: last.map(str::to_owned),
    };
    Ok(process.service.hub.listen(listener, process.status()))
}

fn agent_capacity(details: allotment_framework_sdk::cluster::AgentDetails) -> why::AgentCapacity {
    let agent = details.agent;
    why::AgentCapacity {
        attributes: crate::core::constraint::ConstraintFields::from_texts(
            &agent.hostname,
            &agent.attributes,
        )
        .within(details.domain.as_ref()),
        id: agent.id,
        hostname: agent.hostname,
        active: agent.active,
        total: agent.total.plus(&details.reserved),
        free: agent.unused.plus(&details.reserved_unused),
    }
}

impl From<Failure> for ServicesResponse {
    fn from(failure: Failure) -> Self {
        Self::error(failure.status.as_u16(), failure.message)
    }
}

impl IntoResponse for ServicesResponse {
    fn into_response(self) -> Response<Body> {
        to_http(self)
    }
}

fn to_http(answer: ServicesResponse) -> Response<Body> {
    let status = StatusCode::from_u16(answer.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut response = match answer.body {
        Some(body) => text(status, "application/json", body.to_string()),
        None => text(status, "application/json", String::new()),
    };
    let headers = response.headers_mut();
    let mut set = |name: &'static str, value: Option<String>| {
        if let Some(value) = value.and_then(|v| v.parse().ok()) {
            headers.insert(name, value);
        }
    };
    set("marathon-deployment-id", answer.deployment);
    set("location", answer.location);
    if answer.status == 503 {
        set("retry-after", Some("1".to_owned()));
    }
    if answer.status == 401 {
        set(
            "www-authenticate",
            Some("Basic realm=\"Allotment\"".to_owned()),
        );
    }
    response
}

fn text(status: StatusCode, kind: &'static str, body: String) -> Response<Body> {
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    for (name, value) in [
        (header::CONTENT_TYPE, kind),
        (header::CACHE_CONTROL, "no-cache, no-store, must-revalidate"),
        (header::PRAGMA, "no-cache"),
        (header::EXPIRES, "0"),
    ] {
        headers.insert(name, http::HeaderValue::from_static(value));
    }
    response
}
