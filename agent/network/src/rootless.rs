//! Isolated networks with published ports, for agents that do not run as root.
//!
//! An unprivileged user can create a network namespace, but no link out of it. Sockets that a
//! process opened before entering it stay open, however, so ports are bound on the host and served
//! from inside.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use nix::errno::Errno;

use crate::error::HostPortError;
use crate::kernel;
use crate::ports::{BoundPort, ProxyTraffic, take};
use crate::request::HostPortMapping;

/// Prepares the calling process's new network namespace for use by programs.
///
/// # Errors
/// The kernel's error.
pub fn set_up_namespace() -> Result<(), Errno> {
    kernel::set_up_namespace()
}

/// Host ports that are proxied into such a network.
#[derive(Debug, Default)]
pub struct PortProxies(Vec<(OwnedFd, HostPortMapping)>);

impl PortProxies {
    /// Binds the ports.
    ///
    /// # Errors
    /// A message that names the current holder of a port.
    pub fn bind(ports: &[HostPortMapping]) -> Result<Self, HostPortError> {
        let bound = ports.iter().map(|port| Ok((take(*port)?, *port)));
        bound.collect::<Result<_, _>>().map(Self)
    }

    /// Whether there is nothing to serve.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The file descriptors that a process needs to serve the ports.
    pub fn descriptors(&self) -> impl Iterator<Item = RawFd> {
        self.0.iter().map(|(socket, _)| socket.as_raw_fd())
    }

    /// Forwards incoming traffic to programs in the calling process's network namespace. Runs
    /// forever.
    ///
    /// # Errors
    /// An I/O error.
    pub fn serve(self) -> io::Result<()> {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().build()?.block_on(async {
            let mut served = Vec::new();
            for (socket, port) in self.0 {
                let to = SocketAddr::from((Ipv4Addr::LOCALHOST, port.container_port));
                served.push(BoundPort::ready(socket, port.protocol)?.serve(to, ProxyTraffic::Any));
            }
            std::future::pending().await
        })
    }
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::set_up_namespace as furnish;
