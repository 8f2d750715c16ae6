//! Keeps a checksummed copy of a small file in `NAME.spare`, and repairs the file from it.
//!
//! The file itself has no checksum, because operators and other programs read and replace it. A
//! program changes a file's modification time and a sick disk does not, so the spare records that
//! time. When the file differs from an intact spare:
//!
//! | the file's own verification | its time is the recorded one | its time has changed |
//! |---|---|---|
//! | [`Verdict::Invalid`] | restored | restored |
//! | [`Verdict::Plausible`] | restored | accepted |
//! | [`Verdict::Authentic`] | accepted | accepted |
//!
//! An operator can also put a file there with its old time. Plausible contents are therefore kept
//! before they are restored.
//!
//! `format` encodes a spare, and `v0_3` translates those of release 0.3.0. `earlier` keeps replaced
//! contents. `word` verifies the simplest files.

pub(crate) mod earlier;
pub(crate) mod format;
pub(crate) mod v0_3;
pub(crate) mod word;

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::io::Errno;

use self::format::SpareCopy;
use crate::draft::{Draft, FileMode, directory_of, sync_directory};

/// What a file's contents say about themselves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// They are unusable.
    Invalid,
    /// They are well-formed, as damaged contents may be too.
    Plausible,
    /// Damage cannot have produced them, as with a new certificate whose signature is valid.
    Authentic,
}

/// Why a file could not be checked or repaired.
#[derive(Debug, thiserror::Error)]
pub enum SpareError {
    /// Neither copy is usable.
    #[error(
        "{} is damaged and has no intact spare copy; restore it from a backup, or delete it and \
         join the cluster again", path.display()
    )]
    NoIntactCopy {
        /// The file.
        path: PathBuf,
    },
    /// The disk or the permissions are at fault.
    #[error(
        "cannot access {} or its spare copy; check the disk and the directory's permissions",
        path.display()
    )]
    Io {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        #[source]
        source: io::Error,
    },
}

/// Replaces a private file and its spare durably.
///
/// # Errors
/// An I/O error. After the next repair, the file has either its old or its new contents.
pub fn replace_with_spare(path: &Path, contents: &[u8]) -> io::Result<()> {
    let _exclusive = lock();
    write_both(path, contents)
}

/// Restores a damaged file from its spare, and returns whether it did. Otherwise it brings the spare
/// up to date. A missing file was deleted on purpose, so its spare is deleted too.
///
/// `verify` judges the file's contents if they differ from the spare's, which it gets too.
///
/// # Errors
/// [`SpareError`].
pub fn repair_from_spare(
    path: &Path,
    verify: impl FnOnce(&[u8], Option<&[u8]>) -> Verdict,
) -> Result<bool, SpareError> {
    repair(path, false, verify)
}

/// As [`repair_from_spare`], for a file that cannot be made again. A missing one is restored too, and
/// what an edit has replaced is kept.
///
/// # Errors
/// [`SpareError`].
pub fn repair_irreplaceable(
    path: &Path,
    verify: impl FnOnce(&[u8], Option<&[u8]>) -> Verdict,
) -> Result<bool, SpareError> {
    repair(path, true, verify)
}

