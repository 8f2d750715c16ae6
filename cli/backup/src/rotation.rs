//! Deletes a directory's expired backups, and says why other old ones stay.

use std::collections::BTreeMap;
use std::io;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use allotment_operator::ClusterClient;

use crate::cipher::Passphrase;
use crate::error::BackupError;
use crate::retention::{self, BackupCondition, ClusterHistory, OldBackups};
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
    let (mut intact, mut unknown) = (BTreeMap::new(), Vec::new());
    let mut verify = |name: &str| {
        // An earlier version may have written a complete backup that cannot be restored.
        let verified = match retention::is_complete(name) {
            true => archive::verify(&directory.join(name), passphrase),
            false => archive::verify_checksums(&directory.join(name), passphrase),
        };
        match verified {
            Ok(found) => {
                intact.insert(name.to_owned(), (found.id.clone(), history.lineage(&found)));
                BackupCondition::Intact(found)
            }
            Err(BackupError::Damaged { .. } | BackupError::NotABackup { .. }) => {
                BackupCondition::Damaged
            }
            Err(error) => {
                unknown.push((name.to_owned(), error));
                BackupCondition::Unknown
            }
        }
    };
    let OldBackups { expired, needed } =
        retention::old_backups(names.collect(), (written, history), keep, &mut verify);
    let ids = Vec::from_iter(expired.iter().filter_map(|name| intact.remove(name)?.0));
    for name in needed {
        if let Some(reason) = intact.get(&name).and_then(|it| it.1.reason_to_keep()) {
            let file = directory.join(name);
            ctx.note(&format!(
                "{} stays, because {reason}; delete it when you no longer need it",
                file.display()
            ));
        }
    }
    if let Some((_, error)) = unknown.first() {
        let names = Vec::from_iter(unknown.iter().map(|(name, _)| name.as_str()));
        ctx.note(&format!(
            "these backups stay, because they cannot be verified: {}; delete them when you no \
             longer need them (the first gives: {error})",
            names.join(", ")
        ));
    }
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
