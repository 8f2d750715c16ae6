//! The agent's side of the relay: it requests a port from the leader, and forwards each connection
//! on that port to its own server. See `docs/design/relay.md`.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use allotment_client::channel::endpoint;
use allotment_proto::attributes::Attributes;
use allotment_proto::internal::allot::relay_client::RelayClient;
use allotment_proto::internal::allot::relay_event::Event;
use allotment_proto::internal::allot::{Register, RelayData, RelayEvent, RelayRequest};
use allotment_proto::pools;
use allotment_security::incoming::PeerSocket;
use allotment_security::{Credentials, Incoming, PrincipalKind};
use axum::Router;
use axum::extract::{ConnectInfo, Request};
use bytes::BytesMut;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::leader::AgentLeaderConnection;
use super::link::{describe, status_text};
use crate::config::RelayMode;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The keepalive interval, which also keeps an idle connection in a NAT's table.
const KEEPALIVE: Duration = Duration::from_secs(20);
const CHUNK_LEN: usize = 32 * 1024;

/// The relay state that persists across sessions.
#[derive(Debug)]
pub(in super::super) struct AgentRelay {
    mode: RelayMode,
    direct_url: String,
    /// The value by which the leader recognizes this agent at `direct_url`.
    probe: String,
    router: Router,
    credentials: Credentials,
    /// A leader has reached the agent's own port, so failovers need no probe.
    is_reachable: AtomicBool,
    /// The port of the last relay, or 0.
    port: AtomicU32,
}

/// A port on the leader that is relayed to this agent.
#[derive(Debug)]
pub(super) struct OpenRelay {
    pub(super) url: String,
    events: Streaming<RelayEvent>,
}

impl AgentRelay {
    pub(in super::super) fn new(
        mode: RelayMode,
        (direct_url, probe): (String, String),
        router: Router,
        credentials: Credentials,
    ) -> Arc<Self> {
        Arc::new(Self {
            mode,
            direct_url,
            probe,
            router: router.layer(axum::middleware::map_request(as_remote)),
            credentials,
            is_reachable: AtomicBool::new(false),
            port: AtomicU32::new(0),
        })
    }

    /// Asks the leader for a port. `None`: the agent registers with its own URL.
    pub(super) async fn open(
        &self,
        leader: &AgentLeaderConnection,
    ) -> Result<Option<OpenRelay>, Status> {
        if self.mode == RelayMode::Never || self.is_reachable.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let is_auto = self.mode == RelayMode::Auto;
        let mut request = tonic::Request::new(RelayRequest {
            direct_url: is_auto.then(|| self.direct_url.clone()),
            probe: is_auto.then(|| self.probe.clone()),
            preferred_port: Some(self.port.load(Ordering::Relaxed)).filter(|port| *port != 0),
        });
        leader.add_metadata(request.metadata_mut());
        let mut events = match RelayClient::new(leader.channel.clone())
            .listen(request)
            .await
        {
            Ok(response) => response.into_inner(),
            // An older master of a secured cluster denies the calls that it does not know.
            Err(status)
                if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) =>
            {
                if !is_auto {
                    tracing::warn!(
                        error = %status_text(&status),
                        "the master offers no relay, so this agent registers with its own \
                         address; upgrade the masters"
                    );
                }
                return Ok(None);
            }
            Err(status) => return Err(status),
        };
        let first = events.message().await?.unwrap_or_default();
        match first.event {
            Some(Event::Url(url)) => {
                let port = url.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
                let before = self.port.swap(port.unwrap_or(0), Ordering::Relaxed);
                if let Some(reason) = first.reason.filter(|_| before == 0) {
                    tracing::warn!("{reason}; clients reach this agent through the relay at {url}");
                }
                Ok(Some(OpenRelay { url, events }))
            }
            Some(Event::Reachable(_)) => {
                self.is_reachable.store(true, Ordering::Relaxed);
                Ok(None)
            }
            Some(Event::Connection(_)) | None => {
                Err(Status::unavailable("the master closed the relay"))
            }
        }
    }

    /// Serves the relay's connections until it closes, and returns the reason. Connections that are
    /// already open continue.
    pub(super) async fn serve(&self, leader: &str, mut opened: OpenRelay) -> String {
        // A port of its own, so that every request on it is known to be relayed.
        let bound = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await;
        let (local, listener) = match bound.and_then(|it| Ok((it.local_addr()?, it))) {
            Ok(bound) => bound,
            Err(error) => return format!("cannot open a local port for the relay: {error}"),
        };
        let incoming = Incoming::new(listener, self.credentials.clone());
        let mut server = incoming.serve_with_sockets(self.router.clone());
        loop {
            let event = tokio::select! {
                event = opened.events.message() => event,
                _ = &mut server => return "the relay's local port closed".to_owned(),
            };
            match event.map(|event| event.map(|event| event.event)) {
                Ok(Some(Some(Event::Connection(id)))) => {
                    let (credentials, leader) = (self.credentials.clone(), leader.to_owned());
                    tokio::spawn(async move {
                        if let Err(error) =
                            forward_connection(&credentials, &leader, id, local).await
                        {
                            let error = describe(&*error);
                            tracing::debug!(%error, "a relayed connection broke");
                        }
                    });
                }
                Ok(Some(Some(Event::Reachable(_)))) => {
                    self.is_reachable.store(true, Ordering::Relaxed);
                    return "the agent's own port is reachable now, and replaces the relay"
                        .to_owned();
                }
                Ok(Some(Some(Event::Url(_)) | None)) => {}
                Ok(None) => return "the master closed the relay".to_owned(),
                Err(status) => return status_text(&status),
            }
        }
    }
}

