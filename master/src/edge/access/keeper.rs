//! Issues and renews this master's own certificate and the cluster administrator's certificate.
//!
//! Every master can sign: the CA's key is in the registry, encrypted with the masters' shared
//! secret. Each master therefore issues its own certificate as soon as there is a CA, and renews it
//! when half of its lifetime has passed or the signing CA changes.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use allotment_proto::allot::AuthorityRecord;
use allotment_security::authority::AuthorityError;
use allotment_security::authority::LEAF_LIFE;
use allotment_security::credentials::{Key, Material};
use allotment_security::sealed::Seal;
use allotment_security::{Authority, Credentials, Identity, Kind, Leaf};
use tokio::sync::watch;
use tonic::Status;
use tracing::{info, warn};

use super::super::clock::now;
use super::super::replica::View;
use super::failed_precondition;
use super::{AccessService, service};
use crate::access::{ADMIN, Access};
use crate::edge::RegistryError;

/// The administrator's credentials file, in the data directory.
pub(in super::super) const ADMIN_FILE: &str = "admin.pem";
/// How often the certificates are checked.
const LOOK_INTERVAL: Duration = Duration::from_secs(60);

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
        "cannot decrypt the CA's key with this master's `secret`; restore the file that the \
         masters had when the CA was created"
    )]
    WrongSecret,
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error("{error}: {}", allotment_client::channel::innermost(.error))]
    CreateSecret { error: Box<RegistryError> },
}

/// The key material that decrypts the CA's key.
#[derive(Debug, Clone)]
pub(in super::super) struct Keys {
    pub(in super::super) cluster: String,
    /// The masters' shared secret.
    pub(in super::super) secret: Option<String>,
    /// For a master that started without a secret: the directory in which to create one, and the
    /// secret once created.
    pub(in super::super) made: Arc<(PathBuf, tokio::sync::OnceCell<String>)>,
}

fn sealed_name(id: &str) -> String {
    format!("authority/{id}")
}

impl Keys {
    /// As [`Self::seal`], but a master without a secret creates one.
    pub(super) async fn seal_or_make(&self) -> Result<Seal, ClusterKeyError> {
        if self.secret.is_none() {
            let (folder, made) = &*self.made;
            let make = async || super::super::folder::create_secret(folder);
            let made = made.get_or_try_init(make).await;
            made.map_err(|error| ClusterKeyError::CreateSecret {
                error: Box::new(error),
            })?;
        }
        self.seal()
    }

    pub(super) fn seal(&self) -> Result<Seal, ClusterKeyError> {
        let secret = self
            .secret
            .as_ref()
            .or_else(|| self.made.1.get())
            .ok_or(ClusterKeyError::NoSecret)?;
        Seal::of(secret).ok_or(ClusterKeyError::KeyDerivation)
    }

    /// Decrypts and returns the signing CA.
    pub(super) fn open(&self, access: &Access) -> Result<Authority, ClusterKeyError> {
        let record = access.authorities().first();
        let record = record.ok_or(ClusterKeyError::NoCa)?;
        let key = self.seal()?.open(&sealed_name(&record.id), &record.key);
        let key = key.ok_or(ClusterKeyError::WrongSecret)?;
        Authority::open(&record.id, &record.certificate, &key).map_err(ClusterKeyError::Authority)
    }

    /// Creates a new CA, cross-signed by the current signing CA.
    pub(super) fn make(&self, access: &Access) -> Result<AuthorityRecord, ClusterKeyError> {
        let next = Authority::make(now())?;
        let vouched = if access.is_secured() {
            let signs = self.open(access)?;
            let vouched = signs.vouch_for(&next, now());
            Some(vouched?.to_vec().into())
        } else {
            None
        };
        seal_authority(self, &next, vouched)
    }
}

pub(super) fn seal_authority(
    keys: &Keys,
    authority: &Authority,
    vouched: Option<bytes::Bytes>,
) -> Result<AuthorityRecord, ClusterKeyError> {
    let sealed = keys
        .seal()?
        .close(&sealed_name(authority.id()), authority.key());
    Ok(AuthorityRecord {
        id: authority.id().to_owned(),
        certificate: authority.certificate().to_vec().into(),
        key: sealed?.into(),
        vouched,
        made_at: now().as_millis() / 1000,
        certified: Vec::new(),
        tracked: Some(true),
    })
}

