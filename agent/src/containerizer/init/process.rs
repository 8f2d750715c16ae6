//! What every first process does alike: it has its descriptors under fixed numbers, takes signals as
//! orders, reaps everything and writes reports.

use std::collections::BTreeSet;
use std::os::fd::{AsFd, RawFd};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::{Pid, getpid, write};

use super::super::protocol::journal::JOURNAL_FD;
use super::super::protocol::report::{Born, Report};
use super::super::sys;
use super::super::sys::{Reaped, Stage, Usage, Wait};
use super::logs::Logs;
use super::tree;

/// Where the launcher parks the write end of the report pipe.
pub(in super::super) const REPORT_FD: RawFd = 3;

/// Where an init that may serve again has its socket.
pub(super) const ORDERS_FD: RawFd = JOURNAL_FD + 1;

/// Where an init has its side of its task's terminal.
pub(in super::super) const TERMINAL_FD: RawFd = JOURNAL_FD + 2;

/// Where an init holds on to the first process of the namespace that it shares.
pub(in super::super) const SHARED_PID_FD: RawFd = JOURNAL_FD + 3;

/// Where an init that may serve again has the mounts that each of its containers begins with.
pub(in super::super) const LASTING_MOUNTS_FD: RawFd = JOURNAL_FD + 4;

/// Asks an init to pass SIGTERM on to its whole tree.
pub(in super::super) const TERMINATE: Signal = Signal::SIGTERM;
/// Asks an init to kill its whole tree.
pub(in super::super) const DESTROY: Signal = Signal::SIGINT;

/// How a first process reaches everything that its program has begun.
#[derive(Debug, Clone, Copy)]
pub(super) enum Reach {
    /// It is the first of its own pid namespace, and everything else in there is meant.
    Namespace,
    /// As the tree of processes below it.
    Tree,
    /// As the program's process group and the tree below it.
    GroupAndTree,
    /// As the program's process group alone: other processes cannot be listed. What has left the
    /// group ends with the container.
    Group,
}

/// How a first process takes orders.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ordered {
    /// Processes that it can see may not give any.
    pub(super) only_outside: bool,
    /// What its program alone gets when it is to end; `None`: all that runs there gets SIGTERM.
    pub(super) stop_signal: Option<i32>,
}

impl Reach {
    /// Passes SIGTERM on.
    fn terminate(self, main: Pid) {
        match self {
            Self::Namespace => drop(kill(Pid::from_raw(-1), Signal::SIGTERM)),
            Self::Tree | Self::GroupAndTree => {
                tree::signal_tree(getpid(), Signal::SIGTERM, &BTreeSet::new());
            }
            Self::Group => drop(kill(Pid::from_raw(-main.as_raw()), Signal::SIGTERM)),
        }
    }

    fn kill(self, main: Pid) {
        if matches!(self, Self::GroupAndTree | Self::Group) {
            let _ = kill(Pid::from_raw(-main.as_raw()), Signal::SIGKILL);
        }
        match self {
            // Everything in the namespace but its first process, which is this one.
            Self::Namespace => drop(kill(Pid::from_raw(-1), Signal::SIGKILL)),
            Self::Tree | Self::GroupAndTree => tree::kill_tree(getpid(), &BTreeSet::new()),
            Self::Group => {}
        }
    }
}

/// Reaps every child that has ended; false when none is left that could.
pub(in super::super) fn reap_ended(mut on_ended: impl FnMut(&Reaped)) -> bool {
    loop {
        match sys::reap(Wait::Poll) {
            Ok(Some(reaped)) => on_ended(&reaped),
            Ok(None) => return true,
            Err(_) => return false,
        }
    }
}

