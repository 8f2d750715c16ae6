//! TLS for probes. Instances are probed at an address that no certificate names, so any certificate
//! is accepted, as in Marathon.

use std::io;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// Starts TLS with any server.
pub(super) async fn handshake(stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
    let provider = crypto::ring::default_provider();
    let verifier = Arc::new(AcceptAnyCertificate(
        provider.signature_verification_algorithms,
    ));
    let builder =
        ClientConfig::builder_with_provider(provider.into()).with_safe_default_protocol_versions();
    let builder = builder.map_err(io::Error::other)?.dangerous();
    let config = builder
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    let name = ServerName::from(stream.peer_addr()?.ip());
    TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await
}

/// Accepts any certificate without parsing it, because self-signed ones often have a version that
/// the parser rejects.
#[derive(Debug)]
struct AcceptAnyCertificate(WebPkiSupportedAlgorithms);

type Der<'a> = CertificateDer<'a>;
type Signed = DigitallySignedStruct;
type ProbeSignatureResult = Result<HandshakeSignatureValid, Error>;

impl ServerCertVerifier for AcceptAnyCertificate {
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }

    fn verify_tls12_signature(&self, _: &[u8], _: &Der<'_>, _: &Signed) -> ProbeSignatureResult {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(&self, _: &[u8], _: &Der<'_>, _: &Signed) -> ProbeSignatureResult {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_server_cert(
        &self,
        _: &Der<'_>,
        _: &[Der<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }
}
