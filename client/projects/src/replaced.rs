//! The versions whose names results have taken, in a directory for each submission.

use std::fs::File;
use std::io::{self, Write as _};

use rustix::fs::OFlags;

use crate::files::{self, FileStamp, SECOND_NS};

/// Its prefix keeps it out of snapshots and results.
const DIRECTORY: &[u8] = b".allot-replaced";
pub(crate) const KEPT_DAYS: i64 = 7;

/// The directory for what the results of one submission replace.
fn directory_of(submitted_ns: u64) -> Vec<u8> {
    let seconds = submitted_ns / SECOND_NS.unsigned_abs();
    files::join(DIRECTORY, seconds.to_string().as_bytes())
}

/// Creates that directory or renews its time, which says when it expires, and returns its path.
pub(crate) fn create(root: &File, submitted_ns: u64) -> io::Result<Vec<u8>> {
    let path = directory_of(submitted_ns);
    if rustix::fs::mkdirat(root, DIRECTORY, files::permissions(0o777)).is_ok() {
        let directory = files::open_entry(root, DIRECTORY, OFlags::DIRECTORY)?;
        files::create_entry(&directory, b".gitignore", 0o666)?.write_all(b"*\n")?;
    }
    let (parent, name) = (
        files::open_directory(root, DIRECTORY)?,
        files::split(&path).1,
    );
    // A file in it may come from a directory that other users cannot enter.
    let _exists = rustix::fs::mkdirat(&parent, name, files::permissions(0o700));
    files::touch(&files::open_entry(&parent, name, OFlags::DIRECTORY)?)?;
    Ok(path)
}

/// Deletes what has been kept for long enough. `now_ns` is a time of the same file system.
pub(crate) fn expire(root: &File, now_ns: i64) -> io::Result<()> {
    let directory = files::open_entry(root, DIRECTORY, OFlags::DIRECTORY)?;
    let oldest = now_ns - KEPT_DAYS * 86_400 * SECOND_NS;
    for name in files::list(&directory)? {
        let name = name?;
        let is_old = |it: FileStamp| it.kind().is_dir() && it.modified_ns < oldest;
        if name.iter().all(u8::is_ascii_digit)
            && FileStamp::at(&directory, &name)?.is_some_and(is_old)
        {
            files::remove_tree(&directory, &name)?;
        }
    }
    Ok(())
}
