//! Opens and creates paths in a volume that containers may change at the same time. The kernel
//! resolves each path, and follows a symbolic link only while it stays in the volume.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{Gid, Mode, OFlags, ResolveFlags, Uid, fchmod, fchown, mkdirat, openat, openat2};
use rustix::io::Errno;

use super::VolumeFileOwner;

/// The kernel gives up on a link with `..` if anything on the host is renamed or mounted meanwhile.
const ATTEMPTS: usize = 64;

/// How to create a path that is missing.
#[derive(Debug, Clone, Copy)]
pub(super) struct CreateOptions {
    /// Whether the last component is a directory. Otherwise it is an empty file.
    pub(super) is_directory: bool,
    /// The mode of new directories.
    pub(super) mode: u32,
    pub(super) owner: VolumeFileOwner,
}

/// Returns an `O_PATH` descriptor.
pub(super) fn open_or_create(
    volume: BorrowedFd<'_>,
    path: &Path,
    create_options: CreateOptions,
) -> io::Result<OwnedFd> {
    let mut opened = open_beneath(volume, Path::new("."))?;
    let mut prefix = PathBuf::new();
    for name in path {
        prefix.push(name);
        let found = match open_beneath(volume, &prefix) {
            Err(Errno::NOENT) => {
                let is_directory = create_options.is_directory || prefix != path;
                match create(opened.as_fd(), name.as_ref(), is_directory, create_options) {
                    Ok(()) | Err(Errno::EXIST) => open_beneath(volume, &prefix),
                    Err(error) => Err(error),
                }
            }
            other => other,
        };
        opened = found.map_err(|error| match error {
            Errno::XDEV => io::Error::other(format!(
                "the symbolic link {prefix:?} leads out of the volume; remove it, or choose \
                 another sub path"
            )),
            other => io::Error::other(format!("{prefix:?}: {other}")),
        })?;
    }
    Ok(opened)
}

fn open_beneath(volume: BorrowedFd<'_>, path: &Path) -> Result<OwnedFd, Errno> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let attempts = (0..ATTEMPTS).map(|_| openat2(volume, path, flags, Mode::empty(), resolve));
    let mut final_results = attempts.filter(|opened| !matches!(opened, Err(Errno::AGAIN)));
    final_results.next().unwrap_or(Err(Errno::AGAIN))
}

fn create(
    parent: BorrowedFd<'_>,
    name: &Path,
    is_directory: bool,
    create_options: CreateOptions,
) -> Result<(), Errno> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let (flags, mode) = if is_directory {
        mkdirat(parent, name, Mode::from_raw_mode(create_options.mode))?;
        (flags | OFlags::DIRECTORY, create_options.mode)
    } else {
        (flags | OFlags::CREATE | OFlags::EXCL, 0o644)
    };
    let new = openat(parent, name, flags, Mode::empty())?;
    let VolumeFileOwner { uid, gid, .. } = create_options.owner;
    fchown(&new, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)))?;
    fchmod(&new, Mode::from_raw_mode(mode))
}
