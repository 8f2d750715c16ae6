//! Keeps tasks off a volume while an operator works on it. Blocks.
//!
//! Each such volume has a file in `meta/volume-seals`. Its lock is held for one call, and its
//! content is the seal, which survives a crash. A caller locks first and then looks for running
//! tasks, so every task is either found or fails `check_unsealed`.
//!
//! A *seal* is a persisted mark that a volume is being moved or removed, or is incompletely
//! imported.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use allotment_proto::allot::VolumeSeal;
use ring::digest::{SHA256, digest};

const SEALS: &str = "meta/volume-seals";

/// Why a volume cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SealError {
    #[error("the volume {0} is being exported or imported; wait until that has finished")]
    Busy(PathBuf),
    #[error(
        "the volume {0} is being moved or removed; if that was interrupted, run the command again, or cancel it with `allot volume move` to this node"
    )]
    Leaving(PathBuf),
    #[error(
        "the volume {0} is incomplete; run the interrupted `allot volume import` or `move` again; after a restore of the cluster, scale its owner to 0, and move the copy from `allot volume list --orphans` back here"
    )]
    Incomplete(PathBuf),
    #[error("cannot access the volume's seal: {0}")]
    Io(#[from] io::Error),
}

/// The seal file of a volume. Its name is a hash, because the volume's path can be too long for a
/// file name.
pub(super) fn seal_path(work_dir: &Path, volume: &Path) -> PathBuf {
    let relative = volume.strip_prefix(work_dir).unwrap_or(volume);
    let relative: PathBuf = relative.components().collect();
    let hash = digest(&SHA256, relative.as_os_str().as_encoded_bytes());
    let digits = hash.as_ref().iter().map(|byte| format!("{byte:02x}"));
    work_dir.join(SEALS).join(digits.collect::<String>())
}

pub fn read_seal(work_dir: &Path, volume: &Path) -> io::Result<VolumeSeal> {
    match fs::read(seal_path(work_dir, volume)) {
        Ok(content) => Ok(match content.first() {
            None | Some(b'0') => VolumeSeal::None,
            Some(b'1') => VolumeSeal::Leaving,
            Some(_) => VolumeSeal::Incomplete,
        }),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(VolumeSeal::None),
        Err(error) => Err(error),
    }
}

fn lock_error(error: TryLockError, volume: &Path) -> SealError {
    match error {
        TryLockError::WouldBlock => SealError::Busy(volume.to_owned()),
        TryLockError::Error(error) => error.into(),
    }
}

/// Whether a task may start on the volume.
pub(super) fn check_unsealed(work_dir: &Path, volume: &Path) -> Result<(), SealError> {
    let file = match File::open(seal_path(work_dir, volume)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        other => other?,
    };
    (file.try_lock_shared()).map_err(|error| lock_error(error, volume))?;
    match read_seal(work_dir, volume)? {
        VolumeSeal::None => Ok(()),
        VolumeSeal::Leaving => Err(SealError::Leaving(volume.to_owned())),
        _ => Err(SealError::Incomplete(volume.to_owned())),
    }
}

/// Deletes the seal of a destroyed volume, and the time of its last backup.
pub(super) fn delete_seal(work_dir: &Path, volume: &Path) -> io::Result<()> {
    super::volume_backups::forget_backup(work_dir, volume)?;
    match fs::remove_file(seal_path(work_dir, volume)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

pub(super) fn require_complete(work_dir: &Path, volume: &Path) -> Result<(), SealError> {
    match read_seal(work_dir, volume)? {
        VolumeSeal::Incomplete => Err(SealError::Incomplete(volume.to_owned())),
        _ => Ok(()),
    }
}

/// A volume on which no new task starts.
#[derive(Debug)]
pub struct LockedVolume {
    pub work_dir: PathBuf,
    pub directory: PathBuf,
    /// `None` if the work directory is read-only, so that no task can start.
    file: Option<File>,
}

impl LockedVolume {
    pub fn lock(work_dir: PathBuf, directory: PathBuf) -> Result<Self, SealError> {
        Self::lock_with(work_dir, directory, File::try_lock)
    }

    pub(super) fn lock_with(
        work_dir: PathBuf,
        directory: PathBuf,
        lock: fn(&File) -> Result<(), TryLockError>,
    ) -> Result<Self, SealError> {
        let mut options = File::options();
        options.write(true).create(true).truncate(false);
        let opened = fs::create_dir_all(work_dir.join(SEALS))
            .and_then(|()| options.open(seal_path(&work_dir, &directory)));
        let file = match opened {
            Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => None,
            other => Some(other?),
        };
        let locked = file.as_ref().map(lock).transpose();
        locked.map_err(|error| lock_error(error, &directory))?;
        Ok(Self {
            work_dir,
            directory,
            file,
        })
    }

    pub(super) fn seal(&self) -> io::Result<VolumeSeal> {
        read_seal(&self.work_dir, &self.directory)
    }

    pub fn require_complete(&self) -> Result<(), SealError> {
        require_complete(&self.work_dir, &self.directory)
    }

    pub fn set_seal(&self, seal: VolumeSeal) -> io::Result<()> {
        let file = match &self.file {
            Some(file) => file,
            // A volume can be moved off a read-only disk, where no task can start on it.
            None if seal != VolumeSeal::Incomplete => return Ok(()),
            None => return Err(ErrorKind::ReadOnlyFilesystem.into()),
        };
        // A crash cannot leave a one-byte write half done.
        file.write_all_at(i32::from(seal).to_string().as_bytes(), 0)?;
        file.sync_all()?;
        File::open(self.work_dir.join(SEALS))?.sync_all()
    }
}

impl Drop for LockedVolume {
    fn drop(&mut self) {
        // A child process that is being started may have a copy of the descriptor.
        let _closing_unlocks_too = self.file.as_ref().map(File::unlock);
    }
}
