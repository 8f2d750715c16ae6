//! A pool of reusable init processes.
//!
//! Forking an init, giving it namespaces and a `/proc`, and tearing all that down costs a third of
//! a short task. An init can take another container once its own has terminated and all its
//! processes are reaped. It then returns to its base mounts and creates new mount, IPC and UTS
//! namespaces (but see `init::sealed`). It waits briefly for the request on its own socket and
//! exits when that is closed.
//!
//! An init is reused only for a container with the same framework, user and isolation. A root task
//! can change a few properties of its init that later tasks inherit (`prlimit`,
//! `sched_setaffinity`), but it could do the same to such tasks directly.
//!
//! An init is not reused if it was ever signalled for its container or if another program entered
//! its container, because the signal or the program may still be pending.

use std::io::IoSlice;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use nix::errno::Errno;
use nix::sched::CloneFlags;
use nix::sys::socket::{
    AddressFamily, ControlMessage, MsgFlags, SockFlag, SockType, sendmsg, socketpair,
};
use nix::unistd::Pid;
use prost::Message;

use super::super::isolators::{IsolationSpec, Shape};
use super::super::protocol::messages::{Launch, NEXT_LEN_MAX, Next, User};
use super::super::sys::Hardening;

/// The maximum number of idle inits.
const IDLE_MAX: usize = 64;
/// How many launcher retries an idle init is kept for: about one second.
const PATIENCE: u32 = 20;
/// The properties that all containers of one init must have in common.
#[derive(Debug, Clone, PartialEq)]
pub(in super::super) struct Kind {
    framework: String,
    user: Option<User>,
    namespaces: CloneFlags,
    mounts: Option<Shape>,
    hardening: Hardening,
}

impl Kind {
    /// The key of a container; `None` if its init cannot be reused.
    pub(in super::super) fn of(launch: &Launch, isolation: &IsolationSpec) -> Option<Self> {
        let terminal = launch.confinement.as_ref().and_then(|c| c.terminal);
        let own = launch.network
            || launch.hostname.is_some()
            || launch.n_shared > 0
            || !launch.wrapper().is_empty()
            || launch.stop_signal > 0
            || launch.rootless.is_some();
        if terminal.is_some() || launch.pod.is_some() || own {
            return None;
        }
        let mounts = match &isolation.mounts {
            Some(mounts) => Some(mounts.shape()?),
            None => None,
        };
        Some(Self {
            framework: launch.framework.clone(),
            user: launch.user.clone(),
            namespaces: isolation.namespaces,
            mounts,
            hardening: isolation.hardening.clone(),
        })
    }
}

/// The launcher's end of the socket to a reusable init.
#[derive(Debug)]
pub(in super::super) struct Orders {
    socket: OwnedFd,
    kind: Kind,
}

impl Orders {
    /// Creates the socket pair between the launcher and an init. Returns `None` on failure, and the
    /// init is then used only once.
    pub(in super::super) fn new(kind: Kind) -> Option<(Self, OwnedFd)> {
        // Preserve message boundaries, so that a request arrives with its descriptors or not at
        // all.
        let flags = SockFlag::SOCK_CLOEXEC;
        let (socket, theirs) =
            socketpair(AddressFamily::Unix, SockType::SeqPacket, None, flags).ok()?;
        Some((Self { socket, kind }, theirs))
    }
}

/// The inits that wait for a container.
#[derive(Debug, Default)]
pub(in super::super) struct Idle {
    /// The idle inits, newest last, each with the number of retries that it has waited.
    waiting: Vec<(Pid, Orders, u32)>,
}

impl Idle {
    pub(in super::super) const fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(in super::super) fn has(&self, kind: &Kind) -> bool {
        self.waiting
            .iter()
            .any(|(_, orders, _)| orders.kind == *kind)
    }

    pub(in super::super) fn pids(&self) -> impl Iterator<Item = i32> {
        self.waiting.iter().map(|(pid, ..)| pid.as_raw())
    }

    /// Adds an idle init. If the pool is full, the oldest one is dropped.
    pub(in super::super) fn add(&mut self, init: Pid, orders: Orders) {
        if self.waiting.len() >= IDLE_MAX {
            self.waiting.remove(0);
        }
        self.waiting.push((init, orders, 0));
    }

    /// Hands a container to an idle init, with the descriptors that [`Next`] lists. The launcher's
    /// lock is held until the container is recorded in the journal.
    pub(in super::super) fn give(
        &mut self,
        kind: &Kind,
        next: &Next,
        passed: &[RawFd],
    ) -> Option<(Pid, Orders)> {
        if self.waiting.is_empty() || next.encoded_len() > NEXT_LEN_MAX {
            return None;
        }
        let bytes = next.encode_to_vec();
        let of_kind = |(_, orders, _): &(Pid, Orders, u32)| orders.kind == *kind;
        while let Some(found) = self.waiting.iter().rposition(of_kind) {
            let (pid, orders, n_looks) = self.waiting.remove(found);
            let parts = [IoSlice::new(&bytes)];
            let control = [ControlMessage::ScmRights(passed)];
            let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
            match sendmsg::<()>(orders.socket.as_raw_fd(), &parts, &control, flags, None) {
                Ok(_) => return Some((pid, orders)),
                // The init was killed. It is reaped like any other child.
                Err(Errno::EPIPE | Errno::ECONNRESET) => {}
                Err(_) => {
                    self.waiting.push((pid, orders, n_looks));
                    return None;
                }
            }
        }
        None
    }

    /// Drops the inits that have been idle too long, which makes them exit.
    pub(in super::super) fn trim(&mut self) {
        self.waiting.retain_mut(|(_, _, n_looks)| {
            *n_looks += 1;
            *n_looks < PATIENCE
        });
    }

    /// Removes an init that has exited.
    pub(super) fn forget(&mut self, pid: i32) {
        self.waiting.retain(|(idle, ..)| idle.as_raw() != pid);
    }

    /// Drops all idle inits, which makes them exit.
    pub(in super::super) fn clear(&mut self) {
        self.waiting.clear();
    }
}
