//! Verifies the certificates of registries and download servers.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use allotment_security::verify::identify;
use allotment_security::{Credentials, PrincipalKind};
use allotment_types::Timestamp;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};

/// Why the TLS configuration for downloads could not be built.
#[derive(Debug, thiserror::Error)]
pub(super) enum FetchTlsError {
    #[error("{path} cannot be used: {error}")]
    ReadAuthorities { path: PathBuf, error: pem::Error },
    #[error("{path} cannot be used: {error}")]
    InvalidAuthority { path: PathBuf, error: Error },
    #[error(transparent)]
    Protocols(Error),
}

/// A TLS configuration that trusts the machine's certificates and those in the operator's `file`.
/// Reading them takes some milliseconds.
///
/// # Errors
/// The file cannot be used.
pub(super) fn config(
    file: Option<&Path>,
    cluster: &Credentials,
) -> Result<ClientConfig, FetchTlsError> {
    // A corrupt or empty system store is reported later, as an untrusted server.
    let mut verifier = Verifier::new(rustls_native_certs::load_native_certs().certs);
    verifier.cluster = cluster.clone();
    if let Some(path) = file {
        let failed = |error| FetchTlsError::ReadAuthorities {
            path: path.to_owned(),
            error,
        };
        for certificate in CertificateDer::pem_file_iter(path).map_err(failed)? {
            let certificate = certificate.map_err(failed)?;
            let added = verifier.roots.add(certificate.clone());
            added.map_err(|error| FetchTlsError::InvalidAuthority {
                path: path.to_owned(),
                error,
            })?;
            verifier.listed.push(certificate);
        }
    }
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    Ok(ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(FetchTlsError::Protocols)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth())
}

/// The usual verification, except that a listed certificate may be the server's own.
///
/// `openssl req -x509` marks a self-signed certificate as a CA, and webpki rejects such a one from
/// a server. Docker and curl accept it.
#[derive(Debug)]
struct Verifier {
    roots: RootCertStore,
    listed: Vec<CertificateDer<'static>>,
    cluster: Credentials,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    fn new(listed: Vec<CertificateDer<'static>>) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(listed.iter().cloned());
        Self {
            roots,
            listed,
            cluster: Credentials::none(),
            algorithms: rustls::crypto::ring::default_provider().signature_verification_algorithms,
        }
    }

    /// Whether the server is a framework of this cluster, which serves code or input files.
    ///
    /// The CA issues a master's host name only to masters, so a framework on that machine lacks it.
    fn is_framework(
        &self,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        has_name: bool,
        now: UnixTime,
    ) -> bool {
        let Some(cluster) = self.cluster.material() else {
            return false;
        };
        let mut hosts = cluster
            .masters
            .iter()
            .filter_map(|master| master.rsplit_once(':'));
        let is_beside_master = hosts.any(|(host, _)| {
            host.trim_matches(['[', ']'])
                .eq_ignore_ascii_case(&name.to_str())
        });
        let identity = identify(chain, &cluster.roots, Timestamp::from_secs(now.as_secs()));
        (has_name || is_beside_master) && identity.is_ok_and(|it| it.kind == PrincipalKind::Program)
    }
}

/// Whether verification failed because the server presented a CA certificate. webpki reports this
/// only within the certificate's validity period.
fn is_ca_as_leaf(error: &Error) -> bool {
    let Error::InvalidCertificate(CertificateError::Other(other)) = error else {
        return false;
    };
    matches!(
        other.0.downcast_ref(),
        Some(webpki::Error::CaUsedAsEndEntity)
    )
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(leaf)?;
        let named = verify_server_name(&parsed, name);
        let chain = [std::slice::from_ref(leaf), intermediates].concat();
        if self.is_framework(&chain, name, named.is_ok(), now) {
            return Ok(ServerCertVerified::assertion());
        }
        let (roots, algorithms) = (&self.roots, self.algorithms.all);
        match verify_server_cert_signed_by_trust_anchor(
            &parsed,
            roots,
            intermediates,
            now,
            algorithms,
        ) {
            Err(error) if is_ca_as_leaf(&error) => {
                if !self.listed.iter().any(|listed| listed[..] == leaf[..]) {
                    return Err(CertificateError::UnknownIssuer.into());
                }
            }
            verified => verified?,
        }
        named?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};

    use super::*;

    /// Valid for `registry.example` until 2030.
    fn self_signed(is_ca: IsCa) -> CertificateDer<'static> {
        let mut params = CertificateParams::new(["registry.example".to_owned()]).unwrap();
        params.is_ca = is_ca;
        params.not_after = date_time_ymd(2030, 1, 1);
        let certificate = params.self_signed(&KeyPair::generate().unwrap());
        certificate.unwrap().der().clone()
    }

    #[test]
    fn only_a_framework_of_the_cluster_may_serve_under_a_masters_name() {
        let [own, foreign] = [(); 2].map(|()| {
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            rcgen::CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
        });
        let material = allotment_security::credentials::Material {
            roots: vec![own.der().clone()],
            masters: vec!["master.example:5050".into()],
            ..Default::default()
        };
        let verifier = Verifier {
            cluster: Credentials::new(material).unwrap(),
            ..Verifier::new(Vec::new())
        };
        for (issuer, kind, host, is_accepted) in [
            (&own, "program", "master.example", true),
            (&own, "program", "own.example", true),
            (&own, "program", "registry.example", false),
            (&own, "user", "master.example", false),
            (&own, "agent", "master.example", false),
            (&foreign, "program", "master.example", false),
        ] {
            let mut params = CertificateParams::new(["own.example".to_owned()]).unwrap();
            let identity = format!("allot://cluster/{kind}/name").try_into().unwrap();
            params.subject_alt_names.push(rcgen::SanType::URI(identity));
            let leaf = params
                .signed_by(&KeyPair::generate().unwrap(), issuer)
                .unwrap();
            let now = UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000));
            let verified =
                verifier.verify_server_cert(leaf.der(), &[], &host.try_into().unwrap(), &[], now);
            assert_eq!(verified.is_ok(), is_accepted, "{kind} at {host}");
        }
    }

    #[test]
    fn a_self_signed_certificate_must_be_listed_current_and_for_the_host() {
        for is_ca in [IsCa::NoCa, IsCa::Ca(BasicConstraints::Unconstrained)] {
            let (listed, other) = (self_signed(is_ca), self_signed(is_ca));
            let verifier = Verifier::new(vec![listed.clone()]);
            let accepts = |leaf, host: &'static str, year: u64| {
                let now = Duration::from_secs((year - 1970) * 365 * 86_400);
                let (name, now) = (host.try_into().unwrap(), UnixTime::since_unix_epoch(now));
                let verified = verifier.verify_server_cert(leaf, &[], &name, &[], now);
                verified.is_ok()
            };
            assert!(accepts(&listed, "registry.example", 2026));
            assert!(!accepts(&other, "registry.example", 2026));
            assert!(!accepts(&listed, "other.example", 2026));
            assert!(!accepts(&listed, "registry.example", 2031));
        }
    }
}
