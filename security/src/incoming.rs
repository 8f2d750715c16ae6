//! Connections on a port that accepts both TLS and plaintext.
//!
//! The first byte distinguishes them. A plaintext client is anonymous, and permissions decide what
//! it may do. So a rejected client gets an error message rather than a broken connection. Without
//! credentials, the first byte is not inspected.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::extract::connect_info::Connected as FromStream;
use axum::serve::IncomingStream;
use futures_util::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tonic::transport::server::Connected;
use tracing::debug;

use crate::clock;
use crate::connection_limit::{ConnectionLimiter, ConnectionSlot, EvictionOrder};
use crate::credentials::Credentials;
use crate::identity::Identity;
use crate::verify::{InvalidCertificate, identify};

/// How long a client may take to send its first byte and complete the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The first byte of every TLS connection.
const TLS_HANDSHAKE: u8 = 0x16;
/// The number of ready connections that are queued for the server. Further ones wait in their
/// tasks.
const READY_MAX: usize = 1024;
/// After a failure to accept, such as too many open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The certificate that a client presented when it connected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerCertificate {
    /// No certificate.
    Nobody,
    /// A certificate that was valid at that time.
    Somebody(Arc<Identity>),
    /// A certificate that was invalid.
    Worthless(Arc<InvalidCertificate>),
}

/// The former name of [`PeerCertificate`].
pub use self::PeerCertificate as Certified;

/// The other end of a connection. It is attached to every request.
#[derive(Debug, Clone)]
pub struct Peer {
    /// The client's address.
    pub address: SocketAddr,
    /// Whether the connection uses TLS.
    pub is_encrypted: bool,
    /// The client's certificate, if any.
    pub certified: PeerCertificate,
}

/// A [`Peer`] and the server's socket of its connection.
#[derive(Debug, Clone)]
pub struct PeerSocket {
    /// The other end.
    pub peer: Peer,
    /// The socket's inode number, under which `/proc/net/tcp` lists it.
    pub inode: Option<u64>,
}

/// An accepted connection.
#[derive(Debug)]
pub struct Accepted {
    stream: AcceptedStream,
    peer: Peer,
    /// Its slot among the connections without a certificate.
    slot: Option<ConnectionSlot>,
    /// For a peer with a certificate: this server's credentials, and which installation of them the
    /// certificate was last verified against.
    verified: Option<(Credentials, u64)>,
}

