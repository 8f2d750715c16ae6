//! HTTP: bytes to requests, answers to bytes.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::security::{Door, Guard, Object, Peer, Right, teams};
use allotment_framework_sdk::{Bytes, Cluster, Role};
use axum::body::Body;
use axum::extract::{ConnectInfo, Query, State};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use http::{Method, StatusCode, header};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};

use super::driver::Leader;
use super::leadership::Phase;
use super::metrics;
use super::proxy::Proxy;
use super::rights::Visitor;
use crate::config::Config;
use crate::core::request::{self, Action, BODY_LEN_MAX, Scope};
use crate::core::{Answer, Request};

/// How long a request waits for somebody to lead.
const START_PATIENCE: Duration = Duration::from_secs(2);
/// Events that wait for whoever watches; beyond them he loses his watch.
const EVENTS_MAX: usize = 16 * 1024;

/// What `allot spark conf` must know: the answer to `GET /v1/site/NAMESPACE`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Site {
    /// See [`Config::shared`].
    pub shared: Option<String>,
    /// See [`Config::distribution`].
    pub distribution: Option<String>,
    /// On a secured cluster: what Spark shows in the name of whoever asked.
    pub token: Option<String>,
    /// On a secured cluster: whom Spark is to trust, in PEM.
    pub authorities: Option<String>,
}

/// What every request needs.
#[derive(Debug)]
pub(super) struct Service {
    pub(super) config: Config,
    pub(super) guard: Guard,
    cluster: Cluster,
    phase: watch::Receiver<Phase>,
    proxy: Proxy,
}

impl IntoResponse for Answer {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        (status, Json(self.body)).into_response()
    }
}

pub(super) fn router(service: Arc<Service>) -> Router {
    Router::new().fallback(serve).with_state(service)
}

async fn serve(
    State(service): State<Arc<Service>>,
    ConnectInfo(peer): ConnectInfo<Peer>,
    request: http::Request<Body>,
) -> Response {
    let mut door = service.guard.of_headers(Some(&peer), request.headers());
    let call = format!("{} {}", request.method(), request.uri().path());
    let is_change = !request.method().is_safe();
    let response = route(&service, (&peer, &mut door), request)
        .await
        .into_response();
    if response.extensions().get::<Forwarded>().is_some() {
        return response;
    }
    door.finish(&call, is_change, response).await
}

/// Marks a response of the leader, which has audited the request.
#[derive(Debug, Clone)]
struct Forwarded;

async fn route(
    service: &Service,
    (peer, door): (&Peer, &mut Door),
    request: http::Request<Body>,
) -> Result<Response, Answer> {
    let mut phases = service.phase.clone();
    let phase = phases.borrow().clone();
    match request.uri().path() {
        "/health" => return Ok(health(&phase).into_response()),
        "/metrics" => {
            service
                .visitor((peer, door), request.headers(), None)
                .await?
                .may(Right::View, Object::Something)?;
            let stats = match phase {
                Phase::Leading(leader) => leader.stats().await,
                Phase::Waiting(_) | Phase::Standby(_) => None,
            };
            return Ok((
                [(header::CONTENT_TYPE, metrics::CONTENT_TYPE)],
                metrics::text(stats),
            )
                .into_response());
        }
        _ => {}
    }
    // Answered so, Spark's client asks for its watch again as a plain stream.
    if request
        .headers()
        .get(header::UPGRADE)
        .is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"))
    {
        return Ok(Json(json!({})).into_response());
    }
    let known = phases.wait_for(|phase| !matches!(phase, Phase::Waiting(_)));
    drop(tokio::time::timeout(START_PATIENCE, known).await);
    let phase = phases.borrow().clone();
    match phase {
        Phase::Waiting(reason) => Err(Answer::refuse(
            503,
            format!("no process of the Spark framework leads: {reason}"),
        )),
        Phase::Standby(leader) => {
            let door = service.guard.door(Some(peer), None);
            let mut response = service.proxy.forward(&leader, &door, request).await?;
            response.extensions_mut().insert(Forwarded);
            Ok(response)
        }
        Phase::Leading(leader) => service.answer(&leader, (peer, door), request).await,
    }
}

fn health(phase: &Phase) -> Answer {
    Answer::ok(match phase {
        Phase::Leading(_) => json!({"healthy": true}),
        Phase::Standby(leader) => json!({"healthy": true, "leader": leader}),
        Phase::Waiting(reason) => json!({"healthy": true, "waiting": reason}),
    })
}

fn role_of(app: &Value) -> Object<'_> {
    app["role"].as_str().map_or(Object::Something, Object::Role)
}

impl Service {
    pub(super) fn new(config: Config, cluster: Cluster, phase: watch::Receiver<Phase>) -> Self {
        Self {
            guard: Guard::new(config.credentials.clone()),
            proxy: Proxy::new(&config.credentials),
            config,
            cluster,
            phase,
        }
    }

