//! Deletes directory trees that tasks or images created.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

/// Deletes a directory tree, even if its permissions deny the owner access, as those of tasks and
/// images may. A missing directory is not an error.
///
/// # Errors
/// An I/O error.
pub fn remove_all(directory: &Path) -> io::Result<()> {
    let removed = match fs::remove_dir_all(directory) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            make_accessible(directory);
            fs::remove_dir_all(directory)
        }
        other => other,
    };
    match removed {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Makes every directory in the tree accessible to its owner, without following links.
fn make_accessible(directory: &Path) {
    let mut open = vec![directory.to_owned()];
    while let Some(directory) = open.pop() {
        let Ok(metadata) = fs::symlink_metadata(&directory) else {
            continue;
        };
        let mode = metadata.mode() | 0o700;
        let _ = fs::set_permissions(&directory, Permissions::from_mode(mode));
        let entries = fs::read_dir(&directory).into_iter().flatten().flatten();
        open.extend(
            entries
                .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
                .map(|entry| entry.path()),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_without_owner_access_are_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let closed = directory.path().join("made/closed");
        fs::create_dir_all(closed.join("inner")).unwrap();
        fs::set_permissions(&closed, Permissions::from_mode(0o0)).unwrap();
        let made = directory.path().join("made");
        remove_all(&made).unwrap();
        assert!(!made.exists());
        remove_all(&made).unwrap();
    }
}
