//! Connections to supervisors: a Unix socket within a node, and TLS between nodes.
//!
//! A socket serves only the job's own user. Between nodes, both sides present the job's certificate,
//! which is also the only one that they trust.

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net as blocking;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpStream, UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::protocol::NodeMessage;

const SERVER_NAME: &str = "job";
/// The most bytes of a message, and of its data.
const PART_BYTES_MAX: u32 = 16 << 20;
const QUEUE_LEN: usize = 16;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);

/// A message with its data.
#[derive(Debug)]
pub(crate) struct Frame {
    pub(crate) message: NodeMessage,
    pub(crate) data: Vec<u8>,
}

impl From<NodeMessage> for Frame {
    fn from(message: NodeMessage) -> Self {
        let data = Vec::new();
        Self { message, data }
    }
}

/// A connection. It closes when all its senders are dropped.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) sender: mpsc::Sender<Frame>,
    pub(crate) receiver: mpsc::Receiver<Frame>,
    writer: JoinHandle<std::io::Result<()>>,
}

async fn read_part(stream: &mut (impl AsyncRead + Unpin)) -> Option<Vec<u8>> {
    let len = stream
        .read_u32()
        .await
        .ok()
        .filter(|len| *len <= PART_BYTES_MAX)?;
    let mut part = vec![0; len as usize];
    stream.read_exact(&mut part).await.ok().map(|_| part)
}

impl Link {
    fn new(stream: impl AsyncRead + AsyncWrite + Send + 'static) -> Self {
        let (reader, mut writer) = tokio::io::split(stream);
        let (received, receiver) = mpsc::channel(QUEUE_LEN);
        let (sender, mut to_send) = mpsc::channel::<Frame>(QUEUE_LEN);
        tokio::spawn(async move {
            let mut reader = BufReader::new(reader);
            while let Some(message) = read_part(&mut reader).await {
                let message = serde_json::from_slice(&message).ok()?;
                let data = read_part(&mut reader).await?;
                // Closing a socket with unread data would discard what was written to it.
                let _unwanted = received.send(Frame { message, data }).await;
            }
            Some(())
        });
        let writer = tokio::spawn(async move {
            while let Some(frame) = to_send.recv().await {
                let mut bytes = Vec::new();
                for part in [serde_json::to_vec(&frame.message)?, frame.data] {
                    bytes.extend(u32::try_from(part.len()).unwrap_or(u32::MAX).to_be_bytes());
                    bytes.extend(part);
                }
                writer.write_all(&bytes).await?;
                writer.flush().await?;
            }
            writer.shutdown().await
        });
        Self {
            sender,
            receiver,
            writer,
        }
    }

    /// Sends a frame. A lost connection shows in [`Self::receive`].
    pub(crate) async fn send(&self, frame: impl Into<Frame>) {
        let _closed = self.sender.send(frame.into()).await;
    }

    pub(crate) async fn receive(&mut self) -> Option<Frame> {
        self.receiver.recv().await
    }

    /// Waits until the other side has closed the connection.
    pub(crate) async fn closed(&mut self) {
        while self.receive().await.is_some() {}
    }

    /// Closes the connection once everything is written.
    pub(crate) async fn close(self) {
        drop((self.sender, self.receiver));
        let _lost = self.writer.await;
    }

    /// A connection whose other side is a process of this user.
    pub(crate) fn of_own_user(stream: UnixStream) -> anyhow::Result<Self> {
        check_own_user(&stream)?;
        Ok(Self::new(stream))
    }

    /// Connects to the supervisor of this node.
    pub(crate) fn to_local(name: &str) -> anyhow::Result<Self> {
        connect_locally(name).map(Self::new)
    }

    /// As [`Self::to_local`], for a supervisor that may just be starting.
    pub(crate) async fn await_local(name: &str) -> anyhow::Result<Self> {
        let stream = await_locally(name).await;
        (stream.map(Self::new)).context("the job's supervisor does not respond")
    }
}

pub(crate) fn check_own_user(stream: &UnixStream) -> anyhow::Result<()> {
    let uid = stream.peer_cred()?.uid();
    ensure!(
        uid == nix::unistd::geteuid().as_raw(),
        "the socket belongs to user {uid}"
    );
    Ok(())
}

