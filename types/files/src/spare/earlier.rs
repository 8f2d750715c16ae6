//! Keeps contents that are about to be replaced, as `NAME.old.1`, `NAME.old.2` and so on.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crate::draft::{FileMode, replace};

/// Stores contents beside `path`, unless they are there already, and returns their file. It
/// overwrites none, because any of them may be the last copy of a secret.
///
/// # Errors
/// The file cannot be written.
pub fn keep_earlier(path: &Path, contents: &[u8]) -> io::Result<PathBuf> {
    let mut number = 0_u32;
    loop {
        number += 1;
        let kept = numbered(path, number);
        match fs::symlink_metadata(&kept) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return replace(&kept, contents, FileMode::Private).map(|()| kept);
            }
            Err(error) => return Err(error),
            Ok(_) => {}
        }
        // An unreadable file counts as one with other contents.
        if fs::read(&kept).is_ok_and(|other| other.trim_ascii() == contents.trim_ascii()) {
            return Ok(kept);
        }
    }
}

/// The files that [`keep_earlier`] has written for `path`, up to the first one that is missing.
pub fn earlier_files(path: &Path) -> impl Iterator<Item = PathBuf> {
    (1..=u32::MAX)
        .map(|number| numbered(path, number))
        .take_while(|it| it.exists())
}

/// The name after those of [`earlier_files`], for contents that are too large to be compared.
pub fn next_earlier_file(path: &Path) -> PathBuf {
    let n_earlier = u32::try_from(earlier_files(path).count()).unwrap_or(u32::MAX);
    numbered(path, n_earlier.saturating_add(1))
}

fn numbered(path: &Path, number: u32) -> PathBuf {
    path.with_added_extension(format!("old.{number}"))
}

/// Keeps what a file held before an edit, and says where.
pub(super) fn keep_edited(path: &Path, contents: &[u8]) -> io::Result<()> {
    let kept = keep_earlier(path, contents)?;
    let (kept, path) = (kept.display(), path.display());
    tracing::warn!(
        "{path} has changed; if that was a mistake, run `cp {kept} {path}`, and restart"
    );
    Ok(())
}

/// Keeps plausible contents that a repair is about to replace, and says how to get them back.
pub(super) fn keep_repaired(path: &Path, contents: &[u8]) -> io::Result<()> {
    let kept = keep_earlier(path, contents)?;
    let (kept, path) = (kept.display(), path.display());
    tracing::warn!(
        "{path} has other contents but no newer time, so it counts as damaged; if you replaced it \
         on purpose, run `cp {kept} {path}` (without -p), and restart"
    );
    Ok(())
}

/// Moves a damaged spare, if there is one, out of the way of the file's next contents.
pub(super) fn set_aside(path: &Path, spare: &Path) -> io::Result<()> {
    let Ok(bytes) = fs::read(spare) else {
        return Ok(());
    };
    let kept = keep_earlier(path, &bytes)?;
    let (kept, path) = (kept.display(), path.display());
    tracing::warn!(
        "{path} is missing, and its spare copy is damaged; what remains of that is in {kept}"
    );
    super::remove(spare)
}
