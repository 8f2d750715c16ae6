//! The web UI's sign-in routes and its session cookie.

use std::collections::BTreeMap;

use allotment_security::{Peer, origin};
use axum::Router;
use axum::extract::{Query, Request, State};
use axum::response::{AppendHeaders, Html, IntoResponse as _, Redirect, Response};
use axum::routing::get;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::{HeaderMap, StatusCode, header};
use oauth2::url::form_urlencoded::byte_serialize;
use tonic::{Code, Status};

use super::super::clock::now;
use super::AccessService;
use super::login::{BrowserLoginAttempt, LOGIN_TIMEOUT};
use crate::access::{AccessControl, jwt};

/// The routes that need no credentials.
pub(super) const PUBLIC_ROUTES: [&str; 3] = ["/ui/login", "/ui/login/callback", "/ui/logout"];
const SESSION_COOKIE: &str = "__Secure-allot-session";
const ATTEMPT_COOKIE: &str = "__Secure-allot-login";

type SignInQuery = Query<BTreeMap<String, String>>;

pub(in super::super) fn router(service: AccessService) -> Router {
    Router::new()
        .route("/ui/login", get(login))
        .route("/ui/login/callback", get(callback))
        .route("/ui/logout", get(logout))
        // The authentication middleware makes the browser prompt for a password here.
        .route("/ui/password", get(async || Redirect::to("/ui/")))
        .with_state(service)
}

fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let lines = headers.get_all(header::COOKIE).into_iter();
    let mut pairs = lines
        .filter_map(|line| line.to_str().ok())
        .flat_map(|line| line.split(';'));
    pairs.find_map(|pair| pair.trim().strip_prefix(name)?.strip_prefix('='))
}

/// Without `seconds` the cookie expires when the browser closes.
fn set_cookie(name: &str, value: &str, seconds: Option<u64>) -> (header::HeaderName, String) {
    let age = seconds.map_or_else(String::new, |seconds| format!("; Max-Age={seconds}"));
    let line = format!("{name}={value}; Path=/ui; Secure; HttpOnly; SameSite=Lax{age}");
    (header::SET_COOKIE, line)
}

/// Turns the cookie of a live session into a bearer token, which all later checks understand.
pub(super) fn use_cookie(access: &AccessControl, headers: &mut HeaderMap) {
    let live = cookie(headers, SESSION_COOKIE).filter(|value| access.by_cookie(value).is_some());
    if let Some(Ok(bearer)) = live.map(|value| format!("Bearer {value}").parse()) {
        headers.insert(header::AUTHORIZATION, bearer);
    }
}

/// Whether a request has a session cookie, live or not.
pub(in super::super) fn has_cookie(headers: &HeaderMap) -> bool {
    cookie(headers, SESSION_COOKIE).is_some()
}

fn escaped(text: &str) -> String {
    let escape_char = |c: char| match c {
        '<' | '>' | '&' | '"' | '\'' => format!("&#{};", u32::from(c)),
        _ => c.to_string(),
    };
    text.chars().map(escape_char).collect()
}

fn page(status: StatusCode, body: &str) -> Response {
    let headers = [
        (
            header::CONTENT_SECURITY_POLICY,
            "default-src 'none'; frame-ancestors 'none'",
        ),
        (header::CACHE_CONTROL, "no-store"),
    ];
    let html = format!(
        "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\"><meta name=\"color-scheme\" \
         content=\"light dark\"><title>Sign in to Allotment</title><h1>Allotment</h1>{body}</html>\n"
    );
    (status, headers, Html(html)).into_response()
}

/// The page that lists the sign-in methods, if a provider allows logins.
pub(super) fn sign_in_page(access: &AccessControl) -> Option<Response> {
    let issuers = access.issuers().iter();
    let links: String = issuers
        .filter(|issuer| jwt::options(issuer).client_id.is_some())
        .map(|issuer| {
            let query: String = byte_serialize(issuer.issuer.as_bytes()).collect();
            let name = escaped(&issuer.issuer);
            format!("<p><a href=\"/ui/login?issuer={query}\">Sign in with {name}</a></p>")
        })
        .collect();
    let password = "<p><a href=\"/ui/password\">Sign in with a password</a></p>";
    (!links.is_empty()).then(|| page(StatusCode::UNAUTHORIZED, &(links + password)))
}

