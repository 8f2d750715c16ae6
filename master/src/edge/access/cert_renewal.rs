//! Issues and renews this master's own certificate and the cluster administrator's certificate.
//!
//! Every master can sign: the CA's key is in the registry, encrypted with the masters' shared
//! secret. Each master therefore issues its own certificate as soon as there is a CA, and renews it
//! when half of its lifetime has passed or the signing CA changes.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use allotment_client::disk::repair_credentials;
use allotment_client::internal::store_renewed;
use allotment_proto::allot::AuthorityRecord;
use allotment_security::authority::AuthorityError;
use allotment_security::authority::LEAF_LIFE;
use allotment_security::credentials::{Key, Material};
use allotment_security::sealed::Seal;
use allotment_security::{Authority, Credentials, Identity, Leaf, PrincipalKind};
use tokio::sync::watch;
use tonic::Status;
use tracing::{info, warn};

use super::super::clock::now;
use super::super::replica::LeadershipView;
use super::failed_precondition;
use super::{AccessService, service};
use crate::access::{ADMIN, AccessControl};
use crate::edge::RegistryError;

/// The administrator's credentials file, in the data directory.
pub(in super::super) const ADMIN_FILE: &str = "admin.pem";
/// How often the certificates are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Why the cluster's sealing key or CA is unavailable.
#[derive(Debug, thiserror::Error)]
pub(in crate::edge) enum ClusterKeyError {
    #[error("this standalone master has no secret; restart it with --secure, which creates one")]
    NoSecret,
    #[error("cannot derive a key from the secret")]
    KeyDerivation,
    #[error("this cluster is not secured and has no CA; run `allot secure begin` to create one")]
    NoCa,
    #[error(
        "this master's `secret` is missing or wrong, so it cannot decrypt the registry's keys and \
         secrets; follow the advice of `allot status`"
    )]
    WrongSecret,
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error("{error}: {}", allotment_client::channel::innermost(.error))]
    CreateSecret { error: Box<RegistryError> },
}

/// The key material that decrypts the CA's key.
#[derive(Debug, Clone)]
pub(in super::super) struct MasterSealingKeys {
    pub(in super::super) cluster: String,
    /// The masters' shared secret.
    pub(in super::super) secret: Option<String>,
    /// For a master that started without a secret: the directory in which to create one, and the
    /// secret once created.
    pub(in super::super) generated_secret: Arc<(PathBuf, tokio::sync::OnceCell<String>)>,
}

fn sealed_name(id: &str) -> String {
    format!("authority/{id}")
}

/// A CA's private key, if this seal has encrypted it.
pub(super) fn open_authority_key(seal: Option<&Seal>, record: &AuthorityRecord) -> Option<Vec<u8>> {
    seal?.open(&sealed_name(&record.id), &record.key)
}

impl MasterSealingKeys {
    /// The seal for a new value. A master without a secret creates one.
    pub(in crate::edge) async fn seal_or_create_secret(
        &self,
        access: &AccessControl,
    ) -> Result<Seal, ClusterKeyError> {
        if access.is_secured() {
            self.signing_authority(access)?;
        }
        if self.secret.is_none() {
            let (directory, generated) = &*self.generated_secret;
            let make = async || super::super::data_dir::create_secret(directory);
            let generated = generated.get_or_try_init(make).await;
            generated.map_err(|error| ClusterKeyError::CreateSecret {
                error: Box::new(error),
            })?;
        }
        self.seal()
    }

    /// The secret that this master uses, whatever has happened to its file since the start.
    pub(in crate::edge) fn secret_in_use(&self) -> Option<&str> {
        let generated = || self.generated_secret.1.get();
        self.secret.as_ref().or_else(generated).map(String::as_str)
    }

    pub(in crate::edge) fn seal(&self) -> Result<Seal, ClusterKeyError> {
        let secret = self.secret_in_use().ok_or(ClusterKeyError::NoSecret)?;
        Seal::of(secret).ok_or(ClusterKeyError::KeyDerivation)
    }

