//! The first process of a container: sets up isolation, starts the task, reaps all children and
//! reports the task's exit.
//!
//! It is a fork of the launcher that never calls exec, so it adds only a few dozen KiB to a task's
//! memory. Where possible, it is then reused for the next container ([`super::reuse`]).

use std::os::fd::{AsRawFd as _, OwnedFd};

use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl;
use nix::sys::signal::Signal;
use nix::sys::stat::Mode;
use nix::unistd::{Pid, getppid, sethostname};

use super::super::isolators::{HostHandles, Mounts, UserNamespace, WarmRoot, clone_reopened};
use super::super::protocol::journal::JOURNAL_FD;
use super::super::protocol::messages;
use super::super::protocol::messages::LaunchRequest;
use super::super::protocol::report::{self, InitReport};
use super::super::sys;
use super::super::sys::{ChildStack, IpcWatch, SpawnStage, TaskPlan, TaskStreams, WindowSize};
use super::logs;
use super::logs::{LogStreamSettings, TaskLogs};
use super::next;
use super::process::{
    BASE_MOUNTS_FD, CHANNEL_FD, DESTROY, REPORT_FD, SHARED_PID_FD, SignalPolicy, SignalScope,
    TERMINAL_FD, append, exits_at_once, host_pid, last_report, launcher_is_gone, record_init_start,
    supervise_main_process,
};
use super::sealed::SealedInit;

/// The parameters and state of one container's init.
#[derive(Debug)]
pub(in super::super) struct ContainerInit {
    /// The container's uuid, for reports.
    pub(in super::super) container: u128,
    pub(in super::super) task: TaskPlan,
    /// The settings of stdout and stderr.
    pub(in super::super) logs: [LogStreamSettings; 2],
    /// The mounts that the init sets up first; `None` if the container uses the host's mounts.
    pub(in super::super) mounts: Option<Mounts>,
    /// The user namespace that the init creates first if the agent is not root.
    pub(in super::super) user_namespace: Option<UserNamespace>,
    /// The network namespace to enter; `None`: the launcher's.
    pub(in super::super) network: Option<OwnedFd>,
    /// The task group's IPC namespace, which the init enters.
    pub(in super::super) ipc: Option<OwnedFd>,
    /// The container's host name, if it differs from the host's.
    pub(in super::super) hostname: Option<String>,
    /// The signal for a graceful stop, sent to the main process only; `None`: every process gets
    /// SIGTERM.
    pub(in super::super) stop_signal: Option<i32>,
    /// False for a plain process of an unprivileged agent, which could not enter a hidden init.
    pub(in super::super) task_may_be_root: bool,
    /// The size of the task's terminal, if it has one.
    pub(in super::super) terminal: Option<WindowSize>,
    /// Otherwise, if present, its input is a pipe, which closes after its first client or never.
    pub(in super::super) stdin_closes: Option<bool>,
    /// Whether the task's start may be reported together with its exit.
    pub(in super::super) may_be_short: bool,
    /// Whether this process is PID 1 of its own namespace.
    pub(in super::super) pid_namespace: bool,
    /// Set in a shared PID namespace, whose first process lives as long as this descriptor is open.
    pub(in super::super) shared_pid: Option<OwnedFd>,
    /// The launcher whose exit kills the container; `None`: the container survives the launcher.
    pub(in super::super) exits_with_launcher: Option<Pid>,
    /// The soft and hard limits on open files for tasks.
    pub(in super::super) open_files: (u64, u64),
    /// The socket on which the next container arrives; `None`: this init is not reused.
    pub(in super::super) reuse_channel: Option<OwnedFd>,
    /// The namespaces that are recreated for each container.
    pub(in super::super) recreated_namespaces: CloneFlags,
    /// Set from its second container on, if its containers share their mounts.
    pub(in super::super) sealed: Option<SealedInit>,
    /// Set if it keeps the root of its image for the next container.
    pub(in super::super) warm_root: Option<WarmRoot>,
    /// Set while its containers share one IPC namespace, which each has left empty.
    pub(in super::super) ipc_watch: Option<IpcWatch>,
    /// This process's PID in the host's namespace, once it is known.
    pub(in super::super) host_pid: Option<i32>,
}

