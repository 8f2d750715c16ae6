//! The few system calls that have no safe wrappers.
//!
//! All `unsafe` code of the agent is here and in `spawn`, which starts a task, `harden`, which
//! drops its privileges, `mounts` and `pidfd`. `terminal`: pseudo terminals. `fs_user`: file access
//! as another user. `image_path`: an image opened as its user. `startup`: redirections and other
//! steps before a task's program. `wrapper`: this program as a task's first program. `ipc`: the
//! objects in an IPC namespace. `tree`: process trees without their own PID namespace.
//!
//! Each unsafe block has its own safety comment. Two facts hold for all of them. The launcher and
//! every container init have exactly one thread, so no other thread can hold a lock at a fork.
//! Every pointer passed to the kernel points into memory that outlives the call.

use std::ffi::c_int;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd, RawFd};
use std::time::Duration;

use nix::errno::Errno;
use nix::sched::CloneFlags;
use nix::sys::signal::SigSet;
use nix::unistd::Pid;
use tokio::io::unix::AsyncFd;

mod fs_user;
mod harden;
mod image_path;
mod ipc;
mod mounts;
mod pidfd;
mod spawn;
mod starter;
mod startup;
mod terminal;
pub(crate) mod tree;
mod wrapper;

pub(super) use fs_user::with_file_owner;
pub(crate) use fs_user::with_fs_user;
pub(super) use harden::{BpfInstruction, Hardening, RlimitKind, TaskCapabilities, try_filter};
pub(super) use harden::{install_filter, make_sys_read_only};
pub(super) use image_path::open_image;
pub(super) use ipc::IpcWatch;
pub(super) use mounts::{
    MountRestriction, attach, clone_tree, map_ids, restrict, restrict_path, stop_propagation,
};
pub(super) use pidfd::{pidfd_getfd, pidfd_kill, pidfd_open, since_boot, started_by};
pub(super) use spawn::{
    CgroupJoinHandle, ChildStack, SpawnStage, TaskCredentials, TaskPlan, TaskStreams, spawn_task,
};
pub use starter::{StarterInput, WrapperStarter};
pub(super) use startup::StartupSteps;
pub use terminal::WindowSize;
pub(super) use terminal::{is_terminal, open_terminal, program_side, resize_terminal};
pub use wrapper::restore_wrapped_task;
pub(super) use wrapper::{OwnProgram, TaskWrapper};

/// Takes ownership of a descriptor that this process was started with.
///
/// # Errors
/// `EBADF` when it is not open.
#[expect(unsafe_code, reason = "descriptors arrive as numbers across exec")]
pub(super) fn adopt_fd(fd: RawFd) -> Result<OwnedFd, Errno> {
    // SAFETY: fcntl(F_GETFD) only looks the number up.
    Errno::result(unsafe { libc::fcntl(fd, libc::F_GETFD) })?;
    // SAFETY: the descriptor is open, and nothing else in this process knows its number: the parent
    // process passed it for this purpose only.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Borrows a descriptor that the caller knows to be open for as long as the process lives.
#[expect(unsafe_code, reason = "report pipe and journal have fixed numbers")]
pub(super) fn borrow_fd(fd: RawFd) -> BorrowedFd<'static> {
    // SAFETY: only called with the standard streams and the fixed descriptors of the report pipe
    // and the journal, which are never closed.
    unsafe { BorrowedFd::borrow_raw(fd) }
}

/// Moves `fd` to the number `to`, closed on exec, replacing what was there.
#[expect(
    unsafe_code,
    reason = "descriptor numbers are fixed for container inits"
)]
pub(super) fn move_fd_to(fd: OwnedFd, to: RawFd) -> Result<(), Errno> {
    if fd.as_raw_fd() == to {
        let _ = fd.into_raw_fd();
        return Ok(());
    }
    // SAFETY: dup3 has no memory arguments; `to` is not owned by any `OwnedFd` of this process:
    // the launcher takes these numbers before it opens other descriptors and keeps them, and an
    // init, a fork that never returns, is done with what it has inherited under them.
    Errno::result(unsafe { libc::dup3(fd.as_raw_fd(), to, libc::O_CLOEXEC) })?;
    Ok(())
}

