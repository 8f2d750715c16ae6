//! When each volume was last backed up. Blocks.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::volume_seal::{LockedVolume, SealError, seal_path};
use crate::clock;

/// A file that has the time.
fn record_path(work_dir: &Path, volume: &Path) -> PathBuf {
    seal_path(work_dir, volume).with_extension("backup")
}

/// In Unix time. A backup from before the directory was created is of another one.
pub fn last_backup(work_dir: &Path, volume: &Path) -> Option<u64> {
    let record = record_path(work_dir, volume);
    let (created, recorded) = (
        volume.metadata().ok()?.created(),
        record.metadata().ok()?.modified(),
    );
    if created.is_ok_and(|created| recorded.is_ok_and(|it| it < created)) {
        return None;
    }
    fs::read_to_string(record).ok()?.parse().ok()
}

pub fn record_backup(work_dir: &Path, volume: &Path) -> io::Result<()> {
    let now = clock::now().as_millis() / 1000;
    fs::write(record_path(work_dir, volume), now.to_string())
}

pub(super) fn forget_backup(work_dir: &Path, volume: &Path) -> io::Result<()> {
    match fs::remove_file(record_path(work_dir, volume)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Keeps imports, moves and removals off a complete volume, but not tasks.
pub fn share_volume(work_dir: PathBuf, directory: PathBuf) -> Result<LockedVolume, SealError> {
    let shared = LockedVolume::lock_with(work_dir, directory, fs::File::try_lock_shared)?;
    shared.require_complete()?;
    Ok(shared)
}
