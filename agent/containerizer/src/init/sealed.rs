//! Sealed inits. An init is *sealed* if its containers cannot change their mounts or host name, so
//! that it keeps both for the next container.
//!
//! Copying and dropping the mount namespace and compiling the seccomp filter are a large part of what
//! isolation adds to a short task. A sealed init keeps its namespace and installs the filter in
//! itself, from where its tasks inherit it. It also keeps its IPC namespace while that is empty.

use std::os::fd::RawFd;

use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::stat::Mode;

use super::super::isolators::Mounts;
use super::super::sys;
use super::super::sys::{Hardening, SpawnStage};
use super::process::BASE_MOUNTS_FD;

/// The descriptor of `/proc/self/mountinfo`. It reuses the number of `BASE_MOUNTS_FD`, because a
/// sealed init never returns to its base mounts.
const MOUNTINFO_FD: RawFd = BASE_MOUNTS_FD;

/// Proof that this init is sealed.
#[derive(Debug)]
pub(in super::super) struct SealedInit {
    /// Whether its `/sys` must stay read-only.
    guards_sys: bool,
}

impl SealedInit {
    /// Whether containers with these mounts and privileges leave the mount namespace unchanged.
    pub(super) fn is_possible(mounts: &Mounts, hardening: &Hardening) -> bool {
        hardening.denies_sys_admin() && !mounts.has_per_container_mounts()
    }

    /// Applies to this process the hardening that its tasks can inherit, and removes that from
    /// `hardening`.
    pub(super) fn new(hardening: &mut Hardening) -> Result<Self, (SpawnStage, Errno)> {
        let guards_sys = std::mem::take(&mut hardening.sys_read_only);
        if guards_sys {
            // Repeated for mounts that have appeared since the first task started.
            sys::make_sys_read_only().map_err(|errno| (SpawnStage::Sys, errno))?;
        }
        let flags = OFlag::O_RDONLY | OFlag::O_CLOEXEC;
        open("/proc/self/mountinfo", flags, Mode::empty())
            .and_then(|mountinfo| sys::move_fd_to(mountinfo, MOUNTINFO_FD))
            .map_err(|errno| (SpawnStage::Mount, errno))?;
        if let Some(filter) = hardening.seccomp.take() {
            sys::install_filter(&filter).map_err(|errno| (SpawnStage::Seccomp, errno))?;
        }
        Ok(Self { guards_sys })
    }

    /// Whether this init must not be reused. A mount has propagated from the host; it may be
    /// writable and below `/sys`, and the seccomp filter prevents the init from changing that.
    pub(super) fn is_tainted(&self) -> bool {
        let mut mountinfo = [PollFd::new(
            sys::borrow_fd(MOUNTINFO_FD),
            PollFlags::POLLPRI,
        )];
        self.guards_sys && poll(&mut mountinfo, PollTimeout::ZERO) != Ok(0)
    }
}
