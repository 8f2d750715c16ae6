//! Request middleware. It checks that a request comes from the UI's own origin and that this master
//! leads, then adds security headers to the response.

use std::sync::Arc;

use allotment_master::HttpVisitor;
use allotment_security::{Peer, origin};
use axum::Json;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Redirect, Response};
use http::{HeaderValue, StatusCode, header};
use serde_json::json;

use super::WebUiState;

/// The content security policy: no external resources, nothing inline, and no conversion of strings
/// to markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; form-action 'none'; base-uri 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

pub(super) async fn guard(
    State(page): State<Arc<WebUiState>>,
    visitor: HttpVisitor,
    request: Request,
    next: Next,
) -> Response {
    let changes = !request.method().is_safe() && !request.uri().path().contains("/shell");
    let peer = request.extensions().get::<Peer>();
    let is_encrypted = peer.is_some_and(|peer| peer.is_encrypted);
    let refusal = reject_foreign_origin(&page, &request, is_encrypted)
        .or_else(|| redirect_to_leader(&page, &request));
    let mut response = match refusal {
        Some(refusal) => refusal,
        None => next.run(request).await,
    };
    if changes && response.status().is_success() {
        page.caches.invalidate(&visitor.caller);
    }
    // An anonymous visitor is prompted to authenticate when attempting a change.
    let is_denied = matches!(response.status().as_u16(), 401 | 403);
    if changes && is_denied && is_encrypted && visitor.caller.name().is_none() {
        *response.status_mut() = StatusCode::UNAUTHORIZED;
        let realm = HeaderValue::from_static("Basic realm=\"Allotment\"");
        response
            .headers_mut()
            .insert(header::WWW_AUTHENTICATE, realm);
    }
    for (name, value) in [
        ("content-security-policy", POLICY),
        ("x-content-type-options", "nosniff"),
        ("referrer-policy", "same-origin"),
        ("cross-origin-resource-policy", "same-origin"),
        ("cache-control", "no-store"),
    ] {
        let entry = response.headers_mut().entry(name);
        entry.or_insert_with(|| HeaderValue::from_static(value));
    }
    response
}

fn reject_foreign_origin(
    page: &WebUiState,
    request: &Request,
    is_encrypted: bool,
) -> Option<Response> {
    let hosts = &page.settings.hosts;
    // Every browser sends a `User-Agent` header, and `allot` does not.
    if !is_encrypted
        && request.headers().contains_key(header::USER_AGENT)
        && request.uri().path() != "/"
        && let Some(here) = origin::addressed(request)
        && !origin::is_own_host(here.host(), hosts)
    {
        let reason = format!(
            "{} is not a known host name of this master, and is rejected to prevent DNS \
             rebinding; use the master's IP address, or start it with --page-host NAME\n",
            here.host()
        );
        return Some((StatusCode::MISDIRECTED_REQUEST, reason).into_response());
    }
    origin::is_foreign(request, hosts).then(origin::refusal)
}

/// A follower redirects the browser to the leader. While there is no leader, it serves the UI,
/// which reports that.
fn redirect_to_leader(page: &WebUiState, request: &Request) -> Option<Response> {
    let leader = page.master.leader_elsewhere()?;
    let path = request.uri().path();
    if path.starts_with("/ui/api/") {
        let message = match &leader {
            Some(leader) => format!("{leader} is now the leader"),
            None => "No leader is elected: a majority of the masters must be running and able to \
                 reach each other; see `allot master check`"
                .to_owned(),
        };
        let body = Json(json!({ "message": message, "leader": leader }));
        return Some((StatusCode::SERVICE_UNAVAILABLE, body).into_response());
    }
    let leader = leader.filter(|_| path.ends_with('/'))?;
    Some(Redirect::temporary(&format!("//{leader}{path}")).into_response())
}
