//! Learns from inotify which paths a command has touched.
//!
//! A project often holds all inputs of its map. Listing it after each of them would take quadratic
//! time.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

#[derive(Debug)]
pub(super) struct DirectoryWatcher {
    inotify: OwnedFd,
    directories: BTreeMap<i32, PathBuf>,
}

impl DirectoryWatcher {
    /// `None` if the user has reached the kernel's limit.
    pub(super) fn new() -> Option<Self> {
        Some(Self {
            inotify: inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok()?,
            directories: BTreeMap::new(),
        })
    }

    /// Watches the entries of one directory below `root`, and returns whether it can.
    pub(super) fn add(&mut self, root: &Path, directory: &Path) -> bool {
        // A write through a memory map shows only when the file is closed.
        let writes = WatchFlags::MODIFY | WatchFlags::CLOSE_WRITE | WatchFlags::ATTRIB;
        let names =
            WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE | WatchFlags::MOVE_SELF;
        let added = inotify::add_watch(&self.inotify, root.join(directory), writes | names);
        added
            .map(|id| self.directories.insert(id, directory.to_owned()))
            .is_ok()
    }

    /// The paths at or below which anything has changed since the last call, in order. None is
    /// below another, and the empty one stands for everything.
    pub(super) fn take_touched(&mut self) -> Vec<PathBuf> {
        let (mut buffer, mut touched) = ([MaybeUninit::uninit(); 4096], BTreeSet::new());
        let mut events = inotify::Reader::new(&self.inotify, &mut buffer);
        while let Ok(event) = events.next() {
            // An overflow of the queue belongs to no directory.
            let mut path = self
                .directories
                .get(&event.wd())
                .cloned()
                .unwrap_or_default();
            path.extend(event.file_name().map(|it| OsStr::from_bytes(it.to_bytes())));
            touched.insert(path);
            if event.events().contains(ReadFlags::IGNORED) {
                self.directories.remove(&event.wd());
            }
        }
        let mut touched = Vec::from_iter(touched);
        touched.dedup_by(|later, earlier| later.starts_with(earlier));
        touched
    }
}
