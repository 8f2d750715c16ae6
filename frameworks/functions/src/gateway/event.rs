//! The events of REST APIs, HTTP APIs and function URLs.

use std::collections::BTreeMap;
use std::net::IpAddr;

use allotment_framework_sdk::Timestamp;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::{HeaderMap, HeaderName, Method, header};
use serde_json::{Value, json};

use super::{CLUSTER_COOKIES, RouteMatch, decoded};
use crate::archive::hash;
use crate::internal::definition::ACCOUNT;
use crate::trigger::{GatewayPayloadFormat, Http};

/// The headers of one connection, and those that the gateway sets.
const REPLACED: [&str; 11] = [
    "connection",
    "expect",
    "host",
    "keep-alive",
    "proxy-authorization",
    "te",
    "transfer-encoding",
    "upgrade",
    "x-forwarded-for",
    "x-forwarded-port",
    "x-forwarded-proto",
];
/// Beside `text/*`, the media types that HTTP APIs and function URLs do not encode.
const TEXT_TYPES: [&str; 3] = [
    "application/json",
    "application/javascript",
    "application/xml",
];

type ValuesByName = BTreeMap<String, Vec<String>>;

/// A request below an API.
#[derive(Debug)]
pub(crate) struct GatewayRequest<'a> {
    pub(crate) api: &'a str,
    pub(crate) method: &'a Method,
    /// As it was sent, with its stage.
    pub(crate) path: &'a str,
    pub(crate) query: &'a str,
    pub(crate) headers: &'a HeaderMap,
    /// The client's spelling of each of `headers`. Only REST APIs need it.
    pub(crate) spelled_names: &'a [String],
    pub(crate) body: &'a [u8],
    /// With its port, if the client sent one.
    pub(crate) host: &'a str,
    pub(crate) is_https: bool,
    pub(crate) source_ip: IpAddr,
    /// Nothing but this API is served at the request's origin.
    pub(crate) has_own_origin: bool,
    pub(crate) user: Option<&'a str>,
    pub(crate) request_id: &'a str,
    pub(crate) now: Timestamp,
}

fn grouped(pairs: impl Iterator<Item = (String, String)>) -> ValuesByName {
    let mut groups = ValuesByName::new();
    for (name, value) in pairs {
        groups.entry(name).or_default().push(value);
    }
    groups
}

/// An object with one value for each name; null if there is none.
fn flattened(groups: &ValuesByName, pick: impl Fn(&[String]) -> Value) -> Value {
    let object = groups
        .iter()
        .map(|(name, values)| (name.clone(), pick(values)));
    if groups.is_empty() {
        Value::Null
    } else {
        object.collect()
    }
}

/// The event for a request.
pub(crate) fn event(call: &GatewayRequest<'_>, found: &RouteMatch) -> Value {
    match found.route.format {
        GatewayPayloadFormat::V1 | GatewayPayloadFormat::V1Http => call.version_1(found),
        GatewayPayloadFormat::V2 => call.version_2(found),
    }
}

