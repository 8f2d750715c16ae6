//! HTTP requests as API Gateway's events, and results as responses. Pure.

use std::collections::BTreeMap;

use allotment_framework_sdk::Timestamp;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, header};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use crate::definition::ACCOUNT;
use crate::trigger::{GatewayPayloadFormat, Http};

/// Gives a function's pages an origin of their own, so that their scripts cannot use the visitor's
/// credentials for the cluster.
const SANDBOX: &str = "sandbox allow-scripts allow-forms allow-popups allow-downloads";

/// Why a function's result is not a valid HTTP response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GatewayResponseError {
    #[error("it is not JSON")]
    NotJson,
    #[error("it has no statusCode")]
    MissingStatus,
    #[error("its statusCode is invalid")]
    InvalidStatus,
    #[error("its body is not Base64")]
    InvalidBase64,
    #[error("its header {name:.100?} is invalid")]
    InvalidHeader { name: String },
    #[error("it has more than 1000 headers")]
    TooManyHeaders,
}

/// A route that matches a request.
#[derive(Debug)]
pub(crate) struct RouteMatch {
    /// The route with the highest rank is used.
    pub(crate) rank: (Vec<u8>, bool),
    pub(crate) route: Http,
    parameters: BTreeMap<String, String>,
}

/// A request below an API.
#[derive(Debug)]
pub(crate) struct GatewayRequest<'a> {
    pub(crate) api: &'a str,
    pub(crate) method: &'a Method,
    pub(crate) path: &'a str,
    pub(crate) query: &'a str,
    pub(crate) headers: &'a HeaderMap,
    pub(crate) body: &'a [u8],
    pub(crate) source_ip: String,
    pub(crate) user: Option<&'a str>,
    pub(crate) request_id: &'a str,
    pub(crate) now: Timestamp,
}

/// Matches a route. Literal segments rank above parameters, and those above `{greedy+}`.
pub(crate) fn matches(route: &Http, method: &Method, path: &str) -> Option<RouteMatch> {
    let named = route.method.as_deref().filter(|name| *name != "ANY");
    if named.is_some_and(|name| name != method.as_str()) {
        return None;
    }
    let (mut rank, mut parameters) = (Vec::new(), BTreeMap::new());
    if let Some(pattern) = &route.path {
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let mut segments = path.split('/').filter(|it| !it.is_empty());
        for wanted in pattern.split('/').filter(|it| !it.is_empty()) {
            let mut value = decode(segments.next()?);
            match wanted.strip_prefix('{').and_then(|it| it.strip_suffix('}')) {
                Some(name) => {
                    let greedy = name.strip_suffix('+');
                    if greedy.is_some() {
                        value.extend(segments.by_ref().map(|it| format!("/{}", decode(it))));
                    }
                    rank.push(if greedy.is_some() { 1 } else { 2 });
                    parameters.insert(greedy.unwrap_or(name).to_owned(), value);
                }
                None if value == wanted => rank.push(3),
                None => return None,
            }
        }
        if segments.next().is_some() {
            return None;
        }
        rank.push(0);
    }
    let (rank, route) = ((rank, named.is_some()), route.clone());
    Some(RouteMatch {
        rank,
        route,
        parameters,
    })
}

fn grouped(pairs: impl Iterator<Item = (String, String)>) -> BTreeMap<String, Vec<String>> {
    let mut groups: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, value) in pairs {
        groups.entry(name).or_default().push(value);
    }
    groups
}

/// An object with one value for each name; null if there is none.
fn flattened(groups: &BTreeMap<String, Vec<String>>, pick: impl Fn(&[String]) -> Value) -> Value {
    let object = groups
        .iter()
        .map(|(name, values)| (name.clone(), pick(values)));
    if groups.is_empty() {
        Value::Null
    } else {
        object.collect()
    }
}

/// Format 1.0 keeps a client's spelling, which is lost here. Most clients send `Content-Type`.
fn title_case(name: &str) -> String {
    let starts = std::iter::once(true).chain(name.chars().map(|c| c == '-'));
    let letters = name.chars().zip(starts);
    letters
        .map(|(c, is_start)| if is_start { c.to_ascii_uppercase() } else { c })
        .collect()
}