/// Connects to a socket of this user.
pub(crate) fn connect_locally(name: &str) -> anyhow::Result<UnixStream> {
    let stream =
        blocking::UnixStream::connect_addr(&blocking::SocketAddr::from_abstract_name(name)?)?;
    stream.set_nonblocking(true)?;
    let stream = UnixStream::from_std(stream)?;
    check_own_user(&stream).map(|()| stream)
}

/// As [`connect_locally`], for a process that may just be starting.
pub(crate) async fn await_locally(name: &str) -> anyhow::Result<UnixStream> {
    for _ in 0..2000 {
        if let Ok(stream) = connect_locally(name) {
            return Ok(stream);
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    connect_locally(name)
}

pub(crate) fn listen_locally(name: &str) -> std::io::Result<UnixListener> {
    let listener =
        blocking::UnixListener::bind_addr(&blocking::SocketAddr::from_abstract_name(name)?)?;
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

/// A new certificate with its key, in PEM.
pub(crate) fn generate_key() -> anyhow::Result<String> {
    let generated = rcgen::generate_simple_self_signed([SERVER_NAME.to_owned()])?;
    let certificate = pem_block("CERTIFICATE", generated.cert.der());
    Ok(certificate + &pem_block("PRIVATE KEY", &generated.signing_key.serialize_der()))
}

fn pem_block(label: &str, der: &[u8]) -> String {
    use base64::prelude::{BASE64_STANDARD, Engine as _};
    format!(
        "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
        BASE64_STANDARD.encode(der)
    )
}

/// The TLS settings of one job.
#[derive(Debug, Clone)]
pub(crate) struct JobTls {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
}

impl JobTls {
    pub(crate) fn new(pem: &str) -> anyhow::Result<Self> {
        let certificate = CertificateDer::from_pem_slice(pem.as_bytes())?;
        let key = PrivateKeyDer::from_pem_slice(pem.as_bytes())?;
        let mut roots = RootCertStore::empty();
        roots.add(certificate.clone())?;
        let (roots, provider) = (
            Arc::new(roots),
            Arc::new(rustls::crypto::ring::default_provider()),
        );
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
        let server = ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier.build()?)
            .with_single_cert(vec![certificate.clone()], key.clone_key())?;
        let client = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![certificate], key)?;
        Ok(Self {
            client: Arc::new(client),
            server: Arc::new(server),
        })
    }

    pub(crate) async fn connect(&self, address: &str) -> std::io::Result<Link> {
        let handshake = async {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            let name = ServerName::try_from(SERVER_NAME).map_err(std::io::Error::other)?;
            TlsConnector::from(self.client.clone())
                .connect(name, stream)
                .await
        };
        Ok(Link::new(
            tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await??,
        ))
    }

    pub(super) async fn accept(&self, stream: TcpStream) -> std::io::Result<Link> {
        stream.set_nodelay(true)?;
        let handshake = TlsAcceptor::from(self.server.clone()).accept(stream);
        Ok(Link::new(
            tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await??,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_nodes_of_the_same_job_connect() {
        let [job, other] = [(); 2].map(|()| JobTls::new(&generate_key().unwrap()).unwrap());
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let accept = async || job.accept(listener.accept().await.unwrap().0).await;
        let (client, server) = tokio::join!(job.connect(&address), accept());
        client.unwrap().send(NodeMessage::Hold).await;
        assert_eq!(
            server.unwrap().receive().await.unwrap().message,
            NodeMessage::Hold
        );

        let (client, server) = tokio::join!(other.connect(&address), accept());
        assert!(client.is_err() && server.is_err());

        // A client that trusts the job, but has no certificate.
        let mut roots = RootCertStore::empty();
        let pem = generate_key().unwrap();
        roots
            .add(CertificateDer::from_pem_slice(pem.as_bytes()).unwrap())
            .unwrap();
        let anonymous = ClientConfig::builder_with_provider(job.client.crypto_provider().clone())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let job = JobTls::new(&pem).unwrap();
        let stranger = JobTls {
            client: Arc::new(anonymous),
            ..job.clone()
        };
        let accept = async { job.accept(listener.accept().await.unwrap().0).await };
        assert!(tokio::join!(stranger.connect(&address), accept).1.is_err());
    }
}