    /// Decrypts and returns the signing CA.
    pub(in crate::edge) fn signing_authority(
        &self,
        access: &AccessControl,
    ) -> Result<Authority, ClusterKeyError> {
        let record = access.authorities().first();
        let record = record.ok_or(ClusterKeyError::NoCa)?;
        let key = open_authority_key(self.seal().ok().as_ref(), record);
        let key = key.ok_or(ClusterKeyError::WrongSecret)?;
        Authority::open(&record.id, &record.certificate, &key).map_err(ClusterKeyError::Authority)
    }

    /// Creates a new CA, cross-signed by the current signing CA.
    pub(super) fn create_authority(
        &self,
        access: &AccessControl,
    ) -> Result<AuthorityRecord, ClusterKeyError> {
        let next = Authority::make(now())?;
        let cross_signed = if access.is_secured() {
            let signer = self.signing_authority(access)?;
            let cross_signed = signer.vouch_for(&next, now());
            Some(cross_signed?.to_vec().into())
        } else {
            None
        };
        seal_authority(self, &next, cross_signed)
    }
}

pub(super) fn seal_authority(
    keys: &MasterSealingKeys,
    authority: &Authority,
    cross_signed: Option<bytes::Bytes>,
) -> Result<AuthorityRecord, ClusterKeyError> {
    let sealed = keys
        .seal()?
        .close(&sealed_name(authority.id()), authority.key());
    Ok(AuthorityRecord {
        id: authority.id().to_owned(),
        certificate: authority.certificate().to_vec().into(),
        key: sealed?.into(),
        vouched: cross_signed,
        made_at: now().as_millis() / 1000,
        certified: Vec::new(),
        tracked: Some(true),
    })
}

/// The background task that keeps the certificates current.
pub(in super::super) struct MasterCertificateRenewer {
    pub(in super::super) service: AccessService,
    pub(in super::super) view: watch::Receiver<LeadershipView>,
    pub(in super::super) directory: PathBuf,
    /// The hostnames and addresses under which this master serves.
    pub(in super::super) hosts: Vec<String>,
    pub(in super::super) name: String,
    /// Whether to create a CA if there is none.
    pub(in super::super) should_create_ca: bool,
    /// Whether plaintext connections to other masters are allowed.
    pub(in super::super) allows_plaintext: Arc<AtomicBool>,
}

