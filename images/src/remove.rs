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
pub fn remove_all(folder: &Path) -> io::Result<()> {
    let removed = match fs::remove_dir_all(folder) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            open_up(folder);
            fs::remove_dir_all(folder)
        }
        other => other,
    };
    match removed {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Makes every directory in the tree accessible to its owner, without following links.
fn open_up(folder: &Path) {
    let mut open = vec![folder.to_owned()];
    while let Some(folder) = open.pop() {
        let Ok(metadata) = fs::symlink_metadata(&folder) else {
            continue;
        };
        let mode = metadata.mode() | 0o700;
        let _ = fs::set_permissions(&folder, Permissions::from_mode(mode));
        let entries = fs::read_dir(&folder).into_iter().flatten().flatten();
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
    fn folders_that_their_owner_may_not_enter_go_too() {
        let folder = tempfile::tempdir().unwrap();
        let closed = folder.path().join("made/closed");
        fs::create_dir_all(closed.join("inner")).unwrap();
        fs::set_permissions(&closed, Permissions::from_mode(0o0)).unwrap();
        let made = folder.path().join("made");
        remove_all(&made).unwrap();
        assert!(!made.exists());
        remove_all(&made).unwrap();
    }
}
