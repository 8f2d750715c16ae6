//! Code that the Mesos HTTP APIs of masters and agents share.
//!
//! - this file: errors, paths and query strings.
//! - `codec`: JSON or protobuf, as the headers request. `body`: requests and responses in bounded
//!   memory.
//! - [`process`]: the version, flags, metrics and logging level of this process.
//! - [`semantics`]: marks the launches of frameworks that expect Mesos' status updates.

mod body;
mod codec;
pub mod process;
pub mod semantics;

use std::collections::BTreeMap;
use std::str::FromStr;

use axum::response::{IntoResponse, Response};
use http::{HeaderValue, Method, StatusCode, header};
use tonic::{Code, Status};

pub use body::{BODY_MAX, first_record, read_body, respond};
pub use codec::Codec;

/// An error response: a status code and one line of plain text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The code that Mesos uses in the same case.
    pub status: StatusCode,
    /// A description of the failure, with the offending value and the fix.
    pub message: String,
    /// The `Allow` header of a 405.
    allowed: Option<&'static str>,
}

impl Failure {
    /// An error with any status code.
    pub fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self {
            status,
            message: message.into(),
            allowed: None,
        }
    }

    /// 400.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// 400, for a field that the call's type requires.
    pub fn missing(field: &str) -> Self {
        Self::bad_request(format!("field `{field}` is required and missing"))
    }

    /// 405. `allowed` is a list such as `GET, POST`.
    pub fn method(method: &Method, allowed: &'static str) -> Self {
        let message = format!("method {method} is not allowed here; use {allowed}");
        Self {
            allowed: Some(allowed),
            ..Self::new(StatusCode::METHOD_NOT_ALLOWED, message)
        }
    }
}

/// Mesos answers 400 for an unknown agent or framework, because the path itself exists.
impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        let code = match status.code() {
            Code::InvalidArgument | Code::NotFound | Code::OutOfRange | Code::ResourceExhausted => {
                StatusCode::BAD_REQUEST
            }
            Code::FailedPrecondition | Code::Aborted | Code::AlreadyExists => StatusCode::CONFLICT,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
            Code::Unavailable | Code::DeadlineExceeded => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(code, status.message())
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let mut response = (self.status, self.message + "\n").into_response();
        let mut add = |name, value| {
            let headers = response.headers_mut();
            headers.insert(name, HeaderValue::from_static(value));
        };
        add(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
        if let Some(allowed) = self.allowed {
            add(header::ALLOW, allowed);
        }
        if self.status == StatusCode::UNAUTHORIZED {
            add(header::WWW_AUTHENTICATE, "Basic realm=\"Allotment\"");
        }
        response
    }
}

/// The endpoint that Mesos serves for a path: without the process' prefix (`/master` or
/// `/slave(1)`), trailing slashes and `.json`. A path below `/api/v1` that has no endpoint of its own
/// is `/api/v1`.
pub fn endpoint<'a>(path: &'a str, prefixes: &[&str]) -> &'a str {
    let below = |path: &'a str, parent: &str| {
        let rest = path.strip_prefix(parent)?;
        (rest.is_empty() || rest.starts_with('/')).then_some(rest)
    };
    let bare = prefixes.iter().find_map(|prefix| below(path, prefix));
    let bare = bare.unwrap_or(path).trim_end_matches('/');
    let apis = ["/api/v1/scheduler", "/api/v1/executor", "/api/v1"];
    let api = apis.into_iter().find(|api| below(bare, api).is_some());
    api.unwrap_or_else(|| bare.strip_suffix(".json").unwrap_or(bare))
}

/// The parameters of a query string or form. The last of several with one name counts.
#[derive(Debug, Default)]
pub struct Parameters(BTreeMap<String, String>);

impl Parameters {
    /// Parses `a=1&b=2`.
    ///
    /// # Errors
    /// 400 for `jsonp`, which would let any web page read the response.
    pub fn parse(encoded: &[u8]) -> Result<Self, Failure> {
        // No endpoint has more than a handful.
        let pairs = form_urlencoded::parse(encoded).into_owned().take(1000);
        let parameters = Self(pairs.collect());
        if parameters.get("jsonp").is_some() {
            let message = "parameter `jsonp` is not supported; request plain JSON";
            return Err(Failure::bad_request(message));
        }
        Ok(parameters)
    }

    /// A parameter's value.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// A parameter that must be there.
    ///
    /// # Errors
    /// 400 with its name.
    pub fn required(&self, name: &str) -> Result<&str, Failure> {
        let missing =
            || Failure::bad_request(format!("parameter `{name}` is required and missing"));
        self.get(name).ok_or_else(missing)
    }

    /// An optional number.
    ///
    /// # Errors
    /// 400 with its name and value.
    pub fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>, Failure> {
        let parse = |text: &str| {
            text.parse().map_err(|_| {
                Failure::bad_request(format!(
                    "parameter `{name}` must be an integer in its range, but is \"{text:.80}\""
                ))
            })
        };
        self.get(name).map(parse).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_normalized_as_in_mesos() {
        for (path, expected) in [
            ("/master/state.json", "/state"),
            ("/state/", "/state"),
            ("/masters/state", "/masters/state"),
            ("/api/v1/operator", "/api/v1"),
            ("/master/api/v1/scheduler/", "/api/v1/scheduler"),
            ("/api/v1/schedulers", "/api/v1"),
            ("/api/v10", "/api/v10"),
        ] {
            assert_eq!(endpoint(path, &["/master"]), expected, "{path}");
        }
    }
}
