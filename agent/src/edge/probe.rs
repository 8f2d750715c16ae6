//! Runs the probes that the core requests, each in its own async task and with a timeout.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use allotment_containerizer::supervisor::exec::{
    SessionOutput, SessionOutputEvent, SessionStarter, SessionStdio, code_or_signal,
};
use allotment_containerizer::supervisor::handle::PortRoute;
use allotment_security::http::{Body, ask};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, InvalidDnsNameError, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::probe_request::{self, ProbeTarget};
use crate::internal::core::{
    CheckProbe, CheckProbeResult, ContainerLaunch, ExecError, ProbeRequest,
};

/// How many bytes of a command's output are kept. The end is kept, because it is the most
/// informative.
const OUTPUT_MAX: usize = 1024;

pub(super) const UNREACHABLE: &str =
    "the agent cannot reach the task on that port; publish the port, or use a command check";

/// A probe with everything needed to run it.
#[derive(Debug)]
pub(super) enum PreparedProbe {
    /// Run a program in the task's container.
    Command(Box<Result<ContainerLaunch, ExecError>>, SessionStarter),
    /// An HTTP or TCP check. `None` means that the container has no reachable network.
    Network(CheckProbe, Option<PortRoute>),
    /// The network action of a lifecycle.
    Request(Box<ProbeRequest>, ProbeTarget),
}