impl MasterCertificateRenewer {
    /// Runs for the lifetime of the master.
    pub(in super::super) async fn run(mut self) {
        let mut table = self.service.security.table.clone();
        let mut view = self.view.clone();
        let mut has_checked_secret = false;
        loop {
            let published = Arc::clone(&table.borrow_and_update());
            let is_leader = view.borrow_and_update().leading;
            if published.access.is_secured() {
                if !std::mem::replace(&mut has_checked_secret, true)
                    && let Some(reason) = self.service.secret_problem().await
                {
                    tracing::error!(%reason, "this master's secret needs attention");
                }
                if let Err(reason) = self.renew_if_needed(&published.access).await {
                    warn!(%reason, "this master has no certificate");
                }
                if is_leader {
                    let expire =
                        |access: &mut AccessControl| Ok(((), access.end_sessions(None, now())));
                    // The next check retries.
                    let _ = self.service.core.update(expire).await;
                }
                let allows_plaintext = published.access.allows_anonymous_admin();
                self.allows_plaintext
                    .store(allows_plaintext, Ordering::Relaxed);
            } else if self.should_create_ca && is_leader {
                match self.secure_cluster().await {
                    Ok(()) => self.should_create_ca = false,
                    Err(status) => {
                        warn!(reason = status.message(), "the cluster is not secured yet")
                    }
                }
            }
            let changed = tokio::select! {
                changed = table.changed() => changed,
                changed = view.changed() => changed,
                () = tokio::time::sleep(CHECK_INTERVAL) => Ok(()),
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Creates the initial access table. A cluster that has no agents yet requires authentication
    /// from the start.
    async fn secure_cluster(&self) -> Result<(), Status> {
        let is_new_cluster = self.view.borrow().n_agents == 0;
        let keys = &self.service.keys;
        (self.service.check_secret().await).map_err(failed_precondition)?;
        let started = self.service.core.update(|access| {
            if access.is_secured() {
                return Ok(((), false));
            }
            *access = service::initial_table(keys, !is_new_cluster).map_err(failed_precondition)?;
            Ok(((), true))
        });
        started.await?;
        info!("the cluster has a CA");
        Ok(())
    }

    async fn renew_if_needed(&self, access: &AccessControl) -> Result<(), String> {
        let security = &self.service.security;
        let roots: Vec<_> = access
            .authorities()
            .iter()
            .map(|a| a.certificate.to_vec())
            .collect();
        let masters = self.view.borrow().masters.clone();
        let intermediates = access.intermediates();
        let is_up_to_date = |credentials: &Credentials| {
            let current = credentials.material();
            let matches_cluster = current.is_some_and(|current| {
                // A holder that has lost all other state uses these addresses to find the cluster.
                let lists_all_masters = masters
                    .iter()
                    .all(|master| current.masters.contains(master));
                let held_intermediates = current.chain.iter().skip(1).map(|c| c.as_ref());
                lists_all_masters
                    && current.identity().is_some()
                    && held_intermediates.eq(intermediates.iter().map(AsRef::as_ref))
                    && current
                        .roots
                        .iter()
                        .map(|root| root.to_vec())
                        .eq(roots.clone())
            });
            matches_cluster && !credentials.are_due()
        };
        if !is_up_to_date(&security.certificates) {
            let material =
                self.issue_certificate(access, PrincipalKind::Master, &self.name, &self.hosts)?;
            write_credentials(security.certificates.clone(), material).await?;
        }
        let file = self.directory.join(ADMIN_FILE);
        let current = read_credentials(&file).await;
        let admin = access.certificate_name(ADMIN);
        let is_admin = |current: &Credentials| {
            let identity = current.material().and_then(|current| current.identity());
            identity.is_some_and(|identity| identity.name == admin)
        };
        if !current.is_some_and(|current| is_up_to_date(&current) && is_admin(&current)) {
            let material = self.issue_certificate(access, PrincipalKind::User, &admin, &[])?;
            write_credentials(Credentials::kept_in(&file), material).await?;
        }
        Ok(())
    }

    fn issue_certificate(
        &self,
        access: &AccessControl,
        kind: PrincipalKind,
        name: &str,
        hosts: &[String],
    ) -> Result<Material, String> {
        let authority = self
            .service
            .keys
            .signing_authority(access)
            .map_err(|error| error.to_string())?;
        let key = Key::make().map_err(|error| error.to_string())?;
        let identity = Identity {
            cluster: self.service.keys.cluster.clone(),
            kind,
            name: name.to_owned(),
        };
        let leaf = Leaf {
            public_key: key.public(),
            identity: &identity,
            hosts,
        };
        let now = now();
        let signed = authority.sign(&leaf, now, LEAF_LIFE);
        let signed = signed.map_err(|error| error.to_string())?;
        let authorities = access.authorities();
        let others = access.intermediates().into_iter();
        let others = others.map(|certificate| certificate.to_vec().into());
        Ok(Material {
            key: key.into_private(),
            chain: std::iter::once(signed).chain(others).collect(),
            roots: authorities
                .iter()
                .map(|a| a.certificate.to_vec().into())
                .collect(),
            masters: self.view.borrow().masters.clone(),
            valid: (now, now + LEAF_LIFE),
        })
    }
}

async fn read_credentials(file: &Path) -> Option<Credentials> {
    let file = file.to_owned();
    let read = tokio::task::spawn_blocking(move || Credentials::read(&file).ok());
    read.await.ok().flatten()
}

async fn write_credentials(credentials: Credentials, material: Material) -> Result<(), String> {
    let store = move || {
        let stored = store_renewed(&credentials, material);
        // New files get their spare at once, because damage to them would lock everyone out.
        let _retried_by_the_next_scrub = credentials.file().map(repair_credentials);
        stored
    };
    tokio::task::spawn_blocking(store)
        .await
        .map_err(|died| died.to_string())?
        .map_err(|error| error.to_string())
}
