//! The kernel's newer mount calls, which take descriptors instead of paths. So the object that was
//! looked up and checked is the one that is mounted, even if paths change meanwhile.

use std::ffi::{CStr, c_int};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use nix::errno::Errno;

/// `MOUNT_ATTR_RDONLY` of `mount_setattr`.
const READ_ONLY: u64 = 0x1;
/// `MOUNT_ATTR_NOSUID`.
const NO_SETUID: u64 = 0x2;
/// `MOUNT_ATTR_NODEV`.
const NO_DEVICES: u64 = 0x4;

/// `MOUNT_ATTR_IDMAP`.
const ID_MAPPED: u64 = 0x10_0000;

/// The restrictions of a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum MountRestriction {
    /// The mount is read-only.
    ReadOnly,
    /// Set-user-id programs and device files have no effect.
    NoSuidNoDev,
    /// Both restrictions.
    ReadOnlyNoSuidNoDev,
}

/// As the kernel's `struct mount_attr`.
#[repr(C)]
#[derive(Debug)]
pub(super) struct MountAttr {
    set: u64,
    clear: u64,
    propagation: u64,
    userns_fd: u64,
}

impl MountAttr {
    pub(super) const fn new(restriction: MountRestriction) -> Self {
        let set = match restriction {
            MountRestriction::ReadOnly => READ_ONLY,
            MountRestriction::NoSuidNoDev => NO_SETUID | NO_DEVICES,
            MountRestriction::ReadOnlyNoSuidNoDev => READ_ONLY | NO_SETUID | NO_DEVICES,
        };
        Self {
            set,
            clear: 0,
            propagation: 0,
            userns_fd: 0,
        }
    }
}

/// A detached copy of the mounts at and below `source`.
///
/// # Errors
/// `EPERM` without privileges, `ENOSYS` before Linux 5.2.
#[expect(unsafe_code, reason = "open_tree has no safe wrapper")]
pub(in super::super) fn clone_tree(source: BorrowedFd<'_>) -> Result<OwnedFd, Errno> {
    let flags = libc::OPEN_TREE_CLONE
        | libc::OPEN_TREE_CLOEXEC
        | (libc::AT_EMPTY_PATH | libc::AT_RECURSIVE) as libc::c_uint;
    // SAFETY: the path is a static string; the kernel only reads it.
    let fd = Errno::result(unsafe {
        libc::syscall(libc::SYS_open_tree, source.as_raw_fd(), c"".as_ptr(), flags)
    })?;
    let fd = c_int::try_from(fd).map_err(|_| Errno::EBADF)?;
    // SAFETY: the kernel just created the descriptor, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Applies a restriction to a mount and all mounts below it.
pub(in super::super) fn restrict(
    tree: BorrowedFd<'_>,
    restriction: MountRestriction,
) -> Result<(), Errno> {
    set_attributes(tree, MountAttr::new(restriction))
}

/// Keeps a detached tree from exchanging later mounts with the one that it was copied from.
pub(in super::super) fn stop_propagation(tree: BorrowedFd<'_>) -> Result<(), Errno> {
    /// `MS_PRIVATE`.
    const PRIVATE: u64 = 1 << 18;
    let attr = MountAttr {
        set: 0,
        clear: 0,
        propagation: PRIVATE,
        userns_fd: 0,
    };
    set_attributes(tree, attr)
}

/// Makes a detached tree show each file's owner as the host id that this user namespace gives it.
///
/// # Errors
/// `EINVAL` if the file system has no id-mapped mounts.
pub(in super::super) fn map_ids(
    tree: BorrowedFd<'_>,
    namespace: BorrowedFd<'_>,
) -> Result<(), Errno> {
    let attr = MountAttr {
        set: ID_MAPPED,
        clear: 0,
        propagation: 0,
        userns_fd: u64::try_from(namespace.as_raw_fd()).map_err(|_| Errno::EBADF)?,
    };
    set_attributes(tree, attr)
}

#[expect(unsafe_code, reason = "mount_setattr has no safe wrapper")]
fn set_attributes(tree: BorrowedFd<'_>, attr: MountAttr) -> Result<(), Errno> {
    // SAFETY: `attr` outlives the call and its true size is passed with it.
    Errno::result(unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            tree.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH | libc::AT_RECURSIVE,
            &raw const attr,
            size_of::<MountAttr>(),
        )
    })
    .map(drop)
}

/// Applies a restriction to the mount at `path` only.
#[expect(unsafe_code, reason = "mount_setattr has no safe wrapper")]
pub(in super::super) fn restrict_path(
    path: &CStr,
    restriction: MountRestriction,
) -> Result<(), Errno> {
    let attr = MountAttr::new(restriction);
    // SAFETY: both pointers are to live values; the size is the true one.
    Errno::result(unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            libc::AT_FDCWD,
            path.as_ptr(),
            0,
            &raw const attr,
            size_of::<MountAttr>(),
        )
    })
    .map(drop)
}

/// Attaches a tree from [`clone_tree`] on top of `target`.
#[expect(unsafe_code, reason = "move_mount has no safe wrapper")]
pub(in super::super) fn attach(tree: BorrowedFd<'_>, target: BorrowedFd<'_>) -> Result<(), Errno> {
    // SAFETY: both paths are static strings.
    Errno::result(unsafe {
        libc::syscall(
            libc::SYS_move_mount,
            tree.as_raw_fd(),
            c"".as_ptr(),
            target.as_raw_fd(),
            c"".as_ptr(),
            libc::MOVE_MOUNT_F_EMPTY_PATH | libc::MOVE_MOUNT_T_EMPTY_PATH,
        )
    })
    .map(drop)
}
