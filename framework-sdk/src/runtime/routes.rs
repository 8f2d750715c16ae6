//! A framework's routes. Each declares its permission, which is checked before its handler runs.

use std::sync::Arc;

use allotment_security::cutoff::is_grpc;
use axum::Router;
use axum::body::Body;
use axum::extract::{ConnectInfo, Request, State};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::Response;
use axum::routing::MethodRouter;
use http::request::Parts;
use http::{StatusCode, Uri};
use tonic::codegen::Service as _;

use super::client::OriginalClient;
use super::failure::Failure;
use super::forward::{ForwardError, read_body};
use super::process::{Leader, Location, Process, Status};
use super::service::Service;
use super::signature;
use crate::security::{AuthContext, Object, Peer, Right, refuse_foreign_pages};

/// The callers that may use a route on a secured cluster.
///
/// Every handler can extract `Extension<AuthContext>`. Unless the route is [`Self::Public`] or
/// [`Self::Token`], it can also extract `Extension<Caller>`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Anyone.
    Public,
    /// Callers with this permission in the framework's role.
    Role(Right),
    /// Callers with this permission on the whole cluster.
    Cluster(Right),
    /// Callers with at least one permission. The handler must check the object of the request.
    PerObject,
    /// The request contains a secret, which the handler must check. It needs TLS, and its path
    /// stays out of the audit log.
    Token,
}

/// The process that serves a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// The one that receives the request.
    Process,
    /// The leader. Standbys forward the request.
    Leader,
}

/// Which calls of a gRPC method go to the audit log. For HTTP, all but the safe methods do, except
/// on a route from [`Routes::call`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audit {
    /// All calls.
    Always,
    /// Denied calls.
    IfDenied,
}

/// The kind of a route, which determines how it is audited.
#[derive(Debug, Clone, Copy)]
pub(super) enum RuntimeRouteKind {
    Route,
    Call,
    Site,
    Rpc(Audit),
}

type Handlers<S> = MethodRouter<Arc<Process<S>>>;

/// The routes of a [`Service`]. Paths use axum's syntax, and extra slashes at both ends of a
/// request's path are ignored.
pub struct Routes<S: Service> {
    process: Arc<Process<S>>,
    router: Router<Arc<Process<S>>>,
    paths: Vec<String>,
    /// The fixed beginnings of the paths that pages of other origins may post to.
    open_prefixes: Vec<String>,
}

struct RouteRule<S: Service> {
    process: Arc<Process<S>>,
    path: String,
    access: Access,
    scope: Scope,
    kind: RuntimeRouteKind,
}

/// A request's URI before its path was trimmed. Every request has it as an extension.
#[derive(Debug, Clone)]
pub struct OriginalTarget(pub Uri);

impl OriginalTarget {
    pub(super) fn from_parts(head: &Parts) -> &Uri {
        head.extensions.get().map_or(&head.uri, |Self(uri)| uri)
    }
}

impl<S: Service> Routes<S> {
    pub(super) fn new(process: Arc<Process<S>>) -> Self {
        Self {
            process,
            router: Router::new(),
            paths: Vec::new(),
            open_prefixes: Vec::new(),
        }
    }

    /// Adds a route that the leader answers. Its handlers can extract [`Leader`].
    pub fn route(self, path: &str, access: Access, handlers: Handlers<S>) -> Self {
        self.add(
            path,
            (access, Scope::Leader, RuntimeRouteKind::Route),
            handlers,
        )
    }

    /// Like [`Self::route`], but only denied requests go to the audit log. Use it for frequent
    /// requests that change no configuration, since every record waits for a master.
    pub fn call(self, path: &str, access: Access, handlers: Handlers<S>) -> Self {
        self.add(
            path,
            (access, Scope::Leader, RuntimeRouteKind::Call),
            handlers,
        )
    }

    /// Like [`Self::call`], for web pages that users provide. `path` must end with a parameter.
    ///
    /// The handler must reject cross-origin requests itself where they matter. It sees the client's
    /// `Host` also behind a standby, and can extract `Extension<OriginalClient>`.
    pub fn site(self, path: &str, access: Access, handlers: Handlers<S>) -> Self {
        let rule = (access, Scope::Leader, RuntimeRouteKind::Site);
        self.add(path, rule, handlers)
    }

    /// Adds a route that every process answers itself.
    pub fn local(self, path: &str, access: Access, handlers: Handlers<S>) -> Self {
        self.add(
            path,
            (access, Scope::Process, RuntimeRouteKind::Route),
            handlers,
        )
    }

