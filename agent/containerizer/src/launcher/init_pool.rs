//! A pool of reusable init processes.
//!
//! Forking an init, giving it namespaces and a `/proc`, and tearing all that down costs a third of
//! a short task. An init can take another container once its own has terminated and all its
//! processes are reaped. It then returns to its base mounts and creates new mount, IPC and UTS
//! namespaces (but see `init::sealed`). It waits briefly for the request on its own socket and
//! exits when that is closed. An init with an image keeps its root instead (`isolators::warm_root`),
//! and serves only the container that took over the root's directory.
//!
//! An init is reused only for a container with the same framework, user and isolation. A root task
//! can change a few properties of its init that later tasks inherit (`prlimit`,
//! `sched_setaffinity`), but it could do the same to such tasks directly.
//!
//! An init is not reused if it was ever signalled for its container or if another program entered
//! its container, because the signal or the program may still be pending.

use std::io::IoSlice;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::CloneFlags;
use nix::sys::socket::{
    AddressFamily, ControlMessage, MsgFlags, SockFlag, SockType, sendmsg, socketpair,
};
use nix::unistd::Pid;
use prost::Message;

use super::super::isolators::{IsolationSpec, MountLayout};
use super::super::protocol::id_map::IdMap;
use super::super::protocol::messages::{InitReuseRequest, LaunchRequest, LaunchUser, NEXT_LEN_MAX};
use super::super::sys::Hardening;

/// The maximum number of idle inits.
const IDLE_MAX: usize = 256;
/// How many launcher retries an idle init is kept for: about one second.
const IDLE_RETRIES_MAX: u32 = 20;
/// The properties that all containers of one init must have in common.
#[derive(Debug, Clone, PartialEq)]
pub(in super::super) struct InitCompatibilityKey {
    framework: String,
    user: Option<LaunchUser>,
    namespaces: CloneFlags,
    mounts: Option<MountLayout>,
    hardening: Hardening,
    has_wrapper: bool,
    image: Option<ImageInitKey>,
}

/// The further properties of an init with an image.
#[derive(Debug, Clone, PartialEq)]
struct ImageInitKey {
    id_map: Option<Box<IdMap>>,
    working_dir: Option<String>,
    stop_signal: i32,
    has_network: bool,
    has_hostname: bool,
}

impl InitCompatibilityKey {
    /// The key of a container; `None` if its init cannot be reused.
    pub(in super::super) fn for_launch(
        launch: &LaunchRequest,
        isolation: &IsolationSpec,
    ) -> Option<Self> {
        let terminal = launch.confinement.as_ref().and_then(|c| c.terminal);
        let is_supported = match launch.root {
            // A task that can change mounts could hide its changes to the root.
            Some(_) => {
                launch.devices.is_empty()
                    && launch.wrapper().is_empty()
                    && isolation.hardening.denies_sys_admin()
                    && isolation.namespaces.contains(CloneFlags::CLONE_NEWIPC)
            }
            None => !launch.network && launch.hostname.is_none() && launch.stop_signal == 0,
        };
        let needs_dedicated_init =
            !is_supported || launch.n_shared > 0 || launch.rootless.is_some();
        if terminal.is_some()
            || launch.stdin_closes().is_some()
            || launch.pod.is_some()
            || needs_dedicated_init
        {
            return None;
        }
        let mounts = match &isolation.mounts {
            Some(mounts) => Some(mounts.layout()?),
            None => None,
        };
        Some(Self {
            framework: launch.framework.clone(),
            user: launch.user.clone(),
            namespaces: isolation.namespaces,
            mounts,
            hardening: isolation.hardening.clone(),
            has_wrapper: !launch.wrapper().is_empty(),
            image: launch.root.as_ref().map(|_| ImageInitKey {
                id_map: launch.id_map.clone(),
                working_dir: launch.working_dir.clone(),
                stop_signal: launch.stop_signal,
                has_network: launch.network,
                has_hostname: launch.hostname.is_some(),
            }),
        })
    }
}

/// The launcher's end of the socket to a reusable init.
#[derive(Debug)]
pub(in super::super) struct InitChannel {
    socket: OwnedFd,
    key: InitCompatibilityKey,
    /// Its latest container, if it has an image.
    root_owner: Option<String>,
}

