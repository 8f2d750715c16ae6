//! Detects requests that a browser sends for a page of another origin.
//!
//! Any page can make its visitor's browser post to any address, including one that only that
//! visitor can reach, and with the password that the browser remembers. The browser then names the
//! page in `Origin`, which programs do not send. A page can also point its own host name at the
//! server ("DNS rebinding"), so without TLS a name is trusted only if the server knows it.

use std::net::IpAddr;

use axum::extract::Request;
use axum::http::uri::Authority;
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};

/// The host and port that a request is addressed to.
pub fn addressed(request: &Request) -> Option<Authority> {
    let host = request.headers().get(header::HOST);
    let host = host.and_then(|host| host.as_bytes().try_into().ok());
    host.or_else(|| request.uri().authority().cloned())
}

/// Whether no attacker can control where `host` points: it is an IP address, `localhost`, or one of
/// `names`.
pub fn is_own_host(host: &str, names: &[String]) -> bool {
    let host = host.trim_end_matches('.');
    host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || host.eq_ignore_ascii_case("localhost")
        || names.iter().any(|name| name.eq_ignore_ascii_case(host))
}

/// Whether a request may change something and comes from another origin. `names` are the server's
/// host names.
pub fn is_foreign(request: &Request, names: &[String]) -> bool {
    let origin = request.headers().get(header::ORIGIN);
    let Some(origin) = origin.filter(|_| !request.method().is_safe()) else {
        return false;
    };
    let origin = origin.to_str().ok().and_then(|text| text.split_once("://"));
    let (Some((scheme, page_authority)), Some(target)) = (origin, addressed(request)) else {
        return true;
    };
    // Behind a proxy that rewrites `Host`, only the browser knows the origin. It sends this header
    // only over https.
    let site = request.headers().get("sec-fetch-site");
    let is_same =
        target == page_authority || scheme == "https" && site.is_some_and(|s| s == "same-origin");
    !(is_same && (scheme == "https" || is_own_host(target.host(), names)))
}

/// The response to a cross-origin request.
pub fn refusal() -> Response {
    let reason = "cross-origin requests may not change the cluster; use the master's web UI, \
               `allot`, or a client that sends no `Origin`\n";
    (StatusCode::FORBIDDEN, reason).into_response()
}

/// Rejects cross-origin changes on a port that serves no web UI. Use it with
/// `axum::middleware::from_fn`.
pub async fn refuse_foreign_pages(request: Request, next: Next) -> Response {
    if is_foreign(&request, &[]) {
        return refusal();
    }
    next.run(request).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_servers_own_page_and_programs_change_something() {
        for (method, host, origin, foreign) in [
            ("POST", "one:5050", None, false),
            ("GET", "one:5050", Some("http://other"), false),
            ("POST", "ONE:5050", Some("http://one:5050"), false),
            ("POST", "[::1]:5050", Some("http://[::1]:5050"), false),
            ("POST", "proxy", Some("https://proxy"), false),
            ("POST", "one:5050", Some("http://one:31000"), true),
            ("PUT", "one:5050", Some("https://other"), true),
            ("POST", "one:5050", Some("null"), true),
            ("POST", "rebound:5050", Some("http://rebound:5050"), true),
        ] {
            let mut request = Request::builder().method(method).header("host", host);
            if let Some(origin) = origin {
                request = request.header("origin", origin);
            }
            let request = request.body(axum::body::Body::empty()).unwrap();
            let found = is_foreign(&request, &["one".to_owned()]);
            assert_eq!(found, foreign, "{method} {host} {origin:?}");
        }
    }
}