/// The event for a request.
pub(crate) fn event(call: &GatewayRequest<'_>, found: &RouteMatch) -> Value {
    let route = &found.route;
    // The cluster's credentials never reach a function.
    let is_private = |name: &HeaderName, value: &HeaderValue| {
        let scheme = value
            .as_bytes()
            .split(|it| *it == b' ')
            .next()
            .unwrap_or_default();
        let is_ours = [&b"Basic"[..], b"AWS4-HMAC-SHA256"]
            .iter()
            .any(|it| it.eq_ignore_ascii_case(scheme));
        name.as_str().starts_with("allot-")
            || name == header::AUTHORIZATION && (!route.public || is_ours)
    };
    let headers = call
        .headers
        .iter()
        .filter(|(name, value)| !is_private(name, value));
    let mut headers = grouped(headers.map(|(name, value)| {
        let name = match route.format {
            GatewayPayloadFormat::V1 => title_case(name.as_str()),
            GatewayPayloadFormat::V2 => name.to_string(),
        };
        (name, String::from_utf8_lossy(value.as_bytes()).into_owned())
    }));
    let query = grouped(form_urlencoded::parse(call.query.as_bytes()).into_owned());
    let text = |name: HeaderName| call.headers.get(name).and_then(|it| it.to_str().ok());
    let (body, is_encoded) = match str::from_utf8(call.body) {
        Ok("") => (None, false),
        Ok(text) => (Some(text.to_owned()), false),
        Err(_) => (Some(BASE64_STANDARD.encode(call.body)), true),
    };
    let parameters = Some(&found.parameters).filter(|it| !it.is_empty());
    let millis = call.now.as_millis();
    let time =
        jiff::Timestamp::from_millisecond(millis.try_into().unwrap_or(0)).unwrap_or_default();
    let time = time.strftime("%d/%b/%Y:%H:%M:%S +0000").to_string();
    let (method, agent) = (call.method.as_str(), text(header::USER_AGENT));
    if route.format == GatewayPayloadFormat::V1 {
        let resource = route.path.as_deref().unwrap_or("/{proxy+}");
        return json!({
            "resource": resource, "path": call.path, "httpMethod": method,
            "headers": flattened(&headers, |values| json!(values.last())),
            "multiValueHeaders": headers,
            "queryStringParameters": flattened(&query, |values| json!(values.last())),
            "multiValueQueryStringParameters": flattened(&query, |values| json!(values)),
            "pathParameters": parameters, "stageVariables": null,
            "requestContext": {
                "accountId": ACCOUNT, "apiId": call.api, "domainName": text(header::HOST),
                "resourcePath": resource, "httpMethod": method, "path": call.path,
                "protocol": "HTTP/1.1", "stage": "Prod", "requestId": call.request_id,
                "requestTime": time, "requestTimeEpoch": millis,
                "identity": { "sourceIp": call.source_ip, "userAgent": agent, "user": call.user },
            },
            "body": body, "isBase64Encoded": is_encoded,
        });
    }
    let key = route.path.as_ref().map_or_else(
        || "$default".to_owned(),
        |path| format!("{} {path}", route.method.as_deref().unwrap_or("ANY")),
    );
    let cookies = headers.remove("cookie").map(|lines| lines.join("; "));
    let mut event = json!({
        "version": "2.0", "routeKey": key, "rawPath": call.path, "rawQueryString": call.query,
        "cookies": cookies.as_ref().map(|line| line.split("; ").collect::<Vec<_>>()),
        "headers": flattened(&headers, |values| json!(values.join(","))),
        "queryStringParameters": flattened(&query, |values| json!(values.join(","))),
        "pathParameters": parameters,
        "requestContext": {
            "accountId": ACCOUNT, "apiId": call.api, "domainName": text(header::HOST),
            "domainPrefix": call.api, "requestId": call.request_id, "routeKey": key,
            "stage": "$default", "time": time, "timeEpoch": millis,
            "http": {
                "method": method, "path": call.path, "protocol": "HTTP/1.1",
                "sourceIp": call.source_ip, "userAgent": agent,
            },
        },
        "body": body, "isBase64Encoded": is_encoded,
    });
    if let Some(user) = call.user {
        event["requestContext"]["authorizer"] = json!({ "iam": { "userId": user } });
    }
    if let Some(fields) = event.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    event
}

fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

