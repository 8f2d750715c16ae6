//! Temporarily changes the user as which one thread accesses files.

use std::ffi::c_ulong;

use nix::errno::Errno;
use nix::sys::prctl;
use nix::unistd::{Gid, getgroups};

use super::act_as;
use super::harden::prctl as set;

/// Capabilities stay as they are when the user changes.
const SECBIT_NO_SETUID_FIXUP: c_ulong = 1 << 2;

/// Does `work` with the file permissions of this uid, gid and groups; `None` changes nothing.
///
/// The kernel clears the thread's parent-death signal when its user changes.
///
/// # Errors
/// `EPERM` when this process may not change its user.
pub(crate) fn with_fs_user<T>(
    user: Option<&(u32, u32, Vec<u32>)>,
    work: impl FnOnce() -> T,
) -> Result<T, Errno> {
    let Some((uid, gid, groups)) = user else {
        return Ok(work());
    };
    let _restore = FsUserGuard::current()?;
    act_as(*uid, *gid, groups)?;
    Ok(work())
}

/// Does `work` with root's permissions, but new files belong to this uid and gid.
///
/// # Errors
/// `EPERM` when this process is not root.
pub(in super::super) fn with_file_owner<T>(
    owner: Option<(u32, u32)>,
    work: impl FnOnce() -> T,
) -> Result<T, Errno> {
    let Some((uid, gid)) = owner else {
        return Ok(work());
    };
    set(libc::PR_SET_SECUREBITS, SECBIT_NO_SETUID_FIXUP, 0)?;
    let done = with_fs_user(Some(&(uid, gid, Vec::new())), work);
    set(libc::PR_SET_SECUREBITS, 0, 0)?;
    done
}

/// Restores a thread's user when it is dropped.
struct FsUserGuard {
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
    dumpable: bool,
}

impl FsUserGuard {
    fn current() -> Result<Self, Errno> {
        // An invalid id changes nothing, and the calls return the current one.
        Ok(Self {
            uid: nix::unistd::setfsuid(u32::MAX.into()).as_raw(),
            gid: nix::unistd::setfsgid(u32::MAX.into()).as_raw(),
            groups: getgroups()?.into_iter().map(Gid::as_raw).collect(),
            dumpable: prctl::get_dumpable()?,
        })
    }
}

impl Drop for FsUserGuard {
    fn drop(&mut self) {
        if act_as(self.uid, self.gid, &self.groups).is_err() {
            // The thread would otherwise do other work with this user's permissions.
            std::process::abort();
        }
        let _ = prctl::set_dumpable(self.dumpable);
    }
}
