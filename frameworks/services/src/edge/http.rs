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

use super::rights::{self, Checked};
use super::stream::Listener;
use super::{Services, about, metrics, volumes};
use crate::core::answer::Answer;
use crate::core::id::AppId;
use crate::core::json::BODY_LEN_MAX;
use crate::core::request::PodRequest;
use crate::core::told::Told;
use crate::core::{Input, Request, request, why};

pub(super) type Shared = State<Arc<Process<Services>>>;

/// All routes. The fallback is Marathon's API, which `core::request` routes.
pub(super) fn routes(routes: Routes<Services>) -> Routes<Services> {
    let raml = get(async || {
        text(
            StatusCode::OK,
            "text/plain; charset=utf-8",
            about::API.to_owned(),
        )
    });
    let plugins = get(async || Answer::ok(json!({ "plugins": [] })));
    let config = get(async |State(process): Shared| Answer::ok(about::config(&process)));
    let prometheus = get(async |State(process): Shared| process.metrics().await);
    routes
        .local("/", Access::Public, get(home))
        .local("/ui", Access::Public, get(home))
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

async fn home(State(process): Shared, uri: Uri, headers: HeaderMap) -> Answer {
    if is_browser(&headers) {
        return about::to_page(&process).await;
    }
    let why = format!(
        "route {} not found; see docs/services.md for the API routes",
        uri.path()
    );
    Answer::refuse(404, why)
}

async fn ping(headers: HeaderMap) -> Response<Body> {
    match accepts_json_only(&headers) {
        true => Answer::ok(json!("pong")).into_response(),
        false => text(StatusCode::OK, "text/plain", "pong".to_owned()),
    }
}

async fn negotiated_metrics(State(process): Shared, headers: HeaderMap) -> Response<Body> {
    let all = process.metrics().await;
    match accepts_json_only(&headers) {
        true => Answer::ok(metrics::json(&all)).into_response(),
        false => all.into_response(),
    }
}

async fn abdicate(State(process): Shared, leader: Leader<Services>) -> Response<Body> {
    let answer = match leader.handle.abdicate().await {
        Ok(()) => Answer::ok(json!({ "message": "Leadership abdicated" })),
        Err(failure) => failure.into(),
    };
    of_leader(&process, answer)
}

async fn marathon(
    State(process): Shared,
    leader: Leader<Services>,
    Extension(door): Extension<AuthContext>,
    Extension(caller): Extension<Caller>,
    ConnectInfo(peer): ConnectInfo<Peer>,
    request: http::Request<Body>,
) -> Response<Body> {
    let (head, body) = request.into_parts();
    let answer = answer((&process, &leader), (&door, &caller, &peer), &head, body).await;
    let mut answer = answer.unwrap_or_else(|refused| refused);
    if let (true, Some(Value::Object(fields))) = (is_strict(&head.headers), &mut answer.body) {
        fields.remove("warnings");
    }
    of_leader(&process, answer)
}

/// Adds the leading process to a response, as Marathon does.
fn of_leader(process: &Process<Services>, answer: Answer) -> Response<Body> {
    let mut response = answer.into_response();
    if let Ok(here) = process.url.parse() {
        response.headers_mut().insert("x-marathon-leader", here);
    }
    response
}

async fn answer(
    (process, leader): (&Process<Services>, &Leader<Services>),
    (door, caller, peer): (&AuthContext, &Caller, &Peer),
    head: &Parts,
    body: Body,
) -> Result<Answer, Answer> {
    let body = read_body(&head.headers, body, BODY_LEN_MAX).await?;
    let (path, query) = (head.uri.path(), head.uri.query().unwrap_or_default());
    let request = request::read(head.method.as_str(), path, query, &body)?;
    if let Some(object) = rights::object(&request) {
        door.about(object);
    }
    if let Checked::Ask(of_state) = rights::check(caller, &request)? {
        let state = leader.handle.ask(of_state).await?;
        rights::of_state(caller, &request, &state)?;
    }
    rights::check_roles(caller, &request, process.role().as_str())?;
    match request {
        Request::Why { .. } => refresh_agents(process, leader, true).await,
        Request::Attention => refresh_agents(process, leader, false).await,
        _ => {}
    }
    let posted = posted(&request);
    let request = if caller.is_limited() && request.is_write() {
        let (request, caller) = (Box::new(request), caller.clone());
        Request::By { request, caller }
    } else {
        request
    };
    let answer = leader.handle.ask(request).await?;
    for mut told in posted.into_iter().filter(|_| answer.status < 300) {
        told.body["clientIp"] = json!(peer.address.ip());
        told.body["uri"] = json!(path);
        process.service.hub.tell(told);
    }
    Ok(rights::shown(caller, answer))
}

/// Sends the agents' resources to the core, `always` or if an instance waits. If the master does
/// not respond, the explanation says so.
pub(super) async fn refresh_agents(
    process: &Process<Services>,
    leader: &Leader<Services>,
    always: bool,
) {
    let is_needed = always || leader.handle.peek(|core| core.stats().waiting > 0).await == Ok(true);
    if is_needed && let Ok(agents) = process.cluster.details().await {
        let rooms = agents.into_iter().map(room).collect();
        leader.handle.notify(vec![Input::Agents(rooms)]).await;
    }
}

/// The events to publish if a request succeeds.
fn posted(request: &Request) -> Vec<Told> {
    let told = |kind, id: &str, body| {
        Some(Told {
            kind,
            apps: vec![AppId::parse(id).ok()?],
            body,
        })
    };
    let of_app = |id: Option<&str>, body: &Value| {
        let id = AppId::parse(id.or_else(|| body["id"].as_str())?).ok()?;
        let mut definition = body.as_object()?.clone();
        definition.insert("id".to_owned(), json!(id));
        told(
            "api_post_event",
            id.as_str(),
            json!({ "appDefinition": definition }),
        )
    };
    let one = match request {
        Request::CreateApp { body, .. } => of_app(None, body),
        Request::PutApp { id, body, .. } => of_app(Some(id), body),
        Request::PutApps { body, .. } => {
            let all = body.as_array().into_iter().flatten();
            return all.filter_map(|body| of_app(None, body)).collect();
        }
        Request::Pod { id, asked } if asked.deploys() => {
            let kind = match asked {
                PodRequest::Put { is_new: true, .. } => "pod_created_event",
                PodRequest::Delete { .. } => "pod_deleted_event",
                _ => "pod_updated_event",
            };
            told(kind, id, json!({}))
        }
        _ => None,
    };
    one.into_iter().collect()
}

/// Streams events. A standby redirects to the leader, as in Marathon.
async fn listen(
    State(process): Shared,
    Extension(caller): Extension<Caller>,
    ConnectInfo(peer): ConnectInfo<Peer>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response<Body>, Answer> {
    if let Location::There(leader) = process.locate().await? {
        let target = uri.path_and_query().map_or("/", |target| target.as_str());
        return Err(Answer {
            location: Some(format!("{leader}{target}")),
            ..Answer::empty(302)
        });
    }
    let query = request::Query::parse(uri.query().unwrap_or_default());
    let last = headers.get("last-event-id").and_then(|id| id.to_str().ok());
    let listener = Listener {
        caller,
        address: peer.address.to_string(),
        kinds: query.all("event_type").map(str::to_owned).collect(),
        last: last.map(str::to_owned),
    };
    Ok(process.service.hub.listen(listener, process.status()))
}

fn room(details: allotment_framework_sdk::cluster::AgentDetails) -> why::AgentRoom {
    let agent = details.agent;
    why::AgentRoom {
        place: crate::core::constraint::Place::from_texts(&agent.hostname, &agent.attributes)
            .within(details.domain.as_ref()),
        id: agent.id,
        hostname: agent.hostname,
        active: agent.active,
        total: agent.total.plus(&details.reserved),
        free: agent.unused.plus(&details.reserved_unused),
    }
}

impl From<Failure> for Answer {
    fn from(failure: Failure) -> Self {
        Self::refuse(failure.status.as_u16(), failure.message)
    }
}

impl IntoResponse for Answer {
    fn into_response(self) -> Response<Body> {
        to_http(self)
    }
}

fn to_http(answer: Answer) -> Response<Body> {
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
