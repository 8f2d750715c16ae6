//! The agent's copy of the endpoint table, and the backends that follow from it. Pure.
//!
//! `network.proto` defines the rows and updates. Applying an update takes time in proportion to
//! the update, not to the table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};

use allotment_proto::allot::{
    Ipv4Range, NetworkEndpoint, NetworkFrontend, NetworkPeer, NetworkRecord, NetworkService,
    NetworkSettings, NetworkUpdate,
};
use allotment_proto::partial_table::{PARTIAL_RECORD, Topic, is_common};

use super::names::Parents;
use crate::request::Protocol;
use crate::subnet::Subnet;

/// An address that clients connect to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum BalancerFrontend {
    /// A virtual IP, with the client's port passed on.
    AllPorts(Ipv4Addr),
    Port {
        vip: Ipv4Addr,
        protocol: Protocol,
        port: u16,
    },
    /// On a loopback address, or on all addresses of the host.
    Published {
        address: Option<Ipv4Addr>,
        protocol: Protocol,
        port: u16,
    },
}

impl BalancerFrontend {
    fn read(wire: &NetworkFrontend) -> Option<Self> {
        let (address, port) = (Ipv4Addr::from(wire.address), wire.port.try_into().ok()?);
        let protocol = match wire.is_udp() {
            true => Protocol::Udp,
            false => Protocol::Tcp,
        };
        Some(match (wire.is_published(), port) {
            (true, 0) => return None,
            (true, _) => Self::Published {
                address: (wire.address != 0).then_some(address),
                protocol,
                port,
            },
            (false, 0) => Self::AllPorts(address),
            (false, _) => Self::Port {
                vip: address,
                protocol,
                port,
            },
        })
    }

    pub(super) fn vip(self) -> Option<Ipv4Addr> {
        match self {
            Self::AllPorts(vip) | Self::Port { vip, .. } => Some(vip),
            Self::Published { .. } => None,
        }
    }
}

pub(super) fn subnet(range: &Ipv4Range) -> Subnet {
    let length = u8::try_from(range.prefix_length).unwrap_or(u8::MAX);
    Subnet::around(range.address.into(), length)
}

pub(super) fn range(subnet: Subnet) -> Ipv4Range {
    Ipv4Range {
        address: subnet.at(0).into(),
        prefix_length: subnet.length().into(),
    }
}

/// A secondary index from a value to the keys of the rows that have it.
#[derive(Debug)]
pub(super) struct EndpointTableIndex<K>(BTreeMap<K, BTreeSet<String>>);

impl<K> Default for EndpointTableIndex<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord> EndpointTableIndex<K> {
    fn set(&mut self, value: K, key: &str, is_present: bool) {
        if is_present {
            self.0.entry(value).or_default().insert(key.to_owned());
        } else if let Some(keys) = self.0.get_mut(&value) {
            keys.remove(key);
            if keys.is_empty() {
                self.0.remove(&value);
            }
        }
    }

    pub(super) fn keys(&self, value: &K) -> impl Iterator<Item = &String> + use<'_, K> {
        self.0.get(value).into_iter().flatten()
    }

    pub(super) fn contains(&self, value: &K) -> bool {
        self.0.contains_key(value)
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &K> {
        self.0.keys()
    }
}

/// The parts of the table that updates may have changed.
#[derive(Debug, Default)]
pub(super) struct EndpointTableChanges {
    pub(super) frontends: BTreeSet<BalancerFrontend>,
    /// Containers, each with its team.
    pub(super) members: BTreeSet<(String, Ipv4Addr)>,
    pub(super) has_peers: bool,
    /// Backends that are no longer ready, for clients over UDP; port 0 stands for all.
    pub(super) withdrawn: BTreeSet<SocketAddrV4>,
    /// The addresses of backends whose container has exited.
    pub(super) exited: BTreeSet<Ipv4Addr>,
}

/// The rows, with indexes.
#[derive(Debug, Default)]
pub(crate) struct LocalEndpointTable {
    pub(super) settings: Option<NetworkSettings>,
    pub(super) peers: BTreeMap<String, NetworkPeer>,
    pub(super) endpoints: BTreeMap<String, NetworkEndpoint>,
    pub(super) services: BTreeMap<String, NetworkService>,
    pub(super) records: BTreeMap<String, NetworkRecord>,
    /// The topics that the records of a partial table confirm.
    pub(super) topics: BTreeSet<Topic>,
    stale_peers: BTreeSet<String>,
    stale_endpoints: BTreeSet<String>,
    by_agent: EndpointTableIndex<String>,
    /// Endpoints by every name under which they appear.
    pub(super) by_name: EndpointTableIndex<String>,
    pub(super) by_frontend: EndpointTableIndex<BalancerFrontend>,
    pub(super) by_member: EndpointTableIndex<(String, Ipv4Addr)>,
    pub(super) services_by_name: EndpointTableIndex<String>,
    /// Services by their published ports, and by their virtual IP with all ports.
    pub(super) services_by_frontend: EndpointTableIndex<BalancerFrontend>,
    pub(super) parents: Parents,
    /// A container has a row for each of its tasks, and for each declared service that it is in.
    pub(super) by_address: EndpointTableIndex<u32>,
    /// Addresses that have lost a row with backends, while another row still has them.
    former_backends: BTreeSet<u32>,
}

