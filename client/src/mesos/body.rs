//! Reads requests and sends responses in bounded memory, however many clients are slow.
//!
//! Large bodies draw on a budget for the whole process and have a deadline. Small ones do not draw
//! on it, so ordinary calls go on when it is exhausted.

use std::convert::Infallible;
use std::time::Duration;

use allotment_proto::MESSAGE_LEN_MAX;
use axum::body::{Body, HttpBody as _};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures_util::StreamExt as _;
use http::{StatusCode, header};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio::time::timeout;

use super::{Codec, Failure};

/// The largest request body, in bytes.
pub const BODY_MAX: usize = MESSAGE_LEN_MAX;
/// A body of at most this size needs no budget.
pub(super) const SMALL: usize = 64 * 1024;
/// How long a client may take to send a body.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a client may take to receive a large response: 2 MB/s for the state of 10,000 agents.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// The bytes of large request bodies that may be in memory.
static REQUESTS: Semaphore = Semaphore::const_new(4 * BODY_MAX);
/// The bytes of large responses that may wait for their clients.
static RESPONSES: Semaphore = Semaphore::const_new(RESPONSES_MAX);
/// The bytes of large first records of streams that may wait for their clients. Streams have no
/// deadline.
static RECORDS: Semaphore = Semaphore::const_new(RESPONSES_MAX);
const RESPONSES_MAX: usize = 512 * 1024 * 1024;

/// Bytes that hold their part of a budget until they are dropped.
#[derive(Default)]
struct Budgeted {
    bytes: Vec<u8>,
    permit: Option<SemaphorePermit<'static>>,
}

impl AsRef<[u8]> for Budgeted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

fn reserve(budget: &'static Semaphore, len: usize) -> Result<SemaphorePermit<'static>, Failure> {
    let permit = budget.try_acquire_many(u32::try_from(len).unwrap_or(u32::MAX));
    permit.map_err(|_| {
        let message = "too many large requests or responses are in progress; try again shortly";
        Failure::new(StatusCode::SERVICE_UNAVAILABLE, message)
    })
}

/// Reads a request's body.
///
/// # Errors
/// 413 above [`BODY_MAX`], 408 after 30 s, and 503 while too many large bodies are in memory.
pub async fn read_body(body: Body) -> Result<Bytes, Failure> {
    let read = timeout(READ_TIMEOUT, collect(body)).await.map_err(|_| {
        let message = format!("the body did not arrive within {READ_TIMEOUT:?}; send it again");
        Failure::new(StatusCode::REQUEST_TIMEOUT, message)
    })?;
    read.map(Bytes::from_owner)
}

async fn collect(body: Body) -> Result<Budgeted, Failure> {
    let too_large = || {
        let message = format!("the body exceeds the limit of {BODY_MAX} bytes; split the request");
        Failure::new(StatusCode::PAYLOAD_TOO_LARGE, message)
    };
    if body.size_hint().lower() > BODY_MAX as u64 {
        return Err(too_large());
    }
    let mut read = Budgeted::default();
    let mut chunks = body.into_data_stream();
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk
            .map_err(|error| Failure::bad_request(format!("cannot read the body: {error}")))?;
        let len = read.bytes.len() + chunk.len();
        if len > BODY_MAX {
            return Err(too_large());
        }
        if len > SMALL {
            match &mut read.permit {
                Some(permit) => permit.merge(reserve(&REQUESTS, chunk.len())?),
                None => read.permit = Some(reserve(&REQUESTS, len)?),
            }
        }
        read.bytes.extend_from_slice(&chunk);
    }
    Ok(read)
}

/// A 200 response. A large one is cut off if the client does not read it within a minute, and is a
/// 503 while too many others wait for their clients.
pub fn respond(codec: Codec, bytes: Vec<u8>) -> Response {
    let kind = [(header::CONTENT_TYPE, codec.media_type())];
    let len = bytes.len();
    if len <= SMALL {
        return (kind, bytes).into_response();
    }
    let permit = match reserve(&RESPONSES, len.min(RESPONSES_MAX)) {
        Ok(permit) => permit,
        Err(failure) => return failure.into_response(),
    };
    let (sender, mut chunks) = mpsc::channel(4);
    // The chunks are copies, so that a stalled connection does not keep the whole buffer.
    let feed = async move {
        let _permit = permit;
        for chunk in bytes.chunks(SMALL) {
            let chunk = Ok::<Bytes, Infallible>(Bytes::copy_from_slice(chunk));
            if sender.send(chunk).await.is_err() {
                return;
            }
        }
    };
    tokio::spawn(timeout(WRITE_TIMEOUT, feed));
    let chunks = futures_util::stream::poll_fn(move |context| chunks.poll_recv(context));
    let length = [(header::CONTENT_LENGTH, len)];
    (kind, length, Body::from_stream(chunks)).into_response()
}

/// The first record of a stream, which may be as large as the cluster's state.
///
/// # Errors
/// 503 while too many other large records wait for their clients.
pub fn first_record(bytes: Vec<u8>) -> Result<Bytes, Failure> {
    let len = bytes.len().min(RESPONSES_MAX);
    let permit = (len > SMALL).then(|| reserve(&RECORDS, len)).transpose()?;
    Ok(Bytes::from_owner(Budgeted { bytes, permit }))
}
