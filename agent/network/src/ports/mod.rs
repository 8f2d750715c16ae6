//! Published ports, as sockets of this machine.
//!
//! The agent binds each port that it publishes, so that nobody else takes it unnoticed. What the
//! [rules](crate::kernel) cannot redirect arrives at that socket and is passed on from there:
//! connections to 127.0.0.1 and over IPv6 always, and everything where there is no nftables.

pub(crate) mod holder;
mod targets;
mod tcp;
mod udp;

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, SockaddrStorage, bind, listen, setsockopt, socket,
    sockopt,
};
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinHandle;

pub(crate) use targets::Targets;

use crate::error::HostPortError;
use crate::request::{PortMapping, Protocol};

/// A bound socket that nobody serves yet.
#[derive(Debug)]
pub(crate) enum Bound {
    Tcp(TcpListener),
    Udp(UdpSocket),
}

/// Who comes to a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Any,
    /// Questions for names: each comes from a port of its own and has one answer.
    Names,
}

/// A task that goes on until this is dropped, such as one that passes on what comes to a socket.
#[derive(Debug)]
pub(crate) struct Served(JoinHandle<()>);

impl Served {
    pub(crate) fn new(task: JoinHandle<()>) -> Self {
        Self(task)
    }

    /// Returns when the port is free again.
    pub(crate) async fn end(mut self) {
        self.0.abort();
        let _ = (&mut self.0).await;
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Bound {
    /// Takes a port of this machine.
    ///
    /// # Errors
    /// A sentence that says who has it.
    pub(crate) fn publish(port: PortMapping) -> Result<Self, HostPortError> {
        Self::try_publish(port).map_err(|error| refusal(port, error))
    }

    /// The same, with the system's error.
    pub(crate) fn try_publish(port: PortMapping) -> Result<Self, Errno> {
        Self::ready(try_take(port)?, port.protocol)
    }

    /// Takes one address; `[::]` stands for those of IPv4 too.
    pub(crate) fn at(address: SocketAddr, protocol: Protocol) -> Result<Self, Errno> {
        Self::ready(open(address, protocol)?, protocol)
    }

    /// Takes over a socket from [`take`].
    pub(crate) fn ready(socket: OwnedFd, protocol: Protocol) -> Result<Self, Errno> {
        let failed = |error: io::Error| Errno::from_raw(error.raw_os_error().unwrap_or_default());
        match protocol {
            Protocol::Tcp => {
                let listener = TcpListener::from_std(socket.into()).map_err(failed)?;
                Ok(Self::Tcp(listener))
            }
            Protocol::Udp => {
                udp::tell_where_to(&socket)?;
                let socket = UdpSocket::from_std(socket.into()).map_err(failed)?;
                Ok(Self::Udp(socket))
            }
        }
    }

    /// Passes on what comes from now on; what came since the port was bound has waited.
    pub(crate) fn serve(self, to: impl Into<Targets>, purpose: Purpose) -> Served {
        let to = to.into();
        Served::new(match self {
            Self::Tcp(listener) => tokio::spawn(tcp::pass_on(listener, to)),
            Self::Udp(socket) => tokio::spawn(udp::pass_on(socket, to, purpose)),
        })
    }
}

/// A socket on a port of this machine, which nobody serves yet.
///
/// # Errors
/// A sentence that says who has it.
pub(crate) fn take(port: PortMapping) -> Result<OwnedFd, HostPortError> {
    try_take(port).map_err(|error| refusal(port, error))
}

fn try_take(port: PortMapping) -> Result<OwnedFd, Errno> {
    if let Some(ip) = port.host_ip {
        return open(SocketAddr::new(ip, port.host_port), port.protocol);
    }
    let v6 = SocketAddr::from((Ipv6Addr::UNSPECIFIED, port.host_port));
    match open(v6, port.protocol) {
        // This machine knows IPv4 alone.
        Err(Errno::EAFNOSUPPORT | Errno::EADDRNOTAVAIL) => {
            let v4 = SocketAddr::from((Ipv4Addr::UNSPECIFIED, port.host_port));
            open(v4, port.protocol)
        }
        socket => socket,
    }
}

fn refusal(port: PortMapping, error: Errno) -> HostPortError {
    match error {
        Errno::EADDRINUSE => HostPortError::InUse {
            port,
            holder: holder::name(port),
        },
        Errno::EADDRNOTAVAIL if port.host_ip.is_some() => {
            HostPortError::AddressUnavailable { port }
        }
        Errno::EMFILE => HostPortError::TooManyOpenFiles { port },
        error => HostPortError::Bind { port, error },
    }
}

fn open(address: SocketAddr, protocol: Protocol) -> Result<OwnedFd, Errno> {
    let family = match address {
        SocketAddr::V4(_) => AddressFamily::Inet,
        SocketAddr::V6(_) => AddressFamily::Inet6,
    };
    let kind = match protocol {
        Protocol::Tcp => SockType::Stream,
        Protocol::Udp => SockType::Datagram,
    };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(family, kind, flags, None)?;
    if address.is_ipv6() {
        setsockopt(&socket, sockopt::Ipv6V6Only, &false)?;
    }
    if protocol == Protocol::Tcp {
        // Connections of an earlier holder may still be closing.
        setsockopt(&socket, sockopt::ReuseAddr, &true)?;
    }
    bind(socket.as_raw_fd(), &SockaddrStorage::from(address))?;
    if protocol == Protocol::Tcp {
        listen(&socket, Backlog::MAXCONN)?;
    }
    Ok(socket)
}
