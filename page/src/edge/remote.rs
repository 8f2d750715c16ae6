//! Requests to an agent or a framework on the visitor's behalf. The remote side checks the
//! visitor's permissions itself.
//!
//! Addresses come from registrations, never from a request.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_client::channel::{endpoint, innermost};
use allotment_master::internal::core::rows::{ClusterSummary, TaskDetail, UiFrameworkRow};
use allotment_security::http::ask;
use allotment_security::{Credentials, PrincipalKind};
use axum::body::{Body, to_bytes};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use http::{Method, StatusCode, Uri, header};
use serde_json::Value;
use tonic::transport::Channel;

use super::WebUiRequest;
use super::problem::WebUiError;

/// The most frameworks that one screen queries.
const FRAMEWORKS_MAX: usize = 100;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The response size limit, enough for the definitions of some ten thousand apps.
const ANSWER_LEN_MAX: usize = 64 << 20;

#[derive(Debug, Clone)]
pub(super) struct RemoteComponent {
    /// The name used in error messages.
    name: String,
    url: String,
    kind: PrincipalKind,
    credentials: Credentials,
    delegation_token: Option<String>,
}

/// The framework with this name and a URL. If there are several, prefers the one whose certificate
/// has the same name.
fn serving<'a>(summary: &'a ClusterSummary, name: &str) -> Option<&'a UiFrameworkRow> {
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

impl WebUiRequest {
    pub(super) async fn framework(&self, name: &str) -> Result<RemoteComponent, WebUiError> {
        let summary = self.page.summary().await?;
        let found = serving(&summary, name).ok_or_else(|| {
            let verb = if name == "kubernetes" { " add" } else { "" };
            let reason = format!(
                "no framework named {name} is registered; start it with `allot {name}{verb}`"
            );
            WebUiError::new(StatusCode::NOT_FOUND, reason)
        })?;
        self.remote(found)
    }

    /// The framework of each name that has a URL.
    pub(super) async fn frameworks(&self) -> Result<Vec<UiFrameworkRow>, WebUiError> {
        let summary = self.page.summary().await?;
        let with_url = summary.frameworks.iter().filter(|f| f.url.is_some());
        let names = BTreeSet::from_iter(with_url.map(|f| f.name.as_str()));
        let found = names
            .into_iter()
            .take(FRAMEWORKS_MAX)
            .filter_map(|name| serving(&summary, name));
        Ok(found.cloned().collect())
    }

    pub(super) fn remote(&self, found: &UiFrameworkRow) -> Result<RemoteComponent, WebUiError> {
        let audience = found.principal.as_deref();
        let (credentials, delegation_token) =
            self.page.master.on_behalf(&self.visitor, audience)?;
        let url = found.url.clone().unwrap_or_default();
        Ok(RemoteComponent {
            name: found.name.clone(),
            url,
            kind: PrincipalKind::Program,
            credentials,
            delegation_token,
        })
    }

    pub(super) fn agent_of(&self, task: &TaskDetail) -> Result<RemoteComponent, WebUiError> {
        self.agent(
            &task.view.hostname,
            &task.view.agent_url,
            task.agent_certificate.as_deref(),
        )
    }

    pub(super) fn agent(
        &self,
        host: &str,
        url: &str,
        certificate: Option<&str>,
    ) -> Result<RemoteComponent, WebUiError> {
        let (credentials, delegation_token) =
            self.page.master.on_behalf(&self.visitor, certificate)?;
        let (name, url) = (format!("agent {host}"), url.to_owned());
        Ok(RemoteComponent {
            name,
            url,
            kind: PrincipalKind::Agent,
            credentials,
            delegation_token,
        })
    }
}

impl RemoteComponent {
    fn unreachable_error(&self, cause: &(dyn std::error::Error + 'static)) -> WebUiError {
        let reason = format!(
            "{} does not respond at {}: {}",
            self.name,
            self.url,
            innermost(cause)
        );
        WebUiError::new(StatusCode::BAD_GATEWAY, reason)
    }

    pub(super) async fn channel(&self) -> Result<Channel, WebUiError> {
        let endpoint = endpoint(&self.url, CONNECT_TIMEOUT, RESPONSE_TIMEOUT);
        let endpoint = endpoint
            .map_err(|error| self.unreachable_error(&error))?
            .timeout(RESPONSE_TIMEOUT);
        let connected = self.credentials.connect(&endpoint, self.kind).await;
        connected.map_err(|error| self.unreachable_error(&error))
    }

    /// Builds a request for a call over [`Self::channel`].
    pub(super) fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        if let Some(Ok(voucher)) = self.delegation_token.as_deref().map(str::parse) {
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
    ) -> Result<(StatusCode, Bytes), WebUiError> {
        let exchange = async {
            let uri: Uri = self.url.parse()?;
            let authority = uri.authority().ok_or("the address has no host")?;
            let port = authority.port_u16().unwrap_or(80);
            let stream = Box::pin(
                self.credentials
                    .open(self.kind, authority.host(), port)
                    .await?,
            );
            let mut request = http::Request::builder()
                .method(method)
                .uri(target)
                .header(header::HOST, authority.as_str())
                .header(header::ACCEPT, "application/json")
                .header(header::CONTENT_TYPE, "application/json");
            if let Some(voucher) = &self.delegation_token {
                request = request.header(header::AUTHORIZATION, voucher);
            }
            let answer = ask(stream, request.body(Body::from(body))?).await?;
            let status = answer.status();
            let body = to_bytes(Body::new(answer.into_body()), ANSWER_LEN_MAX).await?;
            Ok::<_, axum::BoxError>((status, body))
        };
        let answer = tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await;
        answer
            .map_err(|error| self.unreachable_error(&error))?
            .map_err(|error| self.unreachable_error(&*error))
    }

    /// Forwards a request below `/ui/api`, because the browser may not call another origin.
    pub(super) async fn proxy(
        &self,
        method: Method,
        uri: &Uri,
        body: Bytes,
    ) -> Result<Response, WebUiError> {
        let target = uri.path_and_query().map_or("", |target| target.as_str());
        let (status, body) = self
            .send(method, target.trim_start_matches("/ui/api"), body)
            .await?;
        Ok((status, [(header::CONTENT_TYPE, "application/json")], body).into_response())
    }

    /// The same process at another of the addresses that it has registered.
    pub(super) fn at(&self, url: &str) -> Self {
        Self {
            url: url.to_owned(),
            ..self.clone()
        }
    }

    pub(super) async fn get(&self, target: &str) -> Result<Value, WebUiError> {
        self.call(Method::GET, target).await
    }

    /// Sends a request without a body. An error status becomes a [`WebUiError`].
    pub(super) async fn call(&self, method: Method, target: &str) -> Result<Value, WebUiError> {
        let (status, body) = self.send(method, target, Bytes::new()).await?;
        let read = serde_json::from_slice::<Value>(&body);
        if status.is_success() {
            return read.map_err(|error| self.unreachable_error(&error));
        }
        let (read, text) = (read.unwrap_or_default(), String::from_utf8_lossy(&body));
        Err(WebUiError::new(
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
