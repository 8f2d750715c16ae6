//! The changes that the user may already have from a job: those that were fetched while it ran, and
//! those of its interrupted runs. If the job undoes one, that is news for the user.
//!
//! They are listed in a file of the sandbox. A NUL ends each, and a slash before it marks a directory.

use std::collections::{BTreeMap, BTreeSet};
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

    pub(crate) fn add(&self, sandbox: &File, changes: &[ResultHeader]) {
        let (is_directory, mut bytes) = (|mode| FileType::from_raw_mode(mode).is_dir(), Vec::new());
        for ResultHeader { path, mode, .. } in changes.iter().filter(|it| it.skipped.is_none()) {
            if (self.0.get(path)).is_none_or(|it| *mode != 0 && *it != is_directory(*mode)) {
                bytes.extend(path);
                bytes.extend(is_directory(*mode).then_some(b'/'));
                bytes.push(0);
            }
        }
        let _exists = files::create_entry(sandbox, FILE, 0o600);
        let list = files::open_entry(sandbox, FILE, OFlags::WRONLY | OFlags::APPEND);
        let _disk_is_full = list.and_then(|mut it| it.write_all(&bytes));
    }

    /// Completes the differences between a checkout and its `manifest` with what undoes these changes.
    pub(crate) fn undo(&self, root: &File, manifest: &Manifest, changes: &mut Vec<ResultHeader>) {
        if self.0.is_empty() {
            return;
        }
        let known = BTreeSet::from_iter(changes.iter().map(|it| (it.path.clone(), it.mode == 0)));
        for (path, was_directory) in &self.0 {
            let (parent, name) = files::split(path);
            let (stamp, has_parent) = match files::open_directory(root, parent) {
                Err(error) if files::is_no_directory(&error) => (Ok(None), false),
                parent => (parent.and_then(|it| FileStamp::at(&it, name)), true),
            };
            let (Ok(stamp), is_new) = (stamp, |is_deletion| {
                !known.contains(&(path.clone(), is_deletion))
            }) else {
                continue;
            };
            if stamp.is_none_or(|it| it.kind().is_dir() != *was_directory) && is_new(true) {
                changes.push(ResultHeader::deletion(
                    path.clone(),
                    has_parent && stamp.is_none(),
                ));
            }
            if let Some(entry) = manifest
                .get(path)
                .filter(|_| stamp.is_some() && is_new(false))
            {
                let kind = FileType::from_raw_mode(entry.mode);
                changes.push(ResultHeader {
                    path: path.clone(),
                    mode: entry.mode,
                    len: entry.len,
                    target: if kind.is_symlink() {
                        entry.contents.clone()
                    } else {
                        Vec::new()
                    },
                    base: (!kind.is_dir()).then(|| entry.contents.clone()),
                    modified_ns: entry.modified_ns,
                    ..ResultHeader::default()
                });
            }
        }
        changes.sort_by(ResultHeader::delivery_order);
    }
}