/// Makes a registration name the relay at `url`.
pub(super) fn advertise(url: &str, register: &mut Register) {
    url.clone_into(&mut register.url);
    let mut relay_attributes = Attributes::default();
    relay_attributes.push_text(pools::RELAY, "true");
    let attributes = &mut register.agent.attributes;
    attributes.retain(|attribute| attribute.name != pools::RELAY);
    attributes.extend(relay_attributes.to_wire());
}

/// Marks a request as remote: a relayed connection arrives over loopback, but must not be trusted
/// as a local one.
async fn as_remote(mut request: Request) -> Request {
    let socket = request
        .extensions_mut()
        .get_mut::<ConnectInfo<PeerSocket>>();
    if let Some(ConnectInfo(socket)) = socket {
        socket.peer.address = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        socket.inode = None;
    }
    request
}

/// Copies bytes between the leader and the local server. Each call has its own TCP connection, so
/// that a slow client delays neither other clients nor the agent's session.
async fn forward_connection(
    credentials: &Credentials,
    leader: &str,
    connection: String,
    local: SocketAddr,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let endpoint = endpoint(leader, CONNECT_TIMEOUT, KEEPALIVE)?;
    let channel = credentials
        .connect(&endpoint, PrincipalKind::Master)
        .await?;
    let (outgoing, queue) = mpsc::channel(2);
    let first = RelayData {
        connection: Some(connection),
        ..RelayData::default()
    };
    outgoing.send(first).await?;
    let response = RelayClient::new(channel)
        .carry(ReceiverStream::new(queue))
        .await?;
    let mut incoming = response.into_inner();
    let socket = TcpStream::connect(local).await?;
    socket.set_nodelay(true)?;
    let (mut reader, mut writer) = socket.into_split();
    let to_leader = async move {
        loop {
            let mut chunk = BytesMut::with_capacity(CHUNK_LEN);
            if reader.read_buf(&mut chunk).await.unwrap_or(0) == 0 {
                break;
            }
            let data = RelayData {
                data: Some(chunk.freeze()),
                ..RelayData::default()
            };
            if outgoing.send(data).await.is_err() {
                break;
            }
        }
        // The leader closes the call once the client has everything.
        drop(outgoing);
        std::future::pending().await
    };
    let to_server = async {
        while let Some(message) = incoming.message().await.map_err(io::Error::other)? {
            // The server may have closed its side, while its response is still on the way.
            let _ = writer.write_all(message.data()).await;
            if message.end() {
                let _ = writer.shutdown().await;
            }
        }
        io::Result::Ok(())
    };
    tokio::select! {
        ended = to_server => Ok(ended?),
        never = to_leader => never,
    }
}

#[cfg(test)]
mod tests {
    use allotment_security::{Peer, PeerCertificate};

    use super::*;

    #[tokio::test]
    async fn a_relayed_request_is_not_local() {
        let peer = Peer {
            address: "127.0.0.1:40000".parse().unwrap(),
            is_encrypted: false,
            certified: PeerCertificate::Nobody,
        };
        let mut request = Request::default();
        let inode = Some(7);
        request
            .extensions_mut()
            .insert(ConnectInfo(PeerSocket { peer, inode }));
        let request = as_remote(request).await;
        let ConnectInfo(socket) = request
            .extensions()
            .get::<ConnectInfo<PeerSocket>>()
            .unwrap();
        assert!(!socket.peer.address.ip().is_loopback() && socket.inode.is_none());
    }
}
