//! The addresses and host ports assigned to each container. Pure logic, without side effects.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use serde::{Deserialize, Serialize};

use crate::cni::Attachment;
use crate::error::{AttachConflictError, AttachRequestError};
use crate::request::{PortMapping, Scope};
use crate::subnet::Subnet;

/// A container's network state, which survives an agent restart.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) by: By,
    pub(crate) ports: Vec<PortMapping>,
    #[serde(flatten)]
    pub(crate) scope: Scope,
    /// The container is being detached: its ports are no longer forwarded, but are still reserved.
    #[serde(skip)]
    pub(crate) ends: bool,
}

/// The component that created a container's network.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum By {
    /// This crate, with this address from the agent's range.
    Agent(Ipv4Addr),
    /// CNI plugins.
    Plugins(Box<Attachment>),
}

impl Record {
    pub(crate) fn address(&self) -> Option<IpAddr> {
        match &self.by {
            By::Agent(address) => Some(IpAddr::V4(*address)),
            By::Plugins(attachment) => attachment.address(),
        }
    }

    /// The mappings from host ports to the container's address and ports that this agent's rules
    /// publish.
    pub(crate) fn published(&self) -> Vec<Published> {
        let address = match &self.by {
            _ if self.ends => None,
            By::Plugins(attachment) if attachment.publishes => None,
            _ => self.address(),
        };
        let Some(IpAddr::V4(address)) = address else {
            return Vec::new();
        };
        let published = self.ports.iter().map(|port| Published {
            port: *port,
            address,
        });
        published.collect()
    }
}

/// A host port that is forwarded to a container's port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Published {
    pub(crate) port: PortMapping,
    pub(crate) address: Ipv4Addr,
}

/// The reason why a container's request was rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The request is invalid.
    Wrong(AttachRequestError),
    /// Another container holds the port or address, and may be about to release it.
    Taken(AttachConflictError),
}

/// All containers of one agent that have a network of their own.
#[derive(Debug, Default)]
pub(crate) struct Books {
    containers: BTreeMap<String, Record>,
    /// The position at which the search for a free address continues. A released address is reused
    /// last, because others may still send to its previous holder.
    next: u8,
}

/// The usable host numbers. The first address of a range is the network's, the second the
/// gateway's, and the last is for broadcast.
pub(crate) const PLACES: std::ops::RangeInclusive<u8> = 2..=254;

impl Books {
    pub(crate) fn new(containers: BTreeMap<String, Record>, next: u8) -> Self {
        Self { containers, next }
    }

    pub(crate) fn next(&self) -> u8 {
        self.next
    }

    pub(crate) fn get(&self, container: &str) -> Option<&Record> {
        self.containers.get(container)
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = (&String, &Record)> {
        self.containers.iter()
    }

    pub(crate) fn published(&self) -> Vec<Published> {
        let records = self.containers.values();
        records.flat_map(Record::published).collect()
    }

    /// Checks that these host ports are valid and not held by another container.
    pub(crate) fn check(&self, container: &str, ports: &[PortMapping]) -> Result<(), Refusal> {
        if self.containers.contains_key(container) {
            let container = container.to_owned();
            return Err(Refusal::Wrong(AttachRequestError::AlreadyAttached {
                container,
            }));
        }
        for (n, port) in ports.iter().enumerate() {
            if port.host_port == 0 || port.container_port == 0 {
                return Err(Refusal::Wrong(AttachRequestError::PortZero));
            }
            if ports[..n].iter().any(|other| other.overlaps(port)) {
                return Err(Refusal::Wrong(AttachRequestError::DuplicatePort {
                    port: *port,
                }));
            }
            if let Some(holder) = self.holder(port) {
                return Err(Refusal::Taken(AttachConflictError::PortMapped {
                    port: *port,
                    holder: holder.to_owned(),
                }));
            }
        }
        Ok(())
    }

    fn holder(&self, port: &PortMapping) -> Option<&str> {
        let has = |record: &Record| record.ports.iter().any(|held| held.overlaps(port));
        let mut records = self.containers.iter();
        let (holder, _) = records.find(|(_, record)| has(record))?;
        Some(holder)
    }

    /// Assigns an address and these ports to `container`.
    pub(crate) fn assign(
        &mut self,
        container: &str,
        ports: &[PortMapping],
        subnet: Subnet,
    ) -> Result<Ipv4Addr, Refusal> {
        self.check(container, ports)?;
        let taken = |place: u8| {
            let address = subnet.at(u32::from(place));
            let mut records = self.containers.values();
            records.any(|record| matches!(record.by, By::Agent(other) if other == address))
        };
        let start = self.next.max(*PLACES.start());
        let mut places = (start..=*PLACES.end()).chain(*PLACES.start()..start);
        let Some(place) = places.find(|place| !taken(*place)) else {
            return Err(Refusal::Taken(AttachConflictError::AddressesExhausted {
                subnet,
            }));
        };
        self.next = place.saturating_add(1);
        let address = subnet.at(u32::from(place));
        self.enter(container, By::Agent(address), ports.to_vec());
        Ok(address)
    }

    /// Records which component creates the container's network, replacing any existing record.
    pub(crate) fn enter(&mut self, container: &str, by: By, ports: Vec<PortMapping>) {
        let record = Record {
            by,
            ports,
            scope: Scope::default(),
            ends: false,
        };
        self.containers.insert(container.to_owned(), record);
    }

    pub(crate) fn set_scope(&mut self, container: &str, scope: &Scope) {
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
            if let (Some(team), By::Agent(address)) = (&record.scope.closed_for, &record.by) {
                closed.entry(team.clone()).or_default().insert(*address);
            }
        }
        closed
    }

    /// Stops publishing the container's ports, and returns the mappings that were published.
    pub(crate) fn close(&mut self, container: &str) -> Vec<Published> {
        let Some(record) = self.containers.get_mut(container) else {
            return Vec::new();
        };
        let published = record.published();
        record.ends = true;
        published
    }

    pub(crate) fn release(&mut self, container: &str) -> Option<Record> {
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

    fn port(host_port: u16) -> PortMapping {
        PortMapping {
            host_port,
            container_port: 80,
            protocol: Protocol::Tcp,
            host_ip: None,
        }
    }

    #[test]
    fn an_address_is_used_again_as_late_as_possible() {
        let mut books = Books::default();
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
    fn a_full_range_says_so() {
        let mut books = Books::default();
        for n in 0..253 {
            let name = n.to_string();
            books.assign(&name, &[], subnet()).unwrap();
        }
        let Err(Refusal::Taken(refusal)) = books.assign("late", &[], subnet()) else {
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
    fn a_port_of_the_machine_leads_to_one_container() {
        let mut books = Books::default();
        books.assign("web", &[port(8080)], subnet()).unwrap();
        let Err(Refusal::Taken(refusal)) = books.check("other", &[port(8080)]) else {
            panic!("it may be given back")
        };
        let refusal = refusal.to_string();
        assert!(refusal.contains("8080/tcp") && refusal.contains("web"));
        let udp = PortMapping {
            protocol: Protocol::Udp,
            ..port(8080)
        };
        assert_eq!(books.check("other", &[port(8081), udp]), Ok(()));
        let is_wrong = |name, ports: &[PortMapping]| {
            matches!(books.check(name, ports), Err(Refusal::Wrong(_)))
        };
        assert!(is_wrong("other", &[port(1), port(1)]));
        assert!(is_wrong("other", &[port(0)]));
        assert!(is_wrong("web", &[]), "it has one already");
    }
}
