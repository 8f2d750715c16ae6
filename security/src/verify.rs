//! Checks whether a certificate is currently valid.
//!
//! The TLS library checks inside the handshake, where a client does not learn the reason for a
//! rejection, and does not check at all when a session is resumed. So the handshake only proves
//! that a peer has the key, and the certificate is validated here after each one.

use std::sync::Arc;

use allotment_types::Timestamp;
use ring::digest;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use webpki::{EndEntityCert, KeyUsage};

use crate::authority::hex;
use crate::clock;
use crate::identity::{Identity, PrincipalKind};

/// The reason why a certificate is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidCertificate {
    /// It has expired.
    #[error(
        "the certificate of {identity} expired at {} and the local time is {}; renew it, and \
         check the clocks", ended.utc(), now.utc()
    )]
    Expired {
        /// The identity in the certificate.
        identity: Identity,
        /// The expiry time.
        ended: Timestamp,
        /// The verifier's current time.
        now: Timestamp,
    },
    /// It is not valid yet.
    #[error(
        "the certificate is not valid until {} and the local time is {}; the clock of one of the \
         two machines is wrong", begins.utc(), now.utc()
    )]
    NotYet {
        /// The start of its validity.
        begins: Timestamp,
        /// The verifier's current time.
        now: Timestamp,
    },
    /// No trusted CA signed it.
    #[error(
        "the certificate was not issued by this cluster's CA, or its CA was retired; check the \
         masters' addresses, or get a new token and use it with `allot login` or --join"
    )]
    Foreign,
    /// It is not usable as a cluster certificate.
    #[error("the certificate is not a valid cluster certificate: {0}")]
    Strange(String),
    /// The server is of another kind than expected.
    #[error(
        "the server identifies as {found}, but {expected} was expected; check the address, and \
         be careful: the connection may be intercepted"
    )]
    Other {
        /// The server's identity.
        found: Identity,
        /// The expected identity.
        expected: String,
    },
}

/// The former name of [`InvalidCertificate`].
pub use self::InvalidCertificate as Worthless;

