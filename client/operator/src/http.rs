//! A small HTTP client for the REST APIs of the frameworks, with readable errors.
//!
//! It opens one connection per request, because a command makes only a few. It uses TLS if the
//! process has credentials, and does not follow redirects.

use std::time::Duration;

use allotment_security::Credentials;
use anyhow::Context as _;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::{Method, Request, Response, StatusCode};
use serde::de::DeserializeOwned;

use crate::failure::CliError;
use crate::message;
use crate::rpc::{ANSWER_TIMEOUT, PeerComponent};

/// The largest response that is read into memory. A listing of 100,000 jobs fits.
const BODY_LEN_MAX: usize = 256 * 1024 * 1024;

/// The same timeout as for gRPC.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A response with its complete body.
#[derive(Debug, Clone)]
pub struct RestResponse {
    /// Its status.
    pub status: StatusCode,
    /// Its body.
    pub body: Bytes,
    /// The deployment that the request started, from the header `Marathon-Deployment-Id`.
    pub deployment: Option<String>,
}

/// A response that is neither a success nor a client error.
#[derive(Debug, thiserror::Error)]
#[error("HTTP {status}: {message}")]
pub struct HttpStatusError {
    pub status: StatusCode,
    message: String,
}

/// Whether a request that failed with this error may succeed when it is repeated.
pub fn is_temporary(error: &anyhow::Error) -> bool {
    let status = error
        .downcast_ref()
        .map(|status_error: &HttpStatusError| status_error.status);
    status == Some(StatusCode::SERVICE_UNAVAILABLE)
        || matches!(error.downcast_ref(), Some(CliError::Unreachable(_)))
}

impl RestResponse {
    /// The body as JSON.
    pub fn json<T: DeserializeOwned>(&self) -> anyhow::Result<T> {
        serde_json::from_slice(&self.body).with_context(|| {
            format!(
                "this version of allot cannot parse the response (HTTP {})",
                self.status
            )
        })
    }

    /// Returns the reply if its status is 2xx, and otherwise an error with the server's message.
    /// 404 is not found (exit 3), other 4xx are usage errors (exit 2), and 5xx are failures.
    pub fn ok(self) -> anyhow::Result<Self> {
        if self.status.is_success() {
            return Ok(self);
        }
        let server_message = self.error_message();
        Err(match self.status {
            StatusCode::NOT_FOUND if message::is_bare_unknown_app(&server_message) => {
                CliError::NotFound(format!("{server_message}; see `allot app list`")).into()
            }
            StatusCode::NOT_FOUND => CliError::NotFound(server_message).into(),
            status if status.is_client_error() => CliError::Usage(server_message).into(),
            status => HttpStatusError {
                status,
                message: server_message,
            }
            .into(),
        })
    }

    /// The server's message: `message` (and Marathon's `details`) of a JSON body, or else the
    /// body's text.
    fn error_message(&self) -> String {
        let text = || String::from_utf8_lossy(&self.body).trim().to_owned();
        let Ok(json) = serde_json::from_slice::<serde_json::Value>(&self.body) else {
            return Some(text())
                .filter(|t| !t.is_empty())
                .unwrap_or_else(|| format!("HTTP {}", self.status));
        };
        let Some(message) = json.get("message").and_then(|m| m.as_str()) else {
            return text();
        };
        let details = json.get("details").and_then(|d| d.as_array());
        let details = details.into_iter().flatten().map(|detail| {
            let path = detail.get("path").and_then(|p| p.as_str()).unwrap_or("");
            let errors = detail.get("errors").and_then(|e| e.as_array());
            let errors = errors.into_iter().flatten().filter_map(|e| e.as_str());
            format!("{path}: {}", errors.collect::<Vec<_>>().join(", "))
        });
        let details: Vec<_> = details.collect();
        if details.is_empty() {
            message.to_owned()
        } else {
            format!("{message} ({})", details.join("; "))
        }
    }
}

/// Sends a request and reads the whole response, whatever its status. `url` is absolute.
pub async fn request(
    peer: PeerComponent,
    method: Method,
    url: &str,
    body: Option<Bytes>,
) -> anyhow::Result<RestResponse> {
    read(open(peer, method, url, body).await?, url).await
}