/// Why a TLS, HTTP or gRPC probe failed after it connected.
#[derive(Debug, thiserror::Error)]
pub(super) enum NetworkProbeError {
    #[error(transparent)]
    TlsConfig(#[from] rustls::Error),
    #[error(transparent)]
    ServerName(#[from] InvalidDnsNameError),
    #[error("TLS handshake failed: {error}")]
    Handshake { error: std::io::Error },
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error(transparent)]
    Http(hyper::Error),
    #[error(transparent)]
    GrpcRequestSize(#[from] std::num::TryFromIntError),
    #[error(transparent)]
    GrpcAddress(tonic::transport::Error),
    #[error("the server does not answer gRPC without TLS: {error}")]
    NoGrpc { error: tonic::transport::Error },
    #[error(transparent)]
    GrpcBody(Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    GrpcDecode(#[from] prost::DecodeError),
    #[error("the gRPC status was {code:?}")]
    GrpcStatus { code: tonic::Code },
    #[error("stopped after {} redirects", probe_request::REDIRECTS_MAX)]
    TooManyRedirects,
    #[error("the service is NOT_SERVING")]
    NotServing,
    #[error("the serving status was {status}, not SERVING")]
    ServingStatus { status: i32 },
}

impl From<NetworkProbeError> for CheckProbeResult {
    fn from(error: NetworkProbeError) -> Self {
        Self::Failed(error.to_string())
    }
}

/// Runs the probe for at most `timeout`.
pub(super) async fn execute(probing: PreparedProbe, timeout: Duration) -> CheckProbeResult {
    match probing {
        PreparedProbe::Command(launch, sessions) => match *launch {
            Ok(launch) => run(launch, &sessions, timeout).await,
            // The task has just ended.
            Err(error) => CheckProbeResult::NotAttempted(error.to_string()),
        },
        PreparedProbe::Network(_, None) => CheckProbeResult::Failed(UNREACHABLE.to_owned()),
        PreparedProbe::Network(probe, Some(route)) => {
            with_timeout(timeout, network(probe, route)).await
        }
        PreparedProbe::Request(request, target) => {
            with_timeout(timeout, probe_request::send(*request, target)).await
        }
    }
}

async fn with_timeout(
    timeout: Duration,
    probe: impl Future<Output = CheckProbeResult>,
) -> CheckProbeResult {
    let probed = tokio::time::timeout(timeout, probe).await;
    probed.unwrap_or_else(|_| CheckProbeResult::Failed(format!("no response within {timeout:?}")))
}

async fn network(probe: CheckProbe, route: PortRoute) -> CheckProbeResult {
    match probe {
        CheckProbe::Command(_) | CheckProbe::Request(_) => CheckProbeResult::NotAttempted(
            "only HTTP and TCP checks can run as a network probe".to_owned(),
        ),
        CheckProbe::Tcp { ipv6, port } => match connect(route, ipv6, port).await {
            Ok(_) => CheckProbeResult::Connected,
            Err(probed) => probed,
        },
        CheckProbe::Http {
            tls,
            ipv6,
            port,
            path,
        } => match connect(route, ipv6, port).await {
            Ok(stream) if tls => match handshake(stream).await {
                Ok(stream) => get(stream, port, path)
                    .await
                    .unwrap_or_else(CheckProbeResult::from),
                Err(error) => error.into(),
            },
            Ok(stream) => get(stream, port, path)
                .await
                .unwrap_or_else(CheckProbeResult::from),
            Err(probed) => probed,
        },
    }
}

/// Runs a command to completion. After `timeout` its session is dropped, which kills it and all its
/// descendants.
async fn run(
    launch: ContainerLaunch,
    sessions: &SessionStarter,
    timeout: Duration,
) -> CheckProbeResult {
    let mut tail = ProbeOutputTail::default();
    let ran = tokio::time::timeout(timeout, async {
        let mut session = match sessions.enter(launch, SessionStdio::Captured).await {
            Ok(session) => session,
            Err(error) => return CheckProbeResult::NotAttempted(error.to_string()),
        };
        wait_for_exit(&mut session.output, &mut tail).await
    });
    match ran.await {
        Ok(probed) => probed,
        Err(_) => CheckProbeResult::Failed(
            tail.appended_to(&format!("the command did not exit within {timeout:?}")),
        ),
    }
}

async fn wait_for_exit(output: &mut SessionOutput, tail: &mut ProbeOutputTail) -> CheckProbeResult {
    loop {
        match output.next().await {
            SessionOutputEvent::Output(_, bytes) => tail.push(&bytes),
            SessionOutputEvent::Exited(status) => {
                return match code_or_signal(status) {
                    (Some(code), _) => CheckProbeResult::Exited {
                        code,
                        output: tail.text(),
                    },
                    (None, signal) => {
                        let signal = signal.unwrap_or_default();
                        let message = format!("the command was killed by signal {signal}");
                        CheckProbeResult::Failed(tail.appended_to(&message))
                    }
                };
            }
            SessionOutputEvent::Refused(reason) => return CheckProbeResult::Failed(reason),
            SessionOutputEvent::Lost => {
                return CheckProbeResult::NotAttempted(
                    "the agent lost track of the command".to_owned(),
                );
            }
        }
    }
}

/// The last bytes of a command's output.
#[derive(Debug, Default)]
struct ProbeOutputTail(Vec<u8>);

impl ProbeOutputTail {
    fn push(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
        let surplus = self.0.len().saturating_sub(OUTPUT_MAX);
        self.0.drain(..surplus);
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.0).trim_end().to_owned()
    }

    fn appended_to(&self, message: &str) -> String {
        match self.text() {
            text if text.is_empty() => message.to_owned(),
            text => format!("{message}: {text}"),
        }
    }
}

pub(super) async fn connect(
    route: PortRoute,
    ipv6: bool,
    port: u16,
) -> Result<TcpStream, CheckProbeResult> {
    let loopback = if ipv6 {
        IpAddr::V6(Ipv6Addr::LOCALHOST)
    } else {
        IpAddr::V4(Ipv4Addr::LOCALHOST)
    };
    let (ip, port) = match route {
        PortRoute::At(address) => (address, port),
        PortRoute::Loopback => (loopback, port),
        PortRoute::Published(published) => {
            (published.host_ip.unwrap_or(loopback), published.host_port)
        }
    };
    let connected = TcpStream::connect(SocketAddr::new(ip, port)).await;
    connected.map_err(connect_failed)
}

pub(super) fn connect_failed(error: std::io::Error) -> CheckProbeResult {
    match error.kind() {
        std::io::ErrorKind::ConnectionRefused => CheckProbeResult::Refused,
        _ => CheckProbeResult::Failed(error.to_string()),
    }
}

/// Starts TLS without verifying the server.
pub(super) async fn handshake(
    stream: TcpStream,
) -> Result<tokio_rustls::client::TlsStream<TcpStream>, NetworkProbeError> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyProbeCertificate(provider)))
        .with_no_client_auth();
    let name = ServerName::try_from("localhost")?;
    TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await
        .map_err(|error| NetworkProbeError::Handshake { error })
}

/// Accepts every certificate: a task's certificate names its public hostnames, but probes connect
/// over the loopback address. Mesos does the same (`curl --insecure`).
#[derive(Debug)]
struct AcceptAnyProbeCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyProbeCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = self.0.signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}

/// Returns the status of the response, without reading the rest.
async fn get<S>(stream: S, port: u16, path: String) -> Result<CheckProbeResult, NetworkProbeError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let request = http::Request::get(path)
        .header(http::header::HOST, format!("localhost:{port}"))
        .header(http::header::USER_AGENT, "allotment-agent")
        .body(Body::empty())?;
    let answer = ask(Box::pin(stream), request).await;
    let answer = answer.map_err(NetworkProbeError::Http)?;
    Ok(CheckProbeResult::Http(answer.status().as_u16()))
}