/// Verifies a certificate chain and returns its identity.
///
/// # Errors
/// [`InvalidCertificate`], with both times if the reason is the validity period.
pub fn identify(
    chain: &[CertificateDer<'_>],
    roots: &[CertificateDer<'_>],
    now: Timestamp,
) -> Result<Identity, InvalidCertificate> {
    let malformed = |error: webpki::Error| InvalidCertificate::Strange(error.to_string());
    let (leaf, others) = chain.split_first().ok_or(InvalidCertificate::Foreign)?;
    let leaf = EndEntityCert::try_from(leaf).map_err(malformed)?;
    let anchors: Result<Vec<_>, _> = roots.iter().map(webpki::anchor_from_trusted_cert).collect();
    let anchors = anchors.map_err(malformed)?;
    let check = |at: UnixTime| {
        let algorithms = [webpki::ring::ECDSA_P256_SHA256];
        let usage = KeyUsage::client_auth();
        let path = leaf.verify_for_usage(&algorithms, &anchors, others, at, usage, None, None);
        path.map(|_| ())
    };
    let identity = || {
        let mut names = leaf.valid_uri_names();
        let identity = names.find_map(Identity::parse);
        identity.ok_or_else(|| InvalidCertificate::Strange("it contains no identity".to_owned()))
    };
    match check(UnixTime::since_unix_epoch(now.since(Timestamp::ZERO))) {
        Ok(()) => identity(),
        Err(webpki::Error::CertExpired { not_after, .. }) => {
            // The holder's identity is needed to readmit it, so every other check must pass.
            let before = UnixTime::since_unix_epoch(
                std::time::Duration::from_secs(not_after.as_secs()).saturating_sub(SECOND),
            );
            check(before).map_err(|_| InvalidCertificate::Foreign)?;
            Err(InvalidCertificate::Expired {
                identity: identity()?,
                ended: Timestamp::from_secs(not_after.as_secs()),
                now,
            })
        }
        Err(webpki::Error::CertNotValidYet { not_before, .. }) => Err(InvalidCertificate::NotYet {
            begins: Timestamp::from_secs(not_before.as_secs()),
            now,
        }),
        Err(
            webpki::Error::UnknownIssuer
            | webpki::Error::InvalidSignatureForPublicKey
            | webpki::Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_),
        ) => Err(InvalidCertificate::Foreign),
        Err(error) => Err(malformed(error)),
    }
}

const SECOND: std::time::Duration = std::time::Duration::from_secs(1);

/// Checks whether a client that trusts only `top` accepts `leaf` with `chain`.
pub(crate) fn verify_chain(
    leaf: &CertificateDer<'_>,
    chain: &[CertificateDer<'_>],
    top: &CertificateDer<'_>,
    now: Timestamp,
) -> Result<(), webpki::Error> {
    let algorithms = crate::credentials::provider().signature_verification_algorithms;
    let at = UnixTime::since_unix_epoch(now.since(Timestamp::ZERO));
    let anchors = [webpki::anchor_from_trusted_cert(top)?];
    let check = |certificate: &CertificateDer<'_>| {
        let certificate = EndEntityCert::try_from(certificate)?;
        let usage = KeyUsage::server_auth();
        let path =
            certificate.verify_for_usage(algorithms.all, &anchors, chain, at, usage, None, None);
        path.map(|_| ())
    };
    // A trust anchor is not validated. A valid CA certificate is therefore checked as a server
    // certificate, which must fail only because it is a CA.
    match check(top) {
        Err(webpki::Error::CaUsedAsEndEntity) => check(leaf),
        Ok(()) => Err(webpki::Error::EndEntityUsedAsCa),
        Err(error) => Err(error),
    }
}

/// A hash of a CA's public key, by which an enrolling client recognizes it.
pub fn fingerprint(certificate: &CertificateDer<'_>) -> Option<String> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    let key = certificate.subject_public_key_info();
    Some(hex(digest::digest(&digest::SHA256, &key).as_ref()))
}

/// The servers that a client trusts.
#[derive(Debug, Clone)]
pub(crate) enum ServerTrust {
    /// A server of this kind whose certificate one of these CAs signed.
    Roots(Arc<[CertificateDer<'static>]>, PrincipalKind),
    /// A master whose certificate the CA with this fingerprint signed.
    Fingerprint(Arc<str>),
}

/// Verifies servers by their identity, because addresses change and prove nothing.
#[derive(Debug)]
pub(crate) struct ServerIdentityVerifier {
    pub(crate) trust: ServerTrust,
    pub(crate) provider: Arc<CryptoProvider>,
}

impl ServerTrust {
    fn check(&self, chain: &[CertificateDer<'_>]) -> Result<(), InvalidCertificate> {
        let now = clock::now();
        let (identity, kind) = match self {
            Self::Roots(roots, kind) => (identify(chain, roots, now)?, *kind),
            Self::Fingerprint(expected_fingerprint) => {
                let mut issuers = chain.iter().skip(1);
                let root =
                    issuers.find(|c| fingerprint(c).as_deref() == Some(expected_fingerprint));
                let root = root.ok_or(InvalidCertificate::Foreign)?;
                let identity = identify(chain, std::slice::from_ref(root), now)?;
                (identity, PrincipalKind::Master)
            }
        };
        if identity.kind == kind {
            return Ok(());
        }
        Err(InvalidCertificate::Other {
            found: identity,
            expected: format!("a certificate of kind {kind}"),
        })
    }
}

impl ServerCertVerifier for ServerIdentityVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let chain: Vec<CertificateDer<'_>> = std::iter::once(leaf).chain(others).cloned().collect();
        match self.trust.check(&chain) {
            Ok(()) => Ok(ServerCertVerified::assertion()),
            Err(invalid) => Err(Error::General(invalid.to_string())),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = &self.provider.signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}

/// Accepts any certificate whose key the client holds, and clients without a certificate.
#[derive(Debug)]
pub(crate) struct DeferredClientVerifier(pub(crate) Arc<CryptoProvider>);

impl ClientCertVerifier for DeferredClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
