//! HTTP: bytes to requests, answers to bytes. What is decided lies elsewhere.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::cluster::Cluster;
use allotment_framework_sdk::default_role::DefaultRole;

use allotment_framework_sdk::security::{ASKED_BY, Caller, Door, Guard, Object, Peer, Right};
use axum::Router;
use axum::body::Body;
use axum::extract::{ConnectInfo, State};
use http::{HeaderMap, Method, Response, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot, watch};

use super::Message;
use super::about::{self, info, leader, to_page};
use super::metrics::Metrics;
use super::proxy::{self, Proxy, Unanswered};
use super::rights::{self, Checked};
use super::stream::{Hub, Listener};
use crate::core::answer::Answer;
use crate::core::id::AppId;
use crate::core::json::BODY_LEN_MAX;
use crate::core::request::PodRequest;
use crate::core::told::Told;
use crate::core::{Request, Settings, request, why};

/// How far the process is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Phase {
    /// Nobody is known to lead, or the state is not loaded, and why.
    Waiting(String),
    /// Another process leads, at this URL: requests go on to it.
    Standby(String),
    /// This process leads, and requests are answered.
    Serving,
    /// The process has ended by itself.
    Dead(String),
}

/// What every request needs.
#[derive(Debug)]
pub(super) struct Service {
    pub(super) messages: mpsc::Sender<Message>,
    pub(super) phase: watch::Receiver<Phase>,
    pub(super) cluster: Option<Cluster>,
    pub(super) metrics: Metrics,
    pub(super) settings: Settings,
    pub(super) role: DefaultRole,
    /// `host:port` by which others reach this process.
    pub(super) address: String,
    pub(super) proxy: Proxy,
    pub(super) guard: Guard,
    pub(super) is_secured: bool,
    pub(super) hub: Hub,
    pub(super) stop: watch::Receiver<bool>,
}

/// A request that is not answered by then is answered 503; the masters' store answers within
/// milliseconds, and clients give up sooner than this.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a request waits for the state to be loaded: a start takes some milliseconds, and
/// whoever asks should hear soon when there is no master at all.
pub(super) const START_PATIENCE: Duration = Duration::from_secs(2);

/// Everything that is served.
pub(super) fn router(service: Arc<Service>) -> Router {
    Router::new().fallback(serve).with_state(service)
}

async fn serve(
    State(service): State<Arc<Service>>,
    ConnectInfo(peer): ConnectInfo<Peer>,
    method: Method,
    uri: http::Uri,
    headers: HeaderMap,
    body: Body,
) -> Response<Body> {
    let json_only = accepts_json_only(&headers);
    let door = service.guard.of_headers(Some(&peer), &headers);
    let (call, is_change) = (format!("{method} {}", uri.path()), !method.is_safe());
    let response = match uri.path().trim_end_matches('/') {
        "/ping" if json_only => to_http(Answer::ok(json!("pong"))),
        "/ping" => text(StatusCode::OK, "text/plain", "pong".to_owned()),
        "/public/api" | "/public/api/api.raml" => text(
            StatusCode::OK,
            "text/plain; charset=utf-8",
            about::API.to_owned(),
        ),
        "/health" => health(&service),
        "" | "/ui" if method == Method::GET && is_browser(&headers) => {
            to_http(to_page(&service).await)
        }
        // Whoever asks more has to say who he is.
        _ if is_about_process(uri.path())
            && let Err(refused) = may_look(&door).await =>
        {
            to_http(refused)
        }
        path @ ("/metrics" | "/metrics/prometheus") => {
            let stats = stats(&service).await;
            let leads = *service.phase.borrow() == Phase::Serving;
            if json_only && path == "/metrics" {
                to_http(Answer::ok(service.metrics.json(stats, leads)))
            } else {
                let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
                text(StatusCode::OK, kind, service.metrics.text(stats, leads))
            }
        }
        _ => match (&method, uri.path().trim_matches('/')) {
            // Each process answers these for itself.
            (&Method::GET, "v2/info") => to_http(info(&service).await),
            (&Method::GET, "config") => to_http(Answer::ok(about::config(&service))),
            (&Method::GET, "v2/plugins") => to_http(Answer::ok(json!({ "plugins": [] }))),
            (&Method::GET, "v2/leader") => to_http(leader(&service)),
            _ => dispatch(
                &service,
                (&door, peer.address),
                (method, &uri, headers),
                body,
            )
            .await
            .unwrap_or_else(to_http),
        },
    };
    service.metrics.requests.inc();
    if response.status().as_u16() >= 400 {
        service.metrics.refusals.inc();
    }
    if response.extensions().get::<Forwarded>().is_some() {
        return response;
    }
    door.finish(&call, is_change, response).await
}

