//! File access with the permissions of a job's owner.

use std::fs::File;
use std::io;
use std::path::Path;

use allotment_proto::internal::allot::JobUser;
use allotment_security::accounts::{self, Account};
use nix::unistd::geteuid;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

/// Looks up a local account by name. Returns `None` if it does not exist or is root.
pub(crate) fn find(name: &str) -> io::Result<Option<JobUser>> {
    let account = accounts::by_name(name)?.filter(|account| account.uid != 0);
    Ok(account.map(|account| JobUser {
        name: account.name,
        uid: account.uid,
        gid: account.gid,
        groups: account.groups,
    }))
}

/// Runs `work` as `user`, or as this process for `None`. `work` must not spawn a thread, which
/// would keep that user's identity.
pub(crate) fn act_as<T>(
    user: Option<&JobUser>,
    work: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    let Some(user) = user else {
        return work();
    };
    if !geteuid().is_root() {
        return Err(io::Error::other(format!(
            "the queue must run as root to act as user {}",
            user.name
        )));
    }
    let account = Account {
        name: user.name.clone(),
        uid: user.uid,
        gid: user.gid,
        groups: user.groups.clone(),
        home: String::new(),
        is_dynamic: false,
    };
    accounts::act_as(Some(&account), work)
}

/// Opens a file as `user`. Never blocks on a pipe, and does not follow `/proc/self/fd` links to
/// files that this process has open for other users.
pub(crate) fn open(user: Option<&JobUser>, path: &Path, flags: OFlags) -> io::Result<File> {
    let flags = flags | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY;
    let mode = Mode::from_raw_mode(if flags.contains(OFlags::CREATE) {
        0o666
    } else {
        0
    });
    act_as(user, || {
        let guarded =
            user.map(|_| rustix::fs::openat2(CWD, path, flags, mode, ResolveFlags::NO_MAGICLINKS));
        let opened = match guarded {
            None | Some(Err(Errno::NOSYS)) => rustix::fs::open(path, flags, mode),
            Some(opened) => opened,
        };
        Ok(opened?.into())
    })
}

/// Opens a regular file for reading.
pub(crate) fn read(user: Option<&JobUser>, path: &Path) -> io::Result<File> {
    require_regular_file(user, open(user, path, OFlags::RDONLY)?)
}

/// Returns a file that was opened as `user` if it is a regular file, and an error otherwise.
pub(crate) fn require_regular_file(user: Option<&JobUser>, file: File) -> io::Result<File> {
    // Reject `/proc`: a thread can read more about its own process than its user is allowed to.
    let is_procfs =
        user.is_some() && rustix::fs::fstatfs(&file)?.f_type == rustix::fs::PROC_SUPER_MAGIC;
    if is_procfs || !file.metadata()?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    Ok(file)
}

/// Opens an event log for appending.
pub(crate) fn append(user: Option<&JobUser>, path: &str) -> io::Result<File> {
    open(
        user,
        Path::new(path),
        OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND,
    )
}
