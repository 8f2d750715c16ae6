//! The state of a small directory tree, for detecting that a task has changed it.

use std::ffi::{CStr, CString};
use std::os::fd::{AsFd, BorrowedFd};

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, Stat, openat, statat};

/// A larger tree has no state. A container's prepared trees have about twenty entries.
const ENTRIES_MAX: usize = 128;

/// The names and attributes of a directory and of everything below it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DirectoryState(Vec<(CString, FileAttributes)>);

/// The change time alone is not enough, because it can be as coarse as the kernel's tick.
#[derive(Debug, PartialEq, Eq)]
struct FileAttributes {
    identity: (u64, u64),
    access: (u32, u32, u32),
    size: i64,
    changed: (i128, i128),
}

impl From<Stat> for FileAttributes {
    fn from(stat: Stat) -> Self {
        Self {
            identity: (stat.st_dev, stat.st_ino),
            access: (stat.st_mode, stat.st_uid, stat.st_gid),
            size: stat.st_size,
            changed: (stat.st_ctime.into(), stat.st_ctime_nsec.into()),
        }
    }
}

impl DirectoryState {
    /// Reads the tree at `name` without following links. `None` if it is too large or unreadable.
    pub(super) fn read(parent: impl AsFd, name: &CStr) -> Option<Self> {
        let mut state = Self(Vec::new());
        state.add(parent.as_fd(), name)?;
        Some(state)
    }

    fn add(&mut self, parent: BorrowedFd<'_>, name: &CStr) -> Option<()> {
        if self.0.len() == ENTRIES_MAX {
            return None;
        }
        let stat = statat(parent, name, AtFlags::SYMLINK_NOFOLLOW).ok()?;
        self.0.push((name.to_owned(), stat.into()));
        if FileType::from_raw_mode(stat.st_mode) != FileType::Directory {
            return Some(());
        }
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mut directory = Dir::new(openat(parent, name, flags, Mode::empty()).ok()?).ok()?;
        while let Some(entry) = directory.read() {
            let entry = entry.ok()?;
            if ![c".", c".."].contains(&entry.file_name()) {
                self.add(directory.fd().ok()?, entry.file_name())?;
            }
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File, Permissions};
    use std::os::unix::fs::PermissionsExt;
    use std::path::Path;

    use super::*;

    #[test]
    fn every_change_is_seen_and_reading_is_none() {
        let changes: [fn(&Path); 5] = [
            |top| fs::write(top.join("deep/new"), "").unwrap(),
            |top| fs::write(top.join("deep/file"), "longer").unwrap(),
            |top| fs::remove_file(top.join("deep/file")).unwrap(),
            |top| fs::rename(top.join("deep/file"), top.join("deep/other")).unwrap(),
            |top| fs::set_permissions(top, Permissions::from_mode(0o777)).unwrap(),
        ];
        for change in changes {
            let top = tempfile::tempdir().unwrap();
            fs::create_dir(top.path().join("deep")).unwrap();
            fs::write(top.path().join("deep/file"), "text").unwrap();
            let read = || DirectoryState::read(File::open(top.path()).unwrap(), c".").unwrap();
            let before = read();
            fs::read(top.path().join("deep/file")).unwrap();
            assert_eq!(read(), before);
            change(top.path());
            assert_ne!(read(), before);
        }
    }

    #[test]
    fn a_large_tree_has_no_state() {
        let top = tempfile::tempdir().unwrap();
        for n in 0..ENTRIES_MAX {
            fs::write(top.path().join(n.to_string()), "").unwrap();
        }
        assert_eq!(
            DirectoryState::read(File::open(top.path()).unwrap(), c"."),
            None
        );
    }
}