fn repair(
    path: &Path,
    is_irreplaceable: bool,
    verify: impl FnOnce(&[u8], Option<&[u8]>) -> Verdict,
) -> Result<bool, SpareError> {
    let _exclusive = lock();
    let failed = |source| SpareError::Io {
        path: path.to_owned(),
        source,
    };
    let spare_path = spare_path(path);
    let spare = SpareCopy::read(&spare_path);
    let found = match read_with_time(path) {
        Ok(found) => Some(found),
        Err(error) if error.kind() == ErrorKind::NotFound => match spare {
            Some(_) if is_irreplaceable => None,
            // The contents may still be legible in a damaged spare.
            None if is_irreplaceable => {
                return earlier::set_aside(path, &spare_path)
                    .map(|()| false)
                    .map_err(failed);
            }
            _ => {
                if spare.is_some() {
                    tracing::warn!("{} was deleted, so its spare copy is too", path.display());
                }
                return remove(&spare_path).map(|()| false).map_err(failed);
            }
        },
        Err(error) if is_damage(&error) => None,
        Err(error) => return Err(failed(error)),
    };
    if let Some(found) = found {
        if spare.as_ref() == Some(&found) {
            return Ok(false);
        }
        let verdict = match spare.as_ref().map(|it| &*it.contents) {
            Some(contents) if contents == found.contents => Verdict::Authentic,
            contents => verify(&found.contents, contents),
        };
        match verdict {
            Verdict::Invalid => {}
            Verdict::Plausible if spare.as_ref().is_some_and(|it| it.has_time_of(&found)) => {
                earlier::keep_repaired(path, &found.contents).map_err(failed)?;
            }
            Verdict::Plausible | Verdict::Authentic => {
                if let Some(spare) = spare.filter(|it| is_irreplaceable && !it.has_text_of(&found))
                {
                    earlier::keep_edited(path, &spare.contents).map_err(failed)?;
                }
                return found.write(&spare_path).map(|()| false).map_err(failed);
            }
        }
    }
    let Some(spare) = spare else {
        let path = path.to_owned();
        return Err(SpareError::NoIntactCopy { path });
    };
    (write_both(path, &spare.contents).map(|()| true)).map_err(failed)
}

impl SpareCopy {
    /// Whether the contents differ at most in the white space around them.
    fn has_text_of(&self, other: &Self) -> bool {
        self.contents.trim_ascii() == other.contents.trim_ascii()
    }

    /// Whether no program has written the file since this spare was made.
    fn has_time_of(&self, file: &Self) -> bool {
        file.times.iter().any(|it| self.times.contains(it))
    }
}

/// The spare is written first, with the times of both the old and the new file. A crash therefore
/// leaves no moment at which the file could be taken for an operator's and accepted with damage.
fn write_both(path: &Path, contents: &[u8]) -> io::Result<()> {
    let draft = Draft::containing(path, contents, FileMode::Private)?;
    draft.keep_owner();
    // NFS sets the final time only when the data has reached the server.
    draft.file().sync_all()?;
    let mut spare = SpareCopy {
        contents: contents.to_owned(),
        times: vec![modified_ns(&draft.file().metadata()?)],
    };
    (spare.times).extend(fs::metadata(path).ok().as_ref().map(modified_ns));
    spare.write(&spare_path(path))?;
    draft.commit()?;
    if spare.times.len() == 1 {
        return Ok(());
    }
    // From now on, a file with the old time is one that an operator has put back.
    spare.times.truncate(1);
    spare.write(&spare_path(path))
}

/// The spare that would describe the file as it is.
fn read_with_time(path: &Path) -> io::Result<SpareCopy> {
    let (mut file, mut contents) = (File::open(path)?, Vec::new());
    file.read_to_end(&mut contents)?;
    // The time is read last, so that an edit in between does not look like damage.
    let times = vec![modified_ns(&file.metadata()?)];
    Ok(SpareCopy { contents, times })
}

/// Whether the disk or the file system has found the file's blocks damaged.
fn is_damage(error: &io::Error) -> bool {
    let errno = Errno::from_io_error(error);
    matches!(errno, Some(Errno::IO | Errno::UCLEAN | Errno::BADMSG))
}

fn modified_ns(metadata: &Metadata) -> i128 {
    i128::from(metadata.mtime()) * 1_000_000_000 + i128::from(metadata.mtime_nsec())
}

fn spare_path(path: &Path) -> PathBuf {
    path.with_added_extension("spare")
}

/// Removes a spare durably, if it exists.
fn remove(path: &Path) -> io::Result<()> {
    // A read-only file system rejects the removal even of a missing file.
    if !path.try_exists()? {
        return Ok(());
    }
    fs::remove_file(path).and_then(|()| sync_directory(directory_of(path)))
}

/// A repair in one thread must not undo a write in another.
fn lock() -> MutexGuard<'static, ()> {
    static SPARES: Mutex<()> = Mutex::new(());
    SPARES.lock().unwrap_or_else(PoisonError::into_inner)
}
