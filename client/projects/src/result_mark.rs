//! The extended attribute that says which task has delivered a file, and with which contents.

use std::fs::File;
use std::path::Path;

use rustix::fs::{OFlags, XattrFlags};

use crate::delivery::ResultOrigin;
use crate::digest::read_chunks;
use crate::files;

const ATTRIBUTE: &str = "user.allot.result";

/// Marks a file with these `contents`, as in a manifest. It fails silently, because a later result
/// then only keeps both versions.
pub(crate) fn write(file: &File, origin: &ResultOrigin, contents: &[u8]) {
    let mark = origin.mark(contents);
    let _ = rustix::fs::fsetxattr(file, ATTRIBUTE, mark.as_bytes(), XattrFlags::empty());
}

/// The task that has delivered a file, if that still had these `contents`.
pub(crate) fn read(file: &File, contents: &[u8]) -> Option<ResultOrigin> {
    let mut mark = [0; 128];
    let len = rustix::fs::fgetxattr(file, ATTRIBUTE, &mut mark[..]).ok()?;
    ResultOrigin::from_mark(&mark[..len], contents)
}

/// Marks a directory that has results in it or below it.
pub(crate) fn write_on_directory(directory: &File) {
    let _ = rustix::fs::fsetxattr(directory, ATTRIBUTE, b"", XattrFlags::CREATE);
}

/// Whether this file has been a result, or this directory has had one.
pub(crate) fn is_on(path: &Path) -> bool {
    rustix::fs::lgetxattr(path, ATTRIBUTE, &mut [0; 0][..]).is_ok()
}

/// As [`is_on`], for a directory's entry.
pub(crate) fn is_at(directory: &File, name: &[u8]) -> bool {
    let file = files::open_entry(directory, name, OFlags::RDONLY);
    file.is_ok_and(|it| rustix::fs::fgetxattr(it, ATTRIBUTE, &mut [0; 0][..]).is_ok())
}

fn open_with_contents(path: &Path) -> Option<(File, Vec<u8>)> {
    let len = path.metadata().ok().filter(|it| it.is_file())?.len();
    let file = File::open(path).ok()?;
    let contents = read_chunks(&file, len, |_| Ok(())).ok()?;
    Some((file, contents))
}

/// Marks a file that has arrived outside an archive of results, such as a job's standard output.
pub fn mark_result(path: &Path, origin: &ResultOrigin) {
    if let Some((file, contents)) = open_with_contents(path) {
        write(&file, origin, &contents);
    }
}

/// The task that has delivered the file, unless somebody has changed it since.
pub fn result_origin(path: &Path) -> Option<ResultOrigin> {
    open_with_contents(path).and_then(|(file, contents)| read(&file, &contents))
}
