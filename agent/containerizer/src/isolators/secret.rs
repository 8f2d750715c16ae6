//! A secret as an in-memory file that only one container can see.

use std::fs::File;
use std::io::{Read, Seek, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use rustix::fs::{MemfdFlags, Mode, OFlags, memfd_create, openat};
use rustix::io::Errno as Error;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_string, fsmount,
    fsopen,
};

use super::super::sys;
use super::error::VolumeMountError;

/// The file's name in its own file system.
const NAME: &str = "secret";

/// A temporary mount point for that file system. The kernel cannot clone a single file from a
/// detached mount.
const TEMPORARY_MOUNT_POINT: &str = "/proc";

/// Creates a detached file system that contains only the secret's file.
///
/// # Errors
/// The file cannot be created or written.
pub(super) fn create_tmpfs(secret: &[u8]) -> Result<OwnedFd, VolumeMountError> {
    let create = || -> Result<OwnedFd, Error> {
        let context = fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
        fsconfig_set_string(context.as_fd(), "mode", "0755")?;
        fsconfig_create(context.as_fd())?;
        let restricted_flags = MountAttrFlags::MOUNT_ATTR_NOSUID
            | MountAttrFlags::MOUNT_ATTR_NODEV
            | MountAttrFlags::MOUNT_ATTR_NOEXEC;
        let mount = fsmount(
            context.as_fd(),
            FsMountFlags::FSMOUNT_CLOEXEC,
            restricted_flags,
        )?;
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
        let file = openat(&mount, NAME, flags, Mode::from_raw_mode(0o444))?;
        let written = File::from(file).write_all(secret);
        written.map_err(|error| Error::from_io_error(&error).unwrap_or(Error::IO))?;
        Ok(mount)
    };
    create().map_err(|errno| VolumeMountError::SecretFile {
        error: errno.into(),
    })
}

/// Puts the secret in a memfd, for a process that cannot create file systems yet.
///
/// # Errors
/// The file cannot be created or written.
pub(super) fn create_memfd(secret: &[u8]) -> Result<OwnedFd, VolumeMountError> {
    let create = || -> std::io::Result<File> {
        let mut file = File::from(memfd_create(NAME, MemfdFlags::CLOEXEC)?);
        file.write_all(secret)?;
        file.rewind()?;
        Ok(file)
    };
    create()
        .map(OwnedFd::from)
        .map_err(|error| VolumeMountError::SecretFile { error })
}

/// Converts the result of [`memfd`] into that of [`create_tmpfs`].
///
/// # Errors
/// An errno for the failed step.
pub(super) fn memfd_to_tmpfs(memfd: OwnedFd) -> Result<OwnedFd, Errno> {
    let mut secret = Vec::new();
    let read = File::from(memfd).read_to_end(&mut secret);
    read.map_err(|_| Errno::EIO)?;
    create_tmpfs(&secret).map_err(|_| Errno::ENOMEM)
}

/// Mounts the secret's file from such a file system at `mount_point`, in this mount namespace.
pub(super) fn mount_file(tree: BorrowedFd<'_>, mount_point: BorrowedFd<'_>) -> Result<(), Errno> {
    let errno = |error: Error| Errno::from_raw(error.raw_os_error());
    let path_flags = OFlags::PATH | OFlags::CLOEXEC;
    let temporary =
        rustix::fs::open(TEMPORARY_MOUNT_POINT, path_flags, Mode::empty()).map_err(errno)?;
    sys::attach(tree, temporary.as_fd())?;
    let file = openat(tree, NAME, path_flags, Mode::empty()).map_err(errno);
    let file = file.and_then(|file| sys::clone_tree(file.as_fd()));
    umount2(TEMPORARY_MOUNT_POINT, MntFlags::MNT_DETACH)?;
    sys::attach(file?.as_fd(), mount_point)
}