/// Reaps until the program `main` has ended, then ends and reaps what it left. Its wait status and
/// what all of them used.
pub(super) fn watch(
    main: Pid,
    reach: Reach,
    ordered: Ordered,
    mut logs: Option<&mut Logs>,
) -> (i32, Usage) {
    let mut signals = SigSet::empty();
    for signal in [Signal::SIGCHLD, TERMINATE, DESTROY] {
        signals.add(signal);
    }
    let mut main_status = None;
    let mut usage = Usage::default();
    loop {
        let any_left = reap_ended(|reaped| {
            usage.add(&reaped.usage);
            if reaped.pid == main {
                main_status = Some(reaped.status);
            }
        });
        if !any_left {
            // Without the main process among the reaped that cannot be, except for a kernel that
            // lies; SIGKILL is the honest guess then.
            return (main_status.unwrap_or(libc::SIGKILL), usage);
        }
        if let Some(status) = main_status {
            // A task is its main process, as with Mesos' command executor: what it left behind
            // ends with it. Again and again, for what was forked meanwhile.
            reach.kill(main);
            if matches!(reach, Reach::Group) {
                return (status, usage);
            }
            if let Ok(Some(reaped)) = sys::reap(Wait::Block) {
                usage.add(&reaped.usage);
            }
            continue;
        }
        if let Some(logs) = &mut logs
            && pump_until_signal(&signals, logs).is_err()
        {
            // Without a way to wait for both, the task's end is what matters.
            logs.drain();
        }
        let Ok((signal, sender)) = sys::wait_signal(&signals) else {
            continue;
        };
        // Who is outside this pid namespace shows as sender 0.
        let counts = !ordered.only_outside || sender == 0;
        if signal == TERMINATE as i32 && counts {
            match ordered.stop_signal {
                Some(signal) => sys::kill_number(main, signal),
                None => reach.terminate(main),
            }
        } else if signal == DESTROY as i32 && counts {
            reach.kill(main);
        }
    }
}

/// Writes the rest of a program's output, and says how it ended. It does not count as a success if
/// part of its output is missing.
pub(super) fn last_report((status, usage): (i32, Usage), logs: Option<&mut Logs>) -> Report {
    let lost = logs.and_then(|logs| {
        logs.drain();
        logs.lost()
    });
    match lost {
        Some(errno) if status == 0 => Report::Failed {
            stage: Stage::Logs as i32,
            errno: errno as i32,
        },
        _ => Report::Ended { status, usage },
    }
}

/// Whether nobody reads reports any more. It was asked to be told of the launcher's end, but that
/// may have been before.
pub(super) fn launcher_is_gone() -> bool {
    let reports = sys::borrow_fd(REPORT_FD);
    let mut pipe = [PollFd::new(reports, PollFlags::empty())];
    let polled = poll(&mut pipe, PollTimeout::ZERO);
    let [pipe] = pipe;
    let broken = pipe
        .revents()
        .is_some_and(|events| events.contains(PollFlags::POLLERR));
    polled.is_ok() && broken
}

/// The number of this process as the host counts. Before it leaves the launcher's mounts.
pub(super) fn number_outside(in_pid_namespace: bool) -> Result<i32, Errno> {
    if !in_pid_namespace {
        return Ok(getpid().as_raw());
    }
    // `/proc` is still the launcher's.
    let link = std::fs::read_link("/proc/self").ok();
    let number = link.and_then(|link| link.to_str()?.parse().ok());
    number.ok_or(Errno::ESRCH)
}

/// Enters this process in the journal as the first of a container.
pub(super) fn be_born(container: u128, pid: i32, pid_namespace: bool) -> Result<(), Errno> {
    let born = Report::Born(Born {
        pid,
        since_boot: sys::since_boot(),
        pid_namespace,
    });
    append(JOURNAL_FD, &born.encode(container))
}

/// Moves what the task writes until one of the blocked `signals` is there to be taken.
fn pump_until_signal(signals: &SigSet, logs: &mut Logs) -> Result<(), Errno> {
    let flags = SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK;
    let arrival = SignalFd::with_flags(signals, flags)?;
    loop {
        let mut waiting = vec![PollFd::new(arrival.as_fd(), PollFlags::POLLIN)];
        waiting.extend(
            logs.pipes()
                .map(|pipe| PollFd::new(pipe, PollFlags::POLLIN)),
        );
        match poll(&mut waiting, PollTimeout::NONE) {
            Err(Errno::EINTR) => continue,
            other => other?,
        };
        let arrived = waiting
            .first()
            .is_some_and(|first| first.any() == Some(true));
        // Also when a signal has come: who writes without end must not hold back its own end, and
        // who sends signals without end not its output.
        logs.pump();
        if arrived {
            return Ok(());
        }
    }
}

/// Writes one record: short enough to be written whole or not at all.
pub(super) fn append(fd: RawFd, record: &[u8]) -> Result<(), Errno> {
    loop {
        match write(sys::borrow_fd(fd), record) {
            Err(Errno::EINTR) => {}
            Ok(n) if n < record.len() => return Err(Errno::ENOSPC),
            other => return other.map(drop),
        }
    }
}