/// The stdout and stderr settings of a launch.
pub(in super::super) fn log_settings(launch: &LaunchRequest) -> [LogStreamSettings; 2] {
    let stream_settings = |size_max, files_max| LogStreamSettings {
        size_max,
        files_max,
        to_stdout: false,
        is_hidden: launch.logs.as_ref().is_some_and(|logs| logs.are_hidden),
    };
    let from_limits = |logs: &messages::LaunchLogLimits| {
        [
            stream_settings(logs.stdout_size_max, logs.stdout_files_max),
            stream_settings(logs.stderr_size_max, logs.stderr_files_max),
        ]
    };
    let [stdout, mut stderr] = launch.logs.as_ref().map(from_limits).unwrap_or_default();
    let confinement = launch.confinement.as_ref();
    stderr.to_stdout = confinement.is_some_and(|confinement| confinement.stderr_to_stdout);
    [stdout, stderr]
}

impl ContainerInit {
    /// Runs the init; never returns to the launcher's code.
    pub(in super::super) fn run(mut self, stack: &mut ChildStack) -> ! {
        // This precedes closing the launcher's lock with its other descriptors, so the next holder
        // of the lock finds every init in the journal.
        let recorded = self.record_in_journal();
        let may_seal = (self.mounts.as_ref())
            .is_some_and(|mounts| SealedInit::is_possible(mounts, self.task.hardening()));
        let entered = self.enter_user_namespace();
        // The network comes before the mounts, because some mounted files describe it.
        let mounted = entered.and_then(|()| self.enter_network());
        // Volumes arrive as descriptors, so they are mounted before the descriptors are closed.
        let mounted = mounted.and_then(|()| self.mount());
        let mut kept_fds = vec![0, 1, 2, REPORT_FD, JOURNAL_FD];
        kept_fds.extend(self.task.descriptors());
        kept_fds.extend(self.warm_root.iter().flat_map(WarmRoot::descriptors));
        let channel = self.reuse_channel.take();
        let mut is_reusable = channel.is_some_and(|fd| sys::move_fd_to(fd, CHANNEL_FD).is_ok());
        if is_reusable {
            kept_fds.push(CHANNEL_FD);
        }
        let mounted = mounted.map(|base_mounts| {
            if let Some(base_mounts) = base_mounts {
                is_reusable &= sys::move_fd_to(base_mounts, BASE_MOUNTS_FD).is_ok();
                kept_fds.push(BASE_MOUNTS_FD);
            }
        });
        if let Some(shared_pid) = &self.shared_pid {
            // No descriptor that is still needed has that number.
            let _ = shared_pid
                .try_clone()
                .map(|shared_pid| sys::move_fd_to(shared_pid, SHARED_PID_FD));
            kept_fds.push(SHARED_PID_FD);
        }
        // Most importantly, this closes the launcher's socket, which must close when the launcher
        // dies.
        sys::close_all_but(kept_fds);
        if self.warm_root.is_some() {
            self.ipc_watch = IpcWatch::new();
        }
        let isolated = recorded
            .map_err(|errno| (SpawnStage::Journal, errno))
            .and(mounted);
        let started = isolated.and_then(|()| self.start(stack));
        is_reusable &= self.supervise(started);
        while is_reusable && let Some(received) = next::wait(CHANNEL_FD) {
            let started = self
                .reuse_for(received, may_seal)
                .and_then(|()| self.spawn(stack));
            is_reusable = self.supervise(started);
        }
        sys::exit_now(0)
    }

    fn enter_user_namespace(&mut self) -> Result<(), (SpawnStage, Errno)> {
        let Some(namespace) = self.user_namespace.take() else {
            return Ok(());
        };
        let failed = |errno| (SpawnStage::UserNamespace, errno);
        namespace.enter().map_err(failed)?;
        if let Some(wrapper) = self.task.wrapper() {
            let protected = wrapper.protect(clone_reopened);
            protected.map_err(|errno| (SpawnStage::Wrapper, errno))?;
        }
        if let Some(mounts) = &mut self.mounts {
            mounts.clone_in_namespace()?;
        }
        namespace.spawn_port_proxy()
    }

