//! Networks that lead nowhere, for agents that are not root, and ports that lead into them all the
//! same.
//!
//! Who is not root may have a network namespace, but no link out of it. What a process opened before
//! it went in stays open, though: ports are taken on the machine, and served from inside.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use nix::errno::Errno;

use crate::error::HostPortError;
use crate::kernel;
use crate::ports::{Bound, Purpose, take};
use crate::request::PortMapping;

/// Makes the new network that the calling process is in fit for programs.
///
/// # Errors
/// What the kernel says.
pub fn furnish() -> Result<(), Errno> {
    kernel::furnish()
}

/// Ports of this machine that lead into such a network.
#[derive(Debug, Default)]
pub struct PortProxies(Vec<(OwnedFd, PortMapping)>);

impl PortProxies {
    /// Takes the ports.
    ///
    /// # Errors
    /// A sentence that says who has one already.
    pub fn take(ports: &[PortMapping]) -> Result<Self, HostPortError> {
        let taken = ports.iter().map(|port| Ok((take(*port)?, *port)));
        taken.collect::<Result<_, _>>().map(Self)
    }

    /// Whether there is nothing to serve.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// What a process needs to serve them.
    pub fn descriptors(&self) -> impl Iterator<Item = RawFd> {
        self.0.iter().map(|(socket, _)| socket.as_raw_fd())
    }

    /// Passes on what comes, to the programs of the network that the calling process is in; for good.
    ///
    /// # Errors
    /// What the system says.
    pub fn serve(self) -> io::Result<()> {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().build()?.block_on(async {
            let mut served = Vec::new();
            for (socket, port) in self.0 {
                let to = SocketAddr::from((Ipv4Addr::LOCALHOST, port.container_port));
                served.push(Bound::ready(socket, port.protocol)?.serve(to, Purpose::Any));
            }
            std::future::pending().await
        })
    }
}
