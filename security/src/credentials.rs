//! A process' key, certificate and trusted CAs: one file, and one holder for both incoming and
//! outgoing connections.
//!
//! The file is PEM: the private key, the certificate, and the CA certificates.
//! `curl --cacert FILE --cert FILE` accepts it unchanged. A holder may be empty, and then
//! everything is plaintext. Its contents can be replaced while connections stay open.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use allotment_files::internal::{Draft, FileMode};
use allotment_types::Timestamp;
use pem::Pem;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData as _};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::{self, kx_group};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;
use rustls::{CipherSuite, ClientConfig, ServerConfig};
use webpki::EndEntityCert;

use crate::authority::AuthorityError;
use crate::clock;
use crate::identity::{Identity, PrincipalKind};
use crate::site;
use crate::tickets::Tickets;
use crate::verify::{DeferredClientVerifier, ServerIdentityVerifier, ServerTrust, fingerprint};

/// The environment variable that names the file, for programs that have no flag for it.
pub const VARIABLE: &str = "ALLOT_CREDENTIALS";

const PRIVATE_KEY: &str = "PRIVATE KEY";
const CERTIFICATE: &str = "CERTIFICATE";

/// The reason why credentials cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct CredentialsError(String);

impl CredentialsError {
    pub(crate) const fn new(reason: String) -> Self {
        Self(reason)
    }
}

impl From<AuthorityError> for CredentialsError {
    fn from(error: AuthorityError) -> Self {
        Self(error.to_string())
    }
}

impl From<rustls::Error> for CredentialsError {
    fn from(error: rustls::Error) -> Self {
        Self(format!("the credentials cannot be used: {error}"))
    }
}

/// The key pair of a principal that has no certificate yet.
#[derive(Debug)]
pub struct Key(KeyPair);

impl Key {
    /// Generates a key pair.
    ///
    /// # Errors
    /// The system's random number generator fails.
    pub fn make() -> Result<Self, CredentialsError> {
        let generated = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256);
        Ok(Self(generated.map_err(AuthorityError::from)?))
    }

    /// The public key, which the CA signs.
    pub fn public(&self) -> &[u8] {
        self.0.der_bytes()
    }

    /// The private key, in PKCS #8.
    pub fn into_private(self) -> Vec<u8> {
        self.0.serialized_der().to_vec()
    }
}

/// The contents of a credentials file.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Material {
    /// The private key, in PKCS #8. If it is empty, the process trusts the cluster but has no
    /// identity in it.
    pub key: Vec<u8>,
    /// The certificate, followed by its intermediates up to a CA.
    pub chain: Vec<CertificateDer<'static>>,
    /// The trusted CA certificates.
    pub roots: Vec<CertificateDer<'static>>,
    /// The `host:port` of each last known master.
    pub masters: Vec<String>,
    /// The start and the end of the certificate's validity.
    pub valid: (Timestamp, Timestamp),
}

impl std::fmt::Debug for Material {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Material({:?})", self.identity())
    }
}

fn is_root(certificate: &CertificateDer<'_>) -> bool {
    EndEntityCert::try_from(certificate).is_ok_and(|c| c.issuer() == c.subject())
}

impl Material {
    /// The identity in the certificate.
    pub fn identity(&self) -> Option<Identity> {
        let leaf = EndEntityCert::try_from(self.chain.first()?).ok()?;
        leaf.valid_uri_names().find_map(Identity::parse)
    }

    /// The text of the file.
    pub fn to_pem(&self) -> String {
        let subject = self.identity().map_or_else(
            || "nobody yet".to_owned(),
            |identity| format!("{identity} of cluster {}", identity.cluster),
        );
        let (from, to) = self.valid;
        let mut text = format!(
            "# Allotment credentials. Whoever has this file is {subject}.\n# masters: {}\n# valid: {} \
             {}\n",
            self.masters.join(","),
            from.as_millis() / 1000,
            to.as_millis() / 1000
        );
        if !self.key.is_empty() {
            text += &pem::encode(&Pem::new(PRIVATE_KEY, self.key.clone()));
        }
        for certificate in self.chain.iter().chain(&self.roots) {
            text += &pem::encode(&Pem::new(CERTIFICATE, certificate.to_vec()));
        }
        text
    }