    pub(super) fn enter_network(&mut self) -> Result<(), (SpawnStage, Errno)> {
        let failed = |errno| (SpawnStage::Network, errno);
        if let Some(network) = self.network.take() {
            setns(network, CloneFlags::CLONE_NEWNET).map_err(failed)?;
        }
        if let Some(ipc) = self.ipc.take() {
            setns(ipc, CloneFlags::CLONE_NEWIPC).map_err(|errno| (SpawnStage::Enter, errno))?;
        }
        if let Some(name) = &self.hostname {
            sethostname(name).map_err(failed)?;
        }
        Ok(())
    }

    /// Sets up the container's mounts. If this init is reusable, returns the mount namespace with
    /// the mounts that outlast the container.
    fn mount(&mut self) -> Result<Option<OwnedFd>, (SpawnStage, Errno)> {
        let Some(mounts) = &mut self.mounts else {
            return Ok(None);
        };
        if mounts.has_image() {
            return self.mount_image().map(|()| None);
        }
        mounts.mount_base()?;
        let mut base_mounts = None;
        if self.reuse_channel.is_some() {
            let failed = |errno| (SpawnStage::Mount, errno);
            let flags = OFlag::O_RDONLY | OFlag::O_CLOEXEC;
            let namespace = open("/proc/self/ns/mnt", flags, Mode::empty()).map_err(failed)?;
            unshare(CloneFlags::CLONE_NEWNS).map_err(failed)?;
            base_mounts = Some(namespace);
        }
        mounts.mount_per_container()?;
        mounts.close_trees();
        Ok(base_mounts)
    }

    fn mount_image(&mut self) -> Result<(), (SpawnStage, Errno)> {
        let Some(mounts) = self.mounts.take() else {
            return Ok(());
        };
        let host = self
            .reuse_channel
            .as_ref()
            .and_then(|_| HostHandles::open(&mounts));
        mounts.mount_base()?;
        mounts.mount_per_container()?;
        self.warm_root = host.and_then(|host| WarmRoot::new(mounts, host));
        if self.warm_root.is_none() {
            self.reuse_channel = None;
        }
        Ok(())
    }

    /// Supervises a container until it exits, or exits if it failed to start. Returns whether this
    /// init can be reused.
    fn supervise(&mut self, started: Result<(Pid, TaskLogs), (SpawnStage, Errno)>) -> bool {
        self.task.close_launch_fds();
        match started {
            Ok((main, mut logs)) => {
                let started = self.record(InitReport::Started);
                // A start that is reported with the exit wakes the launcher and the agent only once.
                let is_short = self.may_be_short && exits_at_once(main);
                if !is_short {
                    notify_launcher(&started);
                }
                let scope = if self.pid_namespace {
                    SignalScope::Namespace
                } else {
                    SignalScope::Tree
                };
                let signal_policy = SignalPolicy {
                    only_outside: self.is_in_pid_namespace(),
                    stop_signal: self.stop_signal,
                };
                let ended = supervise_main_process(main, scope, signal_policy, Some(&mut logs));
                let report = last_report(ended, Some(&mut logs));
                let ipc = self.ipc_watch.as_ref();
                let is_tainted = self.sealed.as_ref().is_some_and(SealedInit::is_tainted)
                    || self
                        .warm_root
                        .as_mut()
                        .is_some_and(|root| !root.vacate(ipc));
                if is_tainted {
                    // Close the socket before the report, after which the launcher may send the
                    // next container.
                    drop(sys::adopt_fd(CHANNEL_FD));
                }
                let ended = self.record(report);
                notify_launcher([started, ended][usize::from(!is_short)..].as_flattened());
                if matches!(report, InitReport::Failed { .. }) {
                    sys::exit_now(1)
                }
                !is_tainted
            }
            Err((stage, errno)) => {
                notify_launcher(&self.record(InitReport::Failed {
                    stage: stage as i32,
                    errno: errno as i32,
                }));
                sys::exit_now(1)
            }
        }
    }