/// The background task that keeps the certificates current.
pub(in super::super) struct Keeper {
    pub(in super::super) service: AccessService,
    pub(in super::super) view: watch::Receiver<View>,
    pub(in super::super) folder: PathBuf,
    /// The hostnames and addresses under which this master serves.
    pub(in super::super) hosts: Vec<String>,
    pub(in super::super) name: String,
    /// Whether to create a CA if there is none.
    pub(in super::super) secures: bool,
    /// Whether plaintext connections to other masters are allowed.
    pub(in super::super) speaks_clear: Arc<AtomicBool>,
}

impl Keeper {
    /// Runs for the lifetime of the master.
    pub(in super::super) async fn run(mut self) {
        let mut table = self.service.security.table.clone();
        let mut view = self.view.clone();
        loop {
            let published = Arc::clone(&table.borrow_and_update());
            let leads = view.borrow_and_update().leading;
            if published.access.is_secured() {
                if let Err(reason) = self.look_after(&published.access).await {
                    warn!(%reason, "this master has no certificate");
                }
                if leads {
                    let expire = |access: &mut Access| Ok(((), access.end_sessions(None, now())));
                    // The next check retries.
                    let _ = self.service.core.update(expire).await;
                }
                let clear = published.access.takes_anybody();
                self.speaks_clear.store(clear, Ordering::Relaxed);
            } else if self.secures && leads {
                match self.begin().await {
                    Ok(()) => self.secures = false,
                    Err(status) => {
                        warn!(reason = status.message(), "the cluster is not secured yet")
                    }
                }
            }
            let changed = tokio::select! {
                changed = table.changed() => changed,
                changed = view.changed() => changed,
                () = tokio::time::sleep(LOOK_INTERVAL) => Ok(()),
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Creates the initial access table. A cluster that has no agents yet requires authentication
    /// from the start.
    async fn begin(&self) -> Result<(), Status> {
        let is_young = self.view.borrow().n_agents == 0;
        let keys = &self.service.keys;
        let begun = self.service.core.update(|access| {
            if access.is_secured() {
                return Ok(((), false));
            }
            *access = service::first(keys, !is_young).map_err(failed_precondition)?;
            Ok(((), true))
        });
        begun.await?;
        info!("the cluster has a CA");
        Ok(())
    }

    async fn look_after(&self, access: &Access) -> Result<(), String> {
        let security = &self.service.security;
        let roots: Vec<_> = access
            .authorities()
            .iter()
            .map(|a| a.certificate.to_vec())
            .collect();
        let masters = self.view.borrow().masters.clone();
        let intermediates = access.intermediates();
        let is_of_today = |credentials: &Credentials| {
            let held = credentials.material();
            let knows = held.is_some_and(|held| {
                // A holder that has lost all other state uses these addresses to find the cluster.
                let knows_all = masters.iter().all(|master| held.masters.contains(master));
                let behind = held.chain.iter().skip(1).map(|c| c.as_ref());
                knows_all
                    && held.identity().is_some()
                    && behind.eq(intermediates.iter().map(AsRef::as_ref))
                    && held
                        .roots
                        .iter()
                        .map(|root| root.to_vec())
                        .eq(roots.clone())
            });
            knows && !credentials.are_due()
        };
        if !is_of_today(&security.certificates) {
            let material = self.material(access, Kind::Master, &self.name, &self.hosts)?;
            write(security.certificates.clone(), material).await?;
        }
        let file = self.folder.join(ADMIN_FILE);
        let held = read(&file).await;
        let admin = access.certificate_name(ADMIN);
        let is_admin = |held: &Credentials| {
            let identity = held.material().and_then(|held| held.identity());
            identity.is_some_and(|identity| identity.name == admin)
        };
        if !held.is_some_and(|held| is_of_today(&held) && is_admin(&held)) {
            let material = self.material(access, Kind::User, &admin, &[])?;
            write(Credentials::kept_in(&file), material).await?;
        }
        Ok(())
    }

    fn material(
        &self,
        access: &Access,
        kind: Kind,
        name: &str,
        hosts: &[String],
    ) -> Result<Material, String> {
        let authority = self
            .service
            .keys
            .open(access)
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

async fn read(file: &Path) -> Option<Credentials> {
    let file = file.to_owned();
    let read = tokio::task::spawn_blocking(move || Credentials::read(&file).ok());
    read.await.ok().flatten()
}

async fn write(credentials: Credentials, material: Material) -> Result<(), String> {
    tokio::task::spawn_blocking(move || credentials.renew(material))
        .await
        .map_err(|died| died.to_string())?
        .map_err(|error| error.to_string())
}
