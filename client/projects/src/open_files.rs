//! The files that a process is writing. Replacing one by a rename would lose its later writes.

use std::collections::BTreeSet;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt as _;

/// The inodes of the files that a process has open for writing.
pub fn written_inodes(process: u32) -> BTreeSet<u64> {
    let descriptors = fs::read_dir(format!("/proc/{process}/fd"));
    (descriptors.into_iter().flatten().flatten())
        .filter(|link| link.metadata().is_ok_and(|it| it.mode() & 0o200 != 0))
        .filter_map(|link| link.path().metadata().ok())
        .filter(Metadata::is_file)
        .map(|it| it.ino())
        .collect()
}