impl LocalEndpointTable {
    pub(super) fn apply(&mut self, update: NetworkUpdate, touched: &mut EndpointTableChanges) {
        let is_complete = update.complete();
        if update.reset() {
            self.stale_peers = self.peers.keys().cloned().collect();
            self.stale_endpoints = self.endpoints.keys().cloned().collect();
            for name in std::mem::take(&mut self.records).keys() {
                self.index_record(name, false, touched);
            }
            for name in Vec::from_iter(self.services.keys().cloned()) {
                self.put_service(&name, None, touched);
            }
        }
        self.settings = update.settings.or_else(|| self.settings.take());
        for name in &update.removed_records {
            if self.records.remove(name).is_some() {
                self.index_record(name, false, touched);
            }
        }
        for record in update.records {
            if !self.records.contains_key(&record.name) {
                self.index_record(&record.name, true, touched);
            }
            self.records.insert(record.name.clone(), record);
        }
        for name in &update.removed_services {
            self.put_service(name, None, touched);
        }
        for service in update.services {
            self.put_service(&service.name.clone(), Some(service), touched);
        }
        for id in &update.removed_endpoints {
            self.put_endpoint(id, None, touched);
        }
        for endpoint in update.endpoints {
            self.put_endpoint(&endpoint.id.clone(), Some(endpoint), touched);
        }
        for id in &update.removed_peers {
            self.put_peer(id, None, touched);
        }
        for peer in update.peers {
            self.put_peer(&peer.agent_id.clone(), Some(peer), touched);
        }
        if is_complete {
            for id in self.stale_endpoints.clone() {
                self.put_endpoint(&id, None, touched);
            }
            for id in self.stale_peers.clone() {
                self.put_peer(&id, None, touched);
            }
        }
    }

    fn index_record(&mut self, name: &str, is_present: bool, touched: &mut EndpointTableChanges) {
        let Some(topic) = Topic::of_record(name) else {
            return self.parents.set(name, is_present);
        };
        match is_present {
            true => self.topics.insert(topic),
            false => self.topics.remove(&topic),
        };
        (touched.frontends).extend(topic.as_address().map(BalancerFrontend::AllPorts));
    }

    pub(super) fn is_partial(&self) -> bool {
        self.records.contains_key(PARTIAL_RECORD)
    }

    /// Whether it has all endpoints of a topic.
    pub(super) fn has_topic(&self, topic: Topic) -> bool {
        !self.is_partial() || self.topics.contains(&topic)
    }

    fn put_service(
        &mut self,
        name: &str,
        new: Option<NetworkService>,
        touched: &mut EndpointTableChanges,
    ) {
        let old = self.services.remove(name);
        for (service, is_present) in [(&old, false), (&new, true)] {
            let Some(service) = service else { continue };
            for alias in &service.names {
                self.services_by_name.set(alias.clone(), name, is_present);
                self.parents.set(alias, is_present);
            }
            let vip = service
                .vip
                .map(|vip| BalancerFrontend::AllPorts(vip.into()));
            let published = service.published.iter().filter_map(BalancerFrontend::read);
            for frontend in published.chain(vip) {
                self.services_by_frontend.set(frontend, name, is_present);
                touched.frontends.insert(frontend);
            }
        }
        self.services.extend(new.map(|new| (name.to_owned(), new)));
    }

    fn put_endpoint(
        &mut self,
        id: &str,
        mut new: Option<NetworkEndpoint>,
        touched: &mut EndpointTableChanges,
    ) {
        self.stale_endpoints.remove(id);
        let old = self.endpoints.remove(id);
        if let Some(new) = &mut new {
            new.ready = new.ready.or_else(|| old.as_ref()?.ready);
        }
        if old != new {
            if let Some(old) = &old {
                self.index(old, false, touched);
                self.note_end(old, new.as_ref(), touched);
            }
            if let Some(new) = &new {
                self.index(new, true, touched);
            }
        }
        self.endpoints.extend(new.map(|new| (id.to_owned(), new)));
    }