impl InitChannel {
    /// Creates the socket pair between the launcher and an init. Returns `None` on failure, and the
    /// init is then used only once.
    pub(in super::super) fn new(
        key: InitCompatibilityKey,
        launch: &LaunchRequest,
    ) -> Option<(Self, OwnedFd)> {
        // Preserve message boundaries, so that a request arrives with its descriptors or not at
        // all.
        let flags = SockFlag::SOCK_CLOEXEC;
        let (socket, init_end) =
            socketpair(AddressFamily::Unix, SockType::SeqPacket, None, flags).ok()?;
        let root_owner = launch.root.as_ref().map(|_| launch.name.clone());
        Some((
            Self {
                socket,
                key,
                root_owner,
            },
            init_end,
        ))
    }

    /// Whether the init has an image and waits for another container. It closes its end before it
    /// reports an exit if the container changed the root.
    pub(super) fn keeps_root(&self) -> bool {
        let mut socket = [PollFd::new(self.socket.as_fd(), PollFlags::empty())];
        self.has_image() && poll(&mut socket, PollTimeout::ZERO) == Ok(0)
    }

    pub(super) const fn has_image(&self) -> bool {
        self.root_owner.is_some()
    }

    fn serves(&self, key: &InitCompatibilityKey, launch: &LaunchRequest) -> bool {
        self.root_owner.as_deref() == launch.previous_container() && self.key == *key
    }
}

/// The inits that wait for a container.
#[derive(Debug, Default)]
pub(in super::super) struct IdleInitPool {
    /// The idle inits, newest last, each with the number of retries that it has waited.
    waiting: Vec<(Pid, InitChannel, u32)>,
}

impl IdleInitPool {
    pub(in super::super) const fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(in super::super) fn contains(
        &self,
        key: &InitCompatibilityKey,
        launch: &LaunchRequest,
    ) -> bool {
        let mut newest_first = self.waiting.iter().rev();
        newest_first.any(|(_, channel, _)| channel.serves(key, launch))
    }

    pub(in super::super) fn pids(&self) -> impl Iterator<Item = i32> {
        self.waiting.iter().map(|(pid, ..)| pid.as_raw())
    }

    /// Adds an idle init. If the pool is full, the oldest one is dropped.
    pub(in super::super) fn add(&mut self, init: Pid, channel: InitChannel) {
        if self.waiting.len() >= IDLE_MAX {
            self.waiting.remove(0);
        }
        self.waiting.push((init, channel, 0));
    }

    /// Hands a container to an idle init, with the descriptors that [`InitReuseRequest`] lists. The
    /// launcher's lock is held until the container is recorded in the journal.
    pub(in super::super) fn assign(
        &mut self,
        key: &InitCompatibilityKey,
        next: &InitReuseRequest,
        passed: &[RawFd],
    ) -> Option<(Pid, InitChannel)> {
        if self.waiting.is_empty() || next.encoded_len() > NEXT_LEN_MAX {
            return None;
        }
        let bytes = next.encode_to_vec();
        let has_key = |(_, channel, _): &(Pid, InitChannel, u32)| channel.serves(key, &next.launch);
        while let Some(found) = self.waiting.iter().rposition(has_key) {
            let (pid, mut channel, n_retries) = self.waiting.remove(found);
            let parts = [IoSlice::new(&bytes)];
            let control = [ControlMessage::ScmRights(passed)];
            let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
            match sendmsg::<()>(channel.socket.as_raw_fd(), &parts, &control, flags, None) {
                Ok(_) => {
                    if let Some(owner) = &mut channel.root_owner {
                        owner.clone_from(&next.launch.name);
                    }
                    return Some((pid, channel));
                }
                // The init was killed. It is reaped like any other child.
                Err(Errno::EPIPE | Errno::ECONNRESET) => {}
                Err(_) => {
                    self.waiting.push((pid, channel, n_retries));
                    return None;
                }
            }
        }
        None
    }

    /// Drops the inits that have been idle too long, which makes them exit.
    pub(in super::super) fn trim(&mut self) {
        self.waiting.retain_mut(|(_, _, n_retries)| {
            *n_retries += 1;
            *n_retries < IDLE_RETRIES_MAX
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
