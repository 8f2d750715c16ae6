//! `namespaces/pid`, `namespaces/ipc`, `namespaces/uts`: private PIDs, IPC objects and host name.
//!
//! The network stays the host's, because tasks are offered host ports. A network isolator would be
//! another of these, with `CLONE_NEWNET` and an interface in it.

use nix::sched::CloneFlags;

use super::super::protocol::messages::LaunchRequest;
use super::super::sys;
use super::super::sys::Fork;
use super::error::{IsolateError, IsolatorProbeError, NamespaceProbeError};
use super::{Isolate, IsolationSpec, IsolatorHost};
use crate::isolation::Isolator;

#[derive(Debug)]
pub(super) struct NamespaceIsolator {
    isolator: Isolator,
    flag: CloneFlags,
    enforces: &'static str,
}

pub(super) const PID: NamespaceIsolator = NamespaceIsolator {
    isolator: Isolator::NamespacesPid,
    flag: CloneFlags::CLONE_NEWPID,
    enforces: "a container sees only its own processes, and they are killed together",
};

pub(super) const IPC: NamespaceIsolator = NamespaceIsolator {
    isolator: Isolator::NamespacesIpc,
    flag: CloneFlags::CLONE_NEWIPC,
    enforces: "private System V IPC and message queues",
};

pub(super) const UTS: NamespaceIsolator = NamespaceIsolator {
    isolator: Isolator::NamespacesUts,
    flag: CloneFlags::CLONE_NEWUTS,
    enforces: "private host name",
};

impl Isolate for NamespaceIsolator {
    fn isolator(&self) -> Isolator {
        self.isolator
    }

    fn probe(&mut self, _host: &mut IsolatorHost) -> Result<String, IsolatorProbeError> {
        try_once(self.flag, || 0)?;
        Ok(self.enforces.to_owned())
    }

    fn isolate(
        &mut self,
        launch: &LaunchRequest,
        spec: &mut IsolationSpec,
    ) -> Result<(), IsolateError> {
        let shared = match self.isolator {
            Isolator::NamespacesIpc => launch.confinement.as_ref().is_some_and(|c| c.host_ipc),
            // The container uses its pod's or the host's namespace, which already exists.
            Isolator::NamespacesPid => launch.pod.is_some() || launch.has_host_pid(),
            _ => false,
        };
        if !shared {
            spec.namespaces |= self.flag;
        }
        Ok(())
    }
}

/// Forks into these namespaces once and runs `trial` there; its status must be 0.
///
/// # Errors
/// The reason for the failure, and the status of `trial` if it ran.
pub(super) fn try_once(
    flags: CloneFlags,
    trial: impl FnOnce() -> i32,
) -> Result<(), NamespaceProbeError> {
    match sys::fork_into(flags) {
        Err(errno) => Err(NamespaceProbeError::Fork { errno }),
        Ok(Fork::Child) => sys::exit_now(trial()),
        Ok(Fork::Parent(_)) => match sys::reap(sys::WaitMode::Block) {
            Ok(Some(reaped)) if reaped.status == 0 => Ok(()),
            Ok(Some(reaped)) => Err(NamespaceProbeError::Exited {
                code: Some(reaped.status >> 8),
            }),
            Ok(None) | Err(_) => Err(NamespaceProbeError::Exited { code: None }),
        },
    }
}
