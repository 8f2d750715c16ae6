//! Code common to all inits: they keep descriptors at fixed numbers, treat signals as commands,
//! reap all children and write reports.

use std::collections::BTreeSet;
use std::os::fd::{AsFd, RawFd};
use std::time::Duration;

use allotment_projects::internal::{INTERRUPTED_FILE, LEFTOVERS_FILE, LEFTOVERS_TIME};
use allotment_projects::task::MANIFEST_FILE;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::{Pid, getpid, write};

use super::super::protocol::journal::JOURNAL_FD;
use super::super::protocol::report::{InitIdentity, InitReport};
use super::super::sys;
use super::super::sys::tree;
use super::super::sys::{ReapedChild, ReapedUsage, SpawnStage, WaitMode};
use super::logs::TaskLogs;

/// The descriptor at which the launcher places the write end of the report pipe.
pub(in super::super) const REPORT_FD: RawFd = 3;

/// The descriptor of a reusable init's socket to the launcher.
pub(super) const CHANNEL_FD: RawFd = JOURNAL_FD + 1;

/// The descriptor of the init's side of its task's terminal or input pipe.
pub(in super::super) const TERMINAL_FD: RawFd = JOURNAL_FD + 2;

/// The descriptor of the init's handle on the first process of a shared PID namespace.
pub(in super::super) const SHARED_PID_FD: RawFd = JOURNAL_FD + 3;

/// The descriptor of the mount namespace from which each container of a reusable init starts.
pub(in super::super) const BASE_MOUNTS_FD: RawFd = JOURNAL_FD + 4;

/// Asks an init to pass SIGTERM on to its whole tree.
pub(in super::super) const TERMINATE: Signal = Signal::SIGTERM;
/// Asks an init to kill its whole tree.
pub(in super::super) const DESTROY: Signal = Signal::SIGINT;

/// Tells an init that a client has a copy of its task's input pipe.
pub(in super::super) const INPUT_ATTACHED: Signal = Signal::SIGUSR1;

/// How an init signals all processes that its program has started.
#[derive(Debug, Clone, Copy)]
pub(super) enum SignalScope {
    /// The init is PID 1 of its own namespace and signals every other process in it.
    Namespace,
    /// It signals its descendants.
    Tree,
    /// It signals the program's process group and its own descendants.
    GroupAndTree,
    /// It signals only the program's process group, because other processes cannot be listed.
    /// Processes that left the group are killed with the container.
    Group,
}

/// How an init handles the signals that it receives as commands.
#[derive(Debug, Clone, Copy)]
pub(super) struct SignalPolicy {
    /// Whether to ignore signals from processes inside its PID namespace.
    pub(super) only_outside: bool,
    /// The signal that stops the program, sent to the main process only; `None`: every process gets
    /// SIGTERM.
    pub(super) stop_signal: Option<i32>,
}

impl SignalPolicy {
    /// A sender outside this PID namespace appears as PID 0.
    const fn accepts(self, sender: libc::pid_t) -> bool {
        !self.only_outside || sender == 0
    }
}

