//! Receives the next container of a reusable init from the launcher.

use std::io::IoSliceMut;
use std::os::fd::{OwnedFd, RawFd};

use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use prost::Message;

use super::super::protocol::messages::{Launch, NEXT_LEN_MAX, Next};
use super::super::sys;
use super::super::sys::Entrance;

/// The journal, the lock, a cgroup for each of six controllers, `/tmp` and the sandbox.
const PASSED_MAX: usize = 10;

/// The next container of a reusable init, as received from the launcher.
#[derive(Debug)]
pub(super) struct Arrived {
    pub(super) launch: Launch,
    pub(super) entrances: Vec<Entrance>,
    pub(super) journal: OwnedFd,
    pub(super) lock: OwnedFd,
    pub(super) trees: Vec<OwnedFd>,
}

/// Waits for the next container. Returns `None` if the init is no longer needed.
pub(super) fn wait(orders: RawFd) -> Option<Arrived> {
    let mut buffer = vec![0; NEXT_LEN_MAX];
    let mut control = nix::cmsg_space!([RawFd; PASSED_MAX]);
    let mut parts = [IoSliceMut::new(&mut buffer)];
    let flags = MsgFlags::MSG_CMSG_CLOEXEC;
    // All signals are blocked, so only the launcher's exit interrupts this call.
    let received = recvmsg::<()>(orders, &mut parts, Some(&mut control), flags).ok()?;
    let mut passed = Vec::with_capacity(PASSED_MAX);
    for control in received.cmsgs().ok()? {
        if let ControlMessageOwned::ScmRights(numbers) = control {
            let received = numbers.into_iter().map(sys::adopt_fd);
            passed.extend(received.filter_map(Result::ok));
        }
    }
    let n = received.bytes;
    let mut passed = passed.into_iter();
    let (journal, lock) = (passed.next()?, passed.next()?);
    let Next {
        launch,
        n_entrances,
    } = Next::decode(buffer.get(..n)?).ok()?;
    let entrances = (0..n_entrances).map(|_| passed.next().map(Entrance::Open));
    Some(Arrived {
        launch,
        entrances: entrances.collect::<Option<_>>()?,
        journal,
        lock,
        trees: passed.collect(),
    })
}
