//! The user namespace of a container with an image whose host user is not root.
//!
//! Only the task's processes enter it. The init and the container's other namespaces belong to the
//! host's user namespace, so root in the container cannot change mounts or the network.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

use nix::fcntl::OFlag;
use nix::sched::CloneFlags;
use nix::sys::wait::waitpid;
use nix::unistd::{Pid, pipe2, read};

use super::super::protocol::id_map::IdMap;
use super::super::sys;
use super::super::sys::Fork;
use super::error::IsolateError;

/// The first descriptor number above those that are fixed in an init.
const FIRST_FREE_FD: i32 = 10;

/// Creates the namespace.
///
/// # Errors
/// The kernel refuses to create the namespace or to map its ids.
pub(super) fn create(id_map: &IdMap) -> Result<OwnedFd, IsolateError> {
    try_create(id_map).map_err(|error| IsolateError::UserNamespace { error })
}

/// Forks a temporary process, because a namespace needs one until it has been opened.
fn try_create(id_map: &IdMap) -> io::Result<OwnedFd> {
    let (read_end, write_end) = pipe2(OFlag::O_CLOEXEC)?;
    let Fork::Parent(pid) = sys::fork_into(CloneFlags::CLONE_NEWUSER)? else {
        sys::close_all_but(vec![read_end.as_raw_fd()]);
        let _ = read(&read_end, &mut [0]);
        sys::exit_now(0)
    };
    let opened = fs::write(format!("/proc/{pid}/uid_map"), id_map.uids.lines())
        .and_then(|()| fs::write(format!("/proc/{pid}/gid_map"), id_map.gids.lines()))
        .and_then(|()| File::open(format!("/proc/{pid}/ns/user")));
    drop(write_end);
    waitpid(pid, None)?;
    Ok(sys::dup_above(opened?.as_fd(), FIRST_FREE_FD)?)
}

/// The namespace of a running container, which its init keeps open.
///
/// # Errors
/// The init has exited.
pub(in super::super) fn user_namespace_of(init: Pid) -> io::Result<OwnedFd> {
    for entry in fs::read_dir(format!("/proc/{init}/fd"))? {
        let path = entry?.path();
        if fs::read_link(&path).is_ok_and(|link| link.to_string_lossy().starts_with("user:[")) {
            return Ok(File::open(path)?.into());
        }
    }
    Err(io::ErrorKind::NotFound.into())
}

/// A detached mount of the image layers, with file owners mapped to the namespace's ids.
///
/// # Errors
/// The directory cannot be opened, or cannot be mounted with mapped ids.
pub(super) fn layers(directory: &Path, namespace: BorrowedFd<'_>) -> Result<OwnedFd, IsolateError> {
    let mapped = || -> io::Result<OwnedFd> {
        let tree = sys::clone_tree(File::open(directory)?.as_fd())?;
        sys::map_ids(tree.as_fd(), namespace)?;
        Ok(tree)
    };
    mapped().map_err(|error| IsolateError::IdMappedMount {
        path: directory.to_owned(),
        error,
    })
}
