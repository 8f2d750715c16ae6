//! The agent's network requests and their results.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::subnet::Subnet;

/// The configuration of one agent's networks.
#[derive(Debug, Clone)]
pub struct AgentNetworkSettings {
    /// The directory for the state that must survive a restart, used only by this crate. The names
    /// of the agent's links and rules derive from its path, so it must not change.
    pub directory: PathBuf,
    /// Each agent takes a /24 from this range that is not yet routed on its host.
    pub pool: Subnet,
    /// The directory of the operator's CNI configurations, read whenever a network is requested.
    pub cni_config_dir: Option<PathBuf>,
    /// The directories that are searched for CNI plugins, in order.
    pub cni_plugin_dirs: Vec<PathBuf>,
    /// `None`: the agent takes no part in the cluster network.
    pub cluster: Option<ClusterSettings>,
}

/// How an agent takes part in the cluster network.
#[derive(Debug, Clone)]
pub struct ClusterSettings {
    /// Where other agents reach this one; on loopback, only those of this host do. With `None`, it
    /// leaves the host's network alone until its first container needs an address.
    pub address: Option<Ipv4Addr>,
    /// Without root, the agent only proxies published ports.
    pub is_root: bool,
    /// The command that runs [`crate::standby_main`], to which the state directory is appended. If
    /// empty, DNS is not served while the agent restarts.
    pub standby: Vec<OsString>,
}

/// A container's DNS search domains and isolation in the cluster network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkScope {
    /// The domains of its short names, its own group's first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub search: Vec<String>,
    /// The only team whose containers may connect to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub closed_for: Option<String>,
}

impl AgentNetworkSettings {
    /// The default pool. Few sites route 10.213.0.0/16, and the usual networks of Docker and
    /// Kubernetes do not overlap it.
    pub const POOL: &str = "10.213.0.0/16";
}

/// A container's request for its own network namespace.
#[derive(Debug, Clone)]
pub struct NetworkAttachRequest {
    pub container: String,
    pub network: RequestedNetwork,
    /// Host ports that are forwarded to ports of the container.
    pub ports: Vec<HostPortMapping>,
    /// Passed to CNI plugins that serve DNS.
    pub hostname: Option<String>,
    /// Passed to all CNI plugins.
    pub labels: BTreeMap<String, String>,
    pub scope: NetworkScope,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestedNetwork {
    /// Loopback only.
    None,
    /// An address of the agent's own range, from which all others can be reached.
    Bridge,
    /// A CNI configuration of that name.
    Named(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HostPortMapping {
    pub host_port: u16,
    pub container_port: u16,
    pub protocol: Protocol,
    /// The host address to bind the port to, or `None` for all addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<IpAddr>,
}

impl HostPortMapping {
    /// Whether both mappings need the same host socket.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        let addresses = self.host_ip.zip(other.host_ip);
        (self.protocol, self.host_port) == (other.protocol, other.host_port)
            && addresses.is_none_or(|(one, other)| one == other)
    }
}

/// The host side of the mapping, such as `8080/tcp` or `127.0.0.1:8080/tcp`.
impl fmt::Display for HostPortMapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host_ip {
            Some(ip) => write!(
                f,
                "{}/{}",
                SocketAddr::new(ip, self.host_port),
                self.protocol
            ),
            None => write!(f, "{}/{}", self.host_port, self.protocol),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    Tcp,
    Udp,
}

impl Protocol {
    /// The protocol number in an IP header.
    pub(crate) const fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        })
    }
}

/// A network namespace that is ready for a container's first process.
#[derive(Debug)]
pub struct AttachedNetwork {
    /// The namespace exists as long as a process is in it or a descriptor for it is open.
    pub namespace: OwnedFd,
    pub addresses: Vec<IpAddr>,
    pub gateway: Option<IpAddr>,
    pub dns: Dns,
}

/// The contents of the container's `resolv.conf`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Dns {
    pub servers: Vec<IpAddr>,
    pub search: Vec<String>,
    pub options: Vec<String>,
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    AgentNetworkSettings as Settings, AttachedNetwork as Attached, HostPortMapping as PortMapping,
    NetworkAttachRequest as Request, NetworkScope as Scope, RequestedNetwork as Network,
};