    /// Parses the text of a file.
    ///
    /// # Errors
    /// A description of the defect.
    pub fn from_pem(text: &str) -> Result<Self, CredentialsError> {
        let invalid = |problem: &str| {
            CredentialsError(format!(
                "these are not valid Allotment credentials ({problem}); create new ones with `allot \
                 login`"
            ))
        };
        let line = |name: &str| {
            let mut lines = text.lines();
            lines.find_map(|line| {
                line.strip_prefix("# ")?
                    .strip_prefix(name)?
                    .strip_prefix(": ")
            })
        };
        let seconds = |text: Option<&str>| {
            let seconds = text.and_then(|text| text.parse().ok());
            seconds.map_or(Timestamp::ZERO, Timestamp::from_secs)
        };
        let mut valid = line("valid").unwrap_or_default().split(' ');
        let mut material = Self {
            masters: line("masters")
                .into_iter()
                .flat_map(|masters| masters.split(','))
                .filter(|master| !master.is_empty())
                .map(ToOwned::to_owned)
                .collect(),
            valid: (seconds(valid.next()), seconds(valid.next())),
            ..Self::default()
        };
        for block in pem::parse_many(text).map_err(|error| invalid(&error.to_string()))? {
            match block.tag() {
                PRIVATE_KEY => material.key = block.into_contents(),
                CERTIFICATE => {
                    let certificate = CertificateDer::from(block.into_contents());
                    if is_root(&certificate) {
                        material.roots.push(certificate);
                    } else {
                        material.chain.push(certificate);
                    }
                }
                other => return Err(invalid(&format!("they contain an unexpected {other:?}"))),
            }
        }
        if material.roots.is_empty() {
            return Err(invalid("they contain no CA certificate"));
        }
        if material.key.is_empty() != material.chain.is_empty() {
            return Err(invalid("they contain only one of key and certificate"));
        }
        Ok(material)
    }

    /// Reads a file.
    ///
    /// # Errors
    /// It cannot be read, or does not contain credentials.
    pub fn read(file: &Path) -> Result<Self, CredentialsError> {
        let text = std::fs::read_to_string(file).map_err(|error| {
            CredentialsError(format!(
                "cannot read the credentials in {}: {error}; create them with `allot login TOKEN`",
                file.display()
            ))
        })?;
        Self::from_pem(&text)
            .map_err(|error| CredentialsError(format!("{}: {error}", file.display())))
    }

    /// Writes the file atomically, readable only by its owner.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn write(&self, file: &Path) -> std::io::Result<()> {
        file.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        let mut draft = Draft::create(file, FileMode::Private)?;
        draft.write_all(self.to_pem().as_bytes())?;
        draft.keep_owner();
        draft.commit().map(drop)
    }
}

/// The credentials, with the TLS configurations built from them.
#[derive(Debug, Clone)]
struct LoadedCredentials {
    material: Material,
    server: Option<Arc<ServerConfig>>,
    /// One for each kind of server.
    clients: [Arc<ClientConfig>; 4],
}

pub(crate) fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    let make = || {
        let mut provider = ring::default_provider();
        // The fastest algorithms come first: ten thousand agents connect at once when a leader
        // dies.
        provider.kx_groups = vec![kx_group::SECP256R1, kx_group::X25519, kx_group::SECP384R1];
        let suites = &mut provider.cipher_suites;
        suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
        Arc::new(provider)
    };
    Arc::clone(PROVIDER.get_or_init(make))
}

fn client(
    trust: ServerTrust,
    presented: Option<&Material>,
) -> Result<Arc<ClientConfig>, rustls::Error> {
    let provider = provider();
    let verifier = ServerIdentityVerifier {
        trust,
        provider: Arc::clone(&provider),
    };
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match presented {
        Some(material) => config.with_client_auth_cert(material.chain.clone(), key(material))?,
        None => config.with_no_client_auth(),
    };
    config.alpn_protocols = vec![site::PROTOCOL.to_vec()];
    Ok(Arc::new(config))
}

fn key(material: &Material) -> PrivateKeyDer<'static> {
    PrivateKeyDer::from(PrivatePkcs8KeyDer::from(material.key.clone()))
}

impl LoadedCredentials {
    fn new(material: Material, tickets: &Tickets) -> Result<Self, CredentialsError> {
        let presented = (!material.key.is_empty()).then_some(&material);
        let server = presented.map(|material| {
            // The chain includes the CA, because enrolling clients know only its fingerprint.
            let chain = material.chain.iter().chain(&material.roots).cloned();
            let certified_key =
                CertifiedKey::from_der(chain.collect(), key(material), &provider())?;
            let mut config = ServerConfig::builder_with_provider(provider())
                .with_safe_default_protocol_versions()?
                .with_client_cert_verifier(Arc::new(DeferredClientVerifier(provider())))
                .with_cert_resolver(Arc::new(site::ServerCertificateResolver(Some(Arc::new(
                    certified_key,
                )))));
            config.alpn_protocols = site::PROTOCOLS.map(<[u8]>::to_vec).into();
            config.ticketer = Arc::new(tickets.clone());
            config.send_tls13_tickets = 1;
            Ok::<_, rustls::Error>(Arc::new(config))
        });
        let roots: Arc<[_]> = material.roots.clone().into();
        let client_config = |kind| client(ServerTrust::Roots(Arc::clone(&roots), kind), presented);
        let [a, b, c, d] = PrincipalKind::ALL;
        Ok(Self {
            server: server.transpose()?,
            clients: [
                client_config(a)?,
                client_config(b)?,
                client_config(c)?,
                client_config(d)?,
            ],
            material,
        })
    }
}