/// The response for a function's result.
pub(crate) fn response(
    format: GatewayPayloadFormat,
    result: &[u8],
) -> Result<Response<Vec<u8>>, GatewayResponseError> {
    let result: Value =
        serde_json::from_slice(result).map_err(|_| GatewayResponseError::NotJson)?;
    let mut response = match (result.get("statusCode"), format) {
        (Some(status), _) => explicit(status, &result)?,
        (None, GatewayPayloadFormat::V1) => return Err(GatewayResponseError::MissingStatus),
        (None, GatewayPayloadFormat::V2) if result.is_null() => Response::new(b"null".to_vec()),
        (None, GatewayPayloadFormat::V2) => Response::new(plain(&result).into_bytes()),
    };
    let headers = response.headers_mut();
    for name in [
        header::CONTENT_LENGTH,
        header::TRANSFER_ENCODING,
        header::CONNECTION,
    ] {
        headers.remove(name);
    }
    headers
        .entry(header::CONTENT_TYPE)
        .or_insert(HeaderValue::from_static("application/json"));
    Ok(response)
}

/// Isolates a response that is served from the framework's own origin.
pub(crate) fn sandbox(response: &mut Response<Vec<u8>>) {
    let policy = HeaderValue::from_static(SANDBOX);
    response
        .headers_mut()
        .append(header::CONTENT_SECURITY_POLICY, policy);
}

fn explicit(status: &Value, result: &Value) -> Result<Response<Vec<u8>>, GatewayResponseError> {
    let body = plain(&result["body"]);
    let mut response = Response::new(match result["isBase64Encoded"] == true {
        true => BASE64_STANDARD
            .decode(body)
            .map_err(|_| GatewayResponseError::InvalidBase64)?,
        false => body.into_bytes(),
    });
    let code = plain(status)
        .parse::<StatusCode>()
        .ok()
        .filter(|it| !it.is_informational());
    *response.status_mut() = code.ok_or(GatewayResponseError::InvalidStatus)?;
    let fields = |name: &str| result[name].as_object().into_iter().flatten();
    let single = fields("headers").map(|(name, value)| (name.as_str(), value));
    let lists = fields("multiValueHeaders").map(|(name, values)| (name.as_str(), values));
    let lists = lists.chain([("set-cookie", &result["cookies"])]);
    let multiple = lists.flat_map(|(name, values)| {
        values
            .as_array()
            .into_iter()
            .flatten()
            .map(move |value| (name, value))
    });
    for (name, value) in multiple.chain(single) {
        let parsed = HeaderName::try_from(name)
            .ok()
            .zip(HeaderValue::try_from(plain(value)).ok());
        let (name, value) = parsed.ok_or_else(|| GatewayResponseError::InvalidHeader {
            name: name.to_owned(),
        })?;
        let headers = response.headers_mut();
        if headers.len() >= 1000 {
            return Err(GatewayResponseError::TooManyHeaders);
        }
        if !headers.get_all(&name).iter().any(|known| *known == value) {
            headers.append(name, value);
        }
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_route_wins() {
        let paths = [
            None,
            Some("/"),
            Some("/{rest+}"),
            Some("/items/{id}"),
            Some("/items/new"),
        ];
        let routes = paths.map(|path| Http {
            path: path.map(str::to_owned),
            ..Http::default()
        });
        for (path, winner, parameter) in [
            ("/", "/", None),
            ("/items/new/", "/items/new", None),
            ("/items/a%20b", "/items/{id}", Some("a b")),
            ("/items/1/2", "/{rest+}", Some("items/1/2")),
        ] {
            let found = routes
                .iter()
                .filter_map(|route| matches(route, &Method::GET, path));
            let best = found.max_by_key(|found| found.rank.clone()).unwrap();
            assert_eq!(best.route.path.as_deref(), Some(winner));
            assert_eq!(
                best.parameters.values().next().map(String::as_str),
                parameter
            );
        }
    }

    #[test]
    fn results_become_responses_and_cannot_inject_headers() {
        let of = |format, result: Value| response(format, result.to_string().as_bytes());
        assert_eq!(
            of(GatewayPayloadFormat::V2, json!("hello")).unwrap().body(),
            b"hello"
        );
        assert!(of(GatewayPayloadFormat::V1, json!("hello")).is_err());
        let result = json!({"statusCode": 201, "cookies": ["a=1", "b=2"], "body": "/w==", "isBase64Encoded": true});
        let made = of(GatewayPayloadFormat::V2, result).unwrap();
        assert_eq!(
            (made.status().as_u16(), &made.body()[..]),
            (201, &[255][..])
        );
        assert_eq!(made.headers().get_all("set-cookie").iter().count(), 2);
        assert!(
            of(
                GatewayPayloadFormat::V2,
                json!({"statusCode": 200, "headers": {"a": "1\r\nb: 2"}})
            )
            .is_err()
        );
    }
}
