//! Authentication and authorization of every request to this agent's port.
//!
//! Reading a task's files or running commands in it requires the permission to run in the task's
//! role. The service that handles the request identifies the task and checks with the
//! [`AuthContext`]. Custom executors are authenticated by the executor API itself, and may connect
//! without TLS.

use allotment_client::guard::{AuthContext, Guard};
use allotment_security::incoming::PeerSocket;
use allotment_security::{Object, Right, accounts, origin};
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use tonic::{Code, Status};

use super::mesos::route_of;

/// The permission that a path requires.
#[derive(Debug, PartialEq, Eq)]
enum RequiredPermission {
    /// No permission, or the handler checks for itself.
    Nothing,
    /// This permission on at least one object.
    Somewhere(Right),
    /// This permission on the whole cluster.
    Everywhere(Right),
}

/// The permission for a path, after Mesos' other spellings of it have been normalized.
fn required_permission(route: &str) -> RequiredPermission {
    match route {
        "/health" | "/api/v1/executor" => RequiredPermission::Nothing,
        "/metrics" | "/metrics/snapshot" | "/gpus" | "/allot.v1.Images/List" => {
            RequiredPermission::Somewhere(Right::View)
        }
        // These handlers filter their listings, and check further permissions for changes.
        "/api/v1" | "/state" | "/version" | "/logging/toggle" => {
            RequiredPermission::Somewhere(Right::View)
        }
        "/containers" | "/monitor/statistics" => RequiredPermission::Somewhere(Right::View),
        "/allot.v1.Volumes/List" => RequiredPermission::Somewhere(Right::View),
        "/allot.v1.Volumes/Find" => RequiredPermission::Somewhere(Right::Run),
        // These handlers read and write the files of every user.
        _ if route.starts_with("/allot.v1.Volumes/") => {
            RequiredPermission::Everywhere(Right::Administer)
        }
        "/flags" | "/allot.v1.Tasks/Measure" => RequiredPermission::Everywhere(Right::View),
        _ if route.starts_with("/allot.v1.Executor/") => RequiredPermission::Nothing,
        // These handlers check permissions themselves.
        "/files/browse" | "/files/read" | "/files/download" => RequiredPermission::Nothing,
        _ if route.starts_with("/allot.v1.Sandbox/") => RequiredPermission::Nothing,
        "/allot.v1.Tasks/Connect" => RequiredPermission::Nothing,
        _ if route.starts_with("/usage/") => RequiredPermission::Nothing,
        "/step-containers" => RequiredPermission::Nothing,
        "/time-limit" => RequiredPermission::Everywhere(Right::Run),
        _ if route.starts_with("/allot.v1.Containers/") => RequiredPermission::Nothing,
        _ => RequiredPermission::Everywhere(Right::Operate),
    }
}

/// Normalizes Mesos' other spellings of a path, so that authorization and routing agree.
fn normalized(uri: &Uri) -> Option<Uri> {
    let route = Some(route_of(uri.path())).filter(|route| *route != uri.path())?;
    let target = match uri.query() {
        Some(query) => format!("{route}?{query}"),
        None => route.to_owned(),
    };
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(target.parse().ok()?);
    Uri::from_parts(parts).ok()
}

/// Marks a response whose request goes to the audit log.
#[derive(Debug, Clone, Copy)]
struct Audited;

/// The response to a change, on a path that also serves reads.
pub(super) fn audited(response: impl IntoResponse) -> Response {
    let mut response = response.into_response();
    response.extensions_mut().insert(Audited);
    response
}

/// The authentication context that the middleware attached to a request.
pub(super) fn auth_context<T>(request: &tonic::Request<T>) -> Result<AuthContext, Status> {
    let found = request.extensions().get::<AuthContext>().cloned();
    found
        .ok_or_else(|| Status::internal("the request has no authentication context; this is a bug"))
}

