//! PID namespaces that several containers share: tasks of a group that request their executor's
//! (Mesos' `share_pid_namespace`).
//!
//! Such a namespace has a dedicated first process, a fork of the launcher that only reaps. All
//! processes in a namespace die with its first one, and no task's exit may kill the others. The
//! process exits when the pipe that it reads has no writers left. The launcher holds the pipe while
//! it knows a container in the namespace, and so does each container's init. So the namespace
//! survives the launcher and need not be persisted.
//!
//! An *executor run* is one execution of an executor, identified by a uuid.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sched::CloneFlags;
use nix::unistd::{Pid, pipe2};

use super::super::init::process::SHARED_PID_FD;
use super::super::init::shared_pid::run_shared_pid_init;
use super::super::sys;
use super::super::sys::Fork;
use super::LauncherProcess;
use super::error::ContainerSpawnError;
use super::exec::{foreign_namespaces, is_alive};

/// The shared PID namespaces, by the uuid of the executor's run.
#[derive(Debug, Default)]
pub(in super::super) struct SharedPids(BTreeMap<u128, SharedPid>);

/// One namespace.
#[derive(Debug)]
pub(super) struct SharedPid {
    /// A process in it.
    process: OwnedFd,
    /// Its first process, if that is a child of this launcher.
    first_process: Option<Pid>,
    /// The write end of the pipe that keeps the first process alive.
    keepalive: OwnedFd,
}

impl SharedPids {
    /// The PIDs of the first processes that are children of this launcher.
    pub(in super::super) fn pids(&self) -> impl Iterator<Item = i32> {
        let first = self
            .0
            .values()
            .filter_map(|shared_pid| shared_pid.first_process);
        first.map(Pid::as_raw)
    }
}

impl LauncherProcess {
    /// The namespace of the executor run `name`, created if necessary. Returns a pidfd for a
    /// process in it and the pipe that keeps it alive.
    ///
    /// # Errors
    /// The namespace cannot be created, or its descriptors cannot be duplicated.
    pub(in super::super) fn shared_pid(
        &mut self,
        name: u128,
    ) -> Result<(OwnedFd, OwnedFd), ContainerSpawnError> {
        let existing = self.shared_pids.0.get(&name);
        if !existing.is_some_and(|shared_pid| is_alive(&shared_pid.process)) {
            let shared_pid = match self.find_shared_pid(name) {
                Some(shared_pid) => shared_pid,
                None => create_namespace()
                    .map_err(|errno| ContainerSpawnError::CreatePidNamespace { errno })?,
            };
            self.shared_pids.0.insert(name, shared_pid);
        }
        let copies = self.shared_pids.0.get(&name).map(|shared_pid| {
            let process = shared_pid.process.try_clone()?;
            Ok::<_, std::io::Error>((process, shared_pid.keepalive.try_clone()?))
        });
        match copies {
            Some(Ok(copies)) => Ok(copies),
            Some(Err(error)) => Err(ContainerSpawnError::EnterPidNamespace { error }),
            None => Err(ContainerSpawnError::PidNamespaceGone),
        }
    }

    /// The namespace of the container `name`, or the one that containers of an earlier launcher
    /// are in.
    fn find_shared_pid(&self, name: u128) -> Option<SharedPid> {
        let owner = self
            .by_uuid
            .get(&name)
            .and_then(|id| self.containers.get(id));
        if let Some(owner) = owner.filter(|owner| owner.pid_namespace) {
            // Its own init is the first process, so the pipe keeps nothing alive.
            let (_, keepalive) = pipe2(OFlag::O_CLOEXEC).ok()?;
            return Some(SharedPid {
                process: owner.pidfd().ok()?,
                first_process: None,
                keepalive: sys::dup_above(keepalive.as_fd(), 10).ok()?,
            });
        }
        let members = self
            .containers
            .values()
            .filter(|c| c.shared_pid == Some(name));
        members.into_iter().find_map(|member| {
            let process = member.pidfd().ok()?;
            // Without PID isolation, other containers of the same executor are in the host's
            // namespace.
            let member_namespaces = foreign_namespaces(member.init).ok()?;
            if !member_namespaces.contains(CloneFlags::CLONE_NEWPID) {
                return None;
            }
            let keepalive = OpenOptions::new()
                .write(true)
                .custom_flags(OFlag::O_CLOEXEC.bits())
                .open(format!("/proc/{}/fd/{SHARED_PID_FD}", member.init))
                .ok()?;
            // If the process is still alive, its PID was not reused meanwhile.
            is_alive(&process).then(|| SharedPid {
                process,
                first_process: None,
                keepalive: keepalive.into(),
            })
        })
    }

    /// Called when a container has terminated. The shared namespace is released with its last
    /// container.
    pub(super) fn leave_shared_pid(&mut self, name: u128) {
        if !self.containers.values().any(|c| c.shared_pid == Some(name)) {
            self.shared_pids.0.remove(&name);
        }
    }
}

/// Creates a namespace.
fn create_namespace() -> Result<SharedPid, Errno> {
    let (read_end, write_end) = pipe2(OFlag::O_CLOEXEC)?;
    match sys::fork_into(CloneFlags::CLONE_NEWPID)? {
        Fork::Child => run_shared_pid_init(read_end),
        Fork::Parent(pid) => Ok(SharedPid {
            process: sys::pidfd_open(pid.as_raw())?,
            first_process: Some(pid),
            keepalive: sys::dup_above(write_end.as_fd(), 10)?,
        }),
    }
}