    async fn answer(
        &self,
        leader: &Leader,
        (peer, door): (&Peer, &mut Door),
        request: http::Request<Body>,
    ) -> Result<Response, Answer> {
        let (head, body) = request.into_parts();
        let visitor = self
            .visitor((peer, door), &head.headers, leader.signer.as_deref())
            .await?;
        visitor.may(Right::View, Object::Something)?;
        let path: Vec<&str> = head.uri.path().trim_matches('/').split('/').collect();
        let answer = match (&head.method, path.as_slice()) {
            (&Method::GET, [""] | ["v1", "applications"]) => {
                let mut answer = self.explained(leader, Request::List).await;
                if let Some(Value::Array(apps)) = answer.body.get_mut("applications") {
                    apps.retain(|app| visitor.caller.can(Right::View, role_of(app)));
                }
                answer
            }
            (&Method::GET, ["v1", "applications", id]) => {
                let answer = self
                    .explained(leader, Request::Show((*id).to_owned()))
                    .await;
                visitor.may(Right::View, role_of(&answer.body))?;
                answer
            }
            (&Method::DELETE, ["v1", "applications", id]) => {
                visitor.door.about(format!("Spark application {id}"));
                let found = leader.ask(Request::Show((*id).to_owned()), None).await;
                if found.status != 200 {
                    return Err(found);
                }
                visitor.may(Right::Run, role_of(&found.body))?;
                leader.ask(Request::Remove((*id).to_owned()), None).await
            }
            (&Method::GET, ["v1", "site", namespace]) => {
                let scope =
                    Scope::of(namespace, &leader.role).map_err(|why| Answer::refuse(400, why))?;
                visitor.may(Right::Run, Object::Role(scope.role.as_str()))?;
                Answer::ok(json!(Site {
                    shared: self.config.shared.clone(),
                    distribution: self.config.distribution.clone(),
                    token: visitor.token,
                    authorities: self.authorities(),
                }))
            }
            _ => {
                return self
                    .answer_spark(leader, (peer, visitor), &head, body)
                    .await;
            }
        };
        Ok(answer.into_response())
    }

    /// Asks after a fresh look at the cluster, if something waits.
    async fn explained(&self, leader: &Leader, request: Request) -> Answer {
        if leader.stats().await.is_some_and(|stats| stats.waiting > 0) {
            leader.clone().survey(self.cluster.clone()).await;
        }
        leader.ask(request, None).await
    }

    async fn answer_spark(
        &self,
        leader: &Leader,
        (peer, visitor): (&Peer, Visitor),
        head: &http::request::Parts,
        body: Body,
    ) -> Result<Response, Answer> {
        let body = axum::body::to_bytes(body, BODY_LEN_MAX).await.map_err(|_| {
            Answer::refuse(413, format!("the body broke off or is larger than {BODY_LEN_MAX} bytes; keep large files out of SPARK_CONF_DIR"))
        })?;
        // Any web page can make a browser post text or a form to this machine, but no JSON.
        let is_json = head
            .headers
            .get(header::CONTENT_TYPE)
            .is_some_and(|kind| kind.as_bytes().starts_with(b"application/json"));
        if head.method == Method::POST && !is_json {
            return Err(Answer::refuse(
                415,
                "send the body with Content-Type: application/json",
            ));
        }
        let query = Query::<BTreeMap<String, String>>::try_from_uri(&head.uri)
            .map_err(|error| Answer::refuse(400, error.body_text()))?;
        let (mut scope, mut action) = request::read(
            (head.method.as_str(), head.uri.path()),
            &query,
            &body,
            &leader.role,
        )?;
        let role = scope.role.clone();
        let right = if head.method == Method::GET {
            Right::View
        } else {
            Right::Run
        };
        visitor.door.about(match &action {
            Action::CreatePod(pod) => format!("Spark pod {} in role {role}", pod.name()),
            _ => format!("role {role}"),
        });
        visitor.may(right, Object::Role(role.as_str()))?;
        scope.caller = visitor.caller.name().map(str::to_owned);
        if right == Right::Run {
            self.may_serve(peer, &role).await?;
        }
        if let Action::CreatePod(pod) = &mut action {
            match pod.user() {
                Some(user) => visitor.may_run_as(user)?,
                None if visitor.may_run_as(&self.config.user).is_ok() => {}
                None if role == Role::star() => pod.run_as(teams::account("spark")),
                None => pod.run_as(teams::account(role.as_str())),
            }
            if let Some((token, authorities)) = visitor.token.zip(self.authorities()) {
                pod.entrust(token, authorities);
            }
        }
        let (sender, events) = matches!(action, Action::WatchPods(_))
            .then(|| mpsc::channel(EVENTS_MAX))
            .unzip();
        let answer = leader.ask(Request::Spark(scope, action), sender).await;
        Ok(match events {
            Some(events) if answer.status == 200 => stream(events),
            _ => answer.into_response(),
        })
    }
}

/// The events of a watch. [`Door::finish`] ends them with the permission to see them.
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
