//! Lambda's Invoke call.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use allotment_framework_sdk::TaskId;
use allotment_framework_sdk::runtime::{Failure, read_body};
use allotment_framework_sdk::security::Right;
use axum::body::Body;
use axum::extract::{Path, Request};
use axum::response::Response;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use http::{HeaderMap, StatusCode};
use http_body_util::BodyExt as _;

use super::access::FunctionsApiCall;
use super::lambda::{LambdaApiError, LambdaFunctionName};
use super::{FunctionsLeader, lock};
use crate::internal::core::{self, FunctionAction, StoredFunction};
use crate::internal::definition::{EVENT_LEN_MAX, PAYLOAD_LEN_MAX, arn};
use crate::link::{CallItem, CallOutcome};

/// Longer than the pause of any AWS SDK between two attempts.
const KEPT_FOR: Duration = Duration::from_secs(30);
/// Beyond this number, a repeated request runs again.
const REPEATS_MAX: usize = 10_000;
const DISCARDED_LEN_MAX: usize = 64 * 1024 * 1024;
const DISCARD_FOR: Duration = Duration::from_secs(5);
const CONTEXT_LEN_MAX: usize = 3583;

/// The request id and the outcome.
type InvokeResult = Result<(String, CallOutcome), Failure>;
/// The function, the caller and the SDK's id of the call.
type InvokeRepeatKey = (u64, Option<String>, String);

/// The calls whose caller has not got the response. An AWS SDK repeats a call after its read timeout,
/// and the repetition then waits for the first attempt instead of running the function again.
#[derive(Debug, Default)]
pub(super) struct Repeats(
    Mutex<BTreeMap<InvokeRepeatKey, Shared<BoxFuture<'static, InvokeResult>>>>,
);

/// Keeps a call for its repetition if the caller leaves first.
struct InvokeAttempt {
    leader: FunctionsLeader,
    key: InvokeRepeatKey,
    call: Shared<BoxFuture<'static, InvokeResult>>,
    is_answered: bool,
}

impl Drop for InvokeAttempt {
    fn drop(&mut self) {
        let (state, key) = (
            Arc::clone(&self.leader.state),
            std::mem::take(&mut self.key),
        );
        if self.is_answered {
            lock(&state.repeats.0).remove(&key);
            return;
        }
        let call = self.call.clone();
        tokio::spawn(async move {
            let _kept = call.await;
            tokio::time::sleep(KEPT_FOR).await;
            lock(&state.repeats.0).remove(&key);
        });
    }
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or("?"))
}

/// Discards a body that is somewhat too large before it fails. Many clients read no response until
/// they have sent everything, and would report a broken pipe.
pub(super) async fn read_payload(
    headers: &HeaderMap,
    mut body: Body,
    limit: usize,
) -> Result<Bytes, Failure> {
    let len = text(headers, "content-length").and_then(|len| len.parse().ok());
    if len.is_some_and(|len| (limit + 1..DISCARDED_LEN_MAX).contains(&len))
        && !headers.contains_key("expect")
    {
        let discard = async { while let Some(Ok(_)) = body.frame().await {} };
        let _slow = tokio::time::timeout(DISCARD_FOR, discard).await;
    }
    read_body(headers, body, limit).await
}

async fn payload(headers: &HeaderMap, body: Body, limit: usize) -> Result<Bytes, LambdaApiError> {
    let payload = read_payload(headers, body, limit)
        .await
        .map_err(|failure| match failure.status {
            StatusCode::PAYLOAD_TOO_LARGE => {
                let message = format!(
                    "Request must be smaller than {limit} bytes for the InvokeFunction operation"
                );
                Failure { message, ..failure }
            }
            _ => failure,
        })?;
    if payload.is_empty() {
        return Ok(Bytes::from_static(b"{}"));
    }
    let checked = str::from_utf8(&payload)
        .map_err(|error| error.to_string())
        .and_then(|text| {
            serde_json::from_str::<serde::de::IgnoredAny>(text).map_err(|error| error.to_string())
        });
    checked.map_err(|cause| {
        LambdaApiError::content(format!("Could not parse request body into json: {cause}"))
    })?;
    Ok(payload)
}

/// The header's JSON in one line, as the Runtime API passes it on.
fn client_context(headers: &HeaderMap) -> Result<String, LambdaApiError> {
    let Some(encoded) = text(headers, "x-amz-client-context") else {
        return Ok(String::new());
    };
    let json = BASE64_STANDARD
        .decode(encoded)
        .ok()
        .filter(|_| encoded.len() <= CONTEXT_LEN_MAX);
    let json = json.and_then(|json| serde_json::from_slice::<serde_json::Value>(&json).ok());
    json.filter(|json| json.is_object()).map(|json| json.to_string()).ok_or_else(|| {
        LambdaApiError::content(format!("Client context must be a valid Base64-encoded JSON object of at most {CONTEXT_LEN_MAX} bytes"))
    })
}

