//! Outgoing connections: TLS if the process has credentials, and plaintext otherwise.
//!
//! Addresses are always written `http://host:port`. The process' credentials select the transport,
//! so an address means the same before and after a cluster is secured.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, InvalidMessage};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::codegen::{Service, http::Uri};
use tonic::transport::{Channel, Endpoint};

use crate::credentials::{Credentials, CredentialsError, enrollment_config};
use crate::identity::PrincipalKind;

/// An established connection.
#[derive(Debug)]
pub enum Stream {
    /// Plaintext, which anyone on the path can read.
    Clear(TcpStream),
    /// Encrypted with TLS.
    Tls(Box<TlsStream<TcpStream>>),
}

/// A connector to servers of one kind, for [`Endpoint`] and for hyper's client.
#[derive(Debug, Clone)]
pub struct Dial {
    trust: DialTrust,
    timeout: Option<Duration>,
}

#[derive(Debug, Clone)]
enum DialTrust {
    Credentials(Credentials, PrincipalKind),
    Enrollment(Arc<ClientConfig>),
}

impl Credentials {
    /// Connects to a server of this kind at `host:port`.
    ///
    /// # Errors
    /// An I/O or TLS error, or the reason why the server's identity was rejected.
    pub async fn open(&self, kind: PrincipalKind, host: &str, port: u16) -> io::Result<Stream> {
        open(self.client(kind), server_name(kind), host, port).await
    }

    /// A connector for clients that open their own connections.
    pub fn dial(&self, kind: PrincipalKind) -> Dial {
        Dial {
            trust: DialTrust::Credentials(self.clone(), kind),
            timeout: None,
        }
    }

    /// Connects an endpoint, `http://host:port`, to a server of this kind.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn connect<'a>(
        &self,
        endpoint: &'a Endpoint,
        kind: PrincipalKind,
    ) -> BoxFuture<'a, Result<Channel, tonic::transport::Error>> {
        if self.are_there() {
            self.dial(kind).connect(endpoint)
        } else {
            connect_clear(endpoint)
        }
    }
}

/// Connects an endpoint in plaintext. The future is boxed to save compile time; see
/// [`http`](crate::http).
pub fn connect_clear(
    endpoint: &Endpoint,
) -> BoxFuture<'_, Result<Channel, tonic::transport::Error>> {
    Box::pin(endpoint.connect())
}

impl Dial {
    /// A connector for an enrolling client, which knows only the fingerprint of the cluster's CA.
    ///
    /// # Errors
    /// The TLS library rejects the configuration.
    pub fn newcomer(fingerprint: &str) -> Result<Self, CredentialsError> {
        Ok(Self {
            trust: DialTrust::Enrollment(enrollment_config(fingerprint)?),
            timeout: None,
        })
    }

    /// Connects an endpoint, `http://host:port`.
    pub fn connect(
        self,
        endpoint: &Endpoint,
    ) -> BoxFuture<'_, Result<Channel, tonic::transport::Error>> {
        Box::pin(endpoint.connect_with_connector(self))
    }

    /// Sets the connection timeout.
    #[must_use]
    pub const fn within(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }
}

/// The TLS server name. It is never checked, because a server is identified by its certificate.
///
/// All masters share one name, because a session ticket is presented only to the name that issued
/// it.
const fn server_name(kind: PrincipalKind) -> Option<&'static str> {
    match kind {
        PrincipalKind::Master => Some("master"),
        PrincipalKind::Agent | PrincipalKind::Program | PrincipalKind::User => None,
    }
}

async fn open(
    config: Option<Arc<ClientConfig>>,
    name: Option<&str>,
    host: &str,
    port: u16,
) -> io::Result<Stream> {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let stream = TcpStream::connect((host, port)).await?;
    stream.set_nodelay(true)?;
    let Some(config) = config else {
        return Ok(Stream::Clear(stream));
    };
    let name = name.unwrap_or(host).to_owned();
    let name = ServerName::try_from(name).map_err(io::Error::other)?;
    let stream = TlsConnector::from(config).connect(name, stream).await;
    let stream = stream.map_err(|error| {
        let cause = error
            .get_ref()
            .and_then(|cause| cause.downcast_ref::<rustls::Error>());
        if let Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) = cause {
            let message = "the server does not use TLS, but this process has credentials and \
                        requires it: the server uses plaintext, or is another program";
            return io::Error::new(io::ErrorKind::InvalidData, message);
        }
        error
    })?;
    Ok(Stream::Tls(Box::new(stream)))
}

impl Service<Uri> for Dial {
    type Response = TokioIo<Stream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TokioIo<Stream>>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (config, name) = match &self.trust {
            DialTrust::Credentials(credentials, kind) => {
                (credentials.client(*kind), server_name(*kind))
            }
            DialTrust::Enrollment(config) => (Some(Arc::clone(config)), None),
        };
        let timeout = self.timeout.unwrap_or(Duration::MAX);
        Box::pin(async move {
            let host = uri
                .host()
                .ok_or_else(|| io::Error::other("the address has no host"))?;
            let port = uri.port_u16().unwrap_or(80);
            let opened = tokio::time::timeout(timeout, open(config, name, host, port)).await;
            Ok(TokioIo::new(opened.map_err(|_| io::ErrorKind::TimedOut)??))
        })
    }
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Clear(stream) => Pin::new(stream).poll_read(context, into),
            Self::Tls(stream) => Pin::new(stream).poll_read(context, into),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Clear(stream) => Pin::new(stream).poll_write(context, bytes),
            Self::Tls(stream) => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Clear(stream) => Pin::new(stream).poll_write_vectored(context, bytes),
            Self::Tls(stream) => Pin::new(stream).poll_write_vectored(context, bytes),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Clear(stream) => stream.is_write_vectored(),
            Self::Tls(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Clear(stream) => Pin::new(stream).poll_flush(context),
            Self::Tls(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Clear(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}