impl GatewayRequest<'_> {
    fn header(&self, name: HeaderName) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// A header's value for the function. The cluster's credentials never reach it.
    fn passed_value(&self, route: &Http, name: &str, value: String) -> Option<String> {
        let is_dropped = match name {
            "authorization" => {
                let scheme = value.split(' ').next().unwrap_or_default();
                !route.public
                    || scheme.eq_ignore_ascii_case("AWS4-HMAC-SHA256")
                    || scheme.eq_ignore_ascii_case("Basic") && !self.has_own_origin
            }
            "cookie" => {
                let cookies = value.split(';').map(str::trim);
                let passed = Vec::from_iter(cookies.filter(|it| !it.starts_with(CLUSTER_COOKIES)));
                return (!passed.is_empty()).then(|| passed.join("; "));
            }
            "content-length" => route.format == GatewayPayloadFormat::V1,
            _ => name.starts_with("allot-") || REPLACED.contains(&name),
        };
        (!is_dropped).then_some(value)
    }

    /// REST APIs keep the client's spelling. The others use lowercase.
    fn passed_headers(&self, route: &Http) -> ValuesByName {
        let is_rest = route.format == GatewayPayloadFormat::V1;
        let mut spellings = BTreeMap::new();
        let sent = self
            .headers
            .iter()
            .enumerate()
            .filter_map(|(at, (name, value))| {
                let value = String::from_utf8_lossy(value.as_bytes()).into_owned();
                let spelled = self.spelled_names.get(at).filter(|_| is_rest);
                let spelled = spellings
                    .entry(name.as_str())
                    .or_insert_with(|| spelled.map_or_else(|| name.to_string(), String::clone));
                Some((
                    spelled.clone(),
                    self.passed_value(route, name.as_str(), value)?,
                ))
            });
        let mut headers = grouped(sent);
        // HTTP/2 sends each cookie by itself.
        if let Some(cookies) = spellings.get("cookie").and_then(|it| headers.get_mut(it)) {
            *cookies = vec![cookies.join("; ")];
        }
        let (scheme, default_port) = if self.is_https {
            ("https", "443")
        } else {
            ("http", "80")
        };
        let port = self.host.rsplit_once(':').map(|(_, port)| port);
        let port = port.filter(|it| !it.ends_with(']')).unwrap_or(default_port);
        let claimed = self.headers.get_all("x-forwarded-for").iter();
        let mut chain = Vec::from_iter(claimed.filter_map(|it| it.to_str().ok()));
        let source = self.source_ip.to_string();
        if chain.last() != Some(&source.as_str()) {
            chain.push(&source);
        }
        let mut added = vec![
            ("Host", self.host.to_owned()),
            ("X-Forwarded-For", chain.join(", ")),
            ("X-Forwarded-Port", port.to_owned()),
            ("X-Forwarded-Proto", scheme.to_owned()),
        ];
        if !self.headers.contains_key("x-amzn-trace-id") {
            let (seconds, id) = (
                self.now.as_millis() / 1000,
                self.request_id.replace('-', ""),
            );
            added.push(("X-Amzn-Trace-Id", format!("Root=1-{seconds:08x}-{id:.24}")));
        }
        if !is_rest && !self.headers.contains_key(header::CONTENT_LENGTH) {
            added.push(("Content-Length", self.body.len().to_string()));
        }
        let spell = |name: &str| {
            if is_rest {
                name.to_owned()
            } else {
                name.to_ascii_lowercase()
            }
        };
        headers.extend(
            added
                .into_iter()
                .map(|(name, value)| (spell(name), vec![value])),
        );
        headers
    }

    /// The body, and whether it is Base64. Unlike on AWS, it always is unless it is UTF-8.
    fn encoded_body(&self, route: &Http) -> (Option<String>, bool) {
        let media_type = self.header(header::CONTENT_TYPE).unwrap_or_default();
        let media_type = media_type.split(';').next().unwrap_or_default();
        let media_type = media_type.trim().to_ascii_lowercase();
        let is_listed = |pattern: &String| match pattern.strip_suffix('*') {
            Some(start) => start == "*/" || media_type.starts_with(start),
            None => pattern.eq_ignore_ascii_case(&media_type),
        };
        let is_binary = match route.format {
            GatewayPayloadFormat::V1 => {
                (route.stage.iter()).any(|it| it.binary_media_types.iter().any(is_listed))
            }
            GatewayPayloadFormat::V1Http | GatewayPayloadFormat::V2 => {
                !media_type.starts_with("text/") && !TEXT_TYPES.contains(&media_type.as_str())
            }
        };
        match str::from_utf8(self.body) {
            Ok("") => (None, false),
            Ok(text) if !is_binary => (Some(text.to_owned()), false),
            _ => (Some(BASE64_STANDARD.encode(self.body)), true),
        }
    }

    fn query_parameters(&self) -> ValuesByName {
        grouped(form_urlencoded::parse(self.query.as_bytes()).into_owned())
    }

    fn time(&self) -> String {
        let time = jiff::Timestamp::from_millisecond(self.now.as_millis().try_into().unwrap_or(0));
        (time.unwrap_or_default().strftime("%d/%b/%Y:%H:%M:%S +0000")).to_string()
    }

    fn user_arn(&self) -> Option<String> {
        Some(format!("arn:aws:iam::{ACCOUNT}:user/{}", self.user?))
    }

    fn version_1(&self, found: &RouteMatch) -> Value {
        let (route, query) = (&found.route, self.query_parameters());
        let is_rest = route.format == GatewayPayloadFormat::V1;
        let (headers, (body, is_encoded)) = (self.passed_headers(route), self.encoded_body(route));
        let (default_resource, default_stage) = match is_rest {
            true => ("/{proxy+}", "Prod"),
            false => ("$default", "$default"),
        };
        let resource = route.path.as_deref().unwrap_or(default_resource);
        let mut event = json!({
            "resource": resource,
            "path": found.path,
            "httpMethod": self.method.as_str(),
            "headers": flattened(&headers, |values| json!(values.last())),
            "multiValueHeaders": headers,
            "queryStringParameters": flattened(&query, |values| json!(values.last())),
            "multiValueQueryStringParameters": flattened(&query, |values| json!(values)),
            "pathParameters": path_parameters(found),
            "stageVariables": stage_variables(route),
            "requestContext": {
                "accountId": ACCOUNT,
                "apiId": self.api,
                "domainName": self.host,
                "domainPrefix": self.api,
                "extendedRequestId": self.request_id,
                "httpMethod": self.method.as_str(),
                "identity": {
                    "accessKey": null,
                    "accountId": self.user.map(|_| ACCOUNT),
                    "caller": self.user,
                    "cognitoAuthenticationProvider": null,
                    "cognitoAuthenticationType": null,
                    "cognitoIdentityId": null,
                    "cognitoIdentityPoolId": null,
                    "principalOrgId": null,
                    "sourceIp": self.source_ip,
                    "user": self.user,
                    "userAgent": self.header(header::USER_AGENT),
                    "userArn": self.user_arn(),
                },
                "path": self.path,
                "protocol": "HTTP/1.1",
                "requestId": self.request_id,
                "requestTime": self.time(),
                "requestTimeEpoch": self.now.as_millis(),
                "resourceId": hash(resource.as_bytes())[..6],
                "resourcePath": resource,
                "stage": route.stage_name().unwrap_or(default_stage),
            },
            "body": body,
            "isBase64Encoded": is_encoded,
        });
        if !is_rest {
            event["version"] = json!("1.0");
        }
        event
    }

    fn version_2(&self, found: &RouteMatch) -> Value {
        let (route, query) = (&found.route, self.query_parameters());
        let (mut headers, (body, is_encoded)) =
            (self.passed_headers(route), self.encoded_body(route));
        let key = route.path.as_ref().map_or_else(
            || "$default".to_owned(),
            |path| format!("{} {path}", route.method.as_deref().unwrap_or("ANY")),
        );
        let cookies = headers.remove("cookie").map(|lines| lines.concat());
        let mut event = json!({
            "version": "2.0",
            "routeKey": key,
            "rawPath": self.path,
            "rawQueryString": self.query,
            "cookies": cookies.as_ref().map(|line| line.split("; ").collect::<Vec<_>>()),
            "headers": flattened(&headers, |values| json!(values.join(","))),
            "queryStringParameters": flattened(&query, |values| json!(values.join(","))),
            "pathParameters": path_parameters(found),
            "stageVariables": stage_variables(route),
            "requestContext": {
                "accountId": ACCOUNT,
                "apiId": self.api,
                "domainName": self.host,
                "domainPrefix": self.api,
                "http": {
                    "method": self.method.as_str(),
                    "path": self.path,
                    "protocol": "HTTP/1.1",
                    "sourceIp": self.source_ip,
                    "userAgent": self.header(header::USER_AGENT).unwrap_or_default(),
                },
                "requestId": self.request_id,
                "routeKey": key,
                "stage": route.stage_name().unwrap_or("$default"),
                "time": self.time(),
                "timeEpoch": self.now.as_millis(),
            },
            "body": body,
            "isBase64Encoded": is_encoded,
        });
        if let Some(user) = self.user {
            event["requestContext"]["authorizer"] = json!({ "iam": {
                "accessKey": null,
                "accountId": ACCOUNT,
                "callerId": user,
                "cognitoIdentity": null,
                "principalOrgId": null,
                "userArn": self.user_arn(),
                "userId": user,
            }});
        }
        if let Some(fields) = event.as_object_mut() {
            fields.retain(|_, value| !value.is_null());
        }
        event
    }
}

/// REST APIs leave them percent-encoded.
fn path_parameters(found: &RouteMatch) -> Option<BTreeMap<&String, String>> {
    let is_rest = found.route.format == GatewayPayloadFormat::V1;
    let value = |raw: &String| if is_rest { raw.clone() } else { decoded(raw) };
    let all = found
        .parameters
        .iter()
        .map(|(name, raw)| (name, value(raw)));
    (!found.parameters.is_empty()).then(|| all.collect())
}

fn stage_variables(route: &Http) -> Option<&BTreeMap<String, String>> {
    Some(&route.stage.as_ref()?.variables).filter(|it| !it.is_empty())
}