impl SignalScope {
    /// Forwards SIGTERM.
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

/// Reaps every child that has exited. Returns false if no children remain.
pub(in super::super) fn reap_ended(mut on_ended: impl FnMut(&ReapedChild)) -> bool {
    loop {
        match sys::reap(WaitMode::Poll) {
            Ok(Some(reaped)) => on_ended(&reaped),
            Ok(None) => return true,
            Err(_) => return false,
        }
    }
}

/// Reaps children until `main` has exited, then kills and reaps the remaining ones. Returns the
/// wait status of `main` and the total resource usage.
///
/// In a task that returns a project's files, the remaining ones may go on for a moment. After
/// SIGTERM they have the whole grace period, because a script's shell exits before its program has
/// saved its state.
pub(super) fn supervise_main_process(
    main: Pid,
    scope: SignalScope,
    policy: SignalPolicy,
    mut logs: Option<&mut TaskLogs>,
) -> (i32, ReapedUsage) {
    let mut signals = SigSet::empty();
    for signal in [Signal::SIGCHLD, TERMINATE, DESTROY, INPUT_ATTACHED] {
        signals.add(signal);
    }
    let mut main_status = None;
    let mut usage = ReapedUsage::default();
    let (mut time_left, mut is_killing) = (LEFTOVERS_TIME, false);
    loop {
        let any_left = reap_ended(|reaped| {
            usage.add(&reaped.usage);
            if reaped.pid == main {
                main_status = Some(reaped.status);
            }
        });
        if !any_left {
            // The main process must have been reaped unless the kernel misbehaves. SIGKILL is the
            // best guess in that case.
            return (main_status.unwrap_or(libc::SIGKILL), usage);
        }
        if let Some(status) = main_status {
            if let Some(logs) = &mut logs
                && !std::mem::replace(&mut is_killing, true)
                && logs.sandbox_has(MANIFEST_FILE)
            {
                if !await_leftovers((&signals, policy), logs, time_left, &mut usage) {
                    logs.mark_sandbox(LEFTOVERS_FILE);
                }
                continue;
            }
            // As with Mesos' command executor, a task ends with its main process, and its remaining
            // processes are killed. This repeats to catch processes forked in the meantime.
            scope.kill(main);
            if matches!(scope, SignalScope::Group) {
                return (status, usage);
            }
            if let Ok(Some(reaped)) = sys::reap(WaitMode::Block) {
                usage.add(&reaped.usage);
            }
            continue;
        }
        if let Some(logs) = &mut logs
            && pump_until_signal(&signals, logs, Duration::MAX).is_err()
        {
            // If output and signals cannot be awaited together, detecting the task's exit has
            // priority.
            logs.drain();
        }
        let Ok((signal, sender)) = sys::wait_signal(&signals) else {
            continue;
        };
        let is_accepted = policy.accepts(sender);
        if signal == TERMINATE as i32 && is_accepted {
            if let Some(logs) = logs.as_mut().filter(|it| it.sandbox_has(MANIFEST_FILE)) {
                logs.mark_sandbox(INTERRUPTED_FILE);
            }
            match policy.stop_signal {
                Some(signal) => sys::kill_by_number(main, signal),
                None => {
                    scope.terminate(main);
                    time_left = Duration::MAX;
                }
            }
        } else if signal == DESTROY as i32 && is_accepted {
            is_killing = true;
            scope.kill(main);
        } else if signal == INPUT_ATTACHED as i32
            && is_accepted
            && let Some(logs) = &mut logs
        {
            logs.on_input_attached();
        }
    }
}

/// Copies the output of the processes that have outlived the main one, and returns whether they
/// have ended within `time` and before the container is destroyed.
fn await_leftovers(
    (signals, policy): (&SigSet, SignalPolicy),
    logs: &mut TaskLogs,
    time: Duration,
    usage: &mut ReapedUsage,
) -> bool {
    let deadline = sys::since_boot().saturating_add(time);
    let is_destroy = |(signal, sender)| signal == DESTROY as i32 && policy.accepts(sender);
    while reap_ended(|reaped| usage.add(&reaped.usage)) {
        if pump_until_signal(signals, logs, deadline) != Ok(true)
            || sys::wait_signal(signals).is_ok_and(is_destroy)
        {
            return false;
        }
    }
    true
}

/// Whether a child exits within a few milliseconds. It is not reaped.
pub(super) fn exits_at_once(child: Pid) -> bool {
    const WAIT_MS: u8 = 5;
    sys::pidfd_open(child.as_raw()).is_ok_and(|process| {
        let mut exit = [PollFd::new(process.as_fd(), PollFlags::POLLIN)];
        poll(&mut exit, WAIT_MS) == Ok(1)
    })
}

/// Writes a program's remaining output and builds its exit report. The program does not count as
/// successful if part of its output is missing.
pub(super) fn last_report(
    (status, usage): (i32, ReapedUsage),
    logs: Option<&mut TaskLogs>,
) -> InitReport {
    let write_error = logs.and_then(|logs| {
        logs.drain();
        logs.write_error()
    });
    match write_error {
        Some(errno) if status == 0 => InitReport::Failed {
            stage: SpawnStage::Logs as i32,
            errno: errno as i32,
        },
        _ => InitReport::Ended { status, usage },
    }
}

/// Whether the report pipe has no reader. The launcher may have exited before the parent-death
/// signal was requested.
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

/// This process's PID in the host's namespace. Call it before leaving the launcher's mount
/// namespace.
pub(super) fn host_pid(in_pid_namespace: bool) -> Result<i32, Errno> {
    if !in_pid_namespace {
        return Ok(getpid().as_raw());
    }
    // `/proc` is still the launcher's.
    let link = std::fs::read_link("/proc/self").ok();
    let pid = link.and_then(|link| link.to_str()?.parse().ok());
    pid.ok_or(Errno::ESRCH)
}

/// Records this process in the journal as the init of a container.
pub(super) fn record_init_start(
    container: u128,
    pid: i32,
    pid_namespace: bool,
) -> Result<(), Errno> {
    let report = InitReport::InitStarted(InitIdentity {
        pid,
        since_boot: sys::since_boot(),
        pid_namespace,
    });
    append(JOURNAL_FD, &report.encode(container))
}

/// Copies the task's output until one of the blocked `signals` is pending. Returns false if the
/// time since the boot reaches `deadline` first.
fn pump_until_signal(
    signals: &SigSet,
    logs: &mut TaskLogs,
    deadline: Duration,
) -> Result<bool, Errno> {
    let flags = SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK;
    let arrival = SignalFd::with_flags(signals, flags)?;
    while let Some(time) = deadline.checked_sub(sys::since_boot()) {
        let mut waiting = vec![PollFd::new(arrival.as_fd(), PollFlags::POLLIN)];
        waiting.extend(
            logs.pipes()
                .map(|pipe| PollFd::new(pipe, PollFlags::POLLIN)),
        );
        match poll(&mut waiting, time.try_into().unwrap_or(PollTimeout::NONE)) {
            Err(Errno::EINTR) => continue,
            other => other?,
        };
        let arrived = waiting
            .first()
            .is_some_and(|first| first.any() == Some(true));
        // Copy output even if a signal is pending. Endless output must not delay termination, and
        // endless signals must not delay output.
        logs.pump();
        if arrived {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Writes one record, which is short enough to be written atomically.
pub(super) fn append(fd: RawFd, record: &[u8]) -> Result<(), Errno> {
    loop {
        match write(sys::borrow_fd(fd), record) {
            Err(Errno::EINTR) => {}
            Ok(n) if n < record.len() => return Err(Errno::ENOSPC),
            other => return other.map(drop),
        }
    }
}