/// Marks a response of the leader, which has audited the request.
#[derive(Debug, Clone)]
struct Forwarded;

/// Whether somebody takes JSON and nothing else: the form that Marathon's own clients ask for.
fn accepts_json_only(headers: &HeaderMap) -> bool {
    let accepted = headers.get_all(header::ACCEPT).iter();
    let mut kinds = accepted
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(|kind| kind.split(';').next().unwrap_or_default().trim())
        .peekable();
    kinds.peek().is_some() && kinds.all(|kind| kind.eq_ignore_ascii_case("application/json"))
}

/// Whether this is Marathon's Python client, which fails at any field that it does not know.
fn is_strict(headers: &HeaderMap) -> bool {
    let agent = headers.get(header::USER_AGENT);
    agent.is_some_and(|agent| agent.as_bytes().starts_with(b"python-requests/"))
        && accepts_json_only(headers)
}

/// The routes that each process answers for itself, in every spelling.
fn is_about_process(path: &str) -> bool {
    let own = [
        "metrics",
        "metrics/prometheus",
        "v2/info",
        "v2/leader",
        "config",
    ];
    own.contains(&path.trim_matches('/'))
}

fn is_browser(headers: &HeaderMap) -> bool {
    let accepted = headers.get(header::ACCEPT).and_then(|v| v.to_str().ok());
    accepted.is_some_and(|kinds| kinds.contains("text/html"))
}

fn health(service: &Service) -> Response<Body> {
    let phase = service.phase.borrow().clone();
    let (status, body) = match phase {
        Phase::Serving => (200, json!({ "healthy": true })),
        Phase::Standby(leader) => (200, json!({ "healthy": true, "leader": leader })),
        // It answers and will work once there is a master: alive.
        Phase::Waiting(reason) => (200, json!({ "healthy": true, "waiting": reason })),
        Phase::Dead(reason) => (503, json!({ "healthy": false, "message": reason })),
    };
    to_http(Answer::json(status, body))
}

/// Answers here, or where the leader is.
///
/// # Errors
/// What to say when nobody answers.
async fn dispatch(
    service: &Service,
    (door, from): (&Door, SocketAddr),
    (method, uri, mut headers): (Method, &http::Uri, HeaderMap),
    body: Body,
) -> Result<Response<Body>, Answer> {
    let body = read_body(&headers, body).await?;
    headers.remove(ASKED_BY);
    if let Some(caller) = door.asked_by() {
        headers.insert(ASKED_BY, caller);
    }
    let mut unreached: Option<(String, Answer)> = None;
    loop {
        match lead(service).await {
            Lead::Here if is_stream(uri) && method == Method::GET => {
                return listen(service, (door, from), uri, &headers).await;
            }
            Lead::Here => {
                let answer = answer(service, (door, from), (&method, uri), &body).await;
                let mut answer = answer.unwrap_or_else(|refused| refused);
                if let (true, Some(Value::Object(fields))) = (is_strict(&headers), &mut answer.body)
                {
                    fields.remove("warnings");
                }
                let mut response = to_http(answer);
                if let Ok(here) = format!("http://{}", service.address).parse() {
                    response.headers_mut().insert(proxy::LEADER, here);
                }
                return Ok(response);
            }
            Lead::There(leader) if is_stream(uri) => {
                return Ok(proxy::redirect(&leader, uri));
            }
            Lead::There(leader) => {
                // Once for each leader: one that just died is replaced in a moment.
                if let Some((_, answer)) = unreached.take_if(|(dead, _)| *dead == leader) {
                    return Err(answer);
                }
                let asked = (method.clone(), uri, headers.clone());
                let (here, body) = (&service.address, body.clone());
                match service.proxy.forward(here, &leader, asked, body).await {
                    Ok(mut response) => {
                        response.extensions_mut().insert(Forwarded);
                        return Ok(response);
                    }
                    Err(Unanswered::Refused(answer)) => return Err(answer),
                    Err(Unanswered::NotReached(answer)) => {
                        let mut phases = service.phase.clone();
                        let other = phases.wait_for(
                            |phase| !matches!(phase, Phase::Standby(now) if *now == leader),
                        );
                        let _ = tokio::time::timeout(START_PATIENCE, other).await;
                        unreached = Some((leader, answer));
                    }
                }
            }
            Lead::Nowhere(answer) => return Err(answer),
        }
    }
}

