//! The process that supervises an additional program in a running container, inside the container's
//! namespaces and beside its init. The program belongs to a session or a nested container.
//!
//! Like an init, it is a fork of the launcher and never calls exec. The program's orphans become
//! its children and are killed with it. It is in none of the container's cgroups, so a container
//! that has exhausted its memory or process limit can still be inspected, provided that the program
//! itself fits.

use std::fs;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};

use nix::errno::Errno;
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl;
use nix::sys::stat::fstat;
use nix::unistd::{Gid, Pid, Uid, fchown, getpid};

use super::super::isolators::remount_proc;
use super::super::protocol::journal::JOURNAL_FD;
use super::super::protocol::report::InitReport;
use super::super::sys;
use super::super::sys::{ChildStack, SpawnStage, TaskPlan, TaskStreams};
use super::logs::{LogStreamSettings, TaskLogs};
use super::process::{
    DESTROY, REPORT_FD, SignalPolicy, SignalScope, append, host_pid, last_report, launcher_is_gone,
    record_init_start, supervise_main_process,
};

/// The parameters of one exec init.
#[derive(Debug)]
pub(in super::super) struct ExecInit {
    /// The uuid of the session or nested container, for reports.
    pub(in super::super) uuid: u128,
    /// A handle on the container's first process.
    pub(in super::super) container: OwnedFd,
    /// The container's namespaces that differ from the launcher's. The exec init was already forked
    /// into the container's PID namespace.
    pub(in super::super) namespaces: CloneFlags,
    pub(in super::super) task: TaskPlan,
    pub(in super::super) stdio: ExecStdio,
    pub(in super::super) lifetime: ExecLifetime,
}

/// The program's standard streams.
#[derive(Debug)]
pub(in super::super) enum ExecStdio {
    /// Streams whose other ends another process holds.
    Passed {
        /// Stdin, stdout and stderr.
        streams: [OwnedFd; 3],
        /// Whether all three are the same terminal.
        terminal: bool,
    },
    /// Empty stdin; stdout and stderr go to files in the program's sandbox.
    Logged {
        /// The empty stdin.
        empty_stdin: OwnedFd,
        directory: OwnedFd,
        log_settings: [LogStreamSettings; 2],
    },
}

impl ExecStdio {
    fn descriptors(&self) -> Vec<RawFd> {
        match self {
            Self::Passed { streams, .. } => streams.iter().map(AsRawFd::as_raw_fd).collect(),
            Self::Logged {
                empty_stdin,
                directory,
                ..
            } => vec![empty_stdin.as_raw_fd(), directory.as_raw_fd()],
        }
    }
}

/// How long an exec init lives, unless its program or its container exits first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum ExecLifetime {
    /// As long as the launcher.
    Session,
    /// As long as any other container. Its reports are also written to the journal.
    Container {
        /// Whether it survives the launcher.
        outlives_launcher: bool,
    },
}

