//! Serves each HTTP API on a port of its own. The leader chooses the ports, and standbys follow it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::runtime::{Failure, Status};
use allotment_framework_sdk::security::{Incoming, Object, Pool, PrincipalKind, Right};
use allotment_security::origin;
use axum::body::Body;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::{Json, Router};
use futures_util::FutureExt as _;
use http::{HeaderValue, header};
use tokio::net::TcpListener;
use tokio::sync::{Mutex, mpsc, oneshot};
use tracing::warn;

use super::access::FunctionsApiCall;
use super::{FunctionsLeader, FunctionsProcess};
use crate::archive::hash;
use crate::internal::core::{ApiOrigin, FunctionsRequest};

/// The route at which standbys read the ports.
pub(super) const PATH: &str = "/v1/function-ports";
/// Marks a request that came to an API's own port. A page cannot make a browser send it to another.
pub(super) const OWN_PORT: &str = "allot-own-port";
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const TABLE_LEN_MAX: usize = 16 * 1024 * 1024;

/// Lets request handlers wait until the ports are up to date.
#[derive(Debug)]
pub(super) struct OriginUpdates {
    sender: mpsc::Sender<oneshot::Sender<()>>,
    receiver: Mutex<mpsc::Receiver<oneshot::Sender<()>>>,
}

impl OriginUpdates {
    pub(super) fn new() -> Self {
        let (sender, receiver) = mpsc::channel(1024);
        Self {
            sender,
            receiver: receiver.into(),
        }
    }

    pub(super) async fn wait(&self) {
        let (done, waiting) = oneshot::channel();
        if self.sender.send(done).await.is_ok() {
            let _stopping = waiting.await;
        }
    }
}

/// The port of each API that the caller may see.
pub(super) async fn list(visit: FunctionsApiCall) -> Result<Json<BTreeMap<String, u16>>, Failure> {
    let all = visit
        .leader
        .handle
        .peek(|core| core.origins())
        .await?
        .into_iter();
    let visible = all.filter(|(_, (role, _))| visit.caller.can(Right::View, Object::Role(role)));
    Ok(Json(
        visible
            .filter_map(|(api, (_, it))| Some((api, it.port?)))
            .collect(),
    ))
}

struct ApiListeners {
    process: Arc<FunctionsProcess>,
    router: Router,
    /// Each API's port. Dropping the sender closes it.
    open: BTreeMap<String, (u16, oneshot::Sender<()>)>,
}

/// Keeps this process's ports up to date.
pub(super) async fn run(process: Arc<FunctionsProcess>, router: Router) {
    let service = Arc::clone(&process.service);
    let mut requests = service.origin_updates.receiver.lock().await;
    let dial = process.config.credentials.dial(PrincipalKind::Program);
    let (pool, mut status) = (Pool::new(dial.within(CHECK_INTERVAL)), process.status());
    let mut listeners = ApiListeners {
        process,
        router,
        open: BTreeMap::new(),
    };
    loop {
        let mut waiting = Vec::new();
        tokio::select! {
            _ = requests.recv_many(&mut waiting, 1024) => {}
            _ = status.changed() => {}
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
        }
        let current = status.borrow_and_update().clone();
        if let Some(leader) = listeners.process.leading() {
            let _term_has_ended = listeners
                .assign(&leader, service.config.http_ports.as_ref())
                .await;
        } else if let Status::Standby(url) = current
            && service.config.http_ports.is_some()
            && let Ok(Some(ports)) = tokio::time::timeout(CHECK_INTERVAL, fetch(&pool, &url)).await
        {
            listeners.follow(ports).await;
        }
        drop(waiting);
    }
}

async fn fetch(pool: &Pool, leader: &str) -> Option<BTreeMap<String, u16>> {
    let request = Request::get(format!("{leader}{PATH}")).body(Body::empty());
    let response = pool.request(request.ok()?).await.ok()?;
    let body = axum::body::to_bytes(Body::new(response.into_body()), TABLE_LEN_MAX).await;
    serde_json::from_slice(&body.ok()?).ok()
}

impl ApiListeners {
    async fn follow(&mut self, ports: BTreeMap<String, u16>) {
        self.open
            .retain(|api, (port, _)| ports.get(api) == Some(port));
        for (api, port) in ports {
            let _tried_again_later = self.listen(&api, port).await;
        }
    }