    fn note_end(
        &mut self,
        old: &NetworkEndpoint,
        new: Option<&NetworkEndpoint>,
        to: &mut EndpointTableChanges,
    ) {
        // A row also leaves a partial table while its container and its connections go on.
        if self.is_partial() && !is_common(old) && !Topic::all_of(old).any(|it| self.has_topic(it))
        {
            return;
        }
        if old.ready() && !new.is_some_and(NetworkEndpoint::ready) {
            let may_be_udp = |front: &NetworkFrontend| front.is_udp() || front.port == 0;
            let backends = old.backends.iter().filter(|one| may_be_udp(&one.frontend));
            let sockets = backends.filter_map(|one| self.socket(old, one.port, one.host_port));
            to.withdrawn.extend(sockets);
        }
        let Some(address) = old.address.filter(|_| new.is_none()) else {
            return;
        };
        // An endpoint that is only an address has no container whose exit would end connections.
        if !old.backends.is_empty() && old.agent_id.parse::<Ipv4Addr>().is_err() {
            self.former_backends.insert(address);
        }
        if !self.by_address.contains(&address) && self.former_backends.remove(&address) {
            to.exited.insert(address.into());
        }
    }

    fn index(
        &mut self,
        endpoint: &NetworkEndpoint,
        is_present: bool,
        touched: &mut EndpointTableChanges,
    ) {
        let id = &endpoint.id;
        self.by_agent.set(endpoint.agent_id.clone(), id, is_present);
        let srv = endpoint.srv.iter();
        let srv = srv.flat_map(|srv| srv.names.iter().chain([&srv.target]));
        for name in (endpoint.names.iter().chain(&endpoint.agent_names)).chain(srv) {
            self.by_name.set(name.clone(), id, is_present);
            self.parents.set(name, is_present);
        }
        if let Some(address) = endpoint.address {
            self.by_address.set(address, id, is_present);
        }
        for frontend in frontends(endpoint) {
            self.by_frontend.set(frontend, id, is_present);
            touched.frontends.insert(frontend);
        }
        if let (Some(team), Some(address)) = (&endpoint.team, endpoint.address) {
            let member = (team.clone(), address.into());
            self.by_member.set(member.clone(), id, is_present);
            touched.members.insert(member);
        }
    }

    fn put_peer(&mut self, id: &str, new: Option<NetworkPeer>, touched: &mut EndpointTableChanges) {
        let id = id.to_owned();
        self.stale_peers.remove(&id);
        let stale = self.by_agent.keys(&id);
        let stale = stale.filter(|endpoint| self.stale_endpoints.contains(*endpoint));
        for endpoint in Vec::from_iter(stale.cloned()) {
            self.put_endpoint(&endpoint, None, touched);
        }
        if self.peers.get(&id) == new.as_ref() {
            return;
        }
        touched.has_peers = true;
        if self
            .settings
            .as_ref()
            .is_some_and(|settings| settings.agent_id == id)
        {
            touched.frontends.extend(self.by_frontend.values());
        } else {
            let endpoints = self.by_agent.keys(&id);
            let endpoints = endpoints.filter_map(|id| self.endpoints.get(id));
            touched.frontends.extend(endpoints.flat_map(frontends));
        }
        match new {
            Some(new) => self.peers.insert(id, new),
            None => self.peers.remove(&id),
        };
    }

    /// Updates that rebuild this table, including which rows are stale.
    pub(super) fn snapshot(&self) -> [NetworkUpdate; 2] {
        let rows = |is_stale: bool| {
            let peers = self.peers.values();
            let peers = peers.filter(|row| self.stale_peers.contains(&row.agent_id) == is_stale);
            let endpoints = self.endpoints.values();
            let endpoints =
                endpoints.filter(|row| self.stale_endpoints.contains(&row.id) == is_stale);
            NetworkUpdate {
                peers: peers.cloned().collect(),
                endpoints: endpoints.cloned().collect(),
                ..NetworkUpdate::default()
            }
        };
        let fresh = NetworkUpdate {
            reset: Some(true),
            settings: self.settings.clone(),
            services: self.services.values().cloned().collect(),
            records: self.records.values().cloned().collect(),
            ..rows(false)
        };
        [rows(true), fresh]
    }

    /// The zones of declared services.
    pub(super) fn zones(&self) -> &[String] {
        self.settings.as_ref().map_or(&[], |all| &all.zones)
    }

    /// The row of this agent.
    pub(super) fn local_peer(&self) -> Option<&NetworkPeer> {
        self.peers.get(&self.settings.as_ref()?.agent_id)
    }

