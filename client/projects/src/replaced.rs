//! The versions whose names results have taken, in a directory for each submission.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use crate::files::{self, FileStamp, SECOND_NS};

/// Its prefix keeps it out of snapshots and results.
const DIRECTORY: &[u8] = b".allot-replaced";
pub(crate) const KEPT_DAYS: i64 = 7;

/// How many other users may have submitted in the same second.
const NAMESAKES_MAX: u64 = 16;

/// Creates the directory for what the results of one submission replace, or renews its time, which
/// says when it expires. Returns its path.
pub(crate) fn create(root: &File, submitted_ns: u64) -> io::Result<Vec<u8>> {
    let is_new = rustix::fs::mkdirat(root, DIRECTORY, files::permissions(0o777)).is_ok();
    let parent = files::open_directory(root, DIRECTORY)?;
    if is_new {
        // Every user with write access to the project needs it here too, whatever this user's umask.
        let mode = rustix::fs::Mode::from_raw_mode(FileStamp::of(root)?.mode & 0o3777);
        let _has_no_modes = rustix::fs::fchmod(&parent, mode);
        files::create_entry(&parent, b".gitignore", 0o666)?.write_all(b"*\n")?;
    }
    let open = |seconds: u64| {
        let name = seconds.to_string().into_bytes();
        // A file in it may come from a directory that other users cannot enter.
        match rustix::fs::mkdirat(&parent, &*name, files::permissions(0o700)) {
            Ok(()) | Err(rustix::io::Errno::EXIST) => {}
            Err(errno) => return Err(errno.into()),
        }
        files::touch(&files::open_entry(&parent, &name, OFlags::DIRECTORY)?)?;
        Ok(files::join(DIRECTORY, &name))
    };
    let seconds = submitted_ns / SECOND_NS.unsigned_abs();
    (1..=NAMESAKES_MAX).fold(open(seconds), |opened, n| {
        opened.or_else(|_| open(seconds + n))
    })
}

/// As [`create`], in the directory `top` that is not the project, and with the directories `below`.
pub(crate) fn create_outside(
    top: &Path,
    below: &Path,
    submitted_ns: u64,
) -> io::Result<(File, Vec<u8>)> {
    std::fs::create_dir_all(top)?;
    let own = create(&File::open(top)?, submitted_ns)?;
    let path = top.join(files::as_path(&own)).join(below);
    std::fs::create_dir_all(&path)?;
    Ok((
        File::open(&path)?,
        PathBuf::from_iter(&path)
            .into_os_string()
            .into_encoded_bytes(),
    ))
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
            let _of_another_user = files::remove_tree(&directory, &name);
        }
    }
    Ok(())
}