/// Duplicates `fd` to a number of at least `min`, closed on exec.
#[expect(unsafe_code, reason = "F_DUPFD_CLOEXEC returns a bare number")]
pub(super) fn dup_above(fd: BorrowedFd<'_>, min: RawFd) -> Result<OwnedFd, Errno> {
    // SAFETY: fcntl(F_DUPFD_CLOEXEC) has no memory arguments.
    let copy = Errno::result(unsafe { libc::fcntl(fd.as_raw_fd(), libc::F_DUPFD_CLOEXEC, min) })?;
    // SAFETY: the kernel just created the descriptor, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(copy) })
}

/// Closes every descriptor from `first` up.
#[expect(unsafe_code, reason = "close_range has no safe wrapper")]
pub(super) fn close_from(first: RawFd) {
    // SAFETY: only forks of the launcher and of inits call this; they never return to code that
    // owns the descriptors, and they end with `_exit` or exec, so nothing is closed twice.
    unsafe { libc::syscall(libc::SYS_close_range, first, c_int::MAX, 0) };
}

/// Registers a descriptor with the runtime for readiness events.
#[expect(unsafe_code, reason = "the runtime cannot know who closes the number")]
pub(super) fn watch(fd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an `OwnedFd` refers to the same open file for as long as it lives, and the runtime
    // deregisters it before it is dropped.
    Ok(unsafe { AsyncFd::register(fd) }?)
}

/// Closes every descriptor that is not listed.
#[expect(unsafe_code, reason = "close_range has no safe wrapper")]
pub(super) fn close_all_but(mut keep_open: Vec<RawFd>) {
    keep_open.sort_unstable();
    let mut first = 0;
    for fd in keep_open {
        if first < fd {
            // SAFETY: as in `close_from`: only called in a fork that never returns to the
            // descriptors' owners.
            unsafe { libc::syscall(libc::SYS_close_range, first, fd - 1, 0) };
        }
        first = first.max(fd + 1);
    }
    close_from(first);
}

/// Resets every signal to its default action. Signals that the parent process ignores, and SIGPIPE,
/// which Rust ignores, would otherwise stay ignored in every task.
///
/// Call it only in a process that blocks all signals, as the launcher does, so that none can
/// arrive.
#[expect(
    unsafe_code,
    reason = "sigaction has no safe wrapper for all numbers at once"
)]
pub(super) fn default_signals() {
    // Invalid signal numbers and signals that cannot be changed fail harmlessly.
    for signal in 1..=64 {
        // The C library refuses 32 and 33, which its `posix_spawn` leaves ignored.
        let (default, mask_len) = ([0_u64; 4], size_of::<u64>());
        // SAFETY: zeros are the kernel's `struct sigaction` for SIG_DFL, which runs no code of ours.
        unsafe {
            let none = std::ptr::null::<u64>();
            libc::syscall(
                libc::SYS_rt_sigaction,
                signal,
                default.as_ptr(),
                none,
                mask_len,
            )
        };
    }
}

/// Which side of a fork this is.
#[derive(Debug)]
pub(super) enum Fork {
    Parent(Pid),
    Child,
}

/// Forks, with the child in the new `namespaces`.
#[expect(unsafe_code, reason = "fork and clone have no safe wrapper")]
pub(super) fn fork_into(namespaces: CloneFlags) -> Result<Fork, Errno> {
    let pid = if namespaces.is_empty() {
        // SAFETY: the launcher has one thread, so the child may use every function, allocating
        // ones included.
        unsafe { libc::fork() }
    } else {
        // The C library offers no fork with flags. The bare call skips its fork handlers, of
        // which a single-threaded process has none that matter.
        let flags = namespaces.bits() | libc::SIGCHLD;
        // SAFETY: without CLONE_VM and with a null stack the child continues on its own copy of
        // this stack, exactly as after fork(); the launcher has one thread.
        let raw =
            unsafe { libc::syscall(libc::SYS_clone, flags, 0_usize, 0_usize, 0_usize, 0_usize) };
        c_int::try_from(raw).unwrap_or(-1)
    };
    match Errno::result(pid)? {
        0 => Ok(Fork::Child),
        pid => Ok(Fork::Parent(Pid::from_raw(pid))),
    }
}

/// Sends a signal by number, because real-time signals have no name. The child must not have been
/// reaped.
#[expect(unsafe_code, reason = "nix knows named signals alone")]
pub(super) fn kill_by_number(child: Pid, signal: c_int) {
    // SAFETY: the call has no memory arguments.
    let _ = unsafe { libc::kill(child.as_raw(), signal) };
}

/// Exits this process immediately, without running destructors or exit handlers.
#[expect(
    unsafe_code,
    reason = "a forked child must not run the parent's exit handlers"
)]
pub(super) fn exit_now(status: c_int) -> ! {
    // SAFETY: _exit never returns and touches no memory of ours.
    unsafe { libc::_exit(status) }
}

