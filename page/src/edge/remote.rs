//! Requests to an agent or a framework on the visitor's behalf. The remote side checks the
//! visitor's permissions itself.
//!
//! Addresses come from registrations, never from a request.

use std::time::Duration;

use allotment_client::channel::{endpoint, innermost};
use allotment_master::core::rows::{FrameworkRow, Summary, TaskDetail};
use allotment_security::http::ask;
use allotment_security::{Credentials, Kind};
use axum::body::{Body, to_bytes};
use bytes::Bytes;
use http::{Method, StatusCode, Uri, header};
use serde_json::Value;
use tonic::transport::Channel;

use super::Visit;
use super::problem::Problem;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// The response size limit, enough for the definitions of some ten thousand apps.
const ANSWER_LEN_MAX: usize = 64 << 20;

#[derive(Debug)]
pub(super) struct Remote {
    /// The name used in error messages.
    name: String,
    url: String,
    kind: Kind,
    trust: Credentials,
    voucher: Option<String>,
}

/// The framework with this name and a URL. If there are several, prefers the one whose certificate
/// has the same name.
fn serving<'a>(summary: &'a Summary, name: &str) -> Option<&'a FrameworkRow> {
    let named = summary
        .frameworks
        .iter()
        .filter(|f| f.name == name && f.url.is_some());
    named.max_by_key(|f| {
        (
            f.principal.as_deref() == Some(name),
            f.state == "connected",
            f.since,
        )
    })
}

impl Visit {
    pub(super) async fn framework(&self, name: &str) -> Result<Remote, Problem> {
        let summary = self.page.summary().await?;
        let found = serving(&summary, name).ok_or_else(|| {
            let why =
                format!("no framework named {name} is registered; start it with `allot {name}`");
            Problem::new(StatusCode::NOT_FOUND, why)
        })?;
        self.remote(found)
    }

    pub(super) fn remote(&self, found: &FrameworkRow) -> Result<Remote, Problem> {
        let audience = found.principal.as_deref();
        let (trust, voucher) = self.page.master.on_behalf(&self.visitor, audience)?;
        let url = found.url.clone().unwrap_or_default();
        Ok(Remote {
            name: found.name.clone(),
            url,
            kind: Kind::Program,
            trust,
            voucher,
        })
    }

    pub(super) fn agent_of(&self, task: &TaskDetail) -> Result<Remote, Problem> {
        let audience = task.agent_certificate.as_deref();
        let (trust, voucher) = self.page.master.on_behalf(&self.visitor, audience)?;
        let name = format!("agent {}", task.view.hostname);
        let url = task.view.agent_url.clone();
        Ok(Remote {
            name,
            url,
            kind: Kind::Agent,
            trust,
            voucher,
        })
    }
}

impl Remote {
    fn away(&self, cause: &(dyn std::error::Error + 'static)) -> Problem {
        let why = format!(
            "{} does not respond at {}: {}",
            self.name,
            self.url,
            innermost(cause)
        );
        Problem::new(StatusCode::BAD_GATEWAY, why)
    }

    pub(super) async fn channel(&self) -> Result<Channel, Problem> {
        let endpoint = endpoint(&self.url, CONNECT_TIMEOUT, ANSWER_TIMEOUT);
        let endpoint = endpoint
            .map_err(|why| self.away(&why))?
            .timeout(ANSWER_TIMEOUT);
        let connected = self.trust.connect(&endpoint, self.kind).await;
        connected.map_err(|why| self.away(&why))
    }

    /// Builds a request for a call over [`Self::channel`].
    pub(super) fn asks<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        if let Some(Ok(voucher)) = self.voucher.as_deref().map(str::parse) {
            request.metadata_mut().insert("authorization", voucher);
        }
        request
    }

    /// Sends an HTTP request, with JSON in both directions.
    pub(super) async fn send(
        &self,
        method: Method,
        target: &str,
        body: Bytes,
    ) -> Result<(StatusCode, Bytes), Problem> {
        let asking = async {
            let uri: Uri = self.url.parse()?;
            let place = uri.authority().ok_or("the address has no host")?;
            let port = place.port_u16().unwrap_or(80);
            let stream = Box::pin(self.trust.open(self.kind, place.host(), port).await?);
            let mut request = http::Request::builder()
                .method(method)
                .uri(target)
                .header(header::HOST, place.as_str())
                .header(header::ACCEPT, "application/json")
                .header(header::CONTENT_TYPE, "application/json");
            if let Some(voucher) = &self.voucher {
                request = request.header(header::AUTHORIZATION, voucher);
            }
            let answer = ask(stream, request.body(Body::from(body))?).await?;
            let status = answer.status();
            let body = to_bytes(Body::new(answer.into_body()), ANSWER_LEN_MAX).await?;
            Ok::<_, axum::BoxError>((status, body))
        };
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, asking).await;
        answer
            .map_err(|why| self.away(&why))?
            .map_err(|why| self.away(&*why))
    }

    pub(super) async fn get(&self, target: &str) -> Result<Value, Problem> {
        self.call(Method::GET, target).await
    }

    /// Sends a request without a body. An error status becomes a [`Problem`].
    pub(super) async fn call(&self, method: Method, target: &str) -> Result<Value, Problem> {
        let (status, body) = self.send(method, target, Bytes::new()).await?;
        let read = serde_json::from_slice::<Value>(&body);
        if status.is_success() {
            return read.map_err(|why| self.away(&why));
        }
        let (read, text) = (read.unwrap_or_default(), String::from_utf8_lossy(&body));
        Err(Problem::new(
            status,
            read["message"].as_str().unwrap_or(&text),
        ))
    }
}

/// The items of a JSON array, or none if the value is not an array.
pub(super) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// A JSON string, or the empty string if the value is not one.
pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