    pub(super) fn is_on_this_host(&self, peer: &NetworkPeer) -> bool {
        let is_own = |local_peer: &NetworkPeer| {
            local_peer.agent_id == peer.agent_id
                || local_peer.machine.is_some() && local_peer.machine == peer.machine
        };
        self.local_peer().is_some_and(is_own)
    }

    /// The address of an endpoint's container, if this host routes it.
    pub(super) fn routed_address(&self, endpoint: &NetworkEndpoint) -> Option<Ipv4Addr> {
        let address = Ipv4Addr::from(endpoint.address?);
        let peer = self.peers.get(&endpoint.agent_id)?;
        let is_tunnelled = peer.has_tunnel()
            && self
                .local_peer()
                .is_some_and(|local_peer| local_peer.has_tunnel() && local_peer.subnet.is_some())
            && peer
                .subnet
                .is_some_and(|local_peer| subnet(&local_peer).contains(address));
        (is_tunnelled || self.is_on_this_host(peer)).then_some(address)
    }

    /// The address of an endpoint's agent. It is on loopback only if the agent is on this host.
    pub(super) fn agent_address(&self, endpoint: &NetworkEndpoint) -> Option<Ipv4Addr> {
        let peer = self.peers.get(&endpoint.agent_id)?;
        let is_here = self.is_on_this_host(peer);
        match peer.address.map(Ipv4Addr::from) {
            Some(address) => (is_here || !address.is_loopback()).then_some(address),
            None => is_here.then_some(Ipv4Addr::LOCALHOST),
        }
    }

    /// The best way to a port of an endpoint. Without any port, the address with port 0.
    pub(super) fn socket(
        &self,
        endpoint: &NetworkEndpoint,
        port: Option<u32>,
        host_port: Option<u32>,
    ) -> Option<SocketAddrV4> {
        let container_address = endpoint.address.map(Ipv4Addr::from);
        let (address, port) = match (self.routed_address(endpoint), port, host_port) {
            (Some(address), Some(port), _) => (address, port),
            (_, _, Some(port)) => (self.agent_address(endpoint)?, port),
            // A CNI network may route it.
            _ => (
                container_address.or_else(|| self.agent_address(endpoint))?,
                port.unwrap_or(0),
            ),
        };
        Some(SocketAddrV4::new(address, port.try_into().ok()?))
    }

    /// The ready backends of a frontend, in a stable order.
    pub(super) fn backends(&self, frontend: BalancerFrontend) -> Vec<SocketAddrV4> {
        let endpoints = self.by_frontend.keys(&frontend);
        let endpoints = endpoints.filter_map(|id| self.endpoints.get(id));
        let mut found = BTreeSet::new();
        for endpoint in endpoints.filter(|endpoint| endpoint.ready()) {
            let backends = endpoint.backends.iter();
            let matching =
                backends.filter(|one| BalancerFrontend::read(&one.frontend) == Some(frontend));
            found.extend(matching.filter_map(|one| self.socket(endpoint, one.port, one.host_port)));
        }
        found.into_iter().collect()
    }

    /// Whether a service has this virtual IP, or an endpoint is a backend of it.
    pub(super) fn has_vip(&self, vip: Ipv4Addr) -> bool {
        let frontend = |protocol, port| BalancerFrontend::Port {
            vip,
            protocol,
            port,
        };
        let ports = frontend(Protocol::Tcp, 0)..=frontend(Protocol::Udp, !0);
        self.services_by_frontend
            .contains(&BalancerFrontend::AllPorts(vip))
            || self.by_frontend.contains(&BalancerFrontend::AllPorts(vip))
            || self.by_frontend.0.range(ports).next().is_some()
    }

    /// The addresses of a team's containers.
    pub(super) fn members(&self, team: &str) -> Vec<Ipv4Addr> {
        let all = (team.to_owned(), Ipv4Addr::UNSPECIFIED)..=(team.to_owned(), Ipv4Addr::BROADCAST);
        let members = self.by_member.0.range(all);
        members.map(|((_, address), _)| *address).collect()
    }

    /// Every frontend of a service or an endpoint.
    pub(super) fn all_frontends(&self) -> BTreeSet<BalancerFrontend> {
        let declared = self.services_by_frontend.values();
        declared.chain(self.by_frontend.values()).copied().collect()
    }
}

fn frontends(endpoint: &NetworkEndpoint) -> impl Iterator<Item = BalancerFrontend> {
    let backends = endpoint.backends.iter();
    backends.filter_map(|backend| BalancerFrontend::read(&backend.frontend))
}
