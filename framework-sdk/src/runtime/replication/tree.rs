//! The replicated part of a data directory, and the attributes by which copies are compared.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::UNIX_EPOCH;

use allotment_client::disk::{DiskFault, DiskMonitor};
use allotment_proto::allot::ReplicaEntry;
use bytes::Bytes;

use super::error::{ReplicationError, blocking};
use super::file_check::FileChecks;
use super::local::{FORCE_START_FILE, PRIVATE_DIR, unless_missing};

/// The unit in which databases are compared and files are sent.
pub(super) const BLOCK_LEN: usize = 256 * 1024;

#[derive(Debug, Clone)]
pub(super) struct DataTree {
    pub(super) root: PathBuf,
    /// The name of the database file.
    pub(super) database: Option<String>,
    /// Selects the other entries by their relative paths.
    pub(super) includes: fn(&Path) -> bool,
    /// Selects the files that are only ever replaced or appended to.
    pub(super) is_write_once: fn(&Path) -> bool,
    /// Selects those of them whose loss is damage even in a single copy.
    pub(super) is_required: fn(&Path) -> bool,
    pub(super) disk: DiskMonitor,
    pub(super) checks: Arc<Mutex<FileChecks>>,
    /// The fault and the advice after the database was deleted. It is locked during the rescue.
    pub(super) rescue: Arc<Mutex<Option<(DiskFault, String)>>>,
}

/// Two files with the same stamp count as equal. A follower sets it only on a complete file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EntryStamp {
    pub(super) mode: u32,
    /// `None` for a directory.
    pub(super) len: Option<u64>,
    pub(super) modified: Option<u64>,
}

/// Entries by relative path. A directory directly precedes its descendants.
pub(super) type TreeListing = BTreeMap<PathBuf, EntryStamp>;

impl EntryStamp {
    /// `None` for anything but a regular file or a directory.
    pub(super) fn of(metadata: &Metadata) -> Option<Self> {
        let mode = metadata.mode() & 0o777;
        if metadata.is_dir() {
            // A follower must be able to write into it.
            let mode = mode | 0o700;
            let (len, modified) = (None, None);
            return Some(Self {
                mode,
                len,
                modified,
            });
        }
        let age = metadata.modified().ok()?.duration_since(UNIX_EPOCH);
        metadata.is_file().then(|| Self {
            mode,
            len: Some(metadata.len()),
            modified: u64::try_from(age.unwrap_or_default().as_nanos()).ok(),
        })
    }

    pub(super) fn to_entry(self, path: &Path) -> ReplicaEntry {
        ReplicaEntry {
            path: path_to_wire(path),
            mode: self.mode,
            len: self.len,
            modified: self.modified,
        }
    }

    pub(super) const fn from_entry(entry: &ReplicaEntry) -> Self {
        Self {
            mode: entry.mode,
            len: entry.len,
            modified: entry.modified,
        }
    }
}

pub(super) fn path_to_wire(path: &Path) -> Bytes {
    Bytes::copy_from_slice(path.as_os_str().as_bytes())
}

pub(super) fn path_from_wire(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

pub(super) fn block_digest(block: &[u8]) -> Bytes {
    Bytes::copy_from_slice(ring::digest::digest(&ring::digest::SHA512_256, block).as_ref())
}

/// `None` for an entry that is gone, or that the framework itself could not read either.
pub(super) fn if_readable<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(None),
        result => unless_missing(result),
    }
}

impl DataTree {
    pub(super) fn new(
        root: PathBuf,
        database: Option<String>,
        includes: fn(&Path) -> bool,
    ) -> Self {
        Self {
            disk: DiskMonitor::new(&root.join(PRIVATE_DIR)),
            root,
            database,
            includes,
            is_write_once: |_| false,
            is_required: |_| false,
            checks: Arc::default(),
            rescue: Arc::default(),
        }
    }

    /// Runs blocking work on a separate thread, and reports an error of the disk.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, ReplicationError> + Send + 'static,
    ) -> Result<T, ReplicationError> {
        let tree = self.clone();
        let result = blocking(move || work(&tree)).await;
        result.inspect_err(|error| self.report(error))
    }

    pub(super) fn report(&self, error: &ReplicationError) {
        if let ReplicationError::Io { error, .. } = error {
            self.disk.report_io(error);
        }
    }

    /// The database, or else a stand-in that holds the position and a follower's lock.
    pub(super) fn main_file(&self) -> PathBuf {
        self.database_path().unwrap_or_else(|| self.private("lock"))
    }

    pub(super) fn database_path(&self) -> Option<PathBuf> {
        self.database.as_ref().map(|name| self.root.join(name))
    }

    /// Whether a relative path is replicated as a file or directory. It cannot leave the root.
    pub(super) fn contains(&self, path: &Path) -> bool {
        let is_plain = path
            .components()
            .all(|it| matches!(it, Component::Normal(_)));
        let mut reserved = [PRIVATE_DIR, FORCE_START_FILE]
            .into_iter()
            .chain(self.database.as_deref());
        is_plain
            && !path.as_os_str().is_empty()
            && !reserved.any(|name| path.starts_with(name))
            && (self.includes)(path)
    }

    /// The relative form of an absolute path, if it is replicated.
    pub(super) fn relative(&self, path: &Path) -> Option<PathBuf> {
        let relative: PathBuf = path.strip_prefix(&self.root).ok()?.components().collect();
        self.contains(&relative).then_some(relative)
    }

    pub(super) fn stamp(&self, path: &Path) -> Result<Option<EntryStamp>, ReplicationError> {
        let path = self.root.join(path);
        let found = if_readable(fs::symlink_metadata(&path));
        let found = found.map_err(ReplicationError::io("read", &path))?;
        Ok(found.as_ref().and_then(EntryStamp::of))
    }

    /// Lists `start` and everything below it. The empty path is the root, which is left out.
    pub(super) fn scan(&self, start: &Path) -> Result<TreeListing, ReplicationError> {
        let (mut listing, mut pending) = (TreeListing::new(), vec![start.to_owned()]);
        while let Some(path) = pending.pop() {
            if !path.as_os_str().is_empty() {
                let stamp = self.contains(&path).then(|| self.stamp(&path));
                let Some(stamp) = stamp.transpose()?.flatten() else {
                    continue;
                };
                listing.insert(path.clone(), stamp);
                if stamp.len.is_some() {
                    continue;
                }
            }
            let directory = self.root.join(&path);
            let names = fs::read_dir(&directory).and_then(|entries| {
                entries
                    .map(|entry| Ok(path.join(entry?.file_name())))
                    .collect::<io::Result<Vec<_>>>()
            });
            let names = if_readable(names).map_err(ReplicationError::io("list", &directory))?;
            pending.extend(names.unwrap_or_default());
        }
        Ok(listing)
    }
}
