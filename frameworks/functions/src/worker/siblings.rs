//! Lambda's Invoke call on the worker's loopback port, for the other functions of its stack.
//!
//! The worker's own secret authenticates the call, so the function needs no key and no certificate.

use std::env;

use allotment_framework_sdk::security::{Credentials, Pool, PrincipalKind};
use axum::body::Body;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use tokio::process::Command;

use super::WorkerSettings;
use super::runtime::RuntimeApiReply;

const FORWARDED: [&str; 5] = [
    "amz-sdk-invocation-id",
    "content-length",
    "x-amz-client-context",
    "x-amz-invocation-type",
    "x-amz-log-type",
];

#[derive(Debug)]
pub(super) struct SiblingClient {
    pool: Pool,
    /// The worker's signed URL.
    url: String,
}

fn error(status: StatusCode, kind: &str, message: &str) -> RuntimeApiReply {
    let body = serde_json::json!({ "message": message, "__type": kind }).to_string();
    let response = Response::builder()
        .status(status)
        .header("x-amzn-errortype", kind);
    response.body(Full::from(body)).unwrap_or_default()
}

impl SiblingClient {
    /// `None` if the function has no stack, or names an endpoint of its own.
    pub(super) fn new(settings: &WorkerSettings, credentials: &Credentials) -> Option<Self> {
        let has_endpoint =
            ["AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_LAMBDA"].map(env::var_os) != [None, None];
        (settings.calls_siblings && !has_endpoint).then(|| Self {
            pool: Pool::new(credentials.dial(PrincipalKind::Program)),
            url: format!("{}{}", settings.url, settings.path),
        })
    }

    /// Points AWS's clients at `address`. They insist on a key, so there is a placeholder.
    pub(super) fn announce(command: &mut Command, address: &str) {
        command.env("AWS_ENDPOINT_URL_LAMBDA", format!("http://{address}"));
        let sources = [
            "AWS_ACCESS_KEY_ID",
            "AWS_PROFILE",
            "AWS_SHARED_CREDENTIALS_FILE",
        ];
        if sources.into_iter().all(|name| env::var_os(name).is_none()) {
            command.envs([
                ("AWS_ACCESS_KEY_ID", "unused"),
                ("AWS_SECRET_ACCESS_KEY", "unused"),
            ]);
        }
    }

    pub(super) async fn forward(&self, request: Request<Incoming>) -> RuntimeApiReply {
        let (head, body) = request.into_parts();
        let name = head.uri.path().strip_prefix("/2015-03-31/functions/");
        let name = name.and_then(|rest| rest.strip_suffix("/invocations"));
        let Some(name) = name.filter(|it| head.method == Method::POST && !it.contains('/')) else {
            let message = "without an access key, a function can only invoke the functions of its \
                           stack; set AWS_ENDPOINT_URL_LAMBDA and a key for other calls";
            return error(StatusCode::FORBIDDEN, "AccessDeniedException", message);
        };
        let query = head.uri.query().unwrap_or_default();
        let mut request = Request::post(format!("{}/invoke/{name}?{query}", self.url));
        for (name, value) in head
            .headers
            .iter()
            .filter(|(it, _)| FORWARDED.contains(&it.as_str()))
        {
            request = request.header(name, value);
        }
        let exchange = async {
            let (head, body) = self
                .pool
                .request(request.body(Body::new(body))?)
                .await?
                .into_parts();
            anyhow::Ok(Response::from_parts(
                head,
                Full::new(body.collect().await?.to_bytes()),
            ))
        };
        exchange.await.unwrap_or_else(|cause| {
            let message = format!(
                "cannot reach the functions framework: {}",
                cause.root_cause()
            );
            error(StatusCode::BAD_GATEWAY, "ServiceException", &message)
        })
    }
}
