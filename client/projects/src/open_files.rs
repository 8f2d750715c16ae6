//! The files that a process is writing. Replacing one by a rename would lose its later writes.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata, TryLockError};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::errno::Errno;
use nix::libc;
use rustix::fs::OFlags;

use crate::{files, origin};

/// A program of the user's may hold a file's lock for as long as it likes, so the wait has an end.
const LOCK_ATTEMPTS: u32 = 1000;
const LOCK_INTERVAL: Duration = Duration::from_millis(10);
/// The `libc` crate lacks it.
const F_SETSIG: libc::c_int = 10;

/// Keeps the deliveries of other processes from changing a file until the result is dropped.
pub(crate) fn lock_file(directory: &File, name: &[u8]) -> Option<File> {
    let file = files::open_entry(directory, name, OFlags::RDONLY).ok()?;
    for _ in 0..LOCK_ATTEMPTS {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_INTERVAL),
            locked => return locked.ok().map(|()| file),
        }
    }
    None
}

/// Whether a process has a file of the user's open for writing. A network file system has no leases,
/// so only the process `caller` is examined there.
pub(crate) fn has_writer(directory: &File, name: &[u8], caller: Option<u32>) -> bool {
    let Ok(file) = files::open_entry(directory, name, OFlags::RDONLY) else {
        return false;
    };
    refuses_lease(&file).unwrap_or_else(|| {
        let has_open = |(caller, it): (u32, Metadata)| written_inodes(caller).contains(&it.ino());
        caller.zip(file.metadata().ok()).is_some_and(has_open)
    })
}

/// The kernel refuses a read lease while a file has a writer. `None` if it cannot have a lease.
#[expect(unsafe_code, reason = "leases have no safe wrapper")]
fn refuses_lease(file: &File) -> Option<bool> {
    rustix::fs::fstatfs(file)
        .ok()
        .filter(|it| !origin::is_on_network(it))?;
    // SAFETY: the descriptor is open, and these commands take an integer.
    let control = |command, value: libc::c_int| {
        Errno::result(unsafe { libc::fcntl(file.as_raw_fd(), command, value) })
    };
    // A writer that comes before the close causes a signal, and the default one would be fatal.
    control(F_SETSIG, libc::SIGURG).ok()?;
    match control(libc::F_SETLEASE, libc::F_RDLCK) {
        Ok(_) => Some(false),
        Err(errno) => (errno == Errno::EAGAIN).then_some(true),
    }
}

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

/// Whether a process has a file open only for reading, as Python has for such a memory map.
pub(crate) fn has_reader(process: u32, directory: &File, name: &[u8]) -> bool {
    let Ok(file) = rustix::fs::statat(directory, name, rustix::fs::AtFlags::SYMLINK_NOFOLLOW)
    else {
        return false;
    };
    let mut open =
        descriptors(process, 0o600, 0o400).filter_map(|link| rustix::fs::stat(link).ok());
    open.any(|it| (it.st_dev, it.st_ino) == (file.st_dev, file.st_ino))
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
