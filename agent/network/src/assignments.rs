//! The addresses and host ports assigned to each container. Pure logic, without side effects.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use serde::{Deserialize, Serialize};

use crate::cni::Attachment;
use crate::error::{AttachConflictError, AttachRequestError};
use crate::request::{HostPortMapping, NetworkScope};
use crate::subnet::Subnet;

/// A container's network state, which survives an agent restart.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ContainerNetworkRecord {
    pub(crate) by: NetworkProvider,
    pub(crate) ports: Vec<HostPortMapping>,
    #[serde(flatten)]
    pub(crate) scope: NetworkScope,
    /// The container is being detached: its ports are no longer forwarded, but are still reserved.
    #[serde(skip)]
    pub(crate) ends: bool,
}

/// The component that created a container's network.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum NetworkProvider {
    /// This crate, with this address from the agent's range.
    Agent(Ipv4Addr),
    /// CNI plugins.
    Plugins(Box<Attachment>),
}

impl ContainerNetworkRecord {
    pub(crate) fn address(&self) -> Option<IpAddr> {
        match &self.by {
            NetworkProvider::Agent(address) => Some(IpAddr::V4(*address)),
            NetworkProvider::Plugins(attachment) => attachment.address(),
        }
    }

    /// The mappings from host ports to the container's address and ports that this agent's rules
    /// publish.
    pub(crate) fn published(&self) -> Vec<PublishedHostPort> {
        let address = match &self.by {
            _ if self.ends => None,
            NetworkProvider::Plugins(attachment) if attachment.publishes => None,
            _ => self.address(),
        };
        let Some(IpAddr::V4(address)) = address else {
            return Vec::new();
        };
        let published = self.ports.iter().map(|port| PublishedHostPort {
            port: *port,
            address,
        });
        published.collect()
    }
}

/// A host port that is forwarded to a container's port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PublishedHostPort {
    pub(crate) port: HostPortMapping,
    pub(crate) address: Ipv4Addr,
}

/// The reason why a container's request was rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NetworkAssignmentError {
    /// The request is invalid.
    Invalid(AttachRequestError),
    /// Another container holds the port or address, and may be about to release it.
    InUse(AttachConflictError),
}

/// All containers of one agent that have a network of their own.
#[derive(Debug, Default)]
pub(crate) struct NetworkAssignments {
    containers: BTreeMap<String, ContainerNetworkRecord>,
    /// The position at which the search for a free address continues. A released address is reused
    /// last, because others may still send to its previous holder.
    next: u8,
}

/// The usable host numbers. The first address of a range is the network's, the second the
/// gateway's, and the last is for broadcast.
pub(crate) const HOST_NUMBERS: std::ops::RangeInclusive<u8> = 2..=254;

impl NetworkAssignments {
    pub(crate) fn new(containers: BTreeMap<String, ContainerNetworkRecord>, next: u8) -> Self {
        Self { containers, next }
    }

    pub(crate) fn next(&self) -> u8 {
        self.next
    }

