//! Tells damage to a replicated file from a change that the framework made. It blocks.
//!
//! Other contents under the same size and time are damage. So is any change in place of a
//! *write-once* file, other than appending to it, and its disappearance.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use allotment_client::disk::{DiskFaultKind, ScrubPace, drop_cache};
use tracing::{debug, error};

use super::checksum_log::{ChecksumLog, FileChecksum};
use super::error::ReplicationError;
use super::lock;
use super::tree::{BLOCK_LEN, DataTree, TreeListing, if_readable};

pub(super) const CHECKSUMS_FILE: &str = "checksums";
/// A write within this time of the last one may leave a file's time unchanged.
const TIME_RESOLUTION: Duration = Duration::from_millis(12);
/// A missing file may be about to be mirrored, so it is looked for again after this long.
const SECOND_LOOK: Duration = Duration::from_millis(500);

/// The checksums of a directory, and the files that contradict them.
#[derive(Debug, Default)]
pub(super) struct FileChecks {
    /// Read on first use.
    log: Option<ChecksumLog>,
    damaged: BTreeSet<PathBuf>,
}

enum FileState {
    Intact,
    /// It is new, or the framework has changed or removed it.
    Changed,
    Damaged,
    /// A write-once file is gone.
    Missing,
}

/// The CRC-32 of the next `len` bytes. `None` if the file is shorter.
fn checksum(file: &File, len: u64, mut pace: Option<&mut ScrubPace>) -> io::Result<Option<u32>> {
    let (mut hasher, mut rest, mut block) = (crc32fast::Hasher::new(), len, Vec::new());
    while rest > 0 {
        block.clear();
        let part = file.take(rest.min(BLOCK_LEN as u64));
        let read = { part }.read_to_end(&mut block)? as u64;
        if read == 0 {
            return Ok(None);
        }
        hasher.update(&block);
        rest -= read;
        pace.iter_mut().for_each(|pace| pace.on_read(read));
    }
    Ok(Some(hasher.finalize()))
}

impl DataTree {
    fn with_checksums<T>(
        &self,
        work: impl FnOnce(&mut ChecksumLog, &mut BTreeSet<PathBuf>) -> T,
    ) -> T {
        let FileChecks { log, damaged } = &mut *lock(&self.checks);
        let load = || ChecksumLog::load(self.private(CHECKSUMS_FILE));
        work(log.get_or_insert_with(load), damaged)
    }

    /// Another process that shares the directory may have changed them.
    pub(super) fn reload_checksums(&self) {
        lock(&self.checks).log = None;
    }

    pub(super) fn recorded(&self, path: &Path) -> Option<FileChecksum> {
        self.with_checksums(|log, _| log.get(path))
    }

    /// The size of all replicated files.
    pub(super) fn files_len(&self) -> u64 {
        self.with_checksums(|log, _| log.total_len())
    }

    pub(super) fn has_damaged_files(&self) -> bool {
        self.with_checksums(|_, damaged| !damaged.is_empty())
    }

    /// The files at and below `start` that exist or are recorded.
    pub(super) fn files_below(&self, start: &Path) -> Result<BTreeSet<PathBuf>, ReplicationError> {
        let found = self.scan(start)?.into_iter();
        let found = found.filter_map(|(path, stamp)| stamp.len.map(|_| path));
        let recorded = self.with_checksums(|log, _| log.below(start));
        Ok(found.chain(recorded).collect())
    }

    /// Checks a file, and records it if it is new or has changed. Returns whether it has.
    ///
    /// With `pace`, it is read slowly and from the disk itself.
    pub(super) fn check_file(
        &self,
        path: &Path,
        mut pace: Option<&mut ScrubPace>,
    ) -> Result<bool, ReplicationError> {
        let failed = |error| ReplicationError::io("read", &self.root.join(path))(error);
        let mut state = self.inspect(path, pace.as_deref_mut()).map_err(failed)?;
        if matches!(state, FileState::Missing) {
            std::thread::sleep(SECOND_LOOK);
            state = self.inspect(path, None).map_err(failed)?;
        }
        match state {
            FileState::Intact => Ok(false),
            FileState::Changed => self.record(path, pace).map(|()| true).map_err(failed),
            // Without another copy, deleting a damaged file is the way to get rid of it.
            FileState::Missing if !self.load()?.has_peers => {
                self.record(path, None).map(|()| true).map_err(failed)
            }
            FileState::Damaged | FileState::Missing => Err(self.on_damaged(path)),
        }
    }

    /// Records what the framework has changed at and below `start`. Returns whether anything has.
    pub(super) fn record_changes(&self, start: &Path) -> Result<bool, ReplicationError> {
        let mut has_changed = false;
        for path in self.files_below(start)? {
            let absolute = self.root.join(&path);
            let found = fs::symlink_metadata(&absolute)
                .ok()
                .filter(|it| it.is_file());
            let Some(current) = found.map(|it| FileChecksum::new(&it, None)) else {
                (self.record(&path, None)).map_err(ReplicationError::io("read", &absolute))?;
                has_changed = true;
                continue;
            };
            let is_current = |it: FileChecksum| {
                it.sum.is_some() && it.has_stamp_of(&current) && it.is_same_file(&current)
            };
            if !self.recorded(&path).is_some_and(is_current) {
                has_changed |= self.check_file(&path, None)?;
            }
        }
        Ok(has_changed)
    }