/// Who asks.
///
/// # Errors
/// What he shows is worth nothing.
async fn caller(door: &Door) -> Result<Caller, Answer> {
    door.caller().await.map_err(|status| {
        let unknown = status.code() == tonic::Code::Unauthenticated;
        Answer::refuse(if unknown { 401 } else { 503 }, status.message())
    })
}

async fn may_look(door: &Door) -> Result<(), Answer> {
    let caller = caller(door).await?;
    let may = caller.may(Right::View, Object::Something);
    may.map_err(|why| rights::refuse(&caller, &why.to_string()))
}

async fn answer(
    service: &Service,
    (door, from): (&Door, SocketAddr),
    (method, uri): (&Method, &http::Uri),
    body: &[u8],
) -> Result<Answer, Answer> {
    let caller = caller(door).await?;
    if *method == Method::DELETE && uri.path().trim_matches('/') == "v2/leader" {
        let may = caller.may(Right::Operate, Object::Cluster);
        may.map_err(|why| rights::refuse(&caller, &why.to_string()))?;
        return send(service, Message::Abdicate).await;
    }
    // Before the request is parsed, so that a caller without any permission causes no work.
    if caller.name().is_none() {
        may_look(door).await?;
    }
    let query = uri.query().unwrap_or_default();
    let request = request::read(method.as_str(), uri.path(), query, body)?;
    if let Some(object) = rights::object(&request) {
        door.about(object);
    }
    if let Checked::Ask(of_state) = rights::check(&caller, &request)? {
        let state = ask(service, of_state).await?;
        rights::of_state(&caller, &request, &state)?;
    }
    rights::check_roles(&caller, &request, service.role.get().as_str())?;
    let needs_agents = match request {
        Request::Why { .. } => true,
        Request::Attention => stats(service).await.is_some_and(|stats| stats.waiting > 0),
        _ => false,
    };
    if needs_agents
        && let Some(cluster) = &service.cluster
        && let Ok(agents) = cluster.details().await
    {
        let rooms = agents.into_iter().map(room).collect();
        // Without them the answer says so.
        let _ = service.messages.send(Message::Agents(rooms)).await;
    }
    let posted = posted(&request);
    let request = if caller.is_limited() && request.is_write() {
        let (request, caller) = (Box::new(request), caller.clone());
        Request::By { request, caller }
    } else {
        request
    };
    let answer = ask(service, request).await?;
    for mut told in posted.into_iter().filter(|_| answer.status < 300) {
        told.body["clientIp"] = json!(from.ip());
        told.body["uri"] = json!(uri.path());
        service.hub.tell(told);
    }
    Ok(rights::shown(&caller, answer))
}

/// What listeners hear of a request, should it be granted.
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

fn is_stream(uri: &http::Uri) -> bool {
    uri.path().trim_matches('/') == "v2/events"
}