    /// Adds a gRPC method, such as `/allot.v1.Batch/SubmitJobs`, that the leader answers.
    pub fn rpc(self, path: &str, access: Access, audit: Audit, handlers: Handlers<S>) -> Self {
        self.add(
            path,
            (access, Scope::Leader, RuntimeRouteKind::Rpc(audit)),
            handlers,
        )
    }

    /// Lets the leader answer all other paths.
    pub fn fallback(mut self, access: Access, handlers: Handlers<S>) -> Self {
        let handlers = self.guarded(
            "",
            (access, Scope::Leader, RuntimeRouteKind::Route),
            handlers,
        );
        let handlers = handlers.with_state::<()>(Arc::clone(&self.process));
        self.router = self.router.fallback_service(handlers);
        self
    }

    pub(super) fn is_replicated(&self) -> bool {
        self.process.service.directory().is_some()
    }

    pub(super) fn contains(&self, path: &str) -> bool {
        self.paths.iter().any(|known| known == path)
    }

    pub(super) fn add(
        mut self,
        path: &str,
        rule: (Access, Scope, RuntimeRouteKind),
        handlers: Handlers<S>,
    ) -> Self {
        // A foreign page cannot know a path's token.
        if (rule.0 == Access::Token || matches!(rule.2, RuntimeRouteKind::Site))
            && let Some((prefix, _)) = path.split_once("/{")
            && !prefix.is_empty()
        {
            self.open_prefixes.push(format!("{prefix}/"));
        }
        let handlers = self.guarded(path, rule, handlers);
        self.router = self.router.route(path, handlers);
        self.paths.push(path.to_owned());
        self
    }

    fn guarded(
        &self,
        path: &str,
        (access, scope, kind): (Access, Scope, RuntimeRouteKind),
        handlers: Handlers<S>,
    ) -> Handlers<S> {
        let rule = RouteRule {
            process: Arc::clone(&self.process),
            path: path.to_owned(),
            access,
            scope,
            kind,
        };
        handlers.layer(from_fn_with_state(Arc::new(rule), guard::<S>))
    }

    /// Builds the router for the port.
    pub(super) fn into_router(self) -> Router {
        let counters = self.process.counters.clone();
        let router: Router = self.router.with_state(self.process);
        let serve = move |request: Request| {
            let (mut router, counters) = (router.clone(), counters.clone());
            async move {
                let (mut head, body) = request.into_parts();
                let response = match S::intercept(&head) {
                    Some(response) => response,
                    None => {
                        trim_path(&mut head);
                        let Ok(response) = router.call(Request::from_parts(head, body)).await;
                        response
                    }
                };
                counters.requests.inc();
                if response.status().as_u16() >= 400 {
                    counters.refusals.inc();
                }
                response
            }
        };
        let open_prefixes: Arc<[String]> = self.open_prefixes.into();
        let check_origin = move |request: Request, next: Next| {
            let is_open = open_prefixes
                .iter()
                .any(|it| request.uri().path().starts_with(it));
            async move {
                match is_open {
                    true => next.run(request).await,
                    false => refuse_foreign_pages(request, next).await,
                }
            }
        };
        Router::new().fallback(serve).layer(from_fn(check_origin))
    }
}

fn trim_path(head: &mut Parts) {
    head.extensions.insert(OriginalTarget(head.uri.clone()));
    let trimmed = head.uri.path().trim_matches('/');
    if trimmed.len() + 1 == head.uri.path().len() {
        return;
    }
    let query = head.uri.query().map(|query| format!("?{query}"));
    if let Ok(uri) = format!("/{trimmed}{}", query.unwrap_or_default()).parse() {
        head.uri = uri;
    }
}

/// The middleware of every route: forwards the request to the leader if needed, and otherwise
/// authorizes and audits it.
async fn guard<S: Service>(
    State(rule): State<Arc<RouteRule<S>>>,
    ConnectInfo(peer): ConnectInfo<Peer>,
    request: Request,
    next: Next,
) -> Response {
    let (mut head, mut body) = request.into_parts();
    let is_rpc = is_grpc(&head.headers);
    let render = |failure: Failure| match is_rpc {
        true => tonic::Status::from(failure).into_http(),
        false => S::render(failure),
    };
    let process = &rule.process;
    if rule.access == Access::Token && process.config.credentials.are_there() && !peer.is_encrypted
    {
        let reason = "this request contains a secret, so it needs TLS: use https";
        return render(Failure::new(StatusCode::UPGRADE_REQUIRED, reason));
    }
    let mut auth = process.guard.of_headers(Some(&peer), &head.headers);
    if S::SIGV4
        && auth.is_signed(&head)
        && let Err(failure) = signature::require_tls(&peer)
    {
        return render(failure);
    }
    if matches!(rule.kind, RuntimeRouteKind::Site) {
        let client = OriginalClient::of(&process.config.credentials, &peer, &head.headers);
        head.extensions.insert(client);
    }
    let mut leader = None;
    if rule.scope == Scope::Leader {
        match forward(process, &auth, &head, &mut body).await {
            Ok(ForwardOutcome::Local(local_leader)) => leader = Some(local_leader),
            // The leader has audited it.
            Ok(ForwardOutcome::Forwarded(response)) => return response,
            Err(failure) => return render(failure),
        }
        // The request would wait for the commit without a word. Metrics do not depend on it.
        let stall = process.service.directory().and_then(|it| it.stall());
        if let Some(reason) = stall.filter(|_| rule.path != "/metrics") {
            return render(Failure::unavailable(reason));
        }
    }
    let (call, is_change) = rule.audit_rule(&head, is_rpc);
    let response = match rule
        .authorize(leader, &mut auth, &mut head, &mut body)
        .await
    {
        Ok(()) => next.run(Request::from_parts(head, body)).await,
        Err(failure) => render(failure),
    };
    auth.finish(&call, is_change, response).await
}

