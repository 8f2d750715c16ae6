//! Deletes a directory's expired backups, and says why other old ones stay.

use std::collections::BTreeMap;
use std::io;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use allotment_operator::ClusterClient;

use crate::cipher::Passphrase;
use crate::error::BackupError;
use crate::retention::{self, BackupCondition, ClusterHistory};
use crate::{archive, records};

/// Returns the deleted files. `written` is the name of the latest backup.
pub(crate) async fn delete_expired(
    ctx: &ClusterClient,
    directory: &Path,
    (written, history): (&str, ClusterHistory<'_>),
    keep: NonZeroUsize,
    passphrase: Option<&Passphrase>,
) -> Result<Vec<PathBuf>, BackupError> {
    let entries = std::fs::read_dir(directory).map_err(BackupError::reading(directory))?;
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    // The protected backups by their reason, and the first error of a verification.
    let (mut protected, mut first_error) = (BTreeMap::<String, Vec<String>>::new(), None);
    let mut ids = BTreeMap::new();
    let mut verify = |name: &str| {
        // An earlier version may have written a complete backup that cannot be restored.
        let verified = match retention::is_complete(name) {
            true => archive::verify(&directory.join(name), passphrase),
            false => archive::verify_checksums(&directory.join(name), passphrase),
        };
        let reason = match verified {
            Ok(found) => {
                let Some(reason) = history.reason_to_protect(&found) else {
                    ids.extend(found.id.clone().map(|id| (name.to_owned(), id)));
                    return BackupCondition::Intact(found);
                };
                reason
            }
            Err(BackupError::Damaged { .. } | BackupError::NotABackup { .. }) => {
                return BackupCondition::Damaged;
            }
            Err(error) => {
                let error = first_error.get_or_insert(error);
                format!("they cannot be verified (the first gives: {error})")
            }
        };
        protected.entry(reason).or_default().push(name.to_owned());
        BackupCondition::Protected
    };
    let expired = retention::expired(
        names.collect(),
        (written, history.latest),
        keep,
        &mut verify,
    );
    for (reason, names) in protected {
        ctx.note(&format!(
            "these backups stay, because {reason}: {}; delete them when you no longer need them",
            names.join(", ")
        ));
    }
    let ids = Vec::from_iter(expired.iter().filter_map(|name| ids.remove(name)));
    let mut deleted = Vec::new();
    for name in expired {
        let file = directory.join(name);
        match std::fs::remove_file(&file) {
            // Another machine writes to the same directory.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(BackupError::writing(&file)(error)),
            Ok(()) => deleted.push(file),
        }
    }
    let _the_oldest_go_in_any_case = records::remove(ctx, &ids).await;
    Ok(deleted)
}
