//! What a container is given in the place of a network where the agent is not root.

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

/// Its name in the container's folder.
const RECORD: &str = "network";

/// What gives such a network a way out, where it is installed.
const WAY_OUT: &str = "slirp4netns";

/// What that needs.
const TUN: &str = "/dev/net/tun";

/// Where a container asks it for names.
const NAMES: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 3);

/// A network that leads nowhere, and ports of this machine that lead into it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Apart {
    ports: Vec<PortMapping>,
    /// The program that gives it a way out.
    way_out: Option<String>,
}

/// Whether this agent can have no more than its user may.
pub(super) fn is_rootless() -> bool {
    !geteuid().is_root()
}

impl Apart {
    /// What a container gets that asks for `network`; `None`: the machine's.
    ///
    /// # Errors
    /// A sentence.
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

    /// Whom its programs ask for names; `None`: nobody but the machine's own knows any.
    pub(super) fn dns(&self) -> Option<Dns> {
        self.way_out.as_ref().map(|_| Dns {
            servers: vec![NAMES.into()],
            ..Dns::default()
        })
    }

    /// Writes it down for the next run of the agent. Blocks.
    pub(super) fn write(&self, folder: &Path) -> std::io::Result<()> {
        fs::create_dir_all(folder)?;
        fs::write(folder.join(RECORD), serde_json::to_vec(self)?)
    }

    /// What an earlier run wrote. Blocks.
    pub(super) fn read(folder: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(folder.join(RECORD)).ok()?).ok()
    }

    /// The port of this machine that leads to one of the container's.
    pub(super) fn published(&self, port: u16) -> Option<PortMapping> {
        let leads = |mapping: &&PortMapping| {
            mapping.protocol == Protocol::Tcp && mapping.container_port == port
        };
        self.ports.iter().find(leads).copied()
    }
}

/// What the launcher has to know of a container that `user` runs in.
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

/// Whether `slirp4netns` could.
fn may_make_links() -> bool {
    fs::OpenOptions::new()
        .read(true)
        .write(true)
        .open(TUN)
        .is_ok()
}

/// Where a program is that this process would run by its name.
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
