//! The stream between the framework and a worker, or the client of a map.
//!
//! It is one HTTP request whose body and response both consist of frames, each after its length.
//! The messages are in `proto/allot/functions/link.proto`.

use std::convert::Infallible;
use std::time::Duration;

use allotment_framework_sdk::security::{Credentials, Pool, PrincipalKind};
use axum::body::Body;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::StreamExt as _;
use http::{Request, StatusCode, header};
use http_body_util::BodyExt as _;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

pub use crate::wire::{CallItem, CallOutcome, CommandInput, LinkFrame, MapFunctionStatus};

/// A sender starts a new frame after this many bytes of payloads.
pub(crate) const BATCH_LEN: usize = 1024 * 1024;
/// Room for a batch, one further payload and logs.
const FRAME_LEN_MAX: usize = 8 * 1024 * 1024;
/// A response timeout, far longer than a healthy framework needs.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(15);

impl From<CommandInput> for Bytes {
    fn from(input: CommandInput) -> Self {
        input.encode_to_vec().into()
    }
}

impl CallItem {
    /// An error message as Lambda words it for this call.
    pub(crate) fn attributed(&self, message: &str) -> String {
        match self.request_id.as_str() {
            "" => message.to_owned(),
            id => format!("RequestId: {id} Error: {message}"),
        }
    }
}

impl CallOutcome {
    /// About how many bytes it takes.
    pub(crate) const fn len(&self) -> usize {
        self.payload.len() + self.log.len() + 16
    }

    /// Lambda's error object.
    pub(crate) fn error(kind: &str, message: &str) -> Self {
        let error = serde_json::json!({ "errorType": kind, "errorMessage": message });
        Self {
            payload: error.to_string().into(),
            is_error: true,
            ..Self::default()
        }
    }

    /// Whether it is an error that every input would get.
    pub fn is_start_failure(&self) -> bool {
        let kinds = [
            "Command.NotStarted",
            "Runtime.ImportModuleError",
            "Runtime.UserCodeSyntaxError",
            "Runtime.HandlerNotFound",
            "Runtime.MalformedHandlerName",
        ];
        self.is_error && kinds.iter().any(|kind| self.summary().starts_with(kind))
    }

    /// An error's type and message in one line of limited length.
    pub fn summary(&self) -> String {
        let error: serde_json::Value = serde_json::from_slice(&self.payload).unwrap_or_default();
        let text = match (error["errorType"].as_str(), error["errorMessage"].as_str()) {
            (Some(kind), Some(message)) => format!("{kind}: {message}"),
            _ => String::from_utf8_lossy(&self.payload).into_owned(),
        };
        let marker = if text.chars().nth(1000).is_some() {
            " [cut]"
        } else {
            ""
        };
        format!("{text:.1000}{marker}").replace(char::is_control, " ")
    }
}

impl LinkFrame {
    pub(crate) fn to_bytes(&self) -> Bytes {
        let len = self.encoded_len();
        let mut bytes = BytesMut::with_capacity(len + 4);
        bytes.put_u32(len.try_into().unwrap_or(u32::MAX));
        self.encode_raw(&mut bytes);
        bytes.freeze()
    }
}

/// The receiving half.
#[derive(Debug)]
pub(crate) struct Frames {
    body: Body,
    buffer: BytesMut,
}

impl Frames {
    pub(crate) fn new(body: Body) -> Self {
        let buffer = BytesMut::new();
        Self { body, buffer }
    }

    /// The next frame; `None` once the stream has ended, broken or is malformed. Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<LinkFrame> {
        loop {
            if let Some(prefix) = self.buffer.first_chunk() {
                let len = u32::from_be_bytes(*prefix) as usize;
                if len > FRAME_LEN_MAX {
                    return None;
                }
                if self.buffer.len() >= len + 4 {
                    self.buffer.advance(4);
                    return LinkFrame::decode(self.buffer.split_to(len).freeze()).ok();
                }
            }
            let data = self.body.frame().await?.ok()?.into_data();
            self.buffer.extend_from_slice(&data.unwrap_or_default());
        }
    }
}

/// Why a link was not opened.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// Another attempt may work.
    #[error("cannot reach the functions framework at {url}: {cause}")]
    Unavailable {
        /// The framework's address.
        url: String,
        /// The reason, from the network or the framework.
        cause: String,
    },
    /// The framework has rejected the request.
    #[error("{message}")]
    Rejected {
        /// The response's status.
        status: StatusCode,
        /// The response's message.
        message: String,
    },
}

/// The client's end.
#[derive(Debug)]
pub(crate) struct FunctionLink {
    pub(crate) sender: mpsc::Sender<Bytes>,
    pub(crate) frames: Frames,
}

impl FunctionLink {
    /// Connects to `path` on the framework at `url`, or on the leader to which it redirects.
    pub(crate) async fn open(
        credentials: &Credentials,
        url: &str,
        path: &str,
    ) -> Result<Self, LinkError> {
        let unavailable = |cause: String| LinkError::Unavailable {
            url: url.to_owned(),
            cause,
        };
        let pool = Pool::new(credentials.dial(PrincipalKind::Program).within(SILENCE_MAX));
        let mut target = format!("{url}{path}");
        for _ in 0..2 {
            let (sender, receiver) = mpsc::channel::<Bytes>(16);
            let body = Body::from_stream(ReceiverStream::new(receiver).map(Ok::<_, Infallible>));
            let request = Request::post(&target).body(body);
            let request = request.map_err(|error| unavailable(error.to_string()))?;
            let response = tokio::time::timeout(SILENCE_MAX, pool.request(request)).await;
            let response = response.map_err(|_| unavailable("it does not respond".to_owned()))?;
            let response = response.map_err(|error| {
                unavailable(anyhow::Error::from(error).root_cause().to_string())
            })?;
            let (head, body) = response.into_parts();
            if head.status.is_success() {
                let frames = Frames::new(Body::new(body));
                return Ok(Self { sender, frames });
            }
            if let Some(leader) = head.headers.get(header::LOCATION) {
                target = String::from_utf8_lossy(leader.as_bytes()).into_owned();
                continue;
            }
            let body = axum::body::to_bytes(Body::new(body), BATCH_LEN).await;
            let body: serde_json::Value =
                serde_json::from_slice(&body.unwrap_or_default()).unwrap_or_default();
            let message = body["message"]
                .as_str()
                .unwrap_or_else(|| head.status.as_str());
            return Err(match head.status.is_client_error() {
                true => LinkError::Rejected {
                    status: head.status,
                    message: message.to_owned(),
                },
                false => unavailable(message.to_owned()),
            });
        }
        Err(unavailable("its leader is changing".to_owned()))
    }

    /// Returns false if the link is broken.
    pub(crate) async fn send(&mut self, frame: &LinkFrame) -> bool {
        self.sender
            .send_timeout(frame.to_bytes(), SILENCE_MAX)
            .await
            .is_ok()
    }

    /// Waits until the framework has read everything.
    pub(crate) async fn close(mut self) {
        drop(self.sender);
        let drained = async { while self.frames.next().await.is_some() {} };
        let _late = tokio::time::timeout(Duration::from_secs(1), drained).await;
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{CallOutcome as Outcome, MapFunctionStatus as Status};