impl ExecInit {
    /// Runs the exec init; never returns to the launcher's code.
    pub(in super::super) fn run(self, stack: &mut ChildStack) -> ! {
        let (uuid, lifetime) = (self.uuid, self.lifetime);
        let in_pid_namespace = self.namespaces.contains(CloneFlags::CLONE_NEWPID);
        // As in an init, this happens before the launcher's lock is closed with its other
        // descriptors.
        let entered = match lifetime {
            ExecLifetime::Session => Ok(()),
            ExecLifetime::Container { .. } => host_pid(in_pid_namespace)
                .and_then(|pid| record_init_start(uuid, pid, false))
                .map_err(|errno| (SpawnStage::Journal, errno)),
        };
        let mut kept_fds = vec![0, 1, 2, REPORT_FD, self.container.as_raw_fd()];
        kept_fds.extend(self.stdio.descriptors());
        kept_fds.extend(self.task.descriptors());
        if lifetime != ExecLifetime::Session {
            kept_fds.push(JOURNAL_FD);
        }
        sys::close_all_but(kept_fds);
        let _ = prctl::set_name(match lifetime {
            ExecLifetime::Session => c"allot-session",
            ExecLifetime::Container { .. } => c"allot-nested",
        });
        let _ = prctl::set_child_subreaper(true);
        if lifetime
            != (ExecLifetime::Container {
                outlives_launcher: true,
            })
        {
            let _ = prctl::set_pdeathsig(DESTROY);
            if launcher_is_gone() {
                sys::exit_now(1);
            }
        }
        let report = |report: InitReport| {
            let record = report.encode(uuid);
            if lifetime != ExecLifetime::Session {
                // Write the journal first, for a later launcher.
                let _ = append(JOURNAL_FD, &record);
            }
            // A launcher that is gone needs no report.
            let _ = append(REPORT_FD, &record);
        };
        match entered.and_then(|()| self.start(stack)) {
            Ok((main, mut logs)) => {
                report(InitReport::Started);
                let scope = signal_scope();
                let signal_policy = SignalPolicy {
                    only_outside: in_pid_namespace,
                    stop_signal: None,
                };
                let ended = supervise_main_process(main, scope, signal_policy, logs.as_mut());
                report(last_report(ended, logs.as_mut()));
                sys::exit_now(0)
            }
            Err((stage, errno)) => {
                report(InitReport::Failed {
                    stage: stage as i32,
                    errno: errno as i32,
                });
                sys::exit_now(1)
            }
        }
    }

    /// Starts the program. Only the program holds the streams afterwards, so their other ends see
    /// EOF once it and all its descendants have exited.
    fn start(self, stack: &mut ChildStack) -> Result<(Pid, Option<TaskLogs>), (SpawnStage, Errno)> {
        let other_namespaces = self.namespaces - CloneFlags::CLONE_NEWPID;
        if !other_namespaces.is_empty() {
            setns(self.container.as_fd(), other_namespaces)
                .map_err(|errno| (SpawnStage::Enter, errno))?;
        }
        let owner = self.task.owner();
        let mut logs = None;
        let (streams, terminal) = match self.stdio {
            ExecStdio::Passed { streams, terminal } => (streams, terminal),
            ExecStdio::Logged {
                empty_stdin,
                directory,
                log_settings,
            } => {
                let opened = TaskLogs::open_in(&directory, owner, log_settings);
                let (opened, [out, err]) = opened.map_err(|errno| (SpawnStage::Output, errno))?;
                logs = Some(opened);
                ([empty_stdin, out, err], false)
            }
        };
        let [input, output, error] = &streams;
        if let Some((uid, gid)) = owner {
            // Lets the program open `/dev/stdout` and similar paths.
            let is_pipe = |stream: &&OwnedFd| {
                fstat(stream).is_ok_and(|found| found.st_mode & libc::S_IFMT == libc::S_IFIFO)
            };
            for pipe in streams.iter().filter(is_pipe) {
                let _ = fchown(pipe, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)));
            }
        }
        let task_streams = if terminal {
            if let Some((uid, gid)) = owner {
                // Lets the program open its terminal by name.
                let _ = fchown(input, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)));
            }
            TaskStreams::Terminal(input.as_raw_fd())
        } else {
            TaskStreams::All([input.as_raw_fd(), output.as_raw_fd(), error.as_raw_fd()])
        };
        Ok((sys::spawn_task(&self.task, task_streams, stack)?, logs))
    }
}

/// How this process can signal the program's processes.
fn signal_scope() -> SignalScope {
    // In a PID namespace without its own `/proc`, the listed PIDs refer to different processes
    // here. Mounting another `/proc` may not be possible either.
    let is_listed = || {
        fs::read_link("/proc/self").is_ok_and(|link| link.to_str() == Some(&getpid().to_string()))
    };
    if is_listed() || remount_proc().is_ok() && is_listed() {
        SignalScope::GroupAndTree
    } else {
        SignalScope::Group
    }
}
