//! Whether a secret of the masters is the one that encrypted the registry's values.

use std::fs;
use std::path::{Path, PathBuf};

use allotment_files::internal::{earlier_files, read_spare};
use allotment_proto::allot::{AuthorityRecord, SecretRecord};
use allotment_security::sealed::Seal;
use prost::Message as _;

use super::AccessService;
use super::cert_renewal::{ClusterKeyError, open_authority_key};
use super::secrets::sealed_name;
use crate::access::{AccessControl, KEY, NAMESPACE, SECRETS_NAMESPACE};
use crate::edge::RegistryError;
use crate::edge::data_dir::{SECRET_FILE, decode_backup};

/// The encrypted values that cannot be made again.
struct SealedValues {
    signing_ca: Option<AuthorityRecord>,
    secrets: Vec<SecretRecord>,
}

impl SealedValues {
    fn unreadable(&self, secret: Option<&str>) -> Vec<&SecretRecord> {
        let seal = seal_of(secret);
        self.secrets
            .iter()
            .filter(|it| !opens(seal.as_ref(), it))
            .collect()
    }

    /// The CA's key decides. Without a CA, one readable value is enough, because an operator may
    /// have replaced the secret on purpose, and be storing the values again.
    fn fits(&self, secret: Option<&str>) -> bool {
        let seal = seal_of(secret);
        match &self.signing_ca {
            Some(ca) => open_authority_key(seal.as_ref(), ca).is_some(),
            None => {
                self.secrets.is_empty() || self.secrets.iter().any(|it| opens(seal.as_ref(), it))
            }
        }
    }

    /// The cause, then "; " and the fix.
    fn problem(&self, in_use: Option<&str>, files: &SecretFiles) -> Option<String> {
        let right = (files.earlier.iter()).find(|(_, text)| self.fits(Some(text)));
        let right = right.map(|(path, _)| path.display());
        if !self.fits(in_use) {
            let (what, or_else) = match self.signing_ca {
                Some(_) => ("the CA's key", ""),
                None => (
                    "the stored secrets",
                    ", or set or remove each of them with `allot secret`",
                ),
            };
            let file = right.map_or_else(
                || format!("and the `secret` of another master or of a backup{or_else}"),
                |path| path.to_string(),
            );
            return Some(format!(
                "cannot decrypt {what}, because its `secret` is missing or wrong; put the right one \
                 into {} and restart it, or restart it with --secret-file {file}",
                files.path.display()
            ));
        }
        if (files.next.as_deref()).is_some_and(|next| !self.fits(Some(next))) {
            let source = right.map_or_else(
                || "the `secret` of a new backup".to_owned(),
                |it| it.to_string(),
            );
            return Some(format!(
                "has a wrong secret in {}, and would use it after a restart; copy {source} over it",
                files.path.display()
            ));
        }
        // The caller may have no permission to see their paths.
        let unreadable = self.unreadable(in_use);
        let helps = |(_, text): &&(PathBuf, String)| {
            let seal = seal_of(Some(text));
            unreadable.iter().any(|it| opens(seal.as_ref(), it))
        };
        let source = files.earlier.iter().find(helps).map(|(path, _)| {
            format!(
                ". To read their values, restart for a while with --secret-file {}",
                path.display()
            )
        });
        (!unreadable.is_empty()).then(|| {
            format!(
                "cannot decrypt {} of {} stored secrets, because another `secret` has encrypted \
                 them; find them with `allot secret get`, and set or remove each{}",
                unreadable.len(),
                self.secrets.len(),
                source.unwrap_or_default()
            )
        })
    }
}

fn seal_of(secret: Option<&str>) -> Option<Seal> {
    Seal::of(secret?.trim())
}

fn opens(seal: Option<&Seal>, record: &SecretRecord) -> bool {
    seal.is_some_and(|seal| {
        seal.open(&sealed_name(&record.view.path), &record.sealed)
            .is_some()
    })
}

/// The secrets in a master's data directory.
struct SecretFiles {
    path: PathBuf,
    /// That of the next start. It comes from the spare, because a damaged file will be repaired.
    next: Option<String>,
    earlier: Vec<(PathBuf, String)>,
}

impl SecretFiles {
    /// Blocks.
    fn read(directory: &Path) -> Self {
        let path = directory.join(SECRET_FILE);
        let path = std::path::absolute(&path).unwrap_or(path);
        let next = read_spare(&path.with_added_extension("spare"));
        let earlier =
            earlier_files(&path).filter_map(|it| Some((it.clone(), fs::read_to_string(it).ok()?)));
        Self {
            next: next.and_then(|bytes| String::from_utf8(bytes).ok()),
            earlier: earlier.collect(),
            path: path.clone(),
        }
    }
}

impl AccessService {
    fn signing_ca(&self) -> Option<AuthorityRecord> {
        self.security
            .published()
            .access
            .authorities()
            .first()
            .cloned()
    }

    /// Only the leader can list the stored secrets.
    async fn stored_secrets(&self) -> Vec<SecretRecord> {
        if !self.view.borrow().leading {
            return Vec::new();
        }
        let listed = self.secrets("").await.unwrap_or_default();
        listed.into_iter().map(|(record, _)| record).collect()
    }

    /// Checks this master's secret before it encrypts something new, which would be lost once the
    /// right secret is back.
    pub(super) async fn check_secret(&self) -> Result<(), ClusterKeyError> {
        let signing_ca = self.signing_ca();
        let secrets = match signing_ca {
            Some(_) => Vec::new(),
            None => self.stored_secrets().await,
        };
        let values = SealedValues {
            signing_ca,
            secrets,
        };
        (values.fits(self.keys.secret_in_use()).then_some(())).ok_or(ClusterKeyError::WrongSecret)
    }

    /// What is wrong with this master's secret, and the fix.
    pub(in crate::edge) async fn secret_problem(&self) -> Option<String> {
        let values = SealedValues {
            signing_ca: self.signing_ca(),
            secrets: self.stored_secrets().await,
        };
        let keys = self.keys.clone();
        let check = move || {
            values.problem(
                keys.secret_in_use(),
                &SecretFiles::read(&keys.generated_secret.0),
            )
        };
        tokio::task::spawn_blocking(check).await.ok()?
    }
}

/// How much of a registry a secret decrypts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SecretFit {
    /// Everything.
    Whole,
    /// It is the cluster's secret, but another one has encrypted this many stored secrets.
    Except(usize),
    /// It is not the cluster's secret.
    Wrong,
}

/// Tries a secret on the registry in a backup.
///
/// # Errors
/// The backup is damaged.
pub fn secret_fit(backup: Vec<u8>, secret: Option<&str>) -> Result<SecretFit, RegistryError> {
    let (registry, ..) = decode_backup(backup)?;
    let table = registry.store.get(NAMESPACE).and_then(|it| it.get(KEY));
    let table = table.and_then(|it| AccessControl::decode(it.value.clone()).ok());
    let secrets = registry.store.get(SECRETS_NAMESPACE).into_iter().flatten();
    let secrets = secrets.filter_map(|(_, it)| SecretRecord::decode(it.value.clone()).ok());
    let values = SealedValues {
        signing_ca: table.and_then(|table| table.authorities().first().cloned()),
        secrets: secrets.collect(),
    };
    Ok(
        match (values.fits(secret), values.unreadable(secret).len()) {
            (false, _) => SecretFit::Wrong,
            (true, 0) => SecretFit::Whole,
            (true, n_unreadable) => SecretFit::Except(n_unreadable),
        },
    )
}