    fn inspect(&self, path: &Path, pace: Option<&mut ScrubPace>) -> io::Result<FileState> {
        let Some(recorded) = self.recorded(path).filter(|it| it.sum.is_some()) else {
            return Ok(FileState::Changed);
        };
        let (absolute, is_write_once) = (self.root.join(path), (self.is_write_once)(path));
        let Some(file) = if_readable(File::open(&absolute))? else {
            let is_lost = is_write_once && !absolute.exists() && self.recorded(path).is_some();
            return Ok(if is_lost {
                FileState::Missing
            } else {
                FileState::Changed
            });
        };
        let current = FileChecksum::new(&file.metadata()?, None);
        let is_untouched = recorded.has_stamp_of(&current);
        if !(is_untouched || is_write_once && recorded.is_same_file(&current)) {
            return Ok(FileState::Changed);
        }
        if pace.is_some() {
            drop_cache(&file, 0, 0);
        }
        let is_equal = checksum(&file, recorded.len, pace).is_ok_and(|sum| sum == recorded.sum);
        let was_written = !current.has_stamp_of(&FileChecksum::new(&file.metadata()?, None));
        Ok(
            if is_equal && is_untouched && recorded.is_same_file(&current) {
                FileState::Intact
            } else if is_equal
                || (was_written && !is_write_once)
                || self.recorded(path) != Some(recorded)
            {
                FileState::Changed
            } else {
                FileState::Damaged
            },
        )
    }

    /// Takes a file's present contents as correct.
    fn record(&self, path: &Path, pace: Option<&mut ScrubPace>) -> io::Result<()> {
        let absolute = self.root.join(path);
        let mut found = None;
        if let Some(file) = if_readable(File::open(&absolute))? {
            let metadata = file.metadata()?;
            let age = metadata.modified()?.elapsed().unwrap_or(TIME_RESOLUTION);
            if !(self.is_write_once)(path) {
                std::thread::sleep(TIME_RESOLUTION.saturating_sub(age));
            }
            if metadata.is_file() {
                let sum = checksum(&file, metadata.len(), pace)?;
                found = Some(FileChecksum::new(&metadata, sum));
            }
        }
        self.with_checksums(|log, damaged| {
            let latest = fs::symlink_metadata(&absolute).map(|it| FileChecksum::new(&it, None));
            let is_current = |found: &FileChecksum| {
                latest.is_ok_and(|it| it.has_stamp_of(found) && it.is_same_file(found))
            };
            let found = found.filter(is_current);
            damaged.remove(path);
            // A full disk must not keep the framework from reading and deleting its files.
            if log.get(path) != found
                && let Err(error) = log.set(path, found)
            {
                debug!(%error, "cannot store a file's checksum");
            }
        });
        Ok(())
    }

    fn on_damaged(&self, path: &Path) -> ReplicationError {
        let absolute = self.root.join(path);
        if self.with_checksums(|_, damaged| damaged.insert(path.to_owned())) {
            error!(path = ?absolute, "a file is missing, or differs from what was written");
        }
        let detail = "a file is missing or has a wrong checksum; the log names it";
        self.disk.report(DiskFaultKind::Damaged, detail);
        ReplicationError::DamagedFile(absolute)
    }

    /// Moves a follower's upload into place, and records it.
    pub(super) fn install(&self, upload: &Path, path: &Path) -> io::Result<()> {
        let file = File::open(upload)?;
        let metadata = file.metadata()?;
        let checksum = FileChecksum::new(&metadata, checksum(&file, metadata.len(), None)?);
        self.with_checksums(|log, damaged| {
            fs::rename(upload, self.root.join(path))?;
            damaged.remove(path);
            log.set(path, Some(checksum))
        })
    }

    /// Removes a file or a tree. Its records go first, or a power failure could make every replica
    /// miss the same file.
    pub(super) fn remove(&self, start: &Path) -> io::Result<()> {
        let forget = || {
            self.with_checksums(|log, damaged| {
                damaged.retain(|path| !path.starts_with(start));
                let paths = log.below(start);
                let results = Vec::from_iter(paths.iter().map(|path| log.set(path, None)));
                results.into_iter().collect::<io::Result<()>>()?;
                match paths.iter().any(|path| (self.is_write_once)(path)) {
                    true => log.sync(),
                    false => Ok(()),
                }
            })
        };
        // A check may record a file again while a large tree is removed.
        let _repeated_below = forget();
        super::local::remove_any(&self.root.join(start))?;
        forget()
    }

    /// A follower's files, without those that the leader must send again.
    pub(super) fn inventory(&self) -> Result<TreeListing, ReplicationError> {
        self.reload_checksums();
        let mut listing = self.scan(Path::new(""))?;
        let recorded = self.with_checksums(|log, damaged| {
            for path in log.below(Path::new("")) {
                if !listing.contains_key(&path) {
                    log.set(&path, None)?;
                }
            }
            damaged.retain(|path| listing.contains_key(path));
            for (path, stamp) in listing.iter_mut().filter(|(_, it)| it.len.is_some()) {
                if damaged.contains(path) {
                    stamp.modified = None;
                } else if log.get(path).is_none() {
                    let metadata = fs::symlink_metadata(self.root.join(path))?;
                    log.set(path, Some(FileChecksum::new(&metadata, None)))?;
                }
            }
            Ok(())
        });
        recorded.map_err(ReplicationError::io("write to", &self.root))?;
        Ok(listing)
    }

    /// Deletes the damaged files directly in the root, which a process reads before it can follow.
    /// The leader sends them again.
    pub(super) fn discard_damaged_settings(&self) {
        let recorded = self.with_checksums(|log, _| log.below(Path::new("")));
        for path in recorded.iter().filter(|it| it.components().count() == 1) {
            if let Err(ReplicationError::DamagedFile(_)) = self.check_file(path, None) {
                let _reported_again = self.remove(path);
            }
        }
    }
}
