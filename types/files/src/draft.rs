//! Writes a file under a temporary name, syncs it, renames it, and syncs its directory.
//!
//! The draft of `NAME` is `.NAME.N.part`, with the lowest free number. Its writer holds a lock on
//! it. Concurrent writers therefore get different drafts, and the next writer recognizes and removes
//! the draft of one that has crashed, without listing the directory.
//!
//! Errors are the operating system's own, because callers classify disk faults by their number.

use std::ffi::OsStr;
use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Mode, OFlags, fstat, linkat, openat, renameat, statat, unlinkat};
use rustix::io::Errno;

const SUFFIX: &str = ".part";
/// How much of a file's name its draft repeats. The whole name must fit into 255 bytes.
const NAME_LEN_MAX: usize = 200;
/// More than the threads that can write one file at once. It ends the search in a directory that
/// another user has filled with such names.
const DRAFTS_MAX: u32 = 1024;

/// The permissions that a file has from its creation on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileMode {
    /// Only its owner can read and write it.
    Private,
    /// The umask decides, as for any new file.
    Umask,
}

/// Replaces a file durably. After a crash it has either its old or its new contents.
///
/// # Errors
/// An I/O error. The file may have either contents then.
pub fn replace(path: &Path, contents: &[u8], mode: FileMode) -> io::Result<()> {
    Draft::containing(path, contents, mode)?.commit().map(drop)
}

/// Replaces a file atomically for other processes. After a power failure it may have any contents.
///
/// # Errors
/// An I/O error.
pub fn replace_unsynced(path: &Path, contents: &[u8], mode: FileMode) -> io::Result<()> {
    let draft = Draft::containing(path, contents, mode)?;
    draft.commit_unsynced().map(drop)
}

/// Creates a file durably, unless it exists. The first of several processes wins.
///
/// # Errors
/// An I/O error.
pub fn create_once(path: &Path, contents: &[u8], mode: FileMode) -> io::Result<()> {
    let draft = Draft::containing(path, contents, mode)?;
    draft.file.sync_all()?;
    // Unlike a rename, a hard link never replaces a file, even over NFS.
    match linkat(CWD, draft.path(), CWD, path, AtFlags::empty()) {
        Ok(()) | Err(Errno::EXIST) => drop(draft),
        Err(error) => return Err(error.into()),
    }
    sync_directory(directory_of(path))
}

/// Makes the names in a directory durable, where that is possible.
///
/// # Errors
/// An I/O error.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    sync_directory_at(CWD, path)
}

/// Whether a file name has the form of a draft's.
pub fn is_draft(name: &str) -> bool {
    let stem = name
        .strip_prefix('.')
        .and_then(|it| it.strip_suffix(SUFFIX));
    (stem.and_then(|it| it.rsplit_once('.'))).is_some_and(|(_, n)| n.parse::<u32>().is_ok())
}

/// The next contents of a file, for a caller that streams them or sets further attributes.
/// Dropping it leaves the file as it was.
#[derive(Debug)]
pub struct Draft {
    // It is declared first, so that the name is removed while the file is still locked.
    name: DraftName,
    file: File,
    destination: PathBuf,
}

/// The temporary name of a draft, which is removed on drop.
#[derive(Debug)]
struct DraftName {
    /// The directory that relative paths start from, if it is not the working directory.
    base: Option<File>,
    path: PathBuf,
    /// The draft's device and inode.
    identity: (u64, u64),
    is_renamed: bool,
}

impl Draft {
    /// Starts an empty draft beside `path`.
    ///
    /// # Errors
    /// The directory is missing or cannot be written.
    pub fn create(path: &Path, mode: FileMode) -> io::Result<Self> {
        Self::create_at(None, path, mode)
    }

