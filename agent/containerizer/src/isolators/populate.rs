//! Fills an empty volume with the image's files at its mount point, as Docker does.
//!
//! The init copies as root, while another container may be using the volume. So it works with
//! descriptors, follows no link in the volume, and never leaves the image's file system.

use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use nix::errno::Errno;
use rustix::fs::{
    self, AtFlags, CWD, Dir, FileType, FlockOperation, Gid, Mode, OFlags, ResolveFlags, Stat,
    Timespec, Timestamps, Uid,
};

use super::mount_paths::to_errno;

const READ: OFlags = OFlags::RDONLY.union(OFlags::CLOEXEC);
const DIRECTORY: OFlags = READ.union(OFlags::DIRECTORY);

/// Copies the image's directory `path` into `volume`, unless that has files. Call it in the
/// container's root, before any volume is mounted.
pub(super) fn copy_if_empty(volume: BorrowedFd<'_>, path: &Path) -> Result<(), Errno> {
    try_copy_if_empty(volume, path).map_err(to_errno)
}

fn try_copy_if_empty(volume: BorrowedFd<'_>, path: &Path) -> io::Result<()> {
    let in_image = ResolveFlags::NO_XDEV | ResolveFlags::NO_MAGICLINKS;
    let Ok(source) = fs::openat2(CWD, path, DIRECTORY, Mode::empty(), in_image) else {
        return Ok(());
    };
    // Containers that start together wait for the copy. Tasks may lock the volume itself.
    let parent = fs::openat(volume, c"..", DIRECTORY, Mode::empty());
    let _lock = parent
        .and_then(|parent| fs::flock(&parent, FlockOperation::LockExclusive).map(|()| parent));
    let volume = match fs::openat(volume, c".", DIRECTORY, Mode::empty()) {
        // A network file system that squashes root.
        Err(rustix::io::Errno::ACCESS) => return Ok(()),
        other => other?,
    };
    for entry in Dir::read_from(&volume)? {
        if ![c".", c"..", c"lost+found"].contains(&entry?.file_name()) {
            return Ok(());
        }
    }
    // If root owns the image's directory, the volume keeps its owner, the container's main user.
    let mut top = fs::fstat(&source)?;
    if top.st_uid == fs::stat(c"/")?.st_uid {
        let volume_stat = fs::fstat(&volume)?;
        (top.st_uid, top.st_gid) = (volume_stat.st_uid, volume_stat.st_gid);
    }
    let mut stack = vec![DirectoryCopy::new(source, volume, top)?];
    while let Some(level) = stack.last_mut() {
        let Some(entry) = level.entries.next().transpose()? else {
            set_metadata(level.to.as_fd(), &level.metadata)?;
            stack.pop();
            continue;
        };
        if ![c".", c".."].contains(&entry.file_name()) {
            let subdirectory = level.copy(entry.file_name())?;
            stack.extend(subdirectory);
        }
    }
    Ok(())
}

/// A directory that is being copied.
struct DirectoryCopy {
    entries: Dir,
    from: OwnedFd,
    to: OwnedFd,
    /// The source's metadata, which is applied to the copy last.
    metadata: Stat,
}

impl DirectoryCopy {
    fn new(from: OwnedFd, to: OwnedFd, metadata: Stat) -> io::Result<Self> {
        Ok(Self {
            entries: Dir::read_from(&from)?,
            from,
            to,
            metadata,
        })
    }

    /// Copies one entry; a directory is returned empty. Device files and sockets are skipped.
    fn copy(&self, name: &CStr) -> io::Result<Option<Self>> {
        let metadata = fs::statat(&self.from, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let kind = FileType::from_raw_mode(metadata.st_mode);
        if kind == FileType::Symlink {
            fs::symlinkat(
                fs::readlinkat(&self.from, name, Vec::new())?,
                &self.to,
                name,
            )?;
            return Ok(None);
        }
        if !matches!(kind, FileType::Directory | FileType::RegularFile) {
            return Ok(None);
        }
        let resolve_flags = ResolveFlags::NO_XDEV | ResolveFlags::NO_SYMLINKS;
        let from = match fs::openat2(&self.from, name, READ, Mode::empty(), resolve_flags) {
            // A mount that the agent made, such as `/etc/hosts`.
            Err(rustix::io::Errno::XDEV) => return Ok(None),
            other => other?,
        };
        if kind == FileType::Directory {
            fs::mkdirat(&self.to, name, Mode::RWXU)?;
            let to = fs::openat2(&self.to, name, DIRECTORY, Mode::empty(), resolve_flags)?;
            return Self::new(from, to, metadata).map(Some);
        }
        let create = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mut to = File::from(fs::openat(&self.to, name, create, Mode::RUSR | Mode::WUSR)?);
        io::copy(&mut File::from(from), &mut to)?;
        set_metadata(to.as_fd(), &metadata)?;
        Ok(None)
    }
}

fn set_metadata(file: BorrowedFd<'_>, metadata: &Stat) -> io::Result<()> {
    let (uid, gid) = (
        Uid::from_raw(metadata.st_uid),
        Gid::from_raw(metadata.st_gid),
    );
    let time = Timespec {
        tv_sec: metadata.st_mtime,
        tv_nsec: 0,
    };
    let times = Timestamps {
        last_access: time,
        last_modification: time,
    };
    let set = fs::fchown(file, Some(uid), Some(gid))
        .and_then(|()| fs::fchmod(file, Mode::from_raw_mode(metadata.st_mode)))
        .and_then(|()| fs::futimens(file, &times));
    match set {
        // The file systems of some volume plugins have fixed owners.
        Err(rustix::io::Errno::PERM | rustix::io::Errno::NOTSUP) => Ok(()),
        other => Ok(other?),
    }
}
