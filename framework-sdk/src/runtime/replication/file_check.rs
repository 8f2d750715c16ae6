//! Tells damage to a replicated file from a change that the framework made. It blocks.
//!
//! Other contents under the same time are damage. So is any change in place of a *write-once* file,
//! other than appending to it, and its disappearance. On a follower, every file is write-once.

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
use super::tree::{BLOCK_LEN, DataTree, EntryStamp, TreeListing, if_readable};

pub(super) const CHECKSUMS_FILE: &str = "checksums";
/// Its record stands for the files that may have been lost together with their own records.
const UNKNOWN_FILES: &str = "replica/unknown";
const CHECKSUMS_DAMAGED: &str = "replica/checksums had lost records, and has been repaired";
/// The same for a single copy, which has no peer to compare its files with.
const FILES_UNCHECKED: &str = "replica/checksums had lost records, so files that were deleted or \
    changed with them go unnoticed; copy an earlier backup aside, and compare its files";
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
    is_following: bool,
}

enum FileState {
    Intact,
    /// It is new, or the framework has changed or removed it.
    Changed,
    Damaged,
    /// A write-once file is gone.
    Missing,
    /// See [`FileChecksum::is_lost`].
    Lost,
}

/// The files directly in the root are a framework's settings.
fn is_setting(path: &Path) -> bool {
    path.components().count() == 1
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
        let FileChecks { log, damaged, .. } = &mut *lock(&self.checks);
        work(
            log.get_or_insert_with(|| self.load_checksums(damaged)),
            damaged,
        )
    }

    fn load_checksums(&self, damaged: &mut BTreeSet<PathBuf>) -> ChecksumLog {
        let mut log = ChecksumLog::load(self.private(CHECKSUMS_FILE), self.has_peers_marker());
        if log.is_damaged {
            // Such a disk may have damaged the files too, so their contents prove nothing.
            for path in self.scan(Path::new("")).unwrap_or_default().into_keys() {
                let is_recorded = |it| log.get(&path).is_some_and(|known| known.has_stamp_of(&it));
                if !self.current(&path).is_none_or(is_recorded) {
                    log.apply(&path, Some(FileChecksum::lost()));
                }
            }
            log.apply(Path::new(UNKNOWN_FILES), Some(FileChecksum::lost()));
            self.disk.report_repaired(match self.has_peers_marker() {
                true => CHECKSUMS_DAMAGED,
                false => FILES_UNCHECKED,
            });
            let _repeated_with_the_next_change = log.sync();
        }
        let mut lost = log.below(Path::new(""));
        lost.retain(|path| log.get(path).is_some_and(|it| it.is_lost));
        if !lost.is_empty() && self.load().is_ok_and(|it| it.has_peers) {
            damaged.extend(lost);
            let detail = "files or their checksums are lost";
            self.disk.report(DiskFaultKind::Damaged, detail);
        }
        log
    }

    /// Makes the checksums durable. Call it before their files are acknowledged.
    pub(super) fn sync_checksums(&self) -> io::Result<()> {
        self.with_checksums(|log, _| log.sync())
    }

    pub(super) fn rewrite_checksums(&self) -> io::Result<()> {
        self.with_checksums(|log, _| log.rewrite())
    }

    pub(super) fn scrub_checksums(&self) {
        match self.with_checksums(|log, _| log.scrub(self.has_peers_marker())) {
            Ok(false) => {}
            Ok(true) => self.disk.report_repaired(CHECKSUMS_DAMAGED),
            Err(error) => debug!(%error, "cannot store the checksums"),
        }
    }

    /// The attributes that a regular file has now.
    fn current(&self, path: &Path) -> Option<FileChecksum> {
        let found = fs::symlink_metadata(self.root.join(path)).ok()?;
        found.is_file().then(|| FileChecksum::new(&found, None))
    }

    /// Sets whether the files are as a leader sent them, so that no change is the framework's.
    pub(super) fn set_following(&self, is_following: bool) {
        lock(&self.checks).is_following = is_following;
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

    pub(super) fn damaged_files(&self) -> Vec<PathBuf> {
        self.with_checksums(|_, damaged| damaged.iter().map(|it| self.root.join(it)).collect())
    }

    /// The recorded files at and below `start` that no copy may lack.
    pub(super) fn required_below(&self, start: &Path) -> Vec<PathBuf> {
        let mut recorded = self.with_checksums(|log, _| log.below(start));
        recorded.retain(|path| (self.is_required)(path));
        recorded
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
            FileState::Missing if (self.is_required)(path) => Err(self.on_damaged(path)),
            // Without another copy, deleting a damaged file is the way to get rid of it.
            FileState::Missing | FileState::Lost if !self.load()?.has_peers => {
                self.record(path, None).map(|()| true).map_err(failed)
            }
            FileState::Damaged | FileState::Missing | FileState::Lost => Err(self.on_damaged(path)),
        }
    }

    /// Records what the framework has changed at and below `start`. Returns whether anything has.
    pub(super) fn record_changes(&self, start: &Path) -> Result<bool, ReplicationError> {
        let mut has_changed = false;
        for path in self.files_below(start)? {
            let is_current = |(recorded, current): (FileChecksum, FileChecksum)| {
                recorded.sum.is_some()
                    && recorded.has_stamp_of(&current)
                    && recorded.is_same_file(&current)
            };
            if !self
                .recorded(&path)
                .zip(self.current(&path))
                .is_some_and(is_current)
            {
                has_changed |= self.check_file(&path, None)?;
            }
        }
        Ok(has_changed)
    }

    fn inspect(&self, path: &Path, pace: Option<&mut ScrubPace>) -> io::Result<FileState> {
        let recorded = self.recorded(path);
        if recorded.is_some_and(|it| it.is_lost) {
            return Ok(FileState::Lost);
        }
        let Some(recorded) = recorded.filter(|it| it.sum.is_some()) else {
            return Ok(FileState::Changed);
        };
        let absolute = self.root.join(path);
        let is_write_once = (self.is_write_once)(path) || lock(&self.checks).is_following;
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
        let must_be_equal = is_write_once || current.is_cut_from(&recorded);
        if !(is_untouched || must_be_equal && recorded.is_same_file(&current)) {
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
            // After a power failure, an unsynced file would contradict its checksum.
            if metadata.is_file() && (metadata.len() == 0 || file.sync_data().is_ok()) {
                let sum = checksum(&file, metadata.len(), pace)?;
                found = Some(FileChecksum::new(&metadata, sum));
            }
        }
        self.with_checksums(|log, damaged| {
            let latest = self.current(path);
            let is_current = |found: &FileChecksum| {
                latest.is_some_and(|it| it.has_stamp_of(found) && it.is_same_file(found))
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
                // On a follower, the loss of any file would count as damage.
                if paths.is_empty() { Ok(()) } else { log.sync() }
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
        // Damage seldom comes alone, and this copy is about to count as repaired.
        if self.disk.content_fault().is_some() {
            let files = listing.keys().filter(|path| self.recorded(path).is_some());
            files.for_each(|path| drop(self.check_file(path, None)));
        }
        let recorded = self.with_checksums(|log, damaged| {
            // A missing file keeps its record until the leader has sent or removed it.
            for path in log.below(Path::new("")) {
                let missing = EntryStamp {
                    mode: 0,
                    len: Some(0),
                    modified: None,
                };
                if !self.contains(&path)
                    || listing.entry(path.clone()).or_insert(missing).len.is_none()
                {
                    log.set(&path, None)?;
                }
            }
            damaged.retain(|path| log.get(path).is_some());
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

    /// Checks the files that a new leader would use or send without asking: the settings, and those
    /// that have changed while it followed. The monitor gets what it finds.
    pub(super) fn check_before_leading(&self, has_followed: bool) {
        self.set_following(has_followed);
        let has_changed = |path: &Path| {
            let both = self.recorded(path).zip(self.current(path));
            both.is_none_or(|(recorded, current)| !recorded.has_stamp_of(&current))
        };
        let recorded = self.with_checksums(|log, _| log.below(Path::new("")));
        let mut suspects =
            (recorded.iter()).filter(|it| is_setting(it) || (has_followed && has_changed(it)));
        let _reported = suspects.try_for_each(|path| self.check_file(path, None).map(drop));
        self.set_following(false);
    }

    /// Deletes the damaged settings, which a process reads before it can follow. The leader sends
    /// them again.
    pub(super) fn discard_damaged_settings(&self) {
        let recorded = self.with_checksums(|log, _| log.below(Path::new("")));
        for path in recorded.iter().filter(|it| is_setting(it)) {
            if let Err(ReplicationError::DamagedFile(_)) = self.check_file(path, None) {
                let marked = self.with_checksums(|log, _| {
                    log.set(path, Some(FileChecksum::lost()))?;
                    log.sync()
                });
                let _reported_again = marked.and_then(|()| fs::remove_file(self.root.join(path)));
            }
        }
    }
}
