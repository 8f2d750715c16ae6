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
        let kept = path.with_added_extension(format!("old.{number}"));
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

/// Keeps what a file held before an edit, and says where.
pub(super) fn keep_edited(path: &Path, contents: &[u8]) -> io::Result<()> {
    let kept = keep_earlier(path, contents)?;
    let (kept, path) = (kept.display(), path.display());
    tracing::warn!("{path} has changed; its earlier contents are in {kept}");
    Ok(())
}

/// Keeps plausible contents that a repair is about to replace, and says how to get them back.
pub(super) fn keep_repaired(path: &Path, contents: &[u8]) -> io::Result<()> {
    let kept = keep_earlier(path, contents)?;
    let (kept, path) = (kept.display(), path.display());
    tracing::warn!(
        "{path} has other contents but the same time, so it counts as damaged; if you replaced it \
         on purpose, run `cp {kept} {path}` (without -p), and restart"
    );
    Ok(())
}
