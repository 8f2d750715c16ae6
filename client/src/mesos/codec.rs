//! Chooses JSON or protobuf from a request's headers, and reads and writes messages with it.

use std::convert::Infallible;

use allotment_proto::json::{self, BodyError};
use allotment_proto::recordio;
use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use http::{HeaderMap, StatusCode, header};
use prost::{Message, Name};
use tokio::sync::Semaphore;

use super::Failure;
use super::body::{SMALL, read_body, respond};

const JSON: &str = "application/json";
const PROTOBUF: &str = "application/x-protobuf";

/// Large bodies are decoded one at a time, because a decoded message is much larger than its body.
static DECODING: Semaphore = Semaphore::const_new(1);

/// An encoding of Mesos' messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Codec {
    /// `application/json`.
    Json,
    /// `application/x-protobuf`.
    Protobuf,
}

impl Codec {
    /// The codec of a media type. Parameters such as `; charset=utf-8` are ignored.
    pub fn of(media_type: &str) -> Option<Self> {
        let bare = media_type.split(';').next().unwrap_or_default().trim();
        let mut codecs = [Self::Json, Self::Protobuf].into_iter();
        codecs.find(|codec| bare.eq_ignore_ascii_case(codec.media_type()))
    }

    /// The value for `Content-Type`.
    pub const fn media_type(self) -> &'static str {
        match self {
            Self::Json => JSON,
            Self::Protobuf => PROTOBUF,
        }
    }

    /// The codec of a request's body.
    ///
    /// # Errors
    /// 400 without `Content-Type`, and 415 for an unsupported one.
    pub fn of_request(headers: &HeaderMap) -> Result<Self, Failure> {
        let Some(value) = headers.get(header::CONTENT_TYPE) else {
            let message = format!("header `Content-Type` is missing; send {JSON} or {PROTOBUF}");
            return Err(Failure::bad_request(message));
        };
        let value = String::from_utf8_lossy(value.as_bytes());
        Self::of(&value).ok_or_else(|| {
            let message =
                format!("`Content-Type: {value:.100}` is not supported; send {JSON} or {PROTOBUF}");
            Failure::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, message)
        })
    }

    /// The codec for the response. As in Mesos, it is JSON if `Accept` allows both or is missing.
    ///
    /// # Errors
    /// 406.
    pub fn of_response(headers: &HeaderMap) -> Result<Self, Failure> {
        let values = headers.get_all(header::ACCEPT).iter();
        let values = values.map(|value| String::from_utf8_lossy(value.as_bytes()));
        let accept = values.collect::<Vec<_>>().join(",");
        let mut codecs = [Self::Json, Self::Protobuf].into_iter();
        let found = codecs.find(|codec| accept.is_empty() || allows(&accept, codec.media_type()));
        found.ok_or_else(|| {
            let message =
                format!("`Accept: {accept:.100}` allows neither {JSON} nor {PROTOBUF}; add one");
            Failure::new(StatusCode::NOT_ACCEPTABLE, message)
        })
    }

    /// Decodes a message.
    ///
    /// # Errors
    /// 400 with the name of the field, or 413 if the message has too many values.
    pub fn decode<M: Message + Name + Default>(self, bytes: &[u8]) -> Result<M, Failure> {
        let decoded = match self {
            Self::Json => json::decode(bytes),
            Self::Protobuf => json::decode_protobuf(bytes),
        };
        decoded.map_err(|error| match error {
            BodyError::TooLarge(_) => {
                Failure::new(StatusCode::PAYLOAD_TOO_LARGE, error.to_string())
            }
            _ => Failure::bad_request(error.to_string()),
        })
    }

    /// Like [`Self::decode`], but a large body does not block other connections.
    ///
    /// # Errors
    /// As [`Self::decode`].
    pub async fn decode_fairly<M>(self, bytes: Bytes) -> Result<M, Failure>
    where
        M: Message + Name + Default + 'static,
    {
        if bytes.len() <= SMALL {
            return self.decode(&bytes);
        }
        let permit = DECODING.acquire().await;
        let decode = move || {
            let _permit = permit;
            self.decode(&bytes)
        };
        let decoded = tokio::task::spawn_blocking(decode).await;
        decoded
            .map_err(|error| Failure::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?
    }

    /// Reads and decodes a request's body.
    ///
    /// # Errors
    /// As [`read_body`] and [`Self::decode`].
    pub async fn read<M: Message + Name + Default + 'static>(
        self,
        body: Body,
    ) -> Result<M, Failure> {
        self.decode_fairly(read_body(body).await?).await
    }

    /// Encodes a message.
    pub fn encode<M: Message + Name>(self, message: &M) -> Vec<u8> {
        match self {
            Self::Json => json::encode(message),
            Self::Protobuf => message.encode_to_vec(),
        }
    }

    /// A 200 response with one message.
    pub fn respond<M: Message + Name>(self, message: &M) -> Response {
        respond(self, self.encode(message))
    }

    /// One message as a RecordIO record.
    pub fn record<M: Message + Name>(self, message: &M) -> Bytes {
        recordio::frame(&self.encode(message)).into()
    }

    /// A chunked 200 response. Each item is one chunk, which some clients require of a record.
    pub fn stream(self, records: impl Stream<Item = Bytes> + Send + 'static) -> Response {
        let body = Body::from_stream(records.map(Ok::<Bytes, Infallible>));
        ([(header::CONTENT_TYPE, self.media_type())], body).into_response()
    }
}

/// Whether an `Accept` header allows a media type. The most specific range decides.
fn allows(accept: &str, media_type: &str) -> bool {
    let verdict = |media_range: &str| {
        accept.split(',').find_map(|range| {
            let mut parts = range.split(';').map(str::trim);
            parts
                .next()
                .filter(|name| name.eq_ignore_ascii_case(media_range))?;
            let quality = parts.find_map(|part| part.strip_prefix("q=")?.parse::<f64>().ok());
            Some(quality.is_none_or(|quality| quality > 0.0))
        })
    };
    let mut ranges = [media_type, "application/*", "*/*"].into_iter();
    ranges.find_map(verdict).unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_preferred_unless_accept_excludes_it() {
        for (accept, expected) in [
            ("*/*", Some(Codec::Json)),
            (
                "application/x-protobuf, application/json",
                Some(Codec::Json),
            ),
            ("application/x-protobuf", Some(Codec::Protobuf)),
            ("application/json;q=0, */*", Some(Codec::Protobuf)),
            ("text/html", None),
        ] {
            let headers = HeaderMap::from_iter([(header::ACCEPT, accept.parse().unwrap())]);
            assert_eq!(Codec::of_response(&headers).ok(), expected, "{accept}");
        }
    }
}
