//! Cross-origin resource sharing (CORS).
//!
//! HTTP APIs and function URLs answer preflight requests and add the headers to all responses. A
//! REST API only answers `OPTIONS` with fixed headers, and its function sends its own.

use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, header};

use crate::trigger::{Cors, GatewayPayloadFormat, Http};

const RESPONSE_HEADERS: [HeaderName; 6] = [
    header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
    header::ACCESS_CONTROL_ALLOW_HEADERS,
    header::ACCESS_CONTROL_ALLOW_METHODS,
    header::ACCESS_CONTROL_ALLOW_ORIGIN,
    header::ACCESS_CONTROL_EXPOSE_HEADERS,
    header::ACCESS_CONTROL_MAX_AGE,
];

fn text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

fn set(headers: &mut HeaderMap, name: HeaderName, value: &str) {
    if let Some(value) = HeaderValue::try_from(value)
        .ok()
        .filter(|it| !it.is_empty())
    {
        headers.insert(name, value);
    }
}

/// The method that a preflight request asks about.
pub(crate) fn requested_method(request: &HeaderMap) -> Option<Method> {
    request.get(header::ORIGIN)?;
    text(request, header::ACCESS_CONTROL_REQUEST_METHOD)?
        .parse()
        .ok()
}

/// The value of `Access-Control-Allow-Origin` for a request, if its origin is allowed.
fn allowed_origin<'a>(cors: &Cors, request: &'a HeaderMap) -> Option<&'a str> {
    let origin = text(request, header::ORIGIN)?;
    let is_match = |pattern: &&String| match pattern.split_once('*') {
        Some((start, end)) => origin.starts_with(start) && origin.ends_with(end),
        None => pattern.eq_ignore_ascii_case(origin),
    };
    let pattern = cors.origins.iter().find(is_match)?;
    // Browsers reject `*` for a request with credentials.
    Some(if pattern == "*" && !cors.credentials {
        "*"
    } else {
        origin
    })
}

/// The response to an `OPTIONS` request, unless it is for the function.
pub(crate) fn preflight(route: &Http, request: &HeaderMap) -> Option<Response<Vec<u8>>> {
    let cors = route.cors.as_deref()?;
    let mut response = Response::new(Vec::new());
    let (origin, methods, names) = if route.format == GatewayPayloadFormat::V1 {
        (
            cors.origins.join(","),
            cors.methods.join(","),
            cors.headers.join(","),
        )
    } else {
        let method = requested_method(request)?;
        *response.status_mut() = StatusCode::NO_CONTENT;
        set(response.headers_mut(), header::VARY, "origin");
        let Some(origin) = allowed_origin(cors, request) else {
            return Some(response);
        };
        // Browsers take `*` literally for `Authorization`, and for requests with credentials.
        let list = |allowed: &[String], asked: &str| match allowed.iter().any(|it| it == "*") {
            true => asked.to_owned(),
            false => allowed.join(","),
        };
        let asked = text(request, header::ACCESS_CONTROL_REQUEST_HEADERS).unwrap_or_default();
        (
            origin.to_owned(),
            list(&cors.methods, method.as_str()),
            list(&cors.headers, asked),
        )
    };
    let headers = response.headers_mut();
    allow(cors, &origin, headers);
    set(headers, header::ACCESS_CONTROL_ALLOW_METHODS, &methods);
    set(headers, header::ACCESS_CONTROL_ALLOW_HEADERS, &names);
    headers.extend(
        cors.max_age_secs
            .map(|it| (header::ACCESS_CONTROL_MAX_AGE, it.into())),
    );
    Some(response)
}

fn allow(cors: &Cors, origin: &str, response: &mut HeaderMap) {
    set(response, header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    set(
        response,
        header::ACCESS_CONTROL_EXPOSE_HEADERS,
        &cors.expose_headers.join(","),
    );
    if cors.credentials {
        set(response, header::ACCESS_CONTROL_ALLOW_CREDENTIALS, "true");
    }
}

/// Replaces a response's CORS headers with those of its route.
pub(crate) fn apply(route: &Http, request: &HeaderMap, response: &mut HeaderMap) {
    let Some(cors) = (route.cors.as_deref()).filter(|_| route.format != GatewayPayloadFormat::V1)
    else {
        return;
    };
    for name in RESPONSE_HEADERS {
        response.remove(name);
    }
    response.append(header::VARY, HeaderValue::from_static("origin"));
    if let Some(origin) = allowed_origin(cors, request) {
        allow(cors, origin, response);
    }
}
