//! The host sockets of published ports.
//!
//! The agent binds each port that it publishes, so that no other program takes it unnoticed.
//! Traffic that the [rules](crate::kernel) cannot redirect arrives at that socket and is proxied:
//! always for 127.0.0.1 and IPv6, and everything if nftables is unavailable.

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
use crate::request::{HostPortMapping, Protocol};

/// A bound socket that is not served yet.
#[derive(Debug)]
pub(crate) enum BoundPort {
    Tcp(TcpListener),
    Udp(UdpSocket),
}

/// The kind of traffic that a port receives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProxyTraffic {
    Any,
    /// DNS queries. Each comes from its own port and has one response.
    Dns,
}

/// A task that runs until this handle is dropped, such as the proxy for a socket.
#[derive(Debug)]
pub(crate) struct AbortOnDropTask(JoinHandle<()>);

impl AbortOnDropTask {
    pub(crate) fn new(task: JoinHandle<()>) -> Self {
        Self(task)
    }

    /// Stops the task, and returns when the port is free again.
    pub(crate) async fn stop(mut self) {
        self.0.abort();
        let _ = (&mut self.0).await;
    }
}

impl Drop for AbortOnDropTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl BoundPort {
    /// Binds a host port.
    ///
    /// # Errors
    /// A message that names the port's current holder.
    pub(crate) fn publish(port: HostPortMapping) -> Result<Self, HostPortError> {
        Self::try_publish(port).map_err(|error| bind_error(port, error))
    }

    /// The same, with the system's error.
    pub(crate) fn try_publish(port: HostPortMapping) -> Result<Self, Errno> {
        Self::ready(try_take(port)?, port.protocol)
    }

    /// Binds one address. `[::]` includes the IPv4 addresses.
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
                udp::enable_packet_info(&socket)?;
                let socket = UdpSocket::from_std(socket.into()).map_err(failed)?;
                Ok(Self::Udp(socket))
            }
        }
    }

    /// Starts proxying. Traffic that arrived since the port was bound has been queued.
    pub(crate) fn serve(self, to: impl Into<Targets>, purpose: ProxyTraffic) -> AbortOnDropTask {
        let to = to.into();
        AbortOnDropTask::new(match self {
            Self::Tcp(listener) => tokio::spawn(tcp::proxy(listener, to)),
            Self::Udp(socket) => tokio::spawn(udp::proxy(socket, to, purpose)),
        })
    }
}

/// Binds a socket to a host port, without serving it yet.
///
/// # Errors
/// A message that names the port's current holder.
pub(crate) fn take(port: HostPortMapping) -> Result<OwnedFd, HostPortError> {
    try_take(port).map_err(|error| bind_error(port, error))
}

fn try_take(port: HostPortMapping) -> Result<OwnedFd, Errno> {
    if let Some(ip) = port.host_ip {
        return open(SocketAddr::new(ip, port.host_port), port.protocol);
    }
    let v6 = SocketAddr::from((Ipv6Addr::UNSPECIFIED, port.host_port));
    match open(v6, port.protocol) {
        // This host has only IPv4.
        Err(Errno::EAFNOSUPPORT | Errno::EADDRNOTAVAIL) => {
            let v4 = SocketAddr::from((Ipv4Addr::UNSPECIFIED, port.host_port));
            open(v4, port.protocol)
        }
        socket => socket,
    }
}

fn bind_error(port: HostPortMapping, error: Errno) -> HostPortError {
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
