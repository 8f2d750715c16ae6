//! Inits that serve one container after another.
//!
//! Forking an init, giving it namespaces and a `/proc`, and taking all that down again costs a
//! third of a short task. An init may take the next container when its own is over and nothing
//! is left of it: all its processes are reaped, and the init goes back to the mounts it began
//! with and takes new ones from there, a new IPC and a new host name's namespace (but see `init::sealed`).
//! It waits for
//! the order on a socket of its own, for a moment, and ends when that is closed.
//!
//! Only a container of the same framework and user, isolated in the same way, may follow: a task of
//! root can change a few properties of its init that its followers inherit (`prlimit`,
//! `sched_setaffinity`), and could do the same to them directly.
//!
//! An init that was ever sent a signal for its container, or whose container somebody else
//! entered, is not used again: the signal, or the program, may still be on its way.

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

/// How many wait at most.
const IDLE_MAX: usize = 64;
/// How many retries of the launcher each of them waits: about a second.
const PATIENCE: u32 = 20;
/// What the containers of one init have in common.
#[derive(Debug, Clone, PartialEq)]
pub(in super::super) struct Kind {
    framework: String,
    user: Option<User>,
    namespaces: CloneFlags,
    mounts: Option<Shape>,
    hardening: Hardening,
}

impl Kind {
    /// That of a container; `None` where no other may have its init.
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

/// The launcher's end of the socket of an init that may serve again.
#[derive(Debug)]
pub(in super::super) struct Orders {
    socket: OwnedFd,
    kind: Kind,
}

impl Orders {
    /// The two ends of the socket between launcher and init; `None` where there is none to be
    /// had: then the init serves once.
    pub(in super::super) fn new(kind: Kind) -> Option<(Self, OwnedFd)> {
        // Whole messages: an order comes with its descriptors or not at all.
        let flags = SockFlag::SOCK_CLOEXEC;
        let (socket, theirs) =
            socketpair(AddressFamily::Unix, SockType::SeqPacket, None, flags).ok()?;
        Some((Self { socket, kind }, theirs))
    }
}

/// Inits that wait for a container.
#[derive(Debug, Default)]
pub(in super::super) struct Idle {
    /// The one that waits for the shortest time last, each with how often it was looked at.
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

    /// An init has nothing to do any more; the one that has waited longest goes where there are
    /// enough.
    pub(in super::super) fn add(&mut self, init: Pid, orders: Orders) {
        if self.waiting.len() >= IDLE_MAX {
            self.waiting.remove(0);
        }
        self.waiting.push((init, orders, 0));
    }

    /// Hands a container to one of them, with the descriptors that [`Next`] names. The launcher's
    /// lock is held until the container is entered in the journal.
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
                // It was killed; its end is reaped as any other's.
                Err(Errno::EPIPE | Errno::ECONNRESET) => {}
                Err(_) => {
                    self.waiting.push((pid, orders, n_looks));
                    return None;
                }
            }
        }
        None
    }

    /// Lets those go that have waited long enough.
    pub(in super::super) fn trim(&mut self) {
        self.waiting.retain_mut(|(_, _, n_looks)| {
            *n_looks += 1;
            *n_looks < PATIENCE
        });
    }

    /// An init has ended.
    pub(super) fn forget(&mut self, pid: i32) {
        self.waiting.retain(|(idle, ..)| idle.as_raw() != pid);
    }

    /// Lets all go.
    pub(in super::super) fn clear(&mut self) {
        self.waiting.clear();
    }
}
