//! One backend: its idle connections on each worker, and whether it accepts new ones.

use std::fmt;
use std::io;
use std::net::SocketAddrV4;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use allotment_security::PrincipalKind;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::body::RequestBody;
use crate::routing::SharedState;
use crate::streams::UploadStream;
use crate::{clock, lock, read};

/// A logout may clear far more cookies than the 100 headers that the parser allows by default.
const RESPONSE_HEADERS_MAX: usize = 1000;
/// Allows for one retransmission of the SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A connection ends after its backend's host has acknowledged nothing for this long. Keepalive
/// probes make that independent of how long the backend takes to respond.
const SILENCE_MAX: Duration = Duration::from_secs(4);
const KEEPALIVE_AFTER: Duration = Duration::from_secs(2);
/// The keepalive time of uploads and tunnels.
pub(crate) const STREAM_KEEPALIVE: Duration = Duration::from_secs(15);
const IDLE_MAX: Duration = Duration::from_secs(30);
/// A request that cannot be repeated takes only a connection that was used this recently. Servers
/// close idle ones after two seconds or more.
const RECENT: Duration = Duration::from_secs(1);
const IDLE_CONNECTIONS_MAX: usize = 512;
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum BackendAddress {
    Task(SocketAddrV4),
    /// The `HOST:PORT` of a framework's server.
    Framework(String),
}

impl fmt::Display for BackendAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Task(address) => address.fmt(f),
            Self::Framework(address) => address.fmt(f),
        }
    }
}

/// The kind of connection that a request needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectionKind {
    /// HTTP/1.1 for a request that fits the backend's receive window.
    Short,
    /// HTTP/1.1 without [`SILENCE_MAX`], which would also end a connection whose backend is alive
    /// and only slow to read.
    Streaming,
    Http2,
}

/// Which idle connection a request may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reuse {
    Any,
    Recent,
    Never,
}

#[derive(Debug)]
pub(crate) struct Backend {
    pub(crate) address: BackendAddress,
    /// The address as text.
    pub(crate) label: String,
    pub(crate) agent: String,
    /// Its value of a sticky cookie, which is the same on all nodes.
    pub(crate) token: String,
    is_down: AtomicBool,
    /// By worker.
    idle: Box<[Mutex<IdleConnections>]>,
}

#[derive(Debug, Default)]
struct IdleConnections {
    /// For [`ConnectionKind::Short`] and [`ConnectionKind::Streaming`], the newest last.
    http1: [Vec<(http1::SendRequest<RequestBody>, Instant)>; 2],
    http2: Option<(http2::SendRequest<RequestBody>, Instant)>,
}

/// A connection while one request uses it.
#[derive(Debug)]
pub(crate) struct BackendLease {
    backend: Arc<Backend>,
    worker: usize,
    kind: ConnectionKind,
    sender: RequestSender,
    pub(crate) is_reused: bool,
}

#[derive(Debug)]
enum RequestSender {
    Http1(http1::SendRequest<RequestBody>),
    Http2(http2::SendRequest<RequestBody>),
}

impl Backend {
    pub(crate) fn new(
        address: BackendAddress,
        task: &str,
        agent: &str,
        n_workers: usize,
    ) -> Arc<Self> {
        Arc::new(Self {
            label: address.to_string(),
            address,
            agent: agent.to_owned(),
            token: format!("{:08x}", crc32fast::hash(task.as_bytes())),
            is_down: AtomicBool::new(false),
            idle: (0..n_workers).map(|_| Mutex::default()).collect(),
        })
    }

    pub(crate) fn is_down(&self) -> bool {
        self.is_down.load(Relaxed)
    }

    /// Takes it out of the rotation until it accepts a connection again.
    pub(crate) fn mark_down(self: &Arc<Self>) {
        if !self.is_down.swap(true, Relaxed) {
            tokio::spawn(probe(Arc::downgrade(self), self.address.clone()));
        }
    }

    /// Closes the connections that have been idle for too long.
    pub(crate) fn close_idle(&self, now: Instant) {
        let is_fresh = |since: Instant| now.duration_since(since) < IDLE_MAX;
        for idle in &self.idle {
            let idle = &mut *lock(idle);
            for connections in &mut idle.http1 {
                connections.retain(|(sender, since)| is_fresh(*since) && !sender.is_closed());
            }
            idle.http2.take_if(|(_, since)| !is_fresh(*since));
        }
    }