/// Holds a process' certificate and trusted CAs. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Credentials {
    loaded_credentials: Arc<RwLock<Option<Arc<LoadedCredentials>>>>,
    /// The file to which renewed credentials are written.
    file: Option<Arc<PathBuf>>,
    /// A task is renewing them.
    has_renewer: Arc<AtomicBool>,
    /// The host names to request in a renewal.
    hosts: Arc<RwLock<Vec<String>>>,
    /// Counts installations, so that open connections notice one without taking the lock.
    installations: Arc<AtomicU64>,
    tickets: Tickets,
}

/// A guard whose holder is responsible for renewing the credentials.
#[derive(Debug)]
pub struct RenewalGuard(Arc<AtomicBool>);

/// The former name of [`RenewalGuard`].
pub use self::RenewalGuard as Keeping;

impl Drop for RenewalGuard {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

/// Two holders are equal if they hold the same material.
impl PartialEq for Credentials {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.loaded_credentials, &other.loaded_credentials)
            || self.material() == other.material()
    }
}

impl Eq for Credentials {}

impl Credentials {
    /// An empty holder, with no certificate and no trusted CA until credentials are installed.
    pub fn none() -> Self {
        Self::default()
    }

    /// A holder of this material.
    ///
    /// # Errors
    /// The material cannot be used.
    pub fn new(material: Material) -> Result<Self, CredentialsError> {
        let credentials = Self::default();
        credentials.install(material)?;
        Ok(credentials)
    }

    /// Loads the credentials in a file, and writes later renewals to it.
    ///
    /// # Errors
    /// The file cannot be read or used.
    pub fn read(file: &Path) -> Result<Self, CredentialsError> {
        let credentials = Self::new(Material::read(file)?)?;
        Ok(Self {
            file: Some(Arc::new(file.to_owned())),
            ..credentials
        })
    }

    /// An empty holder that writes renewed credentials to a file.
    pub fn kept_in(file: &Path) -> Self {
        Self {
            file: Some(Arc::new(file.to_owned())),
            ..Self::default()
        }
    }