/// Reads the whole response from `url`.
pub async fn read(response: Response<Incoming>, url: &str) -> anyhow::Result<RestResponse> {
    let status = response.status();
    let deployment = response.headers().get("marathon-deployment-id");
    let deployment = deployment.and_then(|id| Some(id.to_str().ok()?.to_owned()));
    let body = Limited::new(response.into_body(), BODY_LEN_MAX)
        .collect()
        .await
        .map_err(|error| anyhow::anyhow!("the response from {url} was interrupted: {error}"))?
        .to_bytes();
    Ok(RestResponse {
        status,
        body,
        deployment,
    })
}

/// Sends a request and returns the response with a streaming body. A request body is sent as JSON.
pub async fn open(
    peer: PeerComponent,
    method: Method,
    url: &str,
    body: Option<Bytes>,
) -> anyhow::Result<Response<Incoming>> {
    send(
        peer,
        Request::builder().method(method),
        url,
        body,
        ANSWER_TIMEOUT,
    )
    .await
}

/// As [`open`], with the method and headers of `request`, and a time limit for the response.
pub async fn send(
    peer: PeerComponent,
    request: http::request::Builder,
    url: &str,
    body: Option<Bytes>,
    timeout: Duration,
) -> anyhow::Result<Response<Incoming>> {
    let invalid_url =
        |reason: &str| CliError::Usage(format!("{url:?} {reason}; use http://host:port"));
    let uri: hyper::Uri = url.parse().map_err(|_| invalid_url("is not a valid URL"))?;
    if uri.scheme_str() != Some("http") {
        return Err(invalid_url("is not plain HTTP").into());
    }
    let host = uri.host().ok_or_else(|| invalid_url("has no host"))?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let base = format!("http://{}", uri.authority().map_or("", |a| a.as_str()));
    let credentials = Credentials::of_process();
    let credentials = credentials.map_err(|error| CliError::Usage(error.to_string()))?;
    let connecting = credentials.open(peer.kind(), host, uri.port_u16().unwrap_or(80));
    let stream = match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return Err(peer.unreachable(&base, &error.to_string()).into()),
        Err(_) => {
            let cause = format!("no response within {} s", CONNECT_TIMEOUT.as_secs());
            return Err(peer.unreachable(&base, &cause).into());
        }
    };
    let connection_failed =
        |error: hyper::Error| peer.unreachable(&base, &format!("the connection failed ({error})"));
    let request = request
        .uri(uri.path_and_query().map_or("/", |p| p.as_str()))
        .header(hyper::header::HOST, base.trim_start_matches("http://"))
        .header(hyper::header::ACCEPT, "application/json");
    let request = if body.is_some() {
        request.header(hyper::header::CONTENT_TYPE, "application/json")
    } else {
        request
    };
    let request = request.body(body.unwrap_or_default().into())?;
    let pending = allotment_security::http::ask(Box::pin(stream), request);
    let answer = tokio::time::timeout(timeout, pending).await;
    let answer = answer.map_err(|_| {
        let cause = format!("no response within {} s", timeout.as_secs());
        peer.unreachable(&base, &cause)
    })?;
    Ok(answer.map_err(connection_failed)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_decides_about_a_retry_whatever_the_message_says() {
        let is_retried = |status, message: &'static str| {
            let reply = RestResponse {
                status,
                deployment: None,
                body: message.into(),
            };
            is_temporary(&reply.ok().unwrap_err())
        };
        assert!(is_retried(StatusCode::SERVICE_UNAVAILABLE, "no leader"));
        assert!(!is_retried(StatusCode::INTERNAL_SERVER_ERROR, "HTTP 503"));
        assert!(!is_retried(StatusCode::CONFLICT, "HTTP 503"));
    }

    #[test]
    fn marathons_validation_details_appear_in_the_error() {
        let reply = RestResponse {
            status: StatusCode::UNPROCESSABLE_ENTITY,
            deployment: None,
            body: Bytes::from_static(
                br#"{"message":"Object is not valid","details":[{"path":"/cpus","errors":["got -1, expected 0 or more"]}]}"#,
            ),
        };
        let error = reply.ok().unwrap_err();
        assert_eq!(
            error.to_string(),
            "Object is not valid (/cpus: got -1, expected 0 or more)"
        );
        assert_eq!(
            error.downcast_ref::<CliError>().map(CliError::code),
            Some(2)
        );
    }
}