enum ForwardOutcome<S: Service> {
    Forwarded(Response),
    Local(Leader<S>),
}

/// Forwards a request unless this process leads. If the leader has just died, its successor gets
/// the request.
async fn forward<S: Service>(
    process: &Process<S>,
    auth: &AuthContext,
    head: &Parts,
    body: &mut Body,
) -> Result<ForwardOutcome<S>, Failure> {
    let target = OriginalTarget::from_parts(head);
    let mut unreached = Vec::new();
    loop {
        let url = match process.locate().await? {
            Location::Here(leader) => return Ok(ForwardOutcome::Local(leader)),
            Location::There(url) => url,
        };
        if let Some(index) = unreached.iter().position(|(dead, _)| *dead == url) {
            let (_, failure) = unreached.swap_remove(index);
            return Err(failure);
        }
        let bytes = read_body(&head.headers, std::mem::take(body), S::BODY_LEN_MAX).await?;
        *body = Body::from(bytes.clone());
        match process
            .forwarder
            .send(&url, auth, (head, target), bytes)
            .await
        {
            Ok(response) => return Ok(ForwardOutcome::Forwarded(response)),
            Err(ForwardError::Failed(failure)) => return Err(failure),
            Err(ForwardError::NotReached(failure)) => {
                let dead = Status::Standby(url.clone());
                process.wait_until(|status| *status != dead).await;
                unreached.push((url, failure));
            }
        }
    }
}

impl<S: Service> RouteRule<S> {
    /// The call's name in the audit log, and whether it is recorded even if it is allowed.
    fn audit_rule(&self, head: &Parts, is_rpc: bool) -> (String, bool) {
        let path = match self.access {
            Access::Token => &self.path,
            _ => head.uri.path(),
        };
        match self.kind {
            RuntimeRouteKind::Rpc(audit) => {
                let method = path.rsplit('.').next().unwrap_or(path);
                (method.to_owned(), audit == Audit::Always)
            }
            // An unknown method. A declared HTTP route is audited whatever its content type is.
            RuntimeRouteKind::Route if is_rpc && self.access == Access::Public => {
                (path.to_owned(), false)
            }
            RuntimeRouteKind::Route => (format!("{} {path}", head.method), !head.method.is_safe()),
            RuntimeRouteKind::Call | RuntimeRouteKind::Site => {
                (format!("{} {path}", head.method), false)
            }
        }
    }

    /// Checks the permission, and adds the extensions that handlers extract.
    async fn authorize(
        &self,
        leader: Option<Leader<S>>,
        auth: &mut AuthContext,
        head: &mut Parts,
        body: &mut Body,
    ) -> Result<(), Failure> {
        if let Some(leader) = leader {
            let is_open = matches!(self.access, Access::Public | Access::Token);
            if S::SIGV4 && !is_open && auth.is_signed(head) {
                *auth = signature::verify(auth, head, body, S::BODY_LEN_MAX).await?;
            }
            *auth = S::authenticate(&self.process, &leader.state, head, auth.clone())?;
            head.extensions.insert(leader);
        }
        head.extensions.insert(auth.clone());
        let (right, object) = match self.access {
            Access::Public | Access::Token => return Ok(()),
            Access::Role(right) => (right, Object::Role(self.process.role().as_str())),
            Access::Cluster(right) => (right, Object::Cluster),
            Access::PerObject => (Right::View, Object::Something),
        };
        let caller = auth.caller().await?;
        let allowed = caller.may(right, object);
        allowed.map_err(|reason| Failure::denied(&caller, &reason))?;
        head.extensions.insert(caller);
        Ok(())
    }
}

impl<S: Service> std::fmt::Debug for Routes<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(&self.paths).finish()
    }
}
