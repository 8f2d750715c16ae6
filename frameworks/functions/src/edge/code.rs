//! The uploaded archives, as `HASH_OF_ROLE/HASH`. A role can use only those that it has uploaded.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use allotment_files::internal::{FileMode, replace, sync_directory};
use allotment_framework_sdk::runtime::replication::ReplicatedDirectory;
use allotment_framework_sdk::runtime::{Failure, now};
use http::StatusCode;

use super::data_dir::CODE_DIR;
use crate::archive;

/// Archives that no function uses stay for rollbacks, up to this size and number for each role.
const UNUSED_LEN_MAX: u64 = 512 * 1024 * 1024;
const UNUSED_MAX: usize = 2000;

#[derive(Debug)]
pub(super) struct CodeArchiveStore(PathBuf, ReplicatedDirectory);

impl CodeArchiveStore {
    pub(super) fn new(replicas: &ReplicatedDirectory) -> Self {
        Self(replicas.root().join(CODE_DIR), replicas.clone())
    }

    /// Opens the file behind a signed path, unless it is damaged. Blocks.
    pub(super) fn open(&self, role_hash: &str, hash: &str) -> Result<(u64, File), Failure> {
        let path = self.0.join(role_hash).join(hash);
        let verified = self.1.verify(&path);
        verified.map_err(|error| Failure::unavailable(error.to_string()))?;
        let opened = File::open(path).and_then(|file| Ok((file.metadata()?.len(), file)));
        opened.map_err(|error| {
            let reason = format!("cannot read the archive {hash}: {error}; deploy it again");
            Failure::new(StatusCode::NOT_FOUND, reason)
        })
    }

    pub(super) fn directory(&self, role: &str) -> PathBuf {
        self.0.join(archive::hash(role.as_bytes()))
    }

    /// Marks an archive as used now, and returns its size.
    pub(super) fn touch(&self, role: &str, hash: &str) -> io::Result<u64> {
        let file = File::open(self.directory(role).join(hash))?;
        file.set_modified(UNIX_EPOCH + Duration::from_nanos(now().as_nanos()))?;
        Ok(file.metadata()?.len())
    }

    /// Checks and stores an archive, and returns its hash. Blocks.
    pub(super) fn add(
        &self,
        role: &str,
        bytes: &[u8],
        used: &BTreeSet<String>,
    ) -> Result<String, Failure> {
        let hash = archive::hash(bytes);
        let directory = self.directory(role);
        // A damaged archive is replaced.
        if self.1.verify(&directory.join(&hash)).is_ok() && self.touch(role, &hash).is_ok() {
            return Ok(hash);
        }
        archive::check(bytes).map_err(|error| {
            Failure::invalid(format!(
                "Could not unzip uploaded file: {error:#}; check the archive and upload it again"
            ))
        })?;
        let stored = (self.1.remove(&directory.join(&hash)))
            .and_then(|()| store(&directory, &hash, bytes))
            .and_then(|()| trim(&self.1, &directory, used));
        stored.map_err(|error| {
            let reason =
                format!("cannot store the archive: {error}; check the disk of `allot functions`");
            Failure::new(StatusCode::INTERNAL_SERVER_ERROR, reason)
        })?;
        Ok(hash)
    }
}

fn store(directory: &Path, hash: &str, bytes: &[u8]) -> io::Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)?;
    replace(&directory.join(hash), bytes, FileMode::Private)?;
    // The role's directory and the one above it may be new.
    (directory.ancestors().skip(1).take(2)).try_for_each(sync_directory)
}

/// Deletes the unused archives beyond the limits, the least recently used first.
fn trim(
    replicas: &ReplicatedDirectory,
    directory: &Path,
    used: &BTreeSet<String>,
) -> io::Result<()> {
    let entries = fs::read_dir(directory)?.filter_map(Result::ok);
    let unused = entries.filter(|entry| !used.contains(&*entry.file_name().to_string_lossy()));
    let mut unused: Vec<_> = unused
        .filter_map(|entry| {
            let metadata = entry.metadata().ok()?;
            Some((metadata.modified().ok()?, metadata.len(), entry.path()))
        })
        .collect();
    unused.sort();
    let mut total_len = 0;
    for (n, (_, len, path)) in unused.into_iter().rev().enumerate() {
        total_len += len;
        if total_len > UNUSED_LEN_MAX || n >= UNUSED_MAX {
            let _concurrently_removed = replicas.remove(&path);
        }
    }
    Ok(())
}
