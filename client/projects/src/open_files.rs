//! The files that a process is writing. Replacing one by a rename would lose its later writes.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// The links to the open files of a process whose access, as a mode, has these bits of the `mask`.
fn descriptors(process: u32, mask: u32, bits: u32) -> impl Iterator<Item = PathBuf> {
    let links = fs::read_dir(format!("/proc/{process}/fd"));
    (links.into_iter().flatten().flatten())
        .filter(move |link| link.metadata().is_ok_and(|it| it.mode() & mask == bits))
        .map(|link| link.path())
}

/// The inodes of the files that a process has open for writing.
pub fn written_inodes(process: u32) -> BTreeSet<u64> {
    (descriptors(process, 0o200, 0o200).filter_map(|link| link.metadata().ok()))
        .filter(Metadata::is_file)
        .map(|it| it.ino())
        .collect()
}

/// A file below `top` that a process has open only for writing. Databases also read theirs, and
/// flush them at each commit.
pub fn written_file_below(process: u32, top: &Path) -> Option<PathBuf> {
    descriptors(process, 0o600, 0o200).find_map(|link| target_below(&link, top))
}

fn target_below(link: &Path, top: &Path) -> Option<PathBuf> {
    Some(link.read_link().ok()?.strip_prefix(top).ok()?.to_owned())
}

/// Whether a process has a file below `top` open for reading and writing, as Python has for a memory
/// map. That is faster to find than the maps.
pub(crate) fn may_have_maps_below(process: u32, top: &Path) -> bool {
    descriptors(process, 0o600, 0o600).any(|link| target_below(&link, top).is_some())
}

/// The files below `top` that a process has as shared, writable memory maps.
pub fn written_maps_below(process: u32, top: &Path) -> BTreeSet<PathBuf> {
    let maps = fs::read(format!("/proc/{process}/maps")).unwrap_or_default();
    let path_of = |line: &[u8]| {
        let (fields, path) = line.split_at(line.iter().position(|it| *it == b'/')?);
        let is_written = fields.split(|it| *it == b' ').nth(1) == Some(b"rw-s");
        let path = Path::new(OsStr::from_bytes(path)).strip_prefix(top).ok()?;
        is_written.then(|| path.to_owned())
    };
    maps.split(|it| *it == b'\n').filter_map(path_of).collect()
}