/// Lets somebody listen to what happens.
async fn listen(
    service: &Service,
    (door, from): (&Door, SocketAddr),
    uri: &http::Uri,
    headers: &HeaderMap,
) -> Result<Response<Body>, Answer> {
    let caller = caller(door).await?;
    let may = caller.may(Right::View, Object::Something);
    may.map_err(|why| rights::refuse(&caller, &why.to_string()))?;
    let query = request::Query::parse(uri.query().unwrap_or_default());
    let last = headers.get("last-event-id").and_then(|id| id.to_str().ok());
    let listener = Listener {
        caller,
        address: from.to_string(),
        kinds: query.all("event_type").map(str::to_owned).collect(),
        last: last.map(str::to_owned),
    };
    let (phase, stop) = (service.phase.clone(), service.stop.clone());
    Ok(service.hub.listen(listener, phase, stop))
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

async fn read_body(headers: &HeaderMap, body: Body) -> Result<bytes::Bytes, Answer> {
    let too_large = || {
        Answer::refuse(
            413,
            format!("the body is larger than {BODY_LEN_MAX} bytes; send less at once"),
        )
    };
    let announced = headers.get(header::CONTENT_LENGTH);
    let announced = announced.and_then(|v| v.to_str().ok()?.parse::<u64>().ok());
    if announced.is_some_and(|len| len > BODY_LEN_MAX as u64) {
        return Err(too_large());
    }
    match Limited::new(body, BODY_LEN_MAX).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if error.is::<http_body_util::LengthLimitError>() => Err(too_large()),
        Err(error) => Err(Answer::refuse(400, format!("the body broke off: {error}"))),
    }
}

/// Who answers a request.
enum Lead {
    Here,
    /// Another process, at this URL.
    There(String),
    /// Nobody, and what to say instead.
    Nowhere(Answer),
}

/// Who leads. A request that comes while the process starts, right after a master, or while
/// another process takes over, waits a little.
async fn lead(service: &Service) -> Lead {
    let mut phases = service.phase.clone();
    let known = phases.wait_for(|phase| !matches!(phase, Phase::Waiting(_)));
    let _ = tokio::time::timeout(START_PATIENCE, known).await;
    let phase = service.phase.borrow().clone();
    match phase {
        Phase::Serving => Lead::Here,
        Phase::Standby(leader) => Lead::There(leader),
        Phase::Waiting(reason) => Lead::Nowhere(Answer::refuse(
            503,
            format!(
                "no services process is known to lead (masters: {}): {reason}",
                service.settings.master
            ),
        )),
        Phase::Dead(reason) => Lead::Nowhere(Answer::refuse(503, reason)),
    }
}

/// Puts a request to the core and waits for its answer.
async fn ask(service: &Service, request: Request) -> Result<Answer, Answer> {
    send(service, |reply| Message::Request { request, reply }).await
}

/// Sends the loop a message and waits for its answer.
async fn send(
    service: &Service,
    message: impl FnOnce(oneshot::Sender<Answer>) -> Message,
) -> Result<Answer, Answer> {
    let (reply, answer) = oneshot::channel();
    let message = message(reply);
    let asked = async {
        service.messages.send(message).await.ok()?;
        answer.await.ok()
    };
    match tokio::time::timeout(ANSWER_TIMEOUT, asked).await {
        Ok(Some(answer)) => Ok(answer),
        Ok(None) => Err(Answer::refuse(
            503,
            "this services process leads no more; what was asked may have happened, look before \
             you ask again",
        )),
        Err(_) => Err(Answer::refuse(
            503,
            format!(
                "the masters' store at {} did not answer within {} s; what was asked may still \
                 happen, look before you ask again",
                service.settings.master,
                ANSWER_TIMEOUT.as_secs()
            ),
        )),
    }
}

async fn stats(service: &Service) -> Option<crate::core::Stats> {
    if *service.phase.borrow() != Phase::Serving {
        return None;
    }
    let (reply, answer) = oneshot::channel();
    service.messages.send(Message::Stats(reply)).await.ok()?;
    Some(answer.await.ok()?.stats)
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
