//! Notifications of nftables changes by any program.

use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, socket,
};
use tokio::net::UdpSocket;

/// A netlink socket. It is wrapped as a UDP socket because Tokio polls all sockets alike, but has
/// safe types for only a few.
#[derive(Debug)]
pub(crate) struct NftablesWatch(UdpSocket);

impl NftablesWatch {
    pub(crate) fn new() -> io::Result<Self> {
        // The seventh group of `linux/netfilter/nfnetlink.h`.
        const NFTABLES: u32 = 1 << 6;
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let protocol = SockProtocol::NetlinkNetFilter;
        let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, protocol)?;
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, NFTABLES))?;
        Ok(Self(UdpSocket::from_std(socket.into())?))
    }

    /// Waits for the next change, and drains all notifications that are pending by then.
    pub(crate) async fn changed(&self) -> io::Result<()> {
        self.0.readable().await?;
        // The state is read afterwards, so truncating the notifications loses nothing.
        let mut notification = [0; 64];
        loop {
            match self.0.try_recv(&mut notification) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                // The kernel dropped notifications because there were too many.
                Err(error) if error.raw_os_error() == Some(Errno::ENOBUFS as i32) => {}
                received => drop(received?),
            }
        }
    }
}
