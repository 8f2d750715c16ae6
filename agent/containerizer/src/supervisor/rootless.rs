//! The substitute for a container network on an agent that is not root.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Once;

use allotment_network::{Dns, HostPortMapping, Protocol, RequestedNetwork};
use nix::unistd::geteuid;
use serde::{Deserialize, Serialize};

use super::super::protocol::messages;
use super::error::NetworkProvisionError;
use super::user::ContainerUser;
use crate::spec::network::ContainerNetworkSpec;

/// The name of the network's record in the container's directory.
const RECORD: &str = "network";

/// The program that gives such a network outbound connectivity, if it is installed.
const SLIRP_PROGRAM: &str = "slirp4netns";

/// The device that the program needs.
const TUN: &str = "/dev/net/tun";

/// The address of the program's DNS forwarder inside a container.
const SLIRP_DNS: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 3);

/// An unconnected network namespace, and the host ports that are forwarded into it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RootlessNetwork {
    ports: Vec<HostPortMapping>,
    /// The program that gives it outbound connectivity.
    way_out: Option<String>,
}

/// Whether this agent runs without root.
pub(super) fn is_rootless() -> bool {
    !geteuid().is_root()
}

impl RootlessNetwork {
    /// The rootless network for a container that requests `network`; `None`: the host's.
    ///
    /// # Errors
    /// The requested network needs root.
    pub(super) fn for_spec(
        network: &ContainerNetworkSpec,
    ) -> Result<Option<Self>, NetworkProvisionError> {
        static WARN_ONCE: Once = Once::new();
        match &network.kind {
            None => Ok(None),
            Some(RequestedNetwork::Named(name)) => {
                Err(NetworkProvisionError::NamedNeedsRoot { name: name.clone() })
            }
            Some(RequestedNetwork::None) => Ok(Some(Self::default())),
            Some(RequestedNetwork::Bridge) => {
                let way_out = find_in_path(SLIRP_PROGRAM).filter(|_| can_open_tun());
                if way_out.is_none() {
                    WARN_ONCE.call_once(|| {
                        tracing::warn!(
                            "this agent does not run as root and cannot use {SLIRP_PROGRAM}: \
                             containers with their own network are reachable on their published \
                             ports, but have no outbound connectivity; install it and let users \
                             open {TUN}, run the agent as root, or give them the host's network"
                        );
                    });
                }
                Ok(Some(Self {
                    ports: network.ports.clone(),
                    way_out,
                }))
            }
        }
    }

    /// Its DNS settings; `None` if it has no outbound connectivity.
    pub(super) fn dns(&self) -> Option<Dns> {
        self.way_out.as_ref().map(|_| Dns {
            servers: vec![SLIRP_DNS.into()],
            ..Dns::default()
        })
    }

    /// Persists it for the agent's next run. Blocks.
    pub(super) fn write(&self, directory: &Path) -> std::io::Result<()> {
        fs::create_dir_all(directory)?;
        fs::write(directory.join(RECORD), serde_json::to_vec(self)?)
    }

    /// Reads the record of an earlier run. Blocks.
    pub(super) fn read(directory: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(directory.join(RECORD)).ok()?).ok()
    }

    /// The host port that is forwarded to a TCP port of the container.
    pub(super) fn published(&self, port: u16) -> Option<HostPortMapping> {
        let matches_port = |mapping: &&HostPortMapping| {
            mapping.protocol == Protocol::Tcp && mapping.container_port == port
        };
        self.ports.iter().find(matches_port).copied()
    }
}

/// The launcher's rootless settings for a container that runs as `user`.
pub(super) fn to_wire(
    user: &ContainerUser,
    network: Option<&RootlessNetwork>,
) -> messages::RootlessSpec {
    let agent_ids = (geteuid().as_raw(), nix::unistd::getegid().as_raw());
    let (uid, gid) = user.apparent_ids.unwrap_or(agent_ids);
    let ports = network.iter().flat_map(|network| &network.ports);
    messages::RootlessSpec {
        uid,
        gid,
        network: network.is_some(),
        ports: ports
            .map(|port| messages::RootlessPort {
                host: port.host_port.into(),
                container: port.container_port.into(),
                udp: port.protocol == Protocol::Udp,
                host_ip: port.host_ip.map(|ip| ip.to_string()),
            })
            .collect(),
        way_out: network.and_then(|network| network.way_out.clone()),
    }
}

/// Whether the TUN device, which `slirp4netns` needs, can be opened.
fn can_open_tun() -> bool {
    fs::OpenOptions::new()
        .read(true)
        .write(true)
        .open(TUN)
        .is_ok()
}

/// Finds a program in this process's `PATH`.
fn find_in_path(program: &str) -> Option<String> {
    let path = std::env::var_os("PATH")?;
    let mut candidates = std::env::split_paths(&path).map(|directory| directory.join(program));
    let candidate = candidates.find(|candidate| candidate.is_file())?;
    candidate.into_os_string().into_string().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_of_a_containers_port_goes_to_the_published_one() {
        let port = |host_port, container_port, protocol| HostPortMapping {
            host_port,
            container_port,
            protocol,
            host_ip: None,
        };
        let network = ContainerNetworkSpec {
            kind: Some(RequestedNetwork::Bridge),
            ports: vec![
                port(31000, 80, Protocol::Udp),
                port(31001, 80, Protocol::Tcp),
            ],
            ..Default::default()
        };
        let apart = RootlessNetwork::for_spec(&network).unwrap().unwrap();
        assert_eq!(
            (apart.published(80), apart.published(81)),
            (Some(network.ports[1]), None)
        );
        let directory = tempfile::tempdir().unwrap();
        apart.write(directory.path()).unwrap();
        assert_eq!(RootlessNetwork::read(directory.path()), Some(apart));
        assert_eq!(
            RootlessNetwork::for_spec(&ContainerNetworkSpec::default()).unwrap(),
            None
        );
    }
}