    /// Like [`Self::create`], in an open directory. It follows no link, so another user may control
    /// that directory.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn create_in(directory: &File, name: &str, mode: FileMode) -> io::Result<Self> {
        Self::create_at(Some(directory.try_clone()?), Path::new(name), mode)
    }

    pub(crate) fn containing(path: &Path, contents: &[u8], mode: FileMode) -> io::Result<Self> {
        let mut draft = Self::create(path, mode)?;
        draft.write_all(contents).map(|()| draft)
    }

    fn create_at(base: Option<File>, destination: &Path, mode: FileMode) -> io::Result<Self> {
        let at = base.as_ref().map_or(CWD, File::as_fd);
        for number in 0..DRAFTS_MAX {
            let path = draft_path(destination, number)?;
            let Some(file) = claim(at, &path, mode)? else {
                continue;
            };
            let name = DraftName {
                identity: identity_of(&file)?,
                base,
                path,
                is_renamed: false,
            };
            #[cfg(test)]
            crate::tests::crash_point();
            return Ok(Self {
                name,
                file,
                destination: destination.to_owned(),
            });
        }
        let pattern = destination.with_file_name(format!(".*{SUFFIX}"));
        let reason = format!(
            "the file has {DRAFTS_MAX} drafts already; delete {}",
            pattern.display()
        );
        Err(io::Error::new(ErrorKind::AlreadyExists, reason))
    }

    /// The open draft, for reading, writing and attributes.
    pub const fn file(&self) -> &File {
        &self.file
    }

    /// The draft's temporary path.
    pub fn path(&self) -> &Path {
        &self.name.path
    }

    /// Chooses another name in the same directory, for a file whose name depends on its contents.
    pub fn set_destination(&mut self, path: &Path) {
        path.clone_into(&mut self.destination);
    }

    /// Gives the draft to the owner of the file that it replaces, so that root can write a
    /// component's file. Other users cannot change the owner, and need not.
    pub fn keep_owner(&self) {
        if let Ok(old) = statat(self.name.base(), &self.destination, AtFlags::empty()) {
            let _not_root = std::os::unix::fs::fchown(&self.file, Some(old.st_uid), None);
        }
    }

    /// Replaces the file durably, and returns it, still open.
    ///
    /// # Errors
    /// An I/O error. The file may have either contents then.
    pub fn commit(mut self) -> io::Result<File> {
        self.file.sync_all()?;
        self.rename()?;
        sync_directory_at(self.name.base(), directory_of(&self.destination))?;
        Ok(self.file)
    }

    /// Replaces the file as [`replace_unsynced`] does, and returns it, still open.
    ///
    /// # Errors
    /// An I/O error.
    pub fn commit_unsynced(mut self) -> io::Result<File> {
        self.rename().map(|()| self.file)
    }

    fn rename(&mut self) -> io::Result<()> {
        #[cfg(test)]
        crate::tests::crash_point();
        // If locks do not reach other machines, one of them may have put its own draft here.
        if !self.name.is_current() {
            let reason = "another process has removed the unfinished file; try again";
            return Err(io::Error::new(ErrorKind::NotFound, reason));
        }
        let base = self.name.base();
        renameat(base, &self.name.path, base, &self.destination)?;
        self.name.is_renamed = true;
        #[cfg(test)]
        crate::tests::crash_point();
        Ok(())
    }
}

impl Write for Draft {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl DraftName {
    fn base(&self) -> BorrowedFd<'_> {
        self.base.as_ref().map_or(CWD, File::as_fd)
    }

    fn is_current(&self) -> bool {
        identity_at(self.base(), &self.path) == Some(self.identity)
    }
}

impl Drop for DraftName {
    fn drop(&mut self) {
        if !self.is_renamed && self.is_current() {
            let _left_to_the_next_writer = unlinkat(self.base(), &self.path, AtFlags::empty());
        }
    }
}

fn draft_path(destination: &Path, number: u32) -> io::Result<PathBuf> {
    let name = destination.file_name().ok_or(Errno::ISDIR)?.as_bytes();
    let name = name.strip_prefix(b".").unwrap_or(name);
    let mut draft = OsStr::new(".").to_owned();
    draft.push(OsStr::from_bytes(&name[..name.len().min(NAME_LEN_MAX)]));
    draft.push(format!(".{number}{SUFFIX}"));
    Ok(destination.with_file_name(draft))
}

/// Creates and locks a new file. `None` if another writer has this name.
fn claim(base: BorrowedFd<'_>, path: &Path, mode: FileMode) -> io::Result<Option<File>> {
    let mode = Mode::from_raw_mode(match mode {
        FileMode::Private => 0o600,
        FileMode::Umask => 0o666,
    });
    // An existing file is never reused, because another user may have opened it under a wider mode.
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let created = match openat(base, path, flags, mode) {
        Err(Errno::EXIST) if remove_abandoned(base, path) => openat(base, path, flags, mode),
        created => created,
    };
    let file = match created {
        Err(Errno::EXIST) => return Ok(None),
        created => File::from(created?),
    };
    // Until it is locked, another writer may take it for abandoned. On a file system without locks,
    // no draft is ever taken for abandoned.
    let is_lost = matches!(file.try_lock(), Err(TryLockError::WouldBlock))
        || identity_at(base, path) != Some(identity_of(&file)?);
    Ok((!is_lost).then_some(file))
}

/// Removes a draft that no writer has locked, and returns whether it did.
fn remove_abandoned(base: BorrowedFd<'_>, path: &Path) -> bool {
    // NFS grants an exclusive lock only on a file that is open for writing.
    let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let Ok(file) = openat(base, path, flags, Mode::empty()).map(File::from) else {
        return false;
    };
    file.try_lock().is_ok()
        && identity_of(&file).is_ok_and(|it| identity_at(base, path) == Some(it))
        && unlinkat(base, path, AtFlags::empty()).is_ok()
}

fn identity_of(file: &File) -> io::Result<(u64, u64)> {
    Ok(fstat(file).map(|it| (it.st_dev, it.st_ino))?)
}

fn identity_at(base: BorrowedFd<'_>, path: &Path) -> Option<(u64, u64)> {
    let found = statat(base, path, AtFlags::SYMLINK_NOFOLLOW).ok()?;
    Some((found.st_dev, found.st_ino))
}

pub(crate) fn directory_of(path: &Path) -> &Path {
    let parent = path.parent().filter(|it| !it.as_os_str().is_empty());
    parent.unwrap_or_else(|| Path::new("."))
}

fn sync_directory_at(base: BorrowedFd<'_>, path: &Path) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    match openat(base, path, flags, Mode::empty()).and_then(rustix::fs::fsync) {
        // Not every network file system can sync a directory, and a user may be allowed to write
        // to a directory but not to open it.
        Err(Errno::INVAL | Errno::NOTSUP | Errno::NOSYS | Errno::ACCESS) => Ok(()),
        synced => Ok(synced?),
    }
}
