//! An operator's own certificate, for clients that do not trust the cluster's CA: browsers and HTTP
//! clients.
//!
//! The cluster's processes identify themselves through ALPN before a certificate is sent, and get
//! the cluster's certificate. A process has one such certificate, whichever components it runs.

use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tracing::warn;

use crate::credentials::{CredentialsError, provider};

/// The protocol that clients of this crate offer (ALPN).
pub(crate) const PROTOCOL: &[u8] = b"allot";
/// The protocols that all servers support.
pub(crate) const PROTOCOLS: [&[u8]; 3] = [b"h2", b"http/1.1", PROTOCOL];
/// How often the files are reloaded, because external tools renew them.
const RELOAD_INTERVAL: Duration = Duration::from_secs(60);

static SITE_CERTIFICATE: RwLock<Option<Arc<CertifiedKey>>> = RwLock::new(None);

fn site_certificate() -> Option<Arc<CertifiedKey>> {
    SITE_CERTIFICATE
        .read()
        .unwrap_or_else(PoisonError::into_inner)
        .clone()
}

/// The certificates in a file, in PEM or a single one in DER.
///
/// # Errors
/// The file cannot be read, or contains no certificate.
pub fn certificates(file: &Path) -> Result<Vec<Vec<u8>>, CredentialsError> {
    let unusable = |reason: &str| {
        let file = file.display();
        CredentialsError::new(format!("cannot use the certificates in {file}: {reason}"))
    };
    let text = std::fs::read(file).map_err(|error| unusable(&error.to_string()))?;
    // The DER tag of a sequence, with which no PEM text begins.
    if text.first() == Some(&0x30) {
        return Ok(vec![text]);
    }
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    let parsed = parsed.map_err(|error| unusable(&error.to_string()))?;
    if parsed.is_empty() {
        return Err(unusable("the file contains no certificate"));
    }
    Ok(parsed.into_iter().map(|one| one.to_vec()).collect())
}

/// The files of the operator's certificate. Both paths may name the same file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SiteCertificate {
    /// The certificate, followed by its intermediates up to a CA, in PEM.
    pub certificate: PathBuf,
    /// Its private key, in PEM.
    pub key: PathBuf,
}

impl SiteCertificate {
    fn read(&self) -> Result<CertifiedKey, CredentialsError> {
        let unusable = |reason: &dyn std::fmt::Display| {
            CredentialsError::new(format!(
                "cannot use the certificate in {} with the key in {}: {reason}",
                self.certificate.display(),
                self.key.display()
            ))
        };
        let chain = CertificateDer::pem_file_iter(&self.certificate);
        let chain: Result<Vec<_>, _> = chain.map_err(|error| unusable(&error))?.collect();
        let chain = chain.map_err(|error| unusable(&error))?;
        let key = PrivateKeyDer::from_pem_file(&self.key).map_err(|error| unusable(&error))?;
        CertifiedKey::from_der(chain, key, &provider()).map_err(|error| unusable(&error))
    }

    /// Serves this certificate from now on, and reloads it periodically from the files.
    ///
    /// # Errors
    /// The files do not contain a certificate with its key.
    pub async fn show(self) -> Result<(), CredentialsError> {
        let loaded = self.load().await?;
        install(loaded);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(RELOAD_INTERVAL).await;
                match self.load().await {
                    Ok(loaded) => install(loaded),
                    Err(reason) => {
                        warn!(%reason, "cannot reload the certificate; still serving the previous one")
                    }
                }
            }
        });
        Ok(())
    }

    async fn load(&self) -> Result<CertifiedKey, CredentialsError> {
        let files = self.clone();
        let read = tokio::task::spawn_blocking(move || files.read()).await;
        read.map_err(|join_error| CredentialsError::new(join_error.to_string()))?
    }
}

fn install(certified: CertifiedKey) {
    *SITE_CERTIFICATE
        .write()
        .unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(certified));
}

/// Presents the cluster's certificate to its processes, and the operator's, if there is one, to
/// other clients.
#[derive(Debug)]
pub(crate) struct ServerCertificateResolver(pub(crate) Option<Arc<CertifiedKey>>);

impl ResolvesServerCert for ServerCertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let mut offered = hello.alpn().into_iter().flatten();
        let is_cluster_client = offered.any(|protocol| protocol == PROTOCOL);
        let site = site_certificate().filter(|_| !is_cluster_client);
        site.or_else(|| self.0.clone())
    }
}

/// The TLS configuration of a process that belongs to no secured cluster. `None` if it serves no
/// TLS.
pub(crate) fn server() -> Option<Arc<ServerConfig>> {
    site_certificate()?;
    let config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .ok()?
        .with_no_client_auth();
    let mut config = config.with_cert_resolver(Arc::new(ServerCertificateResolver(None)));
    config.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).into();
    Some(Arc::new(config))
}
