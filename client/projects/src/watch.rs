//! Learns from inotify which paths a command or the user has touched.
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
use rustix::io::Errno;

#[derive(Debug)]
pub struct DirectoryWatcher {
    inotify: OwnedFd,
    directories: BTreeMap<i32, PathBuf>,
    /// Whether a file may have been opened, if that is of interest.
    pub has_opened: Option<bool>,
    /// If it is set, it gets the directories whose own attributes have changed, instead of the touched paths.
    pub(crate) with_new_attributes: Option<BTreeSet<PathBuf>>,
}

impl DirectoryWatcher {
    /// `None` if the user has reached the kernel's limit.
    pub fn new() -> Option<Self> {
        Some(Self {
            inotify: inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok()?,
            directories: BTreeMap::new(),
            has_opened: None,
            with_new_attributes: None,
        })
    }

    /// Watches the entries of one directory below `root`. Returns whether that is new, or `None` if
    /// the user has reached the kernel's limit.
    pub fn add(&mut self, root: &Path, directory: &Path) -> Option<bool> {
        // A write through a memory map shows only when the file is closed.
        let writes = WatchFlags::MODIFY | WatchFlags::CLOSE_WRITE | WatchFlags::ATTRIB;
        let names =
            WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE | WatchFlags::MOVE_SELF;
        let opens = self
            .has_opened
            .map_or(WatchFlags::empty(), |_| WatchFlags::OPEN);
        let id =
            match inotify::add_watch(&self.inotify, root.join(directory), writes | names | opens) {
                // Its parent has the event.
                Err(Errno::NOENT | Errno::NOTDIR | Errno::ACCESS) => return Some(false),
                added => added.ok()?,
            };
        let earlier = self.directories.insert(id, directory.to_owned());
        Some(earlier.as_deref() != Some(directory))
    }

    /// Whether a file may have been opened since the last call.
    pub fn take_opened(&mut self) -> bool {
        self.has_opened.replace(false) != Some(false)
    }

    /// The paths at or below which anything has changed since the last call, in order. None is
    /// below another, and the empty one stands for everything.
    pub fn take_touched(&mut self) -> Vec<PathBuf> {
        let (mut buffer, mut touched) = ([MaybeUninit::uninit(); 4096], BTreeSet::new());
        let mut events = inotify::Reader::new(&self.inotify, &mut buffer);
        while let Ok(event) = events.next() {
            // A file in a new directory has no event of its own.
            self.has_opened = self.has_opened.map(|_| true);
            // A directory's own attributes say nothing about its entries.
            let is_own = event.events().contains(ReadFlags::ATTRIB) && event.file_name().is_none();
            if is_own || event.events().contains(ReadFlags::OPEN) {
                continue;
            }
            // An overflow of the queue belongs to no directory.
            let mut path = self
                .directories
                .get(&event.wd())
                .cloned()
                .unwrap_or_default();
            path.extend(event.file_name().map(|it| OsStr::from_bytes(it.to_bytes())));
            let is_attribute = event
                .events()
                .contains(ReadFlags::ATTRIB | ReadFlags::ISDIR);
            (self.with_new_attributes.as_mut().filter(|_| is_attribute))
                .unwrap_or(&mut touched)
                .insert(path);
            if event.events().contains(ReadFlags::IGNORED) {
                self.directories.remove(&event.wd());
            }
        }
        let mut touched = Vec::from_iter(touched);
        touched.dedup_by(|later, earlier| later.starts_with(earlier));
        touched
    }
}
