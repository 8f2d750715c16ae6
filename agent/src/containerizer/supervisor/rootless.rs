//! The substitute for a container network on an agent that is not root.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Once;

use allotment_network::{Dns, Network as Kind, PortMapping, Protocol};
use nix::unistd::geteuid;
use serde::{Deserialize, Serialize};

use super::super::protocol::messages;
use super::error::NetworkProvisionError;
use super::user::User;
use crate::core::network::Network;

/// The name of the network's record in the container's directory.
const RECORD: &str = "network";

/// The program that gives such a network outbound connectivity, if it is installed.
const WAY_OUT: &str = "slirp4netns";

/// The device that the program needs.
const TUN: &str = "/dev/net/tun";

/// The address of the program's DNS forwarder inside a container.
const NAMES: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 3);

/// An unconnected network namespace, and the host ports that are forwarded into it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Apart {
    ports: Vec<PortMapping>,
    /// The program that gives it outbound connectivity.
    way_out: Option<String>,
}

/// Whether this agent runs without root.
pub(super) fn is_rootless() -> bool {
    !geteuid().is_root()
}

impl Apart {
    /// The rootless network for a container that requests `network`; `None`: the host's.
    ///
    /// # Errors
    /// A message if the requested network needs root.
    pub(super) fn of(network: &Network) -> Result<Option<Self>, NetworkProvisionError> {
        static SAID: Once = Once::new();
        match &network.own {
            None => Ok(None),
            Some(Kind::Named(name)) => {
                Err(NetworkProvisionError::NamedNeedsRoot { name: name.clone() })
            }
            Some(Kind::None) => Ok(Some(Self::default())),
            Some(Kind::Bridge) => {
                let way_out = installed(WAY_OUT).filter(|_| may_make_links());
                if way_out.is_none() {
                    SAID.call_once(|| {
                        tracing::warn!(
                            "this agent does not run as root and cannot use {WAY_OUT}: \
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
            servers: vec![NAMES.into()],
            ..Dns::default()
        })
    }

    /// Persists it for the agent's next run. Blocks.
    pub(super) fn write(&self, folder: &Path) -> std::io::Result<()> {
        fs::create_dir_all(folder)?;
        fs::write(folder.join(RECORD), serde_json::to_vec(self)?)
    }

    /// Reads the record of an earlier run. Blocks.
    pub(super) fn read(folder: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(folder.join(RECORD)).ok()?).ok()
    }

    /// The host port that is forwarded to a TCP port of the container.
    pub(super) fn published(&self, port: u16) -> Option<PortMapping> {
        let leads = |mapping: &&PortMapping| {
            mapping.protocol == Protocol::Tcp && mapping.container_port == port
        };
        self.ports.iter().find(leads).copied()
    }
}

/// The launcher's rootless settings for a container that runs as `user`.
pub(super) fn to_wire(user: &User, apart: Option<&Apart>) -> messages::Rootless {
    let own = (geteuid().as_raw(), nix::unistd::getegid().as_raw());
    let (uid, gid) = user.seems.unwrap_or(own);
    let ports = apart.iter().flat_map(|apart| &apart.ports);
    messages::Rootless {
        uid,
        gid,
        network: apart.is_some(),
        ports: ports
            .map(|port| messages::Port {
                host: port.host_port.into(),
                container: port.container_port.into(),
                udp: port.protocol == Protocol::Udp,
                host_ip: port.host_ip.map(|ip| ip.to_string()),
            })
            .collect(),
        way_out: apart.and_then(|apart| apart.way_out.clone()),
    }
}

/// Whether the TUN device, which `slirp4netns` needs, can be opened.
fn may_make_links() -> bool {
    fs::OpenOptions::new()
        .read(true)
        .write(true)
        .open(TUN)
        .is_ok()
}

/// Finds a program in this process's `PATH`.
fn installed(program: &str) -> Option<String> {
    let path = std::env::var_os("PATH")?;
    let mut places = std::env::split_paths(&path).map(|folder| folder.join(program));
    let place = places.find(|place| place.is_file())?;
    place.into_os_string().into_string().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_of_a_containers_port_goes_to_the_published_one() {
        let port = |host_port, container_port, protocol| PortMapping {
            host_port,
            container_port,
            protocol,
            host_ip: None,
        };
        let network = Network {
            own: Some(Kind::Bridge),
            ports: vec![
                port(31000, 80, Protocol::Udp),
                port(31001, 80, Protocol::Tcp),
            ],
            ..Default::default()
        };
        let apart = Apart::of(&network).unwrap().unwrap();
        assert_eq!(
            (apart.published(80), apart.published(81)),
            (Some(network.ports[1]), None)
        );
        let folder = tempfile::tempdir().unwrap();
        apart.write(folder.path()).unwrap();
        assert_eq!(Apart::read(folder.path()), Some(apart));
        assert_eq!(Apart::of(&Network::default()).unwrap(), None);
    }
}
