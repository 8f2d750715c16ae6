//! The lock that allows only one cluster per directory.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{Read as _, Seek as _, Write as _};
use std::path::Path;

use anyhow::{Context as _, bail};

/// Held until it is dropped. The kernel releases it when the process exits, for any reason.
#[derive(Debug)]
pub(crate) struct ClusterDirLock {
    _file: File,
}

/// The file that is locked; it holds the process id of the holder.
const FILE: &str = "lock";

impl ClusterDirLock {
    /// Locks `directory`, which must exist.
    ///
    /// # Errors
    /// The directory is in use. The message names it and the process that holds it.
    pub(crate) fn acquire(directory: &Path) -> anyhow::Result<Self> {
        let path = directory.join(FILE);
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .with_context(|| {
                format!("cannot open {}; is the directory writable?", path.display())
            })?;
        match allotment_types::lock_soon(&file) {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let mut holder = String::new();
                let _unreadable = file.read_to_string(&mut holder);
                let holder = match holder.trim().parse::<u32>() {
                    Ok(pid) => format!("process {pid}"),
                    Err(_) => "another process".to_owned(),
                };
                bail!(
                    "{} is in use by {holder}; stop that process, or choose another directory \
                     with --data",
                    directory.display()
                );
            }
            Err(TryLockError::Error(error)) => {
                return Err(error).with_context(|| format!("cannot lock {}", path.display()));
            }
        }
        file.set_len(0)
            .and_then(|()| file.rewind())
            .and_then(|()| writeln!(file, "{}", std::process::id()))
            .with_context(|| format!("cannot write {}", path.display()))?;
        Ok(Self { _file: file })
    }
}

#[cfg(test)]
mod tests {
    use super::ClusterDirLock;

    #[test]
    fn a_second_lock_attempt_names_the_holder() {
        let directory = tempfile::tempdir().unwrap();
        let first = ClusterDirLock::acquire(directory.path()).unwrap();
        let error = ClusterDirLock::acquire(directory.path())
            .unwrap_err()
            .to_string();
        assert!(
            error.contains(&directory.path().display().to_string())
                && error.contains(&format!("process {}", std::process::id())),
            "{error}"
        );
        drop(first);
        ClusterDirLock::acquire(directory.path()).unwrap();
    }
}
