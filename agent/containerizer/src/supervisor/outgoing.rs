//! The bytes queued for the launcher, and the descriptors attached to some of them.

use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::unix::OwnedWriteHalf;

/// The data that is about to be sent.
#[derive(Debug, Default)]
pub(super) struct LauncherOutbox {
    pub(in super::super) bytes: Vec<u8>,
    /// Descriptors, each with the offset of the byte that carries it.
    attached_fds: Vec<(usize, Vec<OwnedFd>)>,
}

impl LauncherOutbox {
    /// Attaches descriptors to the bytes that are appended next.
    pub(in super::super) fn attach_fds(&mut self, descriptors: impl Into<Vec<OwnedFd>>) {
        self.attached_fds
            .push((self.bytes.len(), descriptors.into()));
    }

    /// Sends everything and closes this process's copies of the descriptors.
    pub(in super::super) async fn send(self, socket: &mut OwnedWriteHalf) -> io::Result<()> {
        let mut sent = 0;
        for (offset, descriptors) in self.attached_fds {
            socket
                .write_all(self.bytes.get(sent..offset).unwrap_or_default())
                .await?;
            let byte = self.bytes.get(offset..=offset).unwrap_or_default();
            send_with_fds(socket, byte, &descriptors).await?;
            sent = offset + 1;
        }
        socket
            .write_all(self.bytes.get(sent..).unwrap_or_default())
            .await
    }
}

/// Sends one byte with descriptors.
async fn send_with_fds(
    socket: &OwnedWriteHalf,
    byte: &[u8],
    attached_fds: &[OwnedFd],
) -> io::Result<()> {
    let fds: Vec<RawFd> = attached_fds.iter().map(AsRawFd::as_raw_fd).collect();
    let control = [ControlMessage::ScmRights(&fds)];
    let socket = socket.as_ref();
    let send = || {
        let parts = [IoSlice::new(byte)];
        let flags = MsgFlags::MSG_NOSIGNAL;
        sendmsg::<()>(socket.as_raw_fd(), &parts, &control, flags, None).map_err(io::Error::from)
    };
    socket.async_io(Interest::WRITABLE, send).await.map(drop)
}