    async fn assign(
        &mut self,
        leader: &FunctionsLeader,
        range: Option<&RangeInclusive<u16>>,
    ) -> Result<(), Failure> {
        let apis = leader.handle.peek(|core| core.origins()).await?;
        let usable = |it: &ApiOrigin| {
            it.port
                .filter(|port| range.is_some_and(|it| it.contains(port)))
        };
        self.open
            .retain(|api, (port, _)| apis.get(api).and_then(|(_, it)| usable(it)) == Some(*port));
        let (mut free, mut changes) = (None, BTreeMap::new());
        for (api, (role, known)) in &apis {
            let (port, problem) = match (usable(known), range) {
                (_, None) => (None, None),
                (Some(port), _) => {
                    let error = self.listen(api, port).await.err();
                    let fix = "stop the program that has it";
                    (
                        Some(port),
                        error.map(|it| format!("cannot listen on {port}: {it}; {fix}")),
                    )
                }
                (None, Some(range)) => {
                    let free = free.get_or_insert_with(|| {
                        let taken = apis.values().filter_map(|(_, it)| it.port).collect();
                        &BTreeSet::from_iter(range.clone()) - &taken
                    });
                    let port = self
                        .listen_on_any(api, preferred(role, api, range), free)
                        .await;
                    let problem = "all ports are in use; widen `allot functions --http-ports`";
                    (port, port.is_none().then(|| problem.to_owned()))
                }
            };
            let origin = ApiOrigin { port, problem };
            if origin != *known {
                if let Some(problem) = &origin.problem {
                    warn!(api, problem, "an HTTP API has no port of its own");
                }
                changes.insert(api.clone(), origin);
            }
        }
        if !changes.is_empty() {
            leader
                .handle
                .ask(FunctionsRequest::SetOrigins(changes))
                .await??;
        }
        Ok(())
    }

    async fn listen_on_any(
        &mut self,
        api: &str,
        first: u16,
        free: &mut BTreeSet<u16>,
    ) -> Option<u16> {
        loop {
            let port = *free.range(first..).next().or_else(|| free.first())?;
            free.remove(&port);
            if self.listen(api, port).await.is_ok() {
                return Some(port);
            }
        }
    }

    async fn listen(&mut self, api: &str, port: u16) -> io::Result<()> {
        if self.open.contains_key(api) {
            return Ok(());
        }
        let config = &self.process.config;
        let listener = TcpListener::bind((config.listen.ip(), port)).await?;
        let prefix = format!("/origin/{api}");
        let add_prefix = from_fn(move |request, next: Next| next.run(prefixed(request, &prefix)));
        let router = Router::new()
            .fallback_service(self.router.clone())
            .layer(add_prefix);
        let (stop, stopped) = oneshot::channel();
        let incoming = Incoming::new(listener, config.credentials.clone());
        tokio::spawn(incoming.serve_with_header_case(router, stopped.map(drop).boxed()));
        self.open.insert(api.to_owned(), (port, stop));
        Ok(())
    }
}

/// The port depends on the names, so an API that is deleted and created again usually keeps its URL,
/// and another one does not inherit what browsers have stored for it.
fn preferred(role: &str, api: &str, range: &RangeInclusive<u16>) -> u16 {
    let digest = hash(format!("{role} {api}").as_bytes());
    let offset = usize::from_str_radix(&digest[..7], 16).unwrap_or(0) % range.len().max(1);
    range.clone().nth(offset).unwrap_or_else(|| *range.start())
}

/// The request with its path below `prefix`. No other route of the framework can then match it.
fn prefixed(mut request: Request, prefix: &str) -> Request {
    let host = origin::addressed(&request).and_then(|it| HeaderValue::try_from(it.as_str()).ok());
    let target = request.uri().path_and_query().map_or("/", |it| it.as_str());
    let target = format!("{prefix}/{}", target.strip_prefix('/').unwrap_or(target));
    *request.uri_mut() = (target.parse()).unwrap_or_else(|_| http::Uri::from_static("/origin/-/"));
    let headers = request.headers_mut();
    if let Some(host) = host {
        headers.insert(header::HOST, host);
    }
    headers.insert(OWN_PORT, HeaderValue::from_static("1"));
    request
}
