//! The control files that every short task needs, kept open while cgroups are being reused.
//!
//! Opening one costs more than reading or writing it. A descriptor stays valid when its cgroup is
//! renamed.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

use nix::sys::resource::{Resource, getrlimit};

use super::cgroups::ContainerCgroups;

/// Below this limit on open files, the launcher needs its descriptors for running containers.
const OPEN_FILES_MIN: u64 = 16_384;

/// A control file: the index of its hierarchy in [`ContainerCgroups::paths`], and its name.
pub(super) type ControlFile = (usize, &'static str);

/// The open files of one container's cgroups; `None` if they are not kept.
#[derive(Debug, Default)]
pub(super) struct OpenControlFiles(RefCell<Option<BTreeMap<ControlFile, File>>>);

impl OpenControlFiles {
    /// Keeps files open from now on.
    pub(super) fn keep(&mut self) {
        let has_room =
            || getrlimit(Resource::RLIMIT_NOFILE).is_ok_and(|(soft, _)| soft >= OPEN_FILES_MIN);
        let files = self.0.get_mut();
        if files.is_none() && has_room() {
            *files = Some(BTreeMap::new());
        }
    }
}

impl ContainerCgroups {
    /// Closes the control files, because the container is not short.
    pub(in super::super) fn close_files(&self) {
        self.files.0.take();
    }

    /// The text of a short control file, which the kernel returns in one read.
    pub(super) fn read(&self, file: ControlFile) -> Option<String> {
        let mut bytes = [0; 512];
        let len = self
            .with_file(file, |file| file.read_at(&mut bytes, 0))
            .ok()?;
        Some(str::from_utf8(bytes.get(..len)?).ok()?.to_owned())
    }

    /// `None` if the file is missing or there is no limit (`max`).
    pub(super) fn read_number(&self, file: ControlFile) -> Option<u64> {
        self.read(file)?.trim().parse().ok()
    }

    /// Resets a peak counter of v1.
    pub(super) fn reset(&self, file: ControlFile) -> io::Result<()> {
        self.with_file(file, |file| file.write_all_at(b"0", 0))
    }

    /// A descriptor of a control file, for another process.
    pub(super) fn descriptor(&self, file: ControlFile) -> io::Result<OwnedFd> {
        self.with_file(file, File::try_clone).map(OwnedFd::from)
    }

    fn with_file<T>(
        &self,
        (index, name): ControlFile,
        work: impl FnOnce(&File) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut kept = self.files.0.borrow_mut();
        if let Some(file) = kept.as_ref().and_then(|files| files.get(&(index, name))) {
            return work(file);
        }
        let (_, group) = self.paths.get(index).ok_or(io::ErrorKind::NotFound)?;
        let is_written =
            matches!(name, "tasks" | "cgroup.procs") || name.ends_with("max_usage_in_bytes");
        let file = OpenOptions::new()
            .read(true)
            .write(is_written)
            .open(group.join(name))?;
        let result = work(&file);
        if let Some(files) = kept.as_mut() {
            files.insert((index, name), file);
        }
        result
    }
}
