//! Opens the sources of mounts, and creates their mount points.

use std::fs::{self, File, OpenOptions};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::errno::Errno;
use nix::sys::stat::fstat;

use super::super::sys;
use super::super::sys::MountRestriction;
use super::error::IsolateError;

pub(super) fn open_source(path: &Path) -> Result<File, IsolateError> {
    File::open(path).map_err(|error| IsolateError::OpenForRoot {
        path: path.to_owned(),
        error,
    })
}

/// A detached mount of a file or directory of the host.
pub(super) fn clone_source(
    path: &Path,
    restriction: Option<MountRestriction>,
) -> Result<OwnedFd, IsolateError> {
    let tree = sys::clone_tree(open_source(path)?.as_fd());
    let tree = tree.and_then(|tree| restricted(tree, restriction));
    tree.map_err(|errno| IsolateError::MountInRoot {
        path: path.to_owned(),
        errno,
    })
}

pub(super) fn restricted(
    tree: OwnedFd,
    restriction: Option<MountRestriction>,
) -> Result<OwnedFd, Errno> {
    if let Some(restriction) = restriction {
        sys::restrict(tree.as_fd(), restriction)?;
    }
    Ok(tree)
}

/// Clones, in this mount namespace, the mount tree at the path of a file or directory that was
/// opened earlier.
///
/// # Errors
/// The errno of the failed call.
pub(in super::super) fn clone_reopened(opened: &OwnedFd) -> Result<OwnedFd, Errno> {
    let path = fs::read_link(format!("/proc/self/fd/{}", opened.as_raw_fd())).map_err(to_errno)?;
    let mut options = OpenOptions::new();
    let mount_point = options
        .read(true)
        .custom_flags(nix::libc::O_PATH)
        .open(path);
    let mount_point = mount_point.map_err(to_errno)?;
    // A running container may have replaced the path with a symlink.
    let (opened_stat, reopened_stat) = (fstat(opened)?, fstat(&mount_point)?);
    if (opened_stat.st_dev, opened_stat.st_ino) != (reopened_stat.st_dev, reopened_stat.st_ino) {
        return Err(Errno::ESTALE);
    }
    sys::clone_tree(mount_point.as_fd())
}

/// Creates a directory and its parents, following any symlinks.
pub(super) fn make_dir(path: &Path) -> Result<(), Errno> {
    match fs::create_dir_all(path) {
        Err(_) if is_dangling(path) => fs::remove_file(path)
            .and_then(|()| fs::create_dir(path))
            .map_err(to_errno),
        // Such as `/var/run`, in an image without `/run`.
        Err(error) => {
            let link = path.ancestors().find(|above| is_dangling(above));
            let target = link.and_then(|link| Some(link.parent()?.join(link.read_link().ok()?)));
            let created = fs::create_dir_all(target.ok_or_else(|| to_errno(error))?);
            created
                .and_then(|()| fs::create_dir_all(path))
                .map_err(to_errno)
        }
        Ok(()) => Ok(()),
    }
}

/// Whether `path` is a dangling symlink. Images contain links to paths that exist only on a running
/// system.
fn is_dangling(path: &Path) -> bool {
    path.is_symlink() && !path.exists()
}

/// Opens a mount point, creating it if it is missing.
pub(super) fn open_mount_point(path: &Path, directory: bool) -> Result<OwnedFd, Errno> {
    if directory {
        make_dir(path)?;
    } else if !path.exists() {
        if let Some(parent) = path.parent() {
            make_dir(parent)?;
        }
        if is_dangling(path) {
            fs::remove_file(path).map_err(to_errno)?;
        }
        File::create_new(path).map_err(to_errno)?;
    }
    let mut options = OpenOptions::new();
    options.read(true).custom_flags(nix::libc::O_PATH);
    options.open(path).map(OwnedFd::from).map_err(to_errno)
}

pub(super) fn to_errno(error: std::io::Error) -> Errno {
    Errno::from_raw(error.raw_os_error().unwrap_or(nix::libc::EIO))
}
