//! Sends the changes and denials of an agent or framework to the audit log of the leading master.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use allotment_proto::allot::access_client::AccessClient;
use allotment_proto::allot::{AuditRecord, AuditRecords};
use allotment_security::{Credentials, cutoff};
use allotment_types::Timestamp;
use axum::body::{Body, HttpBody as _};
use axum::response::Response;
use futures_util::future::BoxFuture;
use http::StatusCode;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tracing::warn;

use crate::enroll::leader_known_to;

/// Records that wait while no master is reachable. Further ones go to the process's own log.
const QUEUE_MAX: usize = 10_000;
/// The most records in one call.
pub const BATCH_MAX: usize = 500;
/// The most characters in one field of a record.
const FIELD_MAX: usize = 1000;
/// How long a response waits for its record to be written.
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The longest error body that is read for its message.
const REASON_BODY_MAX: usize = 16 * 1024;

/// Shortens a field of a record to its limit.
pub fn shorten(field: &mut String) {
    if let Some((end, _)) = field.char_indices().nth(FIELD_MAX) {
        field.truncate(end);
    }
}

/// `ok`, `denied: REASON` or `failed: REASON`, and the response, unchanged.
pub fn outcome(response: Response) -> BoxFuture<'static, (String, Response)> {
    Box::pin(async move {
        if cutoff::is_grpc(response.headers()) {
            let status = Status::from_header_map(response.headers());
            let outcome = status.map_or_else(|| "ok".to_owned(), |status| of_status(&status));
            return (outcome, response);
        }
        let status = response.status();
        let word = match status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => "denied",
            _ if status.as_u16() >= 400 => "failed",
            _ => return ("ok".to_owned(), response),
        };
        let len = response.body().size_hint().exact();
        // Errors about a request's contents can quote secrets from it.
        if word == "failed" || len.is_none_or(|len| len > REASON_BODY_MAX as u64) {
            return (format!("{word}: HTTP {status}"), response);
        }
        let (head, body) = response.into_parts();
        let body = axum::body::to_bytes(body, REASON_BODY_MAX).await;
        let body = body.unwrap_or_default();
        let json: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
        let text = String::from_utf8_lossy(&body);
        let reason = json["message"].as_str().unwrap_or(&text).trim();
        let outcome = format!("{word}: {reason}");
        (outcome, Response::from_parts(head, Body::from(body)))
    })
}

/// The outcome of a gRPC call that ended with this status.
pub fn of_status(status: &Status) -> String {
    match status.code() {
        Code::Ok => "ok".to_owned(),
        Code::PermissionDenied | Code::Unauthenticated => format!("denied: {}", status.message()),
        _ => format!("failed: {}", status.message()),
    }
}

/// Whether the response rejects the caller's identity or permissions.
pub fn is_denial(response: &Response) -> bool {
    if cutoff::is_grpc(response.headers()) {
        let code = Status::from_header_map(response.headers()).map(|status| status.code());
        return matches!(code, Some(Code::PermissionDenied | Code::Unauthenticated));
    }
    matches!(
        response.status(),
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN
    )
}

/// A record, the time at which it was queued, and the sender whose drop releases the response.
type Queued = (AuditRecord, Instant, oneshot::Sender<()>);

/// A client of the audit log. Clones share one queue and one connection.
#[derive(Debug, Clone)]
pub(crate) struct Reporter {
    credentials: Credentials,
    queue: Arc<OnceLock<mpsc::Sender<Queued>>>,
}

impl Reporter {
    pub(crate) fn new(credentials: Credentials) -> Self {
        Self {
            credentials,
            queue: Arc::default(),
        }
    }

    /// Returns when the record is written, or after a short wait if no master answers.
    pub(crate) fn report(&self, mut record: AuditRecord) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            for field in [&mut record.call, &mut record.object, &mut record.outcome] {
                shorten(field);
            }
            let queue = self.queue.get_or_init(|| {
                let (sender, queue) = mpsc::channel(QUEUE_MAX);
                tokio::spawn(deliver(self.credentials.clone(), queue));
                sender
            });
            let (done, written) = oneshot::channel();
            match queue.try_send((record, Instant::now(), done)) {
                Ok(()) => drop(tokio::time::timeout(WRITE_TIMEOUT, written).await),
                Err(full) => log_locally(&full.into_inner().0),
            }
        })
    }
}

fn log_locally(record: &AuditRecord) {
    let AuditRecord {
        who,
        from,
        call,
        object,
        outcome,
        ..
    } = record;
    warn!(
        who,
        from, call, object, outcome, "no master accepted an audit record"
    );
}

async fn deliver(credentials: Credentials, mut queue: mpsc::Receiver<Queued>) {
    let (mut batch, mut leader) = (Vec::new(), None);
    while queue.recv_many(&mut batch, BATCH_MAX).await > 0 {
        while let Err(status) = send(&credentials, &mut leader, &batch).await {
            let had_connection = leader.take().is_some();
            let is_final = matches!(
                status.code(),
                Code::Unimplemented | Code::PermissionDenied | Code::InvalidArgument
            );
            if is_final {
                batch.iter().for_each(|(record, ..)| log_locally(record));
                break;
            }
            if !had_connection || status.code() == Code::Unauthenticated {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
        // Dropping the senders releases the responses.
        batch.clear();
    }
}

async fn send(
    credentials: &Credentials,
    leader: &mut Option<Channel>,
    batch: &[Queued],
) -> Result<(), Status> {
    let Some(channel) = leader.clone() else {
        let channel = leader_known_to(credentials).await;
        let channel = channel.map_err(Status::unavailable)?;
        call(channel.clone(), batch).await?;
        *leader = Some(channel);
        return Ok(());
    };
    call(channel, batch).await
}

async fn call(channel: Channel, batch: &[Queued]) -> Result<(), Status> {
    // The master sets the time from each record's age, so that all records share its clock.
    let records = batch.iter().map(|(record, since, _)| AuditRecord {
        time: since.elapsed().as_secs().to_string(),
        ..record.clone()
    });
    let records = AuditRecords {
        records: records.collect(),
    };
    let mut client = AccessClient::new(channel);
    let sent = tokio::time::timeout(CALL_TIMEOUT, client.record_audit(records)).await;
    sent.map_err(|_| Status::unavailable("no response"))?
        .map(drop)
}

/// The time of a record that a master received at `now`.
pub fn time_of(received: &AuditRecord, now: Timestamp) -> Timestamp {
    let age = received.time.parse().unwrap_or(0);
    Timestamp::from_secs((now.as_millis() / 1000).saturating_sub(age))
}
