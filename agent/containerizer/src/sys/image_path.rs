//! Opens an image that a task names by its path.

use std::fs::File;
use std::os::fd::AsFd;

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::statfs::{PROC_SUPER_MAGIC, fstatfs};

use super::with_fs_user;

/// Opens the file or directory `path`, relative to `from`, for reading with the permissions of
/// `user`. A directory must also be searchable, because an overlay does not check its top.
///
/// # Errors
/// The kernel's reason; `ELOOP` for `/proc`, through which the agent's own files could be reached.
pub(in super::super) fn open_image(
    from: impl AsFd,
    path: &str,
    user: Option<&(u32, u32, Vec<u32>)>,
) -> Result<File, Errno> {
    let open_how = OpenHow::new()
        .flags(OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_NOCTTY | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_NO_MAGICLINKS);
    with_fs_user(user, || {
        let opened = openat2(from, path, open_how)?;
        if fstatfs(&opened)?.filesystem_type() == PROC_SUPER_MAGIC {
            return Err(Errno::ELOOP);
        }
        match openat2(&opened, ".", open_how) {
            Ok(_) | Err(Errno::ENOTDIR) => Ok(opened.into()),
            Err(errno) => Err(errno),
        }
    })?
}