    /// The credentials of this process: those set by [`Self::use_for_process`], else those in the
    /// file that the environment variable [`VARIABLE`] names, else none.
    ///
    /// # Errors
    /// The file cannot be read or used.
    pub fn of_process() -> Result<&'static Self, CredentialsError> {
        let current = OF_PROCESS.get_or_init(|| match std::env::var_os(VARIABLE) {
            Some(file) if !file.is_empty() => Self::read(Path::new(&file)),
            _ => Ok(Self::none()),
        });
        current.as_ref().map_err(Clone::clone)
    }

    /// Sets the credentials that the libraries in this process use. Only the first call has an
    /// effect, and only before they are first read.
    pub fn use_for_process(self) {
        let _ = OF_PROCESS.set(Ok(self));
    }

    /// Uses this material for all new connections, in both directions.
    ///
    /// # Errors
    /// The material cannot be used. The previous credentials stay in use.
    pub fn install(&self, material: Material) -> Result<(), CredentialsError> {
        let loaded = Arc::new(LoadedCredentials::new(material, &self.tickets)?);
        *self
            .loaded_credentials
            .write()
            .unwrap_or_else(PoisonError::into_inner) = Some(loaded);
        self.installations.fetch_add(1, Ordering::Release);
        Ok(())
    }

    /// Like `install`, but writes the file first. Blocks.
    ///
    /// # Errors
    /// The material cannot be used or written.
    pub fn renew(&self, material: Material) -> Result<(), CredentialsError> {
        if let Some(file) = &self.file {
            material.write(file).map_err(|error| {
                CredentialsError(format!(
                    "cannot write the credentials to {}: {error}; check the disk",
                    file.display()
                ))
            })?;
        }
        self.install(material)
    }

    /// Checks that a renewed certificate could be stored. Blocks.
    ///
    /// # Errors
    /// The directory is read-only or its disk is full.
    pub fn check_writable(&self) -> Result<(), CredentialsError> {
        let Some(file) = self.file() else {
            return Ok(());
        };
        let directory = file.parent().filter(|f| !f.as_os_str().is_empty());
        let probe = tempfile::tempfile_in(directory.unwrap_or_else(|| Path::new(".")));
        let written = probe.and_then(|mut probe| probe.write_all(&[0; 8192]));
        written.map_err(|error| {
            CredentialsError(format!(
                "cannot replace {}: {error}; make its directory writable, or free space",
                file.display()
            ))
        })
    }

    /// Replaces the list of masters, here and in the file. Blocks.
    ///
    /// # Errors
    /// The file cannot be read or written. The list in memory is replaced even then.
    pub fn set_masters(&self, masters: &[String]) -> Result<(), CredentialsError> {
        let mut current = self
            .loaded_credentials
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        if let Some(loaded) = &mut *current {
            Arc::make_mut(loaded).material.masters = masters.to_vec();
        }
        drop(current);
        let Some(file) = self.file() else {
            return Ok(());
        };
        // Another process may have renewed the certificate in the file.
        let mut stored = Material::read(file)?;
        stored.masters = masters.to_vec();
        let written = stored.write(file);
        written
            .map_err(|error| CredentialsError(format!("cannot write {}: {error}", file.display())))
    }

    /// Sets the host names that renewals request.
    pub fn set_hosts(&self, hosts: Vec<String>) {
        *self.hosts.write().unwrap_or_else(PoisonError::into_inner) = hosts;
    }

    /// The host names that renewals request.
    pub fn hosts(&self) -> Vec<String> {
        let hosts = self.hosts.read();
        hosts.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Whether the certificate predates a rotation or retirement, given the fingerprints of the CAs
    /// that the cluster trusts now.
    pub fn are_outdated(&self, authorities: &[String]) -> bool {
        self.loaded_credentials().is_some_and(|current| {
            let held_roots = current.material.roots.iter().filter_map(fingerprint);
            let can_renew = !current.material.key.is_empty() && !authorities.is_empty();
            can_renew && !held_roots.eq(authorities.iter().cloned())
        })
    }

    pub(crate) fn installations(&self) -> u64 {
        self.installations.load(Ordering::Acquire)
    }

    fn loaded_credentials(&self) -> Option<Arc<LoadedCredentials>> {
        self.loaded_credentials
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Claims the job of renewing the credentials until the guard is dropped. `None` if another
    /// task has it.
    pub fn keeping(&self) -> Option<RenewalGuard> {
        let had_renewer = self.has_renewer.swap(true, Ordering::Relaxed);
        (!had_renewer).then(|| RenewalGuard(Arc::clone(&self.has_renewer)))
    }

    /// Shares TLS session tickets: servers with the same secret resume each other's sessions.
    pub fn share_tickets(&self, secret: &str) {
        self.tickets.share(secret);
    }

    /// Drops the certificate and the trusted CAs.
    pub fn forget(&self) {
        *self
            .loaded_credentials
            .write()
            .unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// The file in which they are stored.
    pub fn file(&self) -> Option<&Path> {
        self.file.as_ref().map(|file| file.as_path())
    }

    /// Whether credentials are installed. Without them, outgoing connections are plaintext.
    pub fn are_there(&self) -> bool {
        self.loaded_credentials().is_some()
    }

    /// The installed material.
    pub fn material(&self) -> Option<Material> {
        self.loaded_credentials()
            .map(|current| current.material.clone())
    }

    /// Whether the certificate is due for renewal: half of its lifetime has passed.
    pub fn are_due(&self) -> bool {
        self.loaded_credentials().is_some_and(|current| {
            let (from, to) = current.material.valid;
            !current.material.key.is_empty() && clock::now() >= from + to.since(from) / 2
        })
    }

    pub(crate) fn server(&self) -> Option<(Arc<ServerConfig>, Vec<CertificateDer<'static>>)> {
        let Some(current) = self.loaded_credentials() else {
            return Some((site::server()?, Vec::new()));
        };
        Some((current.server.clone()?, current.material.roots.clone()))
    }

    pub(crate) fn client(&self, kind: PrincipalKind) -> Option<Arc<ClientConfig>> {
        let current = self.loaded_credentials()?;
        let index = PrincipalKind::ALL.iter().position(|k| *k == kind)?;
        current.clients.get(index).cloned()
    }
}

static OF_PROCESS: OnceLock<Result<Credentials, CredentialsError>> = OnceLock::new();

/// The TLS configuration of an enrolling client, which knows only the fingerprint of the cluster's
/// CA.
///
/// # Errors
/// The TLS library rejects the configuration.
pub(crate) fn enrollment_config(fingerprint: &str) -> Result<Arc<ClientConfig>, CredentialsError> {
    Ok(client(ServerTrust::Fingerprint(fingerprint.into()), None)?)
}
