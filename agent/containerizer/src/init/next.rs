//! Receives the next container of a reusable init from the launcher.

use std::io::IoSliceMut;
use std::os::fd::{OwnedFd, RawFd};

use nix::sys::socket::{ControlMessageOwned, MsgFlags, recv, recvmsg};
use prost::Message;

use super::super::protocol::messages::{InitReuseRequest, LaunchRequest};
use super::super::sys;
use super::super::sys::CgroupJoinHandle;

/// The journal, the lock, the network, the sandbox, 16 volumes, and two for each of six cgroups.
const PASSED_FDS_MAX: usize = 32;

/// The next container of a reusable init, as received from the launcher.
#[derive(Debug)]
pub(super) struct ReceivedLaunch {
    pub(super) launch: LaunchRequest,
    pub(super) cgroup_handles: Vec<CgroupJoinHandle>,
    pub(super) journal: OwnedFd,
    pub(super) lock: OwnedFd,
    pub(super) network: Option<OwnedFd>,
    pub(super) trees: Vec<OwnedFd>,
}

/// Waits for the next container. Returns `None` if the init is no longer needed.
pub(super) fn wait(channel_fd: RawFd) -> Option<ReceivedLaunch> {
    // All signals are blocked, so only the launcher's exit interrupts this call.
    let len = recv(
        channel_fd,
        &mut [],
        MsgFlags::MSG_PEEK | MsgFlags::MSG_TRUNC,
    )
    .ok()?;
    let mut buffer = vec![0; len];
    let mut control = nix::cmsg_space!([RawFd; PASSED_FDS_MAX]);
    let mut parts = [IoSliceMut::new(&mut buffer)];
    let flags = MsgFlags::MSG_CMSG_CLOEXEC;
    let received = recvmsg::<()>(channel_fd, &mut parts, Some(&mut control), flags).ok()?;
    let mut passed = Vec::with_capacity(PASSED_FDS_MAX);
    for control in received.cmsgs().ok()? {
        if let ControlMessageOwned::ScmRights(fds) = control {
            let received = fds.into_iter().map(sys::adopt_fd);
            passed.extend(received.filter_map(Result::ok));
        }
    }
    let n = received.bytes;
    let mut passed = passed.into_iter();
    let (journal, lock) = (passed.next()?, passed.next()?);
    let InitReuseRequest {
        launch,
        n_entrances,
    } = InitReuseRequest::decode(buffer.get(..n)?).ok()?;
    let cgroup_handles = (0..n_entrances).map(|_| passed.next().map(CgroupJoinHandle::Open));
    Some(ReceivedLaunch {
        cgroup_handles: cgroup_handles.collect::<Option<_>>()?,
        network: if launch.network {
            Some(passed.next()?)
        } else {
            None
        },
        launch,
        journal,
        lock,
        trees: passed.collect(),
    })
}
