//! File access with the permissions of another account.
//!
//! The calling thread becomes that user for the duration, so the kernel decides, with access lists,
//! quotas and network file systems, and nothing can change between a check and the use.

use std::io;

use nix::unistd::{getegid, geteuid, getgroups};
use rustix::thread::{Gid, Uid, set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use super::Account;

/// A root thread's group and supplementary groups. Dropping it restores them, and root.
struct RootCredentialsGuard(Gid, Vec<Gid>);

impl Drop for RootCredentialsGuard {
    fn drop(&mut self) {
        let restored = set_thread_res_uid(None, Uid::ROOT, None)
            .and_then(|()| set_thread_res_gid(None, self.0, None))
            .and_then(|()| set_thread_groups(&self.1));
        if let Err(error) = restored {
            // Otherwise the thread would do other work with this user's permissions.
            tracing::error!(%error, "a thread cannot become root again");
            std::process::abort();
        }
    }
}

/// Runs `work` as `account`, or with `None` as this process. `work` must start no thread, which
/// would stay that user.
///
/// # Errors
/// This process is neither root nor that account, or `work` fails.
pub fn act_as<T>(account: Option<&Account>, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let own_uid = geteuid();
    let Some(account) = account.filter(|account| account.uid != own_uid.as_raw()) else {
        return work();
    };
    if !own_uid.is_root() {
        return Err(io::Error::other(format!(
            "this process must run as root to act as user {}",
            account.name
        )));
    }
    let current_groups = getgroups()?.into_iter();
    let current_groups = current_groups.map(|gid| Gid::from_raw(gid.as_raw()));
    let _restore_guard =
        RootCredentialsGuard(Gid::from_raw(getegid().as_raw()), current_groups.collect());
    let groups: Vec<Gid> = account.groups.iter().copied().map(Gid::from_raw).collect();
    set_thread_groups(&groups)?;
    set_thread_res_gid(None, Gid::from_raw(account.gid), None)?;
    set_thread_res_uid(None, Uid::from_raw(account.uid), None)?;
    work()
}