fn failure(status: &Status) -> Response {
    let code = match status.code() {
        Code::PermissionDenied | Code::Unauthenticated => StatusCode::FORBIDDEN,
        Code::Unavailable | Code::ResourceExhausted => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::BAD_REQUEST,
    };
    let reason = escaped(status.message());
    page(
        code,
        &format!("<p>Sign-in failed: {reason}</p><p><a href=\"/ui/\">Back</a></p>"),
    )
}

async fn login(
    State(service): State<AccessService>,
    Query(query): SignInQuery,
    request: Request,
) -> Response {
    if let Some(Some(leader)) = service.core.leader_elsewhere() {
        let query = request.uri().query().unwrap_or_default();
        return Redirect::temporary(&format!("https://{leader}/ui/login?{query}")).into_response();
    }
    let host = origin::addressed(&request).map(|host| host.to_string());
    let redirect = format!("https://{}/ui/login/callback", host.unwrap_or_default());
    let issuer = query.get("issuer").map(String::as_str);
    match service.browser_login(issuer, redirect).await {
        Ok((url, attempt)) => {
            let attempt = URL_SAFE_NO_PAD.encode(serde_json::json!(attempt).to_string());
            let cookie = set_cookie(ATTEMPT_COOKIE, &attempt, Some(LOGIN_TIMEOUT.as_secs()));
            ([cookie], Redirect::to(&url)).into_response()
        }
        Err(status) => failure(&status),
    }
}

async fn callback(
    State(service): State<AccessService>,
    Query(mut query): SignInQuery,
    request: Request,
) -> Response {
    let attempt = cookie(request.headers(), ATTEMPT_COOKIE)
        .and_then(|value| URL_SAFE_NO_PAD.decode(value).ok())
        .and_then(|json| serde_json::from_slice::<BrowserLoginAttempt>(&json).ok())
        .filter(|attempt| query.get("state") == Some(&attempt.state));
    let Some(attempt) = attempt else {
        let reason = "this browser did not start the login, or it took too long; try again";
        return failure(&Status::invalid_argument(reason));
    };
    let Some(code) = query.remove("code") else {
        let error = query.get("error").map_or("no code", String::as_str);
        let reason = format!("the provider responded with \"{error:.100}\"; try again");
        return failure(&Status::permission_denied(reason));
    };
    let from = request.extensions().get::<Peer>();
    let from = from
        .map(|peer| peer.address.to_string())
        .unwrap_or_default();
    match service.finish_browser_login(attempt, code, &from).await {
        Ok(session) => {
            let cookies = [
                set_cookie(SESSION_COOKIE, &session, None),
                set_cookie(ATTEMPT_COOKIE, "", Some(0)),
            ];
            (AppendHeaders(cookies), Redirect::to("/ui/")).into_response()
        }
        Err(status) => failure(&status),
    }
}

async fn logout(State(service): State<AccessService>, headers: HeaderMap) -> Response {
    // A link on another site must not sign the user out.
    let site = headers.get("sec-fetch-site");
    if site.is_some_and(|site| site != "same-origin" && site != "none") {
        return Redirect::to("/ui/").into_response();
    }
    let session = cookie(&headers, SESSION_COOKIE);
    let ended = service
        .core
        .update(|access| Ok(((), access.end_sessions(session, now()))));
    if let Err(status) = ended.await {
        return failure(&status);
    }
    let body = "<p>You are signed out.</p><p><a href=\"/ui/\">Sign in</a></p>";
    (
        [set_cookie(SESSION_COOKIE, "", Some(0))],
        page(StatusCode::OK, body),
    )
        .into_response()
}