/// An exited child, with the resource usage of it and its reaped descendants.
#[derive(Debug)]
pub(super) struct ReapedChild {
    pub(super) pid: Pid,
    /// As `wait` returns it.
    pub(super) status: c_int,
    pub(super) usage: ReapedUsage,
}

/// CPU time and peak resident size.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ReapedUsage {
    pub(super) user: Duration,
    pub(super) system: Duration,
    pub(super) max_rss_bytes: u64,
}

impl ReapedUsage {
    fn from_raw(raw: &libc::rusage) -> Self {
        let duration = |time: libc::timeval| {
            Duration::from_secs(u64::try_from(time.tv_sec).unwrap_or(0))
                + Duration::from_micros(u64::try_from(time.tv_usec).unwrap_or(0))
        };
        Self {
            user: duration(raw.ru_utime),
            system: duration(raw.ru_stime),
            max_rss_bytes: u64::try_from(raw.ru_maxrss)
                .unwrap_or(0)
                .saturating_mul(1024),
        }
    }

    /// Adds the usage of another process.
    pub(super) fn add(&mut self, other: &Self) {
        self.user += other.user;
        self.system += other.system;
        self.max_rss_bytes = self.max_rss_bytes.max(other.max_rss_bytes);
    }
}

/// Whether waiting may block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitMode {
    Block,
    Poll,
}

/// Reaps one exited child. Returns `None` if none has exited yet, and `ECHILD` if there are no
/// children.
#[expect(unsafe_code, reason = "wait4 has no safe wrapper")]
pub(super) fn reap(wait: WaitMode) -> Result<Option<ReapedChild>, Errno> {
    let options = match wait {
        WaitMode::Block => 0,
        WaitMode::Poll => libc::WNOHANG,
    };
    let mut status: c_int = 0;
    // SAFETY: a zeroed rusage is a valid one.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    let pid = loop {
        // SAFETY: both pointers are to live locals that wait4 only writes to.
        let pid = Errno::result(unsafe {
            libc::wait4(-1, &raw mut status, options | libc::__WALL, &raw mut usage)
        });
        if pid != Err(Errno::EINTR) {
            break pid?;
        }
    };
    Ok((pid != 0).then(|| ReapedChild {
        pid: Pid::from_raw(pid),
        status,
        usage: ReapedUsage::from_raw(&usage),
    }))
}

/// Waits for one of the blocked signals in `set`. Also returns the sender's PID (0: outside this
/// PID namespace, or the kernel).
#[expect(unsafe_code, reason = "sigwaitinfo has no safe wrapper")]
pub(super) fn wait_signal(set: &SigSet) -> Result<(c_int, libc::pid_t), Errno> {
    // SAFETY: a zeroed siginfo_t is a valid one; both pointers outlive the call.
    let (signal, info) = unsafe {
        let mut info: libc::siginfo_t = std::mem::zeroed();
        (libc::sigwaitinfo(set.as_ref(), &raw mut info), info)
    };
    let signal = Errno::result(signal)?;
    // SAFETY: si_pid is plain data in the zeroed union, filled in or not.
    Ok((signal, unsafe { info.si_pid() }))
}

/// Makes only this thread access files as another user. The change is not undone automatically.
///
/// # Errors
/// `EPERM` if this process may not change its user.
#[expect(
    unsafe_code,
    reason = "the safe wrappers change every thread of the process"
)]
pub(crate) fn act_as(uid: u32, gid: u32, groups: &[u32]) -> Result<(), Errno> {
    // SAFETY: the raw calls change the calling thread only; the pointer is to a live slice. The
    // caller ends the thread or changes it back, so no other work runs with these credentials.
    unsafe {
        Errno::result(libc::syscall(
            libc::SYS_setgroups,
            groups.len(),
            groups.as_ptr(),
        ))?;
        libc::syscall(libc::SYS_setfsgid, gid);
        libc::syscall(libc::SYS_setfsuid, uid);
        // The calls return the previous id, so a second call shows whether the change succeeded.
        let (now_gid, now_uid) = (
            libc::syscall(libc::SYS_setfsgid, u32::MAX),
            libc::syscall(libc::SYS_setfsuid, u32::MAX),
        );
        if (now_gid, now_uid) != (i64::from(gid), i64::from(uid)) {
            return Err(Errno::EPERM);
        }
    }
    Ok(())
}