    /// Records this init in the journal. An init that the next launcher could not find must not
    /// start anything.
    pub(super) fn record_in_journal(&mut self) -> Result<(), Errno> {
        let pid = match self.host_pid {
            Some(number) => number,
            None => host_pid(self.is_in_pid_namespace())?,
        };
        self.host_pid = Some(pid);
        record_init_start(self.container, pid, self.pid_namespace)
    }

    /// Sets this process's name, parent-death signal and other attributes, and starts the task of
    /// its first container.
    fn start(&self, stack: &mut ChildStack) -> Result<(Pid, TaskLogs), (SpawnStage, Errno)> {
        let _ = prctl::set_name(c"allot-init");
        if self.exits_with_launcher.is_some() {
            // Killing PID 1 of a namespace kills all its other processes.
            let signal = if self.pid_namespace {
                Signal::SIGKILL
            } else {
                DESTROY
            };
            let _ = prctl::set_pdeathsig(signal);
        }
        if self.is_in_pid_namespace() || (self.stop_signal.is_some() && self.task_may_be_root) {
            // A root task can see this process and must not access this program's file or memory
            // through `/proc/1` (runc's CVE-2019-5736).
            let _ = prctl::set_dumpable(false);
        }
        if !self.pid_namespace {
            let _ = prctl::set_child_subreaper(true);
            if self
                .exits_with_launcher
                .is_some_and(|launcher| self.launcher_has_exited(launcher))
            {
                sys::exit_now(1);
            }
        }
        self.spawn(stack)
    }

    /// Whether this process is in a container's PID namespace. If so, it ignores signals from
    /// inside, and its PIDs differ from the host's.
    const fn is_in_pid_namespace(&self) -> bool {
        self.pid_namespace || self.shared_pid.is_some()
    }

    /// Whether the launcher exited before this process requested the parent-death signal.
    fn launcher_has_exited(&self, launcher: Pid) -> bool {
        if self.shared_pid.is_some() {
            // Inside a PID namespace, any parent outside it has PID 0.
            launcher_is_gone()
        } else {
            getppid() != launcher
        }
    }

    /// Opens the task's output files or terminal, and starts its main process.
    fn spawn(&self, stack: &mut ChildStack) -> Result<(Pid, TaskLogs), (SpawnStage, Errno)> {
        if let Some(size) = self.terminal {
            let (directory, owner) = (self.task.directory(), self.task.owner());
            let (logs, terminal) =
                TaskLogs::open_terminal(directory, owner, self.logs, size, TERMINAL_FD)
                    .map_err(|errno| (SpawnStage::Output, errno))?;
            let main = sys::spawn_task(&self.task, TaskStreams::Terminal(terminal), stack)?;
            return Ok((main, logs));
        }
        if let Some(closes) = self.stdin_closes {
            let (directory, owner) = (self.task.directory(), self.task.owner());
            let (logs, input, ends) =
                TaskLogs::open_with_input(directory, owner, self.logs, (TERMINAL_FD, closes))
                    .map_err(|errno| (SpawnStage::Output, errno))?;
            let [out, err] = logs::raw_fds(&ends);
            let streams = TaskStreams::All([input.as_raw_fd(), out, err]);
            return Ok((sys::spawn_task(&self.task, streams, stack)?, logs));
        }
        let (logs, ends) = TaskLogs::open(self.task.directory(), self.task.owner(), self.logs)
            .map_err(|errno| (SpawnStage::Output, errno))?;
        let streams = TaskStreams::Outputs(logs::raw_fds(&ends));
        let main = sys::spawn_task(&self.task, streams, stack)?;
        Ok((main, logs))
    }

    /// Writes a report to the journal, for a later launcher, and returns it for the current one.
    fn record(&self, report: InitReport) -> [u8; report::LEN] {
        let record = report.encode(self.container);
        // Space was reserved. If the write still fails, the current launcher gets the report anyway.
        let _ = append(JOURNAL_FD, &record);
        record
    }
}

fn notify_launcher(records: &[u8]) {
    // A launcher that is gone needs no report.
    let _ = append(REPORT_FD, records);
}
