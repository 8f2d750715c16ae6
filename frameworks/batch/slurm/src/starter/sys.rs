//! The system calls that the standard library lacks. A test compares the numbers with `libc`'s.

#![expect(
    unsafe_code,
    reason = "the starter can use no crate with safe wrappers"
)]

use std::ffi::{CString, c_char, c_int, c_long, c_short, c_ulong};
use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::{AsRawFd, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::sync::atomic::{AtomicBool, Ordering};

const SIGTERM: c_int = 15;
const SIGCHLD: c_int = 17;
const SIG_SETMASK: c_int = 2;
const F_SETFD: c_int = 2;
const FD_CLOEXEC: c_int = 1;
const SFD_CLOEXEC: c_int = 0o2_000_000;
const WNOHANG: c_int = 1;
const POLLIN: c_short = 1;
const PR_SET_DUMPABLE: c_int = 4;
const PR_SET_NAME: c_int = 15;
const PR_SET_CHILD_SUBREAPER: c_int = 36;
pub(super) const O_TRUNC: c_int = 0o1000;

type SignalSet = [u64; 16];
/// Room for a `struct statfs`, which starts with the file system's type.
type FileSystemStatus = [c_long; 32];

/// A descriptor, the awaited events, and those that occurred.
#[repr(C)]
struct PollFd(c_int, c_short, c_short);

unsafe extern "C" {
    pub(super) safe fn getuid() -> u32;
    pub(super) safe fn getgid() -> u32;
    safe fn umask(mask: u32) -> u32;
    safe fn raise(signal: c_int) -> c_int;
    safe fn sigprocmask(how: c_int, new: &SignalSet, old: Option<&mut SignalSet>) -> c_int;
    safe fn signalfd(fd: c_int, signals: &SignalSet, flags: c_int) -> c_int;
    safe fn waitpid(pid: c_int, status: &mut c_int, flags: c_int) -> c_int;
    fn signal(signal: c_int, handler: usize) -> usize;
    fn fcntl(fd: c_int, command: c_int, ...) -> c_int;
    fn prctl(option: c_int, ...) -> c_int;
    fn poll(fds: *mut PollFd, n: c_ulong, timeout: c_int) -> c_int;
    fn statfs(path: *const c_char, status: &mut FileSystemStatus) -> c_int;
}

fn checked(result: c_int) -> io::Result<c_int> {
    match result {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(result),
    }
}

fn set_of(signals: &[c_int]) -> SignalSet {
    let mut set = SignalSet::default();
    set[0] = signals.iter().map(|signal| 1 << (signal - 1)).sum();
    set
}

/// Takes an inherited descriptor, and hides it from children. Call it once for each.
pub(crate) fn adopt(fd: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: the first call proves that the descriptor is open, and nothing else owns it.
    unsafe { checked(fcntl(fd, F_SETFD, FD_CLOEXEC)).map(|_| OwnedFd::from_raw_fd(fd)) }
}

/// Keeps a descriptor open in the next program.
pub(super) fn pass_on(fd: &OwnedFd) -> io::Result<()> {
    // SAFETY: the call has no memory arguments.
    checked(unsafe { fcntl(fd.as_raw_fd(), F_SETFD, 0) }).map(drop)
}

/// Names this process, sets the job's umask, and adopts the job's orphans.
pub(super) fn become_parent(mask: u32) -> io::Result<()> {
    umask(mask);
    // SAFETY: the only memory argument is a static string.
    unsafe {
        prctl(PR_SET_NAME, c"allot-starter".as_ptr());
        checked(prctl(PR_SET_CHILD_SUBREAPER, 1 as c_ulong)).map(drop)
    }
}

pub(crate) fn unblock_signals() -> io::Result<()> {
    checked(sigprocmask(SIG_SETMASK, &set_of(&[]), None)).map(drop)
}

/// Starts a child. In this process, SIGTERM and SIGCHLD stay pending from now on.
pub(super) fn spawn_and_block_signals(command: &mut Command) -> io::Result<Child> {
    static IS_TERMINATED: AtomicBool = AtomicBool::new(false);
    extern "C" fn note(_: c_int) {
        IS_TERMINATED.store(true, Ordering::Relaxed);
    }
    // The child would inherit blocked signals, but it inherits no handler.
    // SAFETY: the handler only sets a flag.
    unsafe { signal(SIGTERM, note as *const () as usize) };
    let child = command.spawn();
    sigprocmask(SIG_SETMASK, &set_of(&[SIGTERM, SIGCHLD]), None);
    // The child may have ended already.
    raise(SIGCHLD);
    if IS_TERMINATED.load(Ordering::Relaxed) {
        raise(SIGTERM);
    }
    child
}

/// Reaps children until `script` ends. Returns `None` once a connection or SIGTERM is pending.
pub(super) fn wait(script: c_int, listener: &impl AsRawFd) -> io::Result<Option<ExitStatus>> {
    let watch = |signal| adopt(checked(signalfd(-1, &set_of(&[signal]), SFD_CLOEXEC))?);
    let (terminated, mut ended) = (watch(SIGTERM)?, File::from(watch(SIGCHLD)?));
    let fds = [
        listener.as_raw_fd(),
        terminated.as_raw_fd(),
        ended.as_raw_fd(),
    ];
    loop {
        let mut polled = fds.map(|fd| PollFd(fd, POLLIN, 0));
        // SAFETY: the array has three entries.
        checked(unsafe { poll(polled.as_mut_ptr(), 3, -1) })?;
        if polled[..2].iter().any(|fd| fd.2 != 0) {
            return Ok(None);
        }
        ended.read_exact(&mut [0; 128])?;
        let mut status = 0;
        while let pid @ 1.. = waitpid(-1, &mut status, WNOHANG) {
            if pid == script {
                return Ok(Some(ExitStatus::from_raw(status)));
            }
        }
    }
}

/// Ends this process with a signal, and without a core dump.
pub(crate) fn die_of(number: c_int) {
    // SAFETY: the calls have no memory arguments, and 0 is the default action.
    unsafe {
        prctl(PR_SET_DUMPABLE, 0 as c_ulong);
        signal(number, 0);
    }
    raise(number);
    let _valid = unblock_signals();
}

/// The magic number of a path's file system.
pub(super) fn file_system_type(path: &Path) -> io::Result<u64> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let mut status = FileSystemStatus::default();
    // SAFETY: the path is a C string, and the buffer is larger than the result.
    checked(unsafe { statfs(path.as_ptr(), &mut status) })?;
    Ok(status[0].cast_unsigned() & 0xffff_ffff)
}

#[cfg(test)]
mod tests {
    use nix::libc;

    use super::*;

    #[test]
    fn the_declarations_agree_with_the_c_library() {
        macro_rules! assert_same {
            ($($name:ident)*) => { $(assert_eq!($name, libc::$name, stringify!($name));)* };
        }
        assert_same!(SIGTERM SIGCHLD SIG_SETMASK F_SETFD FD_CLOEXEC SFD_CLOEXEC WNOHANG POLLIN);
        assert_same!(PR_SET_DUMPABLE PR_SET_NAME PR_SET_CHILD_SUBREAPER O_TRUNC);
        assert_eq!(size_of::<SignalSet>(), size_of::<libc::sigset_t>());
        assert!(size_of::<FileSystemStatus>() >= size_of::<libc::statfs>());
        assert_eq!(file_system_type("/proc".as_ref()).unwrap(), 0x9fa0);
    }
}