#[derive(Debug)]
enum AcceptedStream {
    Plaintext(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

/// Accepts connections.
#[derive(Debug)]
pub struct Incoming {
    listener: TcpListener,
    credentials: Credentials,
    ready: mpsc::Receiver<Accepted>,
    sender: mpsc::Sender<Accepted>,
    /// Connections before their handshake. They are counted separately and the oldest is evicted,
    /// because otherwise a task could lock out the agent whose address it shares.
    awaiting_handshake: ConnectionLimiter,
    uncertified: ConnectionLimiter,
}

impl Incoming {
    /// Accepts connections on a listener. Credentials installed later apply to the connections
    /// after that.
    pub fn new(listener: TcpListener, credentials: Credentials) -> Self {
        let (sender, ready) = mpsc::channel(READY_MAX);
        Self {
            listener,
            credentials,
            ready,
            sender,
            awaiting_handshake: ConnectionLimiter::new("that have sent no data"),
            uncertified: ConnectionLimiter::new("without a certificate"),
        }
    }

    /// Returns the connection at once if this server has no TLS configuration. Otherwise a task
    /// detects the protocol, performs any handshake, and queues the connection in `ready`.
    fn start_accept(&self, stream: TcpStream, address: SocketAddr) -> Option<Accepted> {
        if let Err(error) = stream.set_nodelay(true) {
            debug!(%error, "a connection closed before it was set up");
            return None;
        }
        let plaintext = move |stream| Accepted {
            stream: AcceptedStream::Plaintext(stream),
            slot: None,
            verified: None,
            peer: Peer {
                address,
                is_encrypted: false,
                certified: PeerCertificate::Nobody,
            },
        };
        let verified = (self.credentials.clone(), self.credentials.installations());
        let Some((config, roots)) = self.credentials.server() else {
            return Some(plaintext(stream));
        };
        let (sender, uncertified) = (self.sender.clone(), self.uncertified.clone());
        let slot = self
            .awaiting_handshake
            .acquire(address.ip(), EvictionOrder::Oldest)?;
        tokio::spawn(async move {
            let handshake = async {
                let mut first = [0];
                if stream.peek(&mut first).await? == 0 {
                    return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
                }
                if first[0] != TLS_HANDSHAKE {
                    return Ok(plaintext(stream));
                }
                let stream = TlsAcceptor::from(config).accept(stream).await?;
                let presented = stream.get_ref().1.peer_certificates();
                let certified = match presented.map(|chain| identify(chain, &roots, clock::now())) {
                    None => PeerCertificate::Nobody,
                    Some(Ok(identity)) => PeerCertificate::Somebody(Arc::new(identity)),
                    Some(Err(reason)) => PeerCertificate::Worthless(Arc::new(reason)),
                };
                Ok(Accepted {
                    stream: AcceptedStream::Tls(Box::new(stream)),
                    verified: matches!(certified, PeerCertificate::Somebody(_)).then_some(verified),
                    slot: None,
                    peer: Peer {
                        address,
                        is_encrypted: true,
                        certified,
                    },
                })
            };
            let opened = tokio::select! {
                opened = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake) => opened,
                () = slot.evicted() => return,
            };
            let mut accepted = match opened {
                Ok(Ok(accepted)) => accepted,
                Ok(Err(error)) => {
                    return debug!(%address, %error, "a connection's handshake failed");
                }
                Err(_) => return debug!(%address, "a connection's handshake timed out"),
            };
            if !matches!(accepted.peer.certified, PeerCertificate::Somebody(_)) {
                accepted.slot = uncertified.acquire(address.ip(), EvictionOrder::Newest);
                if accepted.slot.is_none() {
                    return;
                }
            }
            // The receiver is dropped only when the server stops.
            let _ = sender.send(accepted).await;
        });
        None
    }

    fn poll_accepted(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Accepted>> {
        if let Poll::Ready(Some(accepted)) = self.ready.poll_recv(context) {
            return Poll::Ready(Ok(accepted));
        }
        loop {
            match self.listener.poll_accept(context) {
                Poll::Ready(Ok((stream, address))) => {
                    if let Some(accepted) = self.start_accept(stream, address) {
                        return Poll::Ready(Ok(accepted));
                    }
                }
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                Poll::Pending => return Poll::Pending,
            }
        }
    }
}

impl Stream for Incoming {
    type Item = io::Result<Accepted>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_accepted(context).map(Some)
    }
}

impl axum::serve::Listener for Incoming {
    type Io = Accepted;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Accepted, SocketAddr) {
        loop {
            match std::future::poll_fn(|context| self.poll_accepted(context)).await {
                Ok(accepted) => {
                    let address = accepted.peer.address;
                    return (accepted, address);
                }
                Err(error) => {
                    debug!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

impl Accepted {
    /// Fails once the CA of the peer's certificate has been retired. A peer that has renewed since
    /// it connected reconnects with its new certificate.
    fn check_authority(&mut self) -> io::Result<()> {
        let (Some((credentials, checked)), AcceptedStream::Tls(stream)) =
            (&mut self.verified, &self.stream)
        else {
            return Ok(());
        };
        let current = credentials.installations();
        if *checked == current {
            return Ok(());
        }
        if let (Some(chain), Some((_, roots))) =
            (stream.get_ref().1.peer_certificates(), credentials.server())
            && identify(chain, &roots, clock::now()) == Err(InvalidCertificate::Foreign)
        {
            let reason = "the CA of the peer's certificate was retired";
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, reason));
        }
        *checked = current;
        Ok(())
    }
}

impl Connected for Accepted {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer.clone()
    }
}

impl FromStream<IncomingStream<'_, Incoming>> for Peer {
    fn connect_info(stream: IncomingStream<'_, Incoming>) -> Self {
        stream.io().peer.clone()
    }
}

impl FromStream<IncomingStream<'_, Incoming>> for PeerSocket {
    fn connect_info(stream: IncomingStream<'_, Incoming>) -> Self {
        let accepted = stream.io();
        let socket = match &accepted.stream {
            AcceptedStream::Plaintext(socket) => socket,
            AcceptedStream::Tls(stream) => stream.get_ref().0,
        };
        Self {
            peer: accepted.peer.clone(),
            inode: nix::sys::stat::fstat(socket).ok().map(|stat| stat.st_ino),
        }
    }
}

impl AsyncRead for Accepted {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_authority()?;
        match &mut this.stream {
            AcceptedStream::Plaintext(stream) => Pin::new(stream).poll_read(context, into),
            AcceptedStream::Tls(stream) => Pin::new(stream).poll_read(context, into),
        }
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match &mut self.get_mut().stream {
            AcceptedStream::Plaintext(stream) => Pin::new(stream).poll_write(context, bytes),
            AcceptedStream::Tls(stream) => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut self.get_mut().stream {
            AcceptedStream::Plaintext(stream) => {
                Pin::new(stream).poll_write_vectored(context, bytes)
            }
            AcceptedStream::Tls(stream) => Pin::new(stream).poll_write_vectored(context, bytes),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match &self.stream {
            AcceptedStream::Plaintext(stream) => stream.is_write_vectored(),
            AcceptedStream::Tls(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().stream {
            AcceptedStream::Plaintext(stream) => Pin::new(stream).poll_flush(context),
            AcceptedStream::Tls(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().stream {
            AcceptedStream::Plaintext(stream) => Pin::new(stream).poll_shutdown(context),
            AcceptedStream::Tls(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}