    pub(crate) fn get(&self, container: &str) -> Option<&ContainerNetworkRecord> {
        self.containers.get(container)
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = (&String, &ContainerNetworkRecord)> {
        self.containers.iter()
    }

    pub(crate) fn published(&self) -> Vec<PublishedHostPort> {
        let records = self.containers.values();
        records
            .flat_map(ContainerNetworkRecord::published)
            .collect()
    }

    /// Checks that these host ports are valid and not held by another container.
    pub(crate) fn check(
        &self,
        container: &str,
        ports: &[HostPortMapping],
    ) -> Result<(), NetworkAssignmentError> {
        if self.containers.contains_key(container) {
            let container = container.to_owned();
            return Err(NetworkAssignmentError::Invalid(
                AttachRequestError::AlreadyAttached { container },
            ));
        }
        for (n, port) in ports.iter().enumerate() {
            if port.host_port == 0 || port.container_port == 0 {
                return Err(NetworkAssignmentError::Invalid(
                    AttachRequestError::PortZero,
                ));
            }
            if ports[..n].iter().any(|other| other.overlaps(port)) {
                return Err(NetworkAssignmentError::Invalid(
                    AttachRequestError::DuplicatePort { port: *port },
                ));
            }
            if let Some(holder) = self.holder(port) {
                return Err(NetworkAssignmentError::InUse(
                    AttachConflictError::PortMapped {
                        port: *port,
                        holder: holder.to_owned(),
                    },
                ));
            }
        }
        Ok(())
    }

    fn holder(&self, port: &HostPortMapping) -> Option<&str> {
        let holds_port =
            |record: &ContainerNetworkRecord| record.ports.iter().any(|held| held.overlaps(port));
        let mut records = self.containers.iter();
        let (holder, _) = records.find(|(_, record)| holds_port(record))?;
        Some(holder)
    }

    /// Assigns an address and these ports to `container`.
    pub(crate) fn assign(
        &mut self,
        container: &str,
        ports: &[HostPortMapping],
        subnet: Subnet,
    ) -> Result<Ipv4Addr, NetworkAssignmentError> {
        self.check(container, ports)?;
        let is_assigned = |host_number: u8| {
            let address = subnet.at(u32::from(host_number));
            let mut records = self.containers.values();
            records.any(
                |record| matches!(record.by, NetworkProvider::Agent(other) if other == address),
            )
        };
        let start = self.next.max(*HOST_NUMBERS.start());
        let mut host_numbers = (start..=*HOST_NUMBERS.end()).chain(*HOST_NUMBERS.start()..start);
        let Some(host_number) = host_numbers.find(|host_number| !is_assigned(*host_number)) else {
            return Err(NetworkAssignmentError::InUse(
                AttachConflictError::AddressesExhausted { subnet },
            ));
        };
        self.next = host_number.saturating_add(1);
        let address = subnet.at(u32::from(host_number));
        self.insert(container, NetworkProvider::Agent(address), ports.to_vec());
        Ok(address)
    }

    /// Records which component creates the container's network, replacing any existing record.
    pub(crate) fn insert(
        &mut self,
        container: &str,
        by: NetworkProvider,
        ports: Vec<HostPortMapping>,
    ) {
        let record = ContainerNetworkRecord {
            by,
            ports,
            scope: NetworkScope::default(),
            ends: false,
        };
        self.containers.insert(container.to_owned(), record);
    }

    pub(crate) fn set_scope(&mut self, container: &str, scope: &NetworkScope) {
        if let Some(record) = self.containers.get_mut(container) {
            record.scope.clone_from(scope);
        }
    }

    /// The search domains of the container with this address.
    pub(crate) fn search_of(&self, address: IpAddr) -> Vec<String> {
        let mut records = self.containers.values();
        let found = records.find(|record| record.address() == Some(address));
        found.map_or_else(Vec::new, |record| record.scope.search.clone())
    }

    /// The addresses of closed containers, by team.
    pub(crate) fn closed(&self) -> BTreeMap<String, BTreeSet<Ipv4Addr>> {
        let mut closed: BTreeMap<String, BTreeSet<Ipv4Addr>> = BTreeMap::new();
        for record in self.containers.values() {
            if let (Some(team), NetworkProvider::Agent(address)) =
                (&record.scope.closed_for, &record.by)
            {
                closed.entry(team.clone()).or_default().insert(*address);
            }
        }
        closed
    }

    /// Stops publishing the container's ports, and returns the mappings that were published.
    pub(crate) fn withdraw_ports(&mut self, container: &str) -> Vec<PublishedHostPort> {
        let Some(record) = self.containers.get_mut(container) else {
            return Vec::new();
        };
        let published = record.published();
        record.ends = true;
        published
    }

    pub(crate) fn release(&mut self, container: &str) -> Option<ContainerNetworkRecord> {
        self.containers.remove(container)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::Protocol;

    fn subnet() -> Subnet {
        "10.213.7.0/24".parse().unwrap()
    }

    fn port(host_port: u16) -> HostPortMapping {
        HostPortMapping {
            host_port,
            container_port: 80,
            protocol: Protocol::Tcp,
            host_ip: None,
        }
    }

    #[test]
    fn an_address_is_used_again_as_late_as_possible() {
        let mut books = NetworkAssignments::default();
        let first = books.assign("a", &[], subnet()).unwrap();
        assert_eq!(first, Ipv4Addr::new(10, 213, 7, 2));
        books.release("a");
        for n in 3..=254 {
            let name = n.to_string();
            let address = books.assign(&name, &[], subnet()).unwrap();
            assert_eq!(address.octets()[3], n);
            books.release(&name);
        }
        assert_eq!(books.assign("z", &[], subnet()), Ok(first));
    }

    #[test]
    fn a_full_range_is_reported() {
        let mut books = NetworkAssignments::default();
        for n in 0..253 {
            let name = n.to_string();
            books.assign(&name, &[], subnet()).unwrap();
        }
        let Err(NetworkAssignmentError::InUse(refusal)) = books.assign("late", &[], subnet())
        else {
            panic!("the subnet is full")
        };
        let refusal = refusal.to_string();
        assert!(
            refusal.starts_with("all 253 addresses of 10.213.7.0/24"),
            "{refusal}"
        );
        books.release("77");
        assert!(books.assign("late", &[], subnet()).is_ok());
    }

    #[test]
    fn a_host_port_maps_to_one_container() {
        let mut books = NetworkAssignments::default();
        books.assign("web", &[port(8080)], subnet()).unwrap();
        let Err(NetworkAssignmentError::InUse(refusal)) = books.check("other", &[port(8080)])
        else {
            panic!("it may be given back")
        };
        let refusal = refusal.to_string();
        assert!(refusal.contains("8080/tcp") && refusal.contains("web"));
        let udp = HostPortMapping {
            protocol: Protocol::Udp,
            ..port(8080)
        };
        assert_eq!(books.check("other", &[port(8081), udp]), Ok(()));
        let is_wrong = |name, ports: &[HostPortMapping]| {
            matches!(
                books.check(name, ports),
                Err(NetworkAssignmentError::Invalid(_))
            )
        };
        assert!(is_wrong("other", &[port(1), port(1)]));
        assert!(is_wrong("other", &[port(0)]));
        assert!(is_wrong("web", &[]), "it has one already");
    }
}
