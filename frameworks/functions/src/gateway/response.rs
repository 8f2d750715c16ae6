//! A function's result as an HTTP response.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use serde_json::Value;

use super::CLUSTER_COOKIES;
use crate::trigger::GatewayPayloadFormat;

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
        (None, GatewayPayloadFormat::V1 | GatewayPayloadFormat::V1Http) => {
            return Err(GatewayResponseError::MissingStatus);
        }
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

/// Isolates a response that is served below `/http/API` on the framework's own origin, and keeps a
/// redirect to one of the API's paths below that prefix.
pub(crate) fn confine(response: &mut Response<Vec<u8>>, api: &str, origin: &str) {
    let location = response.headers().get(header::LOCATION);
    let path = location.and_then(|it| it.to_str().ok());
    let path = path.map(|it| it.strip_prefix(origin).unwrap_or(it));
    let is_own =
        |it: &&str| it.starts_with('/') && !it.starts_with("//") && !it.starts_with("/http/");
    if let Some(Ok(location)) = path
        .filter(is_own)
        .map(|it| format!("/http/{api}{it}").try_into())
    {
        response.headers_mut().insert(header::LOCATION, location);
    }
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
        let is_cluster_cookie = name == header::SET_COOKIE
            && (value.as_bytes().trim_ascii_start()).starts_with(CLUSTER_COOKIES.as_bytes());
        if !is_cluster_cookie && !headers.get_all(&name).iter().any(|known| *known == value) {
            headers.append(name, value);
        }
    }
    Ok(response)
}