async fn run_once(
    (leader, caller): (FunctionsLeader, Option<&str>),
    function: Arc<StoredFunction>,
    sdk_id: Option<&str>,
    action: FunctionAction,
    id: String,
) -> InvokeResult {
    let key = sdk_id
        .filter(|it| it.len() <= 64)
        .map(|it| (function.id, caller.map(str::to_owned), it.to_owned()));
    let handle = leader.handle.clone();
    let call = async move {
        Ok((
            id,
            handle
                .ask(core::FunctionsRequest::On(function, action))
                .await??,
        ))
    };
    let Some(key) = key.filter(|_| lock(&leader.state.repeats.0).len() < REPEATS_MAX) else {
        return call.await;
    };
    let call = lock(&leader.state.repeats.0)
        .entry(key.clone())
        .or_insert_with(|| call.boxed().shared())
        .clone();
    let mut attempt = InvokeAttempt {
        leader,
        key,
        call,
        is_answered: false,
    };
    let answer = attempt.call.clone().await;
    attempt.is_answered = true;
    answer
}

pub(super) async fn invoke(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
    request: Request,
) -> Result<Response, LambdaApiError> {
    let function = visit.find(&name, Right::Run).await?;
    call((visit.leader, visit.caller.name()), function, request).await
}

/// A call that a worker forwards for its function.
pub(super) async fn sibling(
    leader: FunctionsLeader,
    Path((task, token, name)): Path<(String, String, String)>,
    request: Request,
) -> Result<Response, LambdaApiError> {
    super::api::check_token(&leader, &format!("/v1/function-workers/{task}/{token}"))?;
    let name = LambdaFunctionName::parse(&name, request.uri())?.0;
    let (id, wanted) = (
        TaskId::parse(&task).map_err(Failure::invalid)?,
        name.clone(),
    );
    let function = leader
        .handle
        .peek(move |core| core.sibling(&id, &wanted))
        .await?;
    let function = function.ok_or_else(|| {
        let message = format!(
            "Function not found: {}; without an access key, a function can call only those of its \
             own stack and role",
            arn(&name)
        );
        Failure::new(StatusCode::NOT_FOUND, message)
    })?;
    call((leader, Some(&task)), function, request).await
}

async fn call(
    origin: (FunctionsLeader, Option<&str>),
    function: Arc<StoredFunction>,
    request: Request,
) -> Result<Response, LambdaApiError> {
    let (head, body) = request.into_parts();
    let (headers, response) = (&head.headers, Response::builder());
    let kind = text(headers, "x-amz-invocation-type").unwrap_or("RequestResponse");
    let (action, limit, status): (fn(CallItem) -> FunctionAction, _, _) = match kind {
        "RequestResponse" => (FunctionAction::Call, PAYLOAD_LEN_MAX, StatusCode::OK),
        "Event" => (FunctionAction::Enqueue, EVENT_LEN_MAX, StatusCode::ACCEPTED),
        "DryRun" => {
            return Ok(response
                .status(StatusCode::NO_CONTENT)
                .body(Body::empty())
                .unwrap_or_default());
        }
        _ => {
            return Err(Failure::invalid(format!(
                "invalid invocation type {kind:?}: use RequestResponse, Event or DryRun"
            ))
            .into());
        }
    };
    let id = uuid::Uuid::new_v4().to_string();
    let item = CallItem {
        payload: payload(headers, body, limit).await?,
        request_id: id.clone(),
        client_context: client_context(headers)?,
        ..CallItem::default()
    };
    let sdk_id = text(headers, "amz-sdk-invocation-id");
    let (id, outcome) = run_once(origin, function, sdk_id, action(item), id).await?;
    let mut response = response.status(status).header("x-amzn-requestid", id);
    if status == StatusCode::OK {
        response = response
            .header("content-type", "application/json")
            .header("x-amz-executed-version", "$LATEST");
        if outcome.is_error {
            response = response.header("x-amz-function-error", "Unhandled");
        }
        if text(headers, "x-amz-log-type") == Some("Tail") {
            let tail = &outcome.log[outcome.log.len().saturating_sub(4096)..];
            response = response.header("x-amz-log-result", BASE64_STANDARD.encode(tail));
        }
    }
    Ok(response.body(outcome.payload.into()).unwrap_or_default())
}
