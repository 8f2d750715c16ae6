//! The kubelet's streaming endpoints, over WebSocket and over SPDY.
//!
//! - `exec`: `kubectl exec` and `attach`, relayed by `session`. `port_forward`: connections to a pod.
//! - `spdy`, `spdy_headers`: the protocol.

pub(super) mod exec;
pub(super) mod port_forward;
mod session;
mod spdy;
mod spdy_headers;

use std::time::Duration;

use axum::extract::ws::{CloseFrame, Message, WebSocketUpgrade};
use axum::extract::{FromRequestParts, Query};
use axum::response::{IntoResponse as _, Response};
use http::StatusCode;
use http::header::{CONNECTION, UPGRADE};
use http::request::Parts;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;

use self::spdy::{SpdyReader, SpdyWriter};
use super::listener::{Rejection, invalid};

const SPDY: &str = "SPDY/3.1";
const SPDY_PROTOCOL: &str = "x-stream-protocol-version";
/// How long a client may take to open its streams, and to close the connection at the end.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);

type StreamQuery = Query<Vec<(String, String)>>;

/// A request to switch to one of the two protocols.
pub(super) enum StreamUpgrade {
    WebSocket(WebSocketUpgrade),
    Spdy(SpdyUpgrade),
}

pub(super) struct SpdyUpgrade {
    connection: OnUpgrade,
    /// The subprotocols that the client speaks.
    offered: Vec<String>,
}

impl<S: Send + Sync> FromRequestParts<S> for StreamUpgrade {
    type Rejection = Rejection;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Rejection> {
        let wanted = parts.headers.get(UPGRADE).and_then(|it| it.to_str().ok());
        if wanted.is_some_and(|it| it.eq_ignore_ascii_case(SPDY))
            && let Some(connection) = parts.extensions.remove()
        {
            let lists = parts
                .headers
                .get_all(SPDY_PROTOCOL)
                .iter()
                .filter_map(|it| it.to_str().ok());
            let offered = lists
                .flat_map(|it| it.split(','))
                .map(|it| it.trim().to_owned())
                .collect();
            return Ok(Self::Spdy(SpdyUpgrade {
                connection,
                offered,
            }));
        }
        let upgrade = WebSocketUpgrade::from_request_parts(parts, state).await;
        upgrade
            .map(Self::WebSocket)
            .map_err(|_| invalid("Upgrade request required; use WebSocket or SPDY/3.1"))
    }
}

impl SpdyUpgrade {
    fn accept<F: Future + Send>(
        self,
        protocol: &'static str,
        serve: impl FnOnce(SpdyReader, SpdyWriter) -> F + Send + 'static,
    ) -> Result<Response, Rejection> {
        if !self.offered.iter().any(|it| it == protocol) {
            let message = format!(
                "the protocols {:?} are not supported; use {protocol}",
                self.offered
            );
            return Err((StatusCode::FORBIDDEN, message));
        }
        tokio::spawn(async move {
            if let Ok(connection) = self.connection.await {
                let (reader, writer) = spdy::accept(TokioIo::new(connection));
                serve(reader, writer).await;
            }
        });
        let (connection, upgrade) = (CONNECTION, UPGRADE);
        let headers = [
            (connection.as_str(), "Upgrade"),
            (upgrade.as_str(), SPDY),
            (SPDY_PROTOCOL, protocol),
        ];
        Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
    }
}

/// A WebSocket message. Its first byte is its channel.
fn message(channel: u8, data: &[u8]) -> Message {
    Message::Binary([&[channel], data].concat().into())
}

fn close_message() -> Message {
    Message::Close(Some(CloseFrame {
        code: 1000,
        reason: "".into(),
    }))
}
