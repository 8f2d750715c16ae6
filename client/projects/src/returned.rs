//! The paths that the user may have from a job, although its snapshot lacks them: those that were
//! fetched while it ran, and those of its interrupted runs. Their deletion is news for the user.
//!
//! They are listed in a file of the sandbox. A NUL ends each, and a slash before it marks a directory.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read as _, Write as _};

use rustix::fs::{FileType, OFlags};

use crate::archive::ResultHeader;
use crate::files::{self, FileStamp};
use crate::manifest::Manifest;

const FILE: &[u8] = b".allot.fetched";
const LEN_MAX: u64 = 16 << 20;

/// Each path, and whether it was a directory.
#[derive(Debug)]
pub(crate) struct ReturnedPaths(BTreeMap<Vec<u8>, bool>);

impl ReturnedPaths {
    pub(crate) fn read(sandbox: &File) -> Self {
        let mut bytes = Vec::new();
        let list = files::open_entry(sandbox, FILE, OFlags::RDONLY);
        let _never_returned = list.and_then(|it| it.take(LEN_MAX).read_to_end(&mut bytes));
        let lines = bytes.split_inclusive(|it| *it == 0);
        let paths = lines.filter_map(|line| {
            let line = line.strip_suffix(&[0])?;
            let path = line.strip_suffix(b"/").unwrap_or(line);
            files::is_enclosed(path).then(|| (path.to_owned(), path != line))
        });
        Self(paths.collect())
    }

    /// Lists the changes that a comparison with `manifest` would not undo.
    pub(crate) fn add(&self, sandbox: &File, manifest: &Manifest, changes: &[ResultHeader]) {
        let (is_directory, mut bytes) = (|mode| FileType::from_raw_mode(mode).is_dir(), Vec::new());
        for ResultHeader { path, mode, .. } in changes.iter().filter(|it| it.skipped.is_none()) {
            let sent = manifest.get(path).map(|it| is_directory(it.mode));
            let known = self.0.get(path).copied().or(sent);
            if known.is_none_or(|it| *mode != 0 && it != is_directory(*mode)) {
                bytes.extend(path);
                bytes.extend(is_directory(*mode).then_some(b'/'));
                bytes.push(0);
            }
        }
        let _exists = files::create_entry(sandbox, FILE, 0o600);
        let list = files::open_entry(sandbox, FILE, OFlags::WRONLY | OFlags::APPEND);
        let _disk_is_full = list.and_then(|mut it| it.write_all(&bytes));
    }

    /// The deletions of those that the checkout no longer has, each directory after its entries.
    pub(crate) fn deletions(&self, root: &File) -> impl Iterator<Item = ResultHeader> {
        self.0.iter().rev().filter_map(|(path, was_directory)| {
            let (parent, name) = files::split(path);
            let (stamp, has_parent) = match files::open_directory(root, parent) {
                Err(error) if files::is_no_directory(&error) => (None, false),
                parent => (FileStamp::at(&parent.ok()?, name).ok()?, true),
            };
            (stamp.is_none_or(|it| it.kind().is_dir() != *was_directory))
                .then(|| ResultHeader::deletion(path.clone(), has_parent && stamp.is_none()))
        })
    }
}
