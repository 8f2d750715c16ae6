//! A minimal gRPC client: HTTP/2 through `h2`, and message framing.
//!
//! A real agent's client library runs on its own machine. Here thousands of agents, and the clients
//! of the store, share the machine with the measured masters, so this client has no queues or tasks
//! between a caller and its connection.

use std::time::Duration;

use allotment_framework_sdk::security::{Credentials, PrincipalKind};
use allotment_proto::internal::allot;
use allotment_proto::session::{HEIR, LEADER, LOST, OF_CLUSTER, SPREAD};
use allotment_security::dial::Stream;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::uri::{Authority, Scheme};
use http::{HeaderValue, Method, Request, Uri, header};
use prost::Message;
use rustls::HandshakeKind;

/// The same settings as tonic's client.
const STREAM_WINDOW: u32 = 2 << 20;
const CONNECTION_WINDOW: u32 = 5 << 20;
const HEADERS_LEN_MAX: u32 = 16 << 10;

const GET_LEADER: &str = "/allot.v1.Masters/GetLeader";
const CONNECT: &str = "/allot.v1.Agent/Connect";
const COMMIT: &str = "/allot.v1.Store/Commit";

/// The length of a message's prefix: the compression flag and the length.
const PREFIX_LEN: usize = 5;
/// The buffer of a larger message is freed, because thousands of streams each keep one.
const KEPT_BUFFER_MAX: usize = 16 << 10;

/// A buffer with the prefix for a message of `len` bytes.
pub(super) fn frame(len: usize) -> BytesMut {
    let mut frame = BytesMut::with_capacity(PREFIX_LEN + len);
    frame.put_u8(0);
    // No message here comes near 4 GiB.
    frame.put_u32(u32::try_from(len).unwrap_or(u32::MAX));
    frame
}

/// A message, ready to be sent.
pub(super) fn framed(message: &impl Message) -> Bytes {
    let mut frame = frame(message.encoded_len());
    // A `BytesMut` grows as needed.
    let _ = message.encode(&mut frame);
    frame.freeze()
}

/// A connection to one master; its clones share it.
#[derive(Debug, Clone)]
pub(super) struct RawGrpcConnection {
    requests: SendRequest<Bytes>,
    authority: Authority,
    /// `None` without TLS.
    pub(super) handshake: Option<HandshakeKind>,
}

impl RawGrpcConnection {
    /// Connects to a master at `host:port` with these credentials.
    pub(super) async fn open(credentials: &Credentials, address: &str) -> Option<Self> {
        let authority: Authority = address.parse().ok()?;
        let port = authority.port_u16()?;
        let socket = credentials
            .open(PrincipalKind::Master, authority.host(), port)
            .await
            .ok()?;
        let handshake = match &socket {
            Stream::Tls(stream) => stream.get_ref().1.handshake_kind(),
            Stream::Clear(_) => None,
        };
        let mut client = h2::client::Builder::new();
        let client = client
            .enable_push(false)
            .initial_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_header_list_size(HEADERS_LEN_MAX);
        let (requests, connection) = client.handshake(socket).await.ok()?;
        // The task ends with the last stream and clone, or when the master closes the connection.
        tokio::spawn(connection);
        Some(Self {
            requests,
            authority,
            handshake,
        })
    }