    /// An idle connection of this worker, if there is a suitable one.
    pub(crate) fn lease(
        self: &Arc<Self>,
        (worker, kind): (usize, ConnectionKind),
        reuse: Reuse,
        now: Instant,
    ) -> Option<BackendLease> {
        let idle = &mut *lock(&self.idle[worker]);
        let sender = match (kind, reuse) {
            (_, Reuse::Never) => return None,
            (ConnectionKind::Http2, _) => {
                let (sender, since) = idle.http2.as_mut().filter(|(it, _)| !it.is_closed())?;
                *since = now;
                RequestSender::Http2(sender.clone())
            }
            (ConnectionKind::Short | ConnectionKind::Streaming, _) => loop {
                let is_allowed = |(_, since): &mut (_, Instant)| {
                    reuse == Reuse::Any || now.saturating_duration_since(*since) < RECENT
                };
                let (sender, _) = idle.http1[kind as usize].pop_if(is_allowed)?;
                if sender.is_ready() {
                    break RequestSender::Http1(sender);
                }
            },
        };
        Some(BackendLease {
            backend: Arc::clone(self),
            worker,
            kind,
            sender,
            is_reused: true,
        })
    }

    /// Opens a connection.
    pub(crate) async fn connect(
        self: &Arc<Self>,
        (worker, kind): (usize, ConnectionKind),
        shared: &SharedState,
    ) -> io::Result<BackendLease> {
        let sender = match &self.address {
            BackendAddress::Task(_) => handshake(self.open(kind).await?, kind).await,
            BackendAddress::Framework(address) => {
                let (host, port) = address.rsplit_once(':').unwrap_or_default();
                let port = port.parse().map_err(|_| io::ErrorKind::InvalidInput)?;
                let trust = read(&shared.cluster_trust).clone();
                let opening = trust.open(PrincipalKind::Program, host, port);
                handshake(timeout(CONNECT_TIMEOUT, opening).await??, kind).await
            }
        };
        let sender = sender.map_err(io::Error::other)?;
        if let RequestSender::Http2(sender) = &sender {
            lock(&self.idle[worker]).http2 = Some((sender.clone(), clock::now()));
        }
        Ok(BackendLease {
            backend: Arc::clone(self),
            worker,
            kind,
            sender,
            is_reused: false,
        })
    }

    pub(crate) async fn open(&self, kind: ConnectionKind) -> io::Result<TcpStream> {
        let stream = self.address.open().await?;
        stream.set_nodelay(true)?;
        let socket = SockRef::from(&stream);
        if kind == ConnectionKind::Streaming {
            socket.set_tcp_keepalive(&keepalive(STREAM_KEEPALIVE))?;
        } else {
            socket.set_tcp_keepalive(&keepalive(KEEPALIVE_AFTER))?;
            socket.set_tcp_user_timeout(Some(SILENCE_MAX))?;
        }
        Ok(stream)
    }
}

impl BackendAddress {
    async fn open(&self) -> io::Result<TcpStream> {
        match self {
            Self::Task(address) => timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await?,
            Self::Framework(address) => {
                timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await?
            }
        }
    }
}

pub(crate) fn keepalive(after: Duration) -> TcpKeepalive {
    TcpKeepalive::new()
        .with_time(after)
        .with_interval(after / 2)
}

async fn handshake<S>(stream: S, kind: ConnectionKind) -> hyper::Result<RequestSender>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let stream = TokioIo::new(UploadStream(stream));
    if kind == ConnectionKind::Http2 {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        let (sender, connection) = builder.adaptive_window(false).handshake(stream).await?;
        tokio::spawn(connection);
        return Ok(RequestSender::Http2(sender));
    }
    // Some servers and their scripts know only the usual spelling of a header's name.
    let mut builder = http1::Builder::new();
    // RFC 9112 asks a proxy to repair these two.
    builder
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .max_headers(RESPONSE_HEADERS_MAX);
    let (sender, connection) = builder.title_case_headers(true).handshake(stream).await?;
    tokio::spawn(connection.with_upgrades());
    Ok(RequestSender::Http1(sender))
}

async fn probe(backend: Weak<Backend>, address: BackendAddress) {
    while backend.strong_count() > 0 {
        sleep(PROBE_INTERVAL).await;
        if address.open().await.is_ok() {
            if let Some(backend) = backend.upgrade() {
                backend.is_down.store(false, Relaxed);
            }
            return;
        }
    }
}

impl BackendLease {
    /// The error has the request if none of it was sent.
    pub(crate) async fn send(
        &mut self,
        request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, TrySendError<Request<RequestBody>>> {
        match &mut self.sender {
            RequestSender::Http1(sender) => sender.try_send_request(request).await,
            RequestSender::Http2(sender) => sender.try_send_request(request).await,
        }
    }

    /// Keeps the connection for another request, once the response has been read.
    pub(crate) fn release(self) {
        let Self {
            backend,
            worker,
            kind,
            sender,
            ..
        } = self;
        let RequestSender::Http1(mut sender) = sender else {
            return;
        };
        let keep = move |sender| {
            let idle = &mut lock(&backend.idle[worker]).http1[kind as usize];
            if idle.len() < IDLE_CONNECTIONS_MAX {
                idle.push((sender, clock::now()));
            }
        };
        if sender.is_ready() {
            keep(sender);
        } else if !sender.is_closed() {
            tokio::spawn(async move {
                if let Ok(Ok(())) = timeout(RECENT, sender.ready()).await {
                    keep(sender);
                }
            });
        }
    }
}
