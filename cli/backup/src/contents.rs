//! Checks that the databases of a backup open and read whole. Its checksums only show that the file
//! holds what was copied.

use std::fs;
use std::path::{Path, PathBuf};

use allotment_framework_sdk::runtime::replication::{ReplicationError, verify_database};
use allotment_master::internal::{self, SecretFit};

use crate::error::BackupError;
use crate::manifest::{BackupManifest, BackupPart, BackupPartKind};

/// Whether [`check`] reads this entry of the archive.
pub(crate) fn is_checked(path: &Path) -> bool {
    let is_database = path.extension().is_some_and(|it| it == "redb");
    match path.components().count() {
        1 => [BackupPartKind::Registry, BackupPartKind::Keys]
            .iter()
            .any(|kind| path == Path::new(&kind.path(""))),
        2 => is_database,
        _ => false,
    }
}

/// Checks the parts of the backup `file`, which are unpacked in `directory`. Blocks.
pub(crate) fn check(
    file: &Path,
    directory: &Path,
    manifest: &BackupManifest,
) -> Result<(), BackupError> {
    for part in &manifest.parts {
        if let Some(reason) = damage_of(directory, part)? {
            return Err(BackupError::Damaged {
                file: file.to_owned(),
                reason: format!("in the {}, {reason}", part.kind.label(&part.name)),
            });
        }
    }
    Ok(())
}

/// Tries the masters' secret in a backup that is unpacked in `directory` on its registry. Blocks.
pub(crate) fn secret_fit(directory: &Path) -> Result<SecretFit, BackupError> {
    let [registry, secret] =
        [BackupPartKind::Registry, BackupPartKind::Keys].map(|kind| directory.join(kind.path("")));
    let registry = fs::read(&registry).map_err(BackupError::reading(&registry))?;
    let secret = match secret.exists() {
        true => Some(fs::read(&secret).map_err(BackupError::reading(&secret))?),
        false => None,
    };
    let secret = secret.as_deref().map(String::from_utf8_lossy);
    internal::secret_fit(registry, secret.as_deref()).map_err(BackupError::Registry)
}

/// What keeps such a backup from running a cluster, if its secret does. Blocks.
pub(crate) fn secret_problem(directory: &Path) -> Result<Option<&'static str>, BackupError> {
    let problem = match directory.join(BackupPartKind::Keys.path("")).exists() {
        true => "has a secret that cannot decrypt its registry",
        false => "lacks the masters' secret, which decrypts its registry",
    };
    Ok((secret_fit(directory)? == SecretFit::Wrong).then_some(problem))
}

fn damage_of(directory: &Path, part: &BackupPart) -> Result<Option<String>, BackupError> {
    let path = directory.join(&part.path);
    match part.kind {
        BackupPartKind::Registry => {
            let bytes = fs::read(&path).map_err(BackupError::reading(&path))?;
            Ok(allotment_master::edge::verify_backup(bytes)
                .err()
                .map(|it| it.to_string()))
        }
        BackupPartKind::Framework => match verify_framework(&path) {
            Err(ReplicationError::Io { path, error, .. }) => {
                Err(BackupError::reading(&path)(error))
            }
            verified => Ok(verified.err().map(|it| it.to_string())),
        },
        _ => Ok(None),
    }
}

/// Checks the database in a copy of a framework's data directory, if it has one. Blocks.
pub(crate) fn verify_framework(directory: &Path) -> Result<(), ReplicationError> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let is_database = |it: &PathBuf| it.extension().is_some_and(|it| it == "redb") && it.is_file();
    (entries.map(|it| it.path()).filter(is_database)).try_for_each(|it| verify_database(&it))
}