    /// Starts a call. `more` holds headers in addition to the standard ones.
    async fn call(
        &self,
        path: &'static str,
        more: &[(&'static str, &str)],
        first: Bytes,
        last: bool,
    ) -> Option<(ResponseFuture, SendStream<Bytes>)> {
        let uri = Uri::builder()
            .scheme(Scheme::HTTP)
            .authority(self.authority.clone())
            .path_and_query(path);
        let mut request = Request::new(());
        *request.method_mut() = Method::POST;
        *request.uri_mut() = uri.build().ok()?;
        let headers = request.headers_mut();
        let content = HeaderValue::from_static("application/grpc");
        headers.insert(header::CONTENT_TYPE, content);
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
        for (name, value) in more {
            headers.insert(*name, HeaderValue::from_str(value).ok()?);
        }
        let mut requests = self.requests.clone().ready().await.ok()?;
        let (answer, mut body) = requests.send_request(request, false).ok()?;
        body.send_data(first, last).ok()?;
        Some((answer, body))
    }

    /// Makes a unary call. Returns `None` if it is rejected or the connection breaks.
    async fn unary<M: Message + Default>(
        &self,
        path: &'static str,
        request: &impl Message,
    ) -> Option<M> {
        let (answer, _) = self.call(path, &[], framed(request), true).await?;
        let mut heard = GrpcMessageReader::new(answer.await.ok()?.into_body());
        let answer = heard.next().await?;
        heard.finish().await.then_some(answer)
    }

    /// Looks up the leader.
    pub(super) async fn get_leader(
        &self,
        request: &allot::GetLeaderRequest,
    ) -> Option<allot::GetLeaderResponse> {
        self.unary(GET_LEADER, request).await
    }

    /// Commits to the store, and returns the version that was written.
    pub(super) async fn commit(&self, request: &allot::StoreCommitRequest) -> Option<u64> {
        let written: allot::StoreCommitResponse = self.unary(COMMIT, request).await?;
        Some(written.version)
    }

    /// Opens an agent's stream with its registration. `lost` is the lost leader and its cluster, if
    /// this master is the designated successor. The master responds once it leads.
    pub(super) async fn connect(
        &self,
        registration: Bytes,
        lost: Option<(&str, &str)>,
    ) -> Option<FleetAgentStream> {
        let more = lost.map(|(url, cluster)| [(LOST, url), (OF_CLUSTER, cluster)]);
        let more = more.as_ref().map_or(&[][..], |both| both);
        let (answer, out) = self.call(CONNECT, more, registration, false).await?;
        let answer = answer.await.ok()?;
        let text = |name| answer.headers().get(name)?.to_str().ok();
        // A rejection is a response without messages, which ends the session at once.
        let elected = text(LEADER).map(|url: &str| NextLeader::Elected(url.to_owned()));
        let successor =
            text(HEIR).map(|successor: &str| NextLeader::Successor(format!("http://{successor}")));
        let spread = text(SPREAD).and_then(|spread: &str| spread.parse().ok());
        Some(FleetAgentStream {
            next: elected.or(successor),
            spread: Duration::try_from_secs_f64(spread.unwrap_or_default()).unwrap_or_default(),
            out,
            incoming: GrpcMessageReader::new(answer.into_body()),
        })
    }
}

/// The `http://host:port` of the master that leads next.
#[derive(Debug)]
pub(super) enum NextLeader {
    /// The designated successor, which takes over when this leader is lost.
    Successor(String),
    /// A master that was elected instead of the one that was contacted.
    Elected(String),
}

/// An agent's stream.
#[derive(Debug)]
pub(super) struct FleetAgentStream {
    pub(super) out: SendStream<Bytes>,
    pub(super) incoming: GrpcMessageReader,
    /// The master to connect to when the stream ends.
    pub(super) next: Option<NextLeader>,
    /// The period over which agents then spread their reconnections.
    pub(super) spread: Duration,
}

/// The messages that a master sends on one stream.
#[derive(Debug)]
pub(super) struct GrpcMessageReader {
    body: RecvStream,
    /// The buffered start of an incomplete message.
    partial: BytesMut,
}

impl GrpcMessageReader {
    fn new(body: RecvStream) -> Self {
        let partial = BytesMut::new();
        Self { body, partial }
    }

    /// The next message, or `None` if the stream has ended or is malformed.
    pub(super) async fn next<M: Message + Default>(&mut self) -> Option<M> {
        M::decode(self.next_frame().await?).ok()
    }

    /// The next message, still encoded. Cancelling the call loses nothing.
    pub(super) async fn next_frame(&mut self) -> Option<Bytes> {
        loop {
            if let Some(message) = take_complete_message(&mut self.partial) {
                if message.len() > KEPT_BUFFER_MAX && self.partial.is_empty() {
                    self.partial = BytesMut::new();
                }
                return Some(message.freeze());
            }
            let data = self.body.data().await?.ok()?;
            self.body.flow_control().release_capacity(data.len()).ok()?;
            self.partial.extend_from_slice(&data);
        }
    }

    /// Drains the stream, and returns whether the call succeeded.
    async fn finish(mut self) -> bool {
        while let Some(Ok(_)) = self.body.data().await {}
        let trailers = self.body.trailers().await.ok().flatten();
        trailers.is_some_and(|all| all.get("grpc-status").is_some_and(|status| status == "0"))
    }
}

/// Takes the first message, if it is complete.
fn take_complete_message(bytes: &mut BytesMut) -> Option<BytesMut> {
    let len = u32::from_be_bytes(*bytes.get(1..PREFIX_LEN)?.first_chunk()?);
    let end = PREFIX_LEN.checked_add(usize::try_from(len).ok()?)?;
    if bytes.len() < end {
        return None;
    }
    let mut frame = bytes.split_to(end);
    frame.advance(PREFIX_LEN);
    Some(frame)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_reassembled_from_any_chunks() {
        let ping = |sequence| allot::Ping { sequence };
        let both = [framed(&ping(7)), framed(&ping(1 << 40))].concat();
        for size in 1..=both.len() {
            let (mut partial, mut found) = (BytesMut::new(), Vec::new());
            for piece in both.chunks(size) {
                partial.extend_from_slice(piece);
                while let Some(message) = take_complete_message(&mut partial) {
                    found.push(allot::Ping::decode(message).unwrap());
                }
            }
            assert_eq!(found, [ping(7), ping(1 << 40)], "in pieces of {size}");
        }
    }
}
