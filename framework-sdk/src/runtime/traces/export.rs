//! Posts traces to a collector with OTLP over HTTP or HTTPS, in JSON. Traces that it does not
//! accept are dropped.

use std::time::Duration;

use crate::security::web_client;
use http::{HeaderName, HeaderValue, Request, Uri};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::spans::{SubmissionTrace, attribute};

/// The defaults of OpenTelemetry's own exporters.
const QUEUE_MAX: usize = 2048;
const BATCH_MAX: usize = 512;
const TIMEOUT: Duration = Duration::from_secs(10);

fn variable(name: &str) -> Option<String> {
    let value = std::env::var(format!("OTEL_{name}")).ok()?;
    Some(value.trim().to_owned()).filter(|value| !value.is_empty())
}

/// `name=value,name=value`, the values percent-encoded.
fn variable_pairs(name: &str) -> Vec<(String, String)> {
    let list = variable(name).unwrap_or_default();
    let decoded = |text: &str| {
        percent_decode_str(text.trim())
            .decode_utf8_lossy()
            .into_owned()
    };
    let pairs = list.split(',').filter_map(|pair| pair.split_once('='));
    pairs
        .map(|(name, value)| (decoded(name), decoded(value)))
        .collect()
}

/// Why traces cannot be exported.
#[derive(Debug, thiserror::Error)]
pub(super) enum TraceExportError {
    #[error("{0:?} is not a valid URL; set OTEL_EXPORTER_OTLP_ENDPOINT to http://host:4318")]
    Endpoint(String),
    #[error("{0:?} in OTEL_EXPORTER_OTLP_HEADERS is not a valid header")]
    Header(String),
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error("{0}")]
    Client(String),
}

/// The request without its body.
fn request_head(endpoint: &str) -> Result<Request<()>, TraceExportError> {
    let uri = endpoint.parse::<Uri>().ok();
    let uri = uri.filter(|uri| matches!(uri.scheme_str(), Some("http" | "https")));
    let uri = uri.ok_or_else(|| TraceExportError::Endpoint(endpoint.to_owned()))?;
    let mut request = Request::post(uri).header("content-type", "application/json");
    for (name, value) in variable_pairs("EXPORTER_OTLP_HEADERS") {
        let header = HeaderName::try_from(&name)
            .ok()
            .zip(HeaderValue::try_from(value).ok());
        let (name, value) = header.ok_or_else(|| TraceExportError::Header(name.clone()))?;
        request = request.header(name, value);
    }
    Ok(request.body(())?)
}

/// Starts the exporter and returns its queue, or `None` if the environment configures no export.
pub(super) fn start(
    service: &str,
    kind: &'static str,
) -> Result<Option<mpsc::Sender<SubmissionTrace>>, TraceExportError> {
    let with_traces_path = |base: String| format!("{}/v1/traces", base.trim_end_matches('/'));
    let endpoint = variable("EXPORTER_OTLP_TRACES_ENDPOINT");
    let endpoint = endpoint.or_else(|| variable("EXPORTER_OTLP_ENDPOINT").map(with_traces_path));
    let is_off = variable("SDK_DISABLED").is_some_and(|off| off.eq_ignore_ascii_case("true"));
    let Some(endpoint) = endpoint.filter(|_| !is_off) else {
        return Ok(None);
    };
    let head = request_head(&endpoint)?;
    let client = web_client().map_err(TraceExportError::Client)?;
    let mut resource =
        std::collections::BTreeMap::from([("service.name".to_owned(), service.to_owned())]);
    resource.extend(variable_pairs("RESOURCE_ATTRIBUTES"));
    resource.extend(variable("SERVICE_NAME").map(|name| ("service.name".to_owned(), name)));
    let resource: Vec<Value> = resource
        .iter()
        .map(|(key, value)| attribute(key, value))
        .collect();
    let (export_queue, mut queue) = mpsc::channel::<SubmissionTrace>(QUEUE_MAX);
    tokio::spawn(async move {
        let (mut batch, mut failed) = (Vec::new(), false);
        while queue.recv_many(&mut batch, BATCH_MAX).await > 0 {
            let spans = batch
                .drain(..)
                .flat_map(|trace| trace.spans(kind, uuid::Uuid::new_v4().as_u128()));
            let scope =
                json!({ "scope": { "name": "allotment" }, "spans": spans.collect::<Vec<_>>() });
            let body = json!({ "resourceSpans": [{ "resource": { "attributes": resource }, "scopeSpans": [scope] }] });
            let posting = client.request(head.clone().map(|()| body.to_string().into()));
            let refusal = match tokio::time::timeout(TIMEOUT, posting).await {
                Ok(Ok(answer)) if answer.status().is_success() => None,
                Ok(Ok(answer)) => Some(answer.status().to_string()),
                Ok(Err(cause)) => Some(cause.to_string()),
                Err(elapsed) => Some(elapsed.to_string()),
            };
            if let Some(reason) = refusal.as_ref().filter(|_| !failed) {
                tracing::warn!(
                    endpoint,
                    reason,
                    "dropping traces until a collector accepts OTLP over HTTP at this endpoint"
                );
            }
            failed = refusal.is_some();
        }
    });
    Ok(Some(export_queue))
}