/// The middleware that authorizes every request before it is routed.
pub(super) async fn authorize_request(
    State(guard): State<Guard>,
    ConnectInfo(PeerSocket { peer, .. }): ConnectInfo<PeerSocket>,
    mut request: Request,
    next: Next,
) -> Response {
    if origin::is_foreign(&request, &[]) {
        return origin::refusal();
    }
    let authorization = request.headers().get(header::AUTHORIZATION);
    let authorization = authorization.and_then(|authorization| authorization.to_str().ok());
    let auth = guard.door(Some(&peer), authorization);
    if let Some(uri) = normalized(request.uri()) {
        *request.uri_mut() = uri;
    }
    let checked = match required_permission(request.uri().path()) {
        RequiredPermission::Nothing => Ok(()),
        RequiredPermission::Somewhere(right) => auth.may_in(right, Object::Something).await,
        RequiredPermission::Everywhere(right) => auth.may_in(right, Object::Cluster).await,
    };
    let path = request.uri().path();
    let call = path.strip_prefix("/allot.v1.").unwrap_or(path).to_owned();
    let response = match checked {
        Ok(()) => {
            request.extensions_mut().insert(auth.clone());
            next.run(request).await
        }
        Err(status) => rejection_response(status, &request),
    };
    let is_change = is_change(&call) || response.extensions().get::<Audited>().is_some();
    auth.finish(&call, is_change, response).await
}

/// Whether a call goes to the audit log even if it is allowed.
fn is_change(call: &str) -> bool {
    call.starts_with("Containers/")
        || (call.starts_with("Volumes/") && call != "Volumes/List")
        || ["Images/Pull", "Images/Remove", "Tasks/Connect"].contains(&call)
}

/// Checks that the caller may act as a Unix user of this host, who may be given by number.
pub(super) async fn may_run_as(auth: &AuthContext, user: &str) -> Result<(), Status> {
    let caller = auth.caller().await?;
    if caller.may_run_as("*").is_ok() {
        return Ok(());
    }
    let user = user
        .split_once(':')
        .map_or(user, |(user, _group)| user)
        .to_owned();
    let named = move || {
        user.parse()
            .ok()
            .and_then(accounts::user_name)
            .unwrap_or(user)
    };
    let name = tokio::task::spawn_blocking(named).await;
    let name = name.map_err(|join_error| Status::internal(join_error.to_string()))?;
    let may = caller.may_run_as(&name);
    may.map_err(|reason| Status::permission_denied(reason.to_string()))
}

fn rejection_response(status: Status, request: &Request) -> Response {
    let kind = request.headers().get(header::CONTENT_TYPE);
    if kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
        return status.into_http();
    }
    let code = match status.code() {
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    let mut response = (code, format!("{}\n", status.message())).into_response();
    if code == StatusCode::UNAUTHORIZED {
        let realm = axum::http::HeaderValue::from_static("Basic realm=\"Allotment\"");
        response
            .headers_mut()
            .insert(header::WWW_AUTHENTICATE, realm);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_path_needs_the_same_permission() {
        let operate = || RequiredPermission::Everywhere(Right::Operate);
        let view = || RequiredPermission::Somewhere(Right::View);
        for (target, routed, expected) in [
            (
                "/slave(1)/flags.json/",
                "/flags",
                RequiredPermission::Everywhere(Right::View),
            ),
            ("/slave%281%29/api/v1/operator", "/api/v1", view()),
            ("/api/v1/executors", "/api/v1", view()),
            (
                "/api/v1/executor/../../v1",
                "/api/v1/executor",
                RequiredPermission::Nothing,
            ),
            (
                "/files/read.json?path=a",
                "/files/read?path=a",
                RequiredPermission::Nothing,
            ),
            ("/slave(1)/files/debug.json", "/files/debug", operate()),
            (
                "/usage/f/t.json",
                "/usage/f/t.json",
                RequiredPermission::Nothing,
            ),
            ("/slave(1)/usage/f/t", "/slave(1)/usage/f/t", operate()),
            ("/slave(1)/slave(1)/state", "/slave(1)/state", operate()),
            ("/", "/", operate()),
        ] {
            let uri: Uri = target.parse().unwrap();
            let uri = normalized(&uri).unwrap_or(uri);
            assert_eq!(uri.to_string(), routed);
            assert_eq!(required_permission(uri.path()), expected, "{target}");
        }
    }
}
