//! The work directory of an ephemeral agent, which is deleted when the agent exits.
//!
//! A marker file indicates that the directory holds nothing else of value. It is locked while the
//! agent runs, so that a second agent neither uses nor deletes the directory.

use std::fs::{self, File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use allotment_images::remove::remove_all;
use allotment_types::lock_soon;

use super::WorkDirError;

const MARKER: &str = "ephemeral.lock";

/// Deletes the directory when it is dropped.
#[derive(Debug)]
pub struct EphemeralDir {
    path: PathBuf,
    _marker: File,
}

impl EphemeralDir {
    /// Takes a directory that is missing, empty, or left by an ephemeral agent that was killed.
    /// Without a path, it creates one in the temporary directory. Blocks.
    ///
    /// # Errors
    /// The directory has other content, is in use, or cannot be written.
    pub fn claim(path: Option<&Path>) -> Result<Self, WorkDirError> {
        let fresh = || std::env::temp_dir().join(format!("allot-agent-{}", uuid::Uuid::new_v4()));
        let directory = path.map_or_else(fresh, Path::to_owned);
        let unusable = |source| WorkDirError::Directory {
            directory: directory.clone(),
            source,
        };
        if !directory.exists() {
            fs::create_dir_all(&directory).map_err(unusable)?;
            // Tasks of other users must reach their sandboxes, whatever the umask.
            fs::set_permissions(&directory, Permissions::from_mode(0o755)).map_err(unusable)?;
        }
        let path = directory.canonicalize().map_err(unusable)?;
        let first = fs::read_dir(&path).map_err(unusable)?.flatten().next();
        if let Some(entry) = first.filter(|_| !path.join(MARKER).is_file()) {
            let entry = entry.file_name().into();
            return Err(WorkDirError::NotEmpty { directory, entry });
        }
        let marker = File::options()
            .create(true)
            .append(true)
            .open(path.join(MARKER));
        let marker = marker.map_err(unusable)?;
        match lock_soon(&marker) {
            Ok(()) => Ok(Self {
                path,
                _marker: marker,
            }),
            Err(TryLockError::WouldBlock) => Err(WorkDirError::InUse { directory }),
            Err(TryLockError::Error(source)) => Err(unusable(source)),
        }
    }

    /// The directory, absolute and without links.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for EphemeralDir {
    fn drop(&mut self) {
        if let Err(error) = remove_all(&self.path) {
            let work_dir = self.path.display();
            tracing::warn!(%work_dir, %error, "cannot delete the work directory; delete it by hand");
        }
    }
}

/// Removes the marker: an ordinary agent uses the directory from now on, so it must never be
/// deleted.
pub(super) fn unmark(work_dir: &Path) -> io::Result<()> {
    match fs::remove_file(work_dir.join(MARKER)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_marked_directory_is_taken_with_content_and_deleted() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("work");
        fs::create_dir(&path).unwrap();
        for name in [MARKER, "credentials.pem"] {
            fs::write(path.join(name), "").unwrap();
        }
        unmark(&path).unwrap();
        let error = EphemeralDir::claim(Some(&path)).unwrap_err().to_string();
        assert!(error.contains("credentials.pem"), "{error}");
        fs::write(path.join(MARKER), "").unwrap();
        let first = EphemeralDir::claim(Some(&path)).unwrap();
        let second = EphemeralDir::claim(Some(&path));
        assert!(matches!(second, Err(WorkDirError::InUse { .. })));
        assert!(path.join("credentials.pem").exists());
        drop(first);
        assert!(!path.exists());
    }
}
