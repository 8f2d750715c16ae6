//! The launcher's state for one container.

use std::os::fd::{AsFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::epoll::{Epoll, EpollEvent, EpollFlags};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::super::isolators::cgroups::ContainerCgroups;
use super::super::isolators::{ActiveIsolators, OomMonitor};
use super::super::protocol::plan::ProgramDescription;
use super::super::sys;
use super::super::sys::ReapedUsage;
use super::init_pool::InitChannel;

/// One container, from its launch until it terminates.
pub(in super::super) struct LaunchedContainer {
    pub(in super::super) init: Pid,
    pub(in super::super) uuid: u128,
    /// Whether its init is PID 1 of its own namespace.
    pub(in super::super) pid_namespace: bool,
    /// The executor run whose PID namespace it shares.
    pub(in super::super) shared_pid: Option<u128>,
    /// The uuid of its parent container, if it is nested.
    pub(in super::super) parent: Option<u128>,
    /// The channel to its init, if that can be reused afterwards.
    pub(in super::super) reuse_channel: Option<InitChannel>,
    /// Whether it has ended, and its init keeps the root of its image for a successor.
    pub(super) keeps_root: bool,
    pub(super) origin: InitOrigin,
    /// The number of the journal file that records it.
    pub(in super::super) journal_file: u64,
    /// Whether the agent does not know this container.
    pub(super) disowned: bool,
    pub(in super::super) group: Option<ContainerCgroups>,
    pub(super) memory_watch: MemoryWatch,
    /// Whether its own memory limit was hit: the kernel reported that before killing, or the
    /// launcher killed first.
    pub(super) memory_exceeded: bool,
    pub(in super::super) program: ProgramDescription,
    pub(in super::super) started: bool,
    /// The `SpawnStage` and the errno, if its program failed.
    pub(in super::super) failure: Option<(i32, i32)>,
    /// The wait status and resource usage that its init reported.
    pub(in super::super) ended: Option<(i32, ReapedUsage)>,
    /// Set while it is being destroyed: the number of retries so far.
    pub(super) destroying: Option<u32>,
}

/// Which launcher started a container's init. That decides how the init can be signalled.
pub(super) enum InitOrigin {
    /// This launcher, whose child it is.
    Child,
    /// An earlier launcher. Holds a pidfd for the init.
    Recovered(OwnedFd),
    /// An earlier launcher, and the container had terminated before it was recovered.
    RecoveredTerminated,
}

/// How the launcher detects that a container hits its memory limit.
pub(super) enum MemoryWatch {
    /// The limit is not monitored, or the kernel handles it.
    Off,
    /// Not monitored yet; holds the number of retries so far. Most containers exit earlier, and
    /// their cgroups then show whether the limit was hit.
    Later(u32),
    /// The descriptor becomes readable when this limit or an ancestor's is hit.
    On(OomMonitor),
}

impl LaunchedContainer {
    pub(super) const fn is_unwatched(&self) -> bool {
        matches!(self.memory_watch, MemoryWatch::Later(_))
    }

    pub(super) const fn is_recovered(&self) -> bool {
        !matches!(self.origin, InitOrigin::Child)
    }

    pub(super) const fn is_starting_recovered(&self) -> bool {
        self.is_recovered() && !self.started && self.failure.is_none()
    }

    /// Sends a signal to its init, and never to another process that reuses the PID.
    pub(in super::super) fn signal(&mut self, signal: Signal) -> Result<(), Errno> {
        // Do not reuse the init: the signal could arrive when it already serves another container.
        self.reuse_channel = None;
        match &self.origin {
            // A child keeps its PID until it is reaped.
            InitOrigin::Child => kill(self.init, signal),
            InitOrigin::Recovered(process) => sys::pidfd_kill(process.as_fd(), signal),
            InitOrigin::RecoveredTerminated => Err(Errno::ESRCH),
        }
    }
}

/// Monitors a container's memory limit. If no descriptor is available, the kernel still enforces
/// the limit, and the container's exit reports it.
pub(in super::super) fn watch_memory(
    epoll: &Epoll,
    isolators: &mut ActiveIsolators,
    group: &ContainerCgroups,
    id: u64,
) -> MemoryWatch {
    let event = EpollEvent::new(EpollFlags::EPOLLIN, id);
    match isolators.monitor_oom(group) {
        Ok(Some(watch)) if epoll.add(&watch, event).is_ok() => MemoryWatch::On(watch),
        _ => MemoryWatch::Off,
    }
}
