//! The init of a PID namespace that several containers share.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};

use super::super::sys;
use super::process::reap_ended;

/// Runs the namespace's init: reaps orphans until the namespace is no longer needed.
pub(in super::super) fn run_shared_pid_init(liveness_pipe: OwnedFd) -> ! {
    sys::close_all_but(vec![0, 1, 2, liveness_pipe.as_raw_fd()]);
    let _ = prctl::set_name(c"allot-pod");
    // As for any init, processes in the namespace must not access this program's file or memory.
    let _ = prctl::set_dumpable(false);
    let mut children = SigSet::empty();
    children.add(Signal::SIGCHLD);
    let flags = SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK;
    let Ok(signals) = SignalFd::with_flags(&children, flags) else {
        sys::exit_now(1);
    };
    loop {
        let mut waiting = [
            PollFd::new(liveness_pipe.as_fd(), PollFlags::POLLIN),
            PollFd::new(signals.as_fd(), PollFlags::POLLIN),
        ];
        let polled = poll(&mut waiting, PollTimeout::NONE);
        let [liveness_pipe, _] = waiting;
        match polled {
            Err(Errno::EINTR) => continue,
            // Nothing is ever written to the pipe, so it becomes readable only when all writers
            // have closed it.
            Ok(_) if liveness_pipe.any() != Some(true) => {}
            Ok(_) | Err(_) => sys::exit_now(0),
        }
        while let Ok(Some(_)) = signals.read_signal() {}
        reap_ended(|_| {});
    }
}
