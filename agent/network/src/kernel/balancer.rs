//! The nftables table of the cluster network: virtual IPs, published ports, DNS and the tunnel.
//!
//! A connection picks a backend with one lookup of its destination and a random index:
//!
//! ```text
//! chain one_port {
//!     dnat to ip daddr . meta l4proto . th dport . numgen random mod 2 map @one_port_2
//! }
//! chain all_ports {
//!     dnat to ip daddr . numgen random mod 3 map @all_ports_3
//! }
//! chain published {
//!     dnat to meta l4proto . th dport . numgen random mod 3 map @published_3
//! }
//! ```
//!
//! All frontends with the same number of backends share a map. There is no verdict map, because
//! the kernel validates all of its entries whenever one is added.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};

use super::netlink::NetlinkRequest;
use super::nft::{
    Element, NftChainHook, NftExpression, NftExpression::*, NftFieldType, NftOperation,
    PacketField, Register::*, chain, element_lists, empty_chain, message, plain_chain, port,
    recent_addresses, remove_set, replace_table, rule, table, transaction, typed_set,
};
use super::tunnel;
use crate::cluster::table::BalancerFrontend;
use crate::names::{AgentNetworkNames, LINK_PREFIX};
use crate::request::Protocol;
use crate::subnet::Subnet;

/// Empty maps keep their rules up to this number. Removing a rule means adding all others again,
/// and the kernel walks through a whole map when it adds its rule.
const EMPTY_MAPS_MAX: usize = 16;

const VIPS: &str = "vips";
const UNFETCHED: &str = "unfetched";
pub(super) const USED: &str = "used";
const PORTS: &str = "ports";
const PEERS: &str = "peers";
const ITSELF: &str = "itself";

/// The fixed part of the table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BalancerTableLayout {
    pub(crate) subnet: Subnet,
    pub(crate) vip_ranges: Vec<Subnet>,
    /// Whether packets to virtual IPs are noted in the set [`USED`].
    pub(crate) tracks_vips: bool,
    pub(crate) tunnel_port: Option<u16>,
    /// The ports on the gateway's address on which the DNS server listens.
    pub(crate) dns: Vec<(Protocol, u16)>,
}

/// An element of one of the table's sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum BalancerSetMember {
    Vip(Ipv4Addr),
    /// A virtual IP whose backends a partial table may lack.
    Unfetched(Ipv4Addr),
    Port(Protocol, u16),
    /// The host address of an agent that may use the tunnel.
    Peer(Ipv4Addr),
}

/// The changes of one transaction. A frontend without backends is removed.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) frontends: Vec<(BalancerFrontend, Vec<SocketAddrV4>)>,
    /// Each with whether it is present from now on.
    pub(crate) members: Vec<(BalancerSetMember, bool)>,
}

/// The kinds of frontend, in the order in which they are matched.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum FrontendKind {
    Port,
    AllPorts,
    Published,
}

/// The map for frontends of one kind with this many backends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct BackendMap(FrontendKind, u32);

/// The current contents of the table, from which the next transaction is computed.
#[derive(Debug, Default)]
pub(crate) struct NftBalancerState {
    frontends: BTreeMap<BalancerFrontend, Vec<SocketAddrV4>>,
    /// The number of frontends in each.
    maps: BTreeMap<BackendMap, usize>,
    members: BTreeSet<BalancerSetMember>,
}

impl NftBalancerState {
    /// Replaces the table.
    pub(super) fn replace_table(
        &mut self,
        names: &AgentNetworkNames,
        frame: &BalancerTableLayout,
        all: Changes,
    ) -> Vec<NetlinkRequest> {
        *self = Self::default();
        let mut messages = fixed_part(names, frame);
        messages.extend(self.messages(&names.balancer(), all));
        transaction(messages)
    }

    /// The messages that apply `changes`. Empty if nothing differs.
    pub(super) fn change(
        &mut self,
        names: &AgentNetworkNames,
        changes: Changes,
    ) -> Vec<NetlinkRequest> {
        let messages = self.messages(&names.balancer(), changes);
        if messages.is_empty() {
            return messages;
        }
        transaction(messages)
    }

    fn messages(&mut self, table: &str, changes: Changes) -> Vec<NetlinkRequest> {
        let before: BTreeSet<BackendMap> = self.maps.keys().copied().collect();
        let mut removed: BTreeMap<String, Vec<Element>> = BTreeMap::new();
        let mut added = removed.clone();
        for (frontend, backends) in changes.frontends {
            if self.frontends.get(&frontend).map_or(&[][..], Vec::as_slice) == backends {
                continue;
            }
            if let Some(old) = self.frontends.remove(&frontend) {
                let (map, elements) = entries(frontend, &old);
                *self.maps.entry(map).or_default() -= 1;
                let keys = elements.into_iter().map(|(key, _)| (key, None));
                removed.entry(map.name()).or_default().extend(keys);
            }
            if !backends.is_empty() {
                let (map, elements) = entries(frontend, &backends);
                *self.maps.entry(map).or_default() += 1;
                added.entry(map.name()).or_default().extend(elements);
                self.frontends.insert(frontend, backends);
            }
        }
        for (member, is_present) in changes.members {
            let (set, element) = member.element();
            if is_present && self.members.insert(member) {
                added.entry(set.to_owned()).or_default().push(element);
            } else if !is_present && self.members.remove(&member) {
                removed.entry(set.to_owned()).or_default().push(element);
            }
        }
        let mut messages = Vec::new();
        for map in self.maps.keys().filter(|map| !before.contains(map)) {
            messages.extend([map.create(table), map.rule(table)]);
        }
        for (verb, sets) in [
            (NftOperation::DeleteElements, removed),
            (NftOperation::NewElements, added),
        ] {
            for (set, elements) in sets {
                messages.extend(element_lists(verb, table, &set, &elements));
            }
        }
        if self.maps.values().filter(|n| **n == 0).count() > EMPTY_MAPS_MAX {
            messages.extend(FrontendKind::ALL.map(|kind| empty_chain(table, kind.name())));
            let empty = self.maps.iter().filter(|(_, n)| **n == 0);
            messages.extend(empty.map(|(map, _)| remove_set(table, &map.name())));
            self.maps.retain(|_, n_frontends| *n_frontends > 0);
            messages.extend(self.maps.keys().map(|map| map.rule(table)));
        }
        messages
    }
}

impl BalancerSetMember {
    fn element(self) -> (&'static str, Element) {
        let (set, key) = match self {
            Self::Vip(address) => (VIPS, vec![address.octets()]),
            Self::Unfetched(address) => (UNFETCHED, vec![address.octets()]),
            Self::Peer(address) => (PEERS, vec![address.octets()]),
            Self::Port(protocol, number) => (PORTS, vec![field(protocol), port(number)]),
        };
        (set, (key, None))
    }
}

fn field(protocol: Protocol) -> [u8; 4] {
    [protocol.number(), 0, 0, 0]
}

/// The map of a frontend, and one entry for each backend.
fn entries(frontend: BalancerFrontend, backends: &[SocketAddrV4]) -> (BackendMap, Vec<Element>) {
    let (kind, key) = match frontend {
        BalancerFrontend::AllPorts(vip) => (FrontendKind::AllPorts, vec![vip.octets()]),
        BalancerFrontend::Port {
            vip,
            protocol,
            port: number,
        } => (
            FrontendKind::Port,
            vec![vip.octets(), field(protocol), port(number)],
        ),
        BalancerFrontend::Published {
            protocol,
            port: number,
            ..
        } => (FrontendKind::Published, vec![field(protocol), port(number)]),
    };
    let entry = |(index, backend): (u32, &SocketAddrV4)| {
        let mut value = vec![backend.ip().octets()];
        value.extend((kind != FrontendKind::AllPorts).then(|| port(backend.port())));
        ([&key[..], &[index.to_ne_bytes()]].concat(), Some(value))
    };
    let n_backends = u32::try_from(backends.len()).unwrap_or(u32::MAX);
    let entries = (0..).zip(backends).map(entry);
    (BackendMap(kind, n_backends), entries.collect())
}

impl FrontendKind {
    const ALL: [Self; 3] = [Self::Port, Self::AllPorts, Self::Published];

    /// The name of its chain.
    const fn name(self) -> &'static str {
        match self {
            Self::Port => "one_port",
            Self::AllPorts => "all_ports",
            Self::Published => "published",
        }
    }
}

impl BackendMap {
    fn name(self) -> String {
        format!("{}_{}", self.0.name(), self.1)
    }

    fn create(self, table: &str) -> NetlinkRequest {
        use NftFieldType::{Address, Number, Port, Protocol};
        let (key, value): (&[NftFieldType], &[NftFieldType]) = match self.0 {
            FrontendKind::Port => (&[Address, Protocol, Port, Number], &[Address, Port]),
            FrontendKind::AllPorts => (&[Address, Number], &[Address]),
            FrontendKind::Published => (&[Protocol, Port, Number], &[Address, Port]),
        };
        typed_set(table, &self.name(), key, Some(value))
    }

    fn rule(self, table: &str) -> NetlinkRequest {
        let (address, protocol) = (PacketField::Destination(4), PacketField::TransportProtocol);
        let (key, redirect) = match self.0 {
            FrontendKind::Port => (
                vec![address, protocol, PacketField::DestinationPort],
                Redirect,
            ),
            FrontendKind::AllPorts => (vec![address], RedirectAddress),
            FrontendKind::Published => (vec![protocol, PacketField::DestinationPort], Redirect),
        };
        let key = key.into_iter().chain([PacketField::Random(self.1)]);
        let loads = key.zip([First, Second, Third, Fourth]);
        let mut steps: Vec<_> = loads.map(|(field, to)| Load(field, to)).collect();
        steps.extend([LookUp(self.name().into()), redirect]);
        rule(table, self.0.name(), &steps)
    }
}

/// Everything but the maps of backends and the elements of sets.
fn fixed_part(names: &AgentNetworkNames, frame: &BalancerTableLayout) -> Vec<NetlinkRequest> {
    let name = &names.balancer();
    let mut messages = replace_table(name);
    messages.extend([
        typed_set(name, VIPS, &[NftFieldType::Address], None),
        typed_set(name, UNFETCHED, &[NftFieldType::Address], None),
        typed_set(name, PEERS, &[NftFieldType::Address], None),
        typed_set(
            name,
            PORTS,
            &[NftFieldType::Protocol, NftFieldType::Port],
            None,
        ),
        typed_set(
            name,
            ITSELF,
            &[NftFieldType::Address, NftFieldType::Address],
            None,
        ),
    ]);
    messages.extend(FrontendKind::ALL.map(|kind| plain_chain(name, kind.name())));
    let containers = (2..=254).map(|host_number| frame.subnet.at(host_number).octets());
    let pairs: Vec<Element> = containers
        .map(|container_address| (vec![container_address, container_address], None))
        .collect();
    messages.extend(element_lists(
        NftOperation::NewElements,
        name,
        ITSELF,
        &pairs,
    ));
    let mut chains = vec![
        ("spoofing", "filter", 0, -300, vec![drop_spoofed(names)]),
        ("prerouting", "nat", 0, -102, redirect(Some(names), frame)),
        ("output", "nat", 3, -102, redirect(None, frame)),
        // If a transaction moves a frontend to another map between two lookups of a packet, the
        // packet misses both maps. Only another base chain also sees the transaction's new rules.
        (
            "prerouting_retry",
            "nat",
            0,
            -101,
            redirect(Some(names), frame),
        ),
        ("output_retry", "nat", 3, -101, redirect(None, frame)),
        ("postrouting", "nat", 4, 99, masquerade(names, frame)),
        ("input", "filter", 1, 0, filter_input(frame)),
        ("forward", "filter", 2, 0, filter_forward(frame)),
        ("refuse", "filter", 3, 0, refuse(&to_vip())),
    ];
    if frame.tracks_vips {
        messages.push(recent_addresses(name, USED));
        // These come before the translation, so they see every packet of a long connection.
        let track = || vec![[to_vip(), vec![Remember(USED)]].concat()];
        chains.push(("track_prerouting", "filter", 0, -299, track()));
        chains.push(("track_output", "filter", 3, -299, track()));
    }
    for (hooked, kind, number, priority, rules) in chains {
        let hook = NftChainHook {
            kind,
            number,
            priority,
        };
        messages.push(chain(name, hooked, hook));
        messages.extend(rules.iter().map(|steps| rule(name, hooked, steps)));
    }
    messages
}

pub(super) fn table_query(names: &AgentNetworkNames) -> NetlinkRequest {
    message(NftOperation::GetTable, &table(&names.balancer()))
}

type NftRuleSteps = Vec<NftExpression>;

fn field_matches(field: PacketField, bytes: impl Into<Vec<u8>>) -> NftRuleSteps {
    vec![Load(field, First), StartsWith(bytes.into())]
}

fn is_not(field: PacketField, bytes: impl Into<Vec<u8>>) -> NftRuleSteps {
    vec![Load(field, First), Differs(bytes.into())]
}

fn exactly(link: &str) -> Vec<u8> {
    [link.as_bytes(), &[0]].concat()
}

fn to_port(protocol: Protocol, number: u16) -> NftRuleSteps {
    let protocol = field_matches(PacketField::TransportProtocol, [protocol.number()]);
    [
        protocol,
        field_matches(PacketField::DestinationPort, number.to_be_bytes()),
    ]
    .concat()
}

fn to_vip() -> NftRuleSteps {
    vec![Load(PacketField::Destination(4), First), IsIn(VIPS.into())]
}

fn to_published_port(port: PacketField) -> NftRuleSteps {
    let protocol = Load(PacketField::TransportProtocol, First);
    vec![protocol, Load(port, Second), IsIn(PORTS.into())]
}

/// The client connected to a published port or a host port, and not to a virtual IP.
pub(super) fn came_through_port(vip_ranges: &[Subnet]) -> NftRuleSteps {
    let mut steps = NftExpression::is_redirected();
    for range in vip_ranges {
        steps.extend([
            Load(PacketField::OriginalDestination, First),
            Mask(u32::from_ne_bytes(range.netmask().octets())),
            Differs(range.at(0).octets().into()),
        ]);
    }
    steps
}

/// Closed groups and the tunnel trust source addresses, so a container may use only its own.
fn drop_spoofed(names: &AgentNetworkNames) -> NftRuleSteps {
    [
        field_matches(PacketField::LinkIn, names.links()),
        is_not(PacketField::LinkIn, exactly(&names.tunnel())),
        field_matches(PacketField::LinkOfSource, [0; 4]),
        vec![Drop],
    ]
    .concat()
}

/// For packets that arrive on the agent's `links` and others, or else for those of the host.
fn redirect(links: Option<&AgentNetworkNames>, frame: &BalancerTableLayout) -> Vec<NftRuleSteps> {
    const THIS_MACHINE: u32 = 2;
    let gateway = frame.subnet.at(1);
    let dns = |&(protocol, number): &(Protocol, u16)| {
        let to = RedirectTo(SocketAddrV4::new(gateway, number));
        let to_gateway = field_matches(PacketField::Destination(4), gateway.octets());
        [to_gateway, to_port(protocol, 53), vec![to]].concat()
    };
    let from_agent_links = links.map(|names| field_matches(PacketField::LinkIn, names.links()));
    let to_service = [from_agent_links.unwrap_or_default(), to_vip()].concat();
    let balance = |kind: FrontendKind| [&to_service[..], &[Jump(kind.name().into())]].concat();
    let mut rules: Vec<NftRuleSteps> = frame.dns.iter().map(dns).collect();
    rules.extend([
        balance(FrontendKind::Port),
        balance(FrontendKind::AllPorts),
        // The backends arrive before the client repeats its packet.
        [&to_service[..], &[IsIn(UNFETCHED.into()), Drop]].concat(),
        [
            to_published_port(PacketField::DestinationPort),
            // Packets of 127.0.0.0/8 cannot leave the host, so the agent's proxy serves them.
            is_not(PacketField::Destination(1), [127]),
            field_matches(PacketField::DestinationKind, THIS_MACHINE.to_ne_bytes()),
            vec![Jump(FrontendKind::Published.name().into())],
        ]
        .concat(),
    ]);
    rules
}

/// Replies must return through this host. Containers keep their address on the way to a virtual IP.
fn masquerade(names: &AgentNetworkNames, frame: &BalancerTableLayout) -> Vec<NftRuleSteps> {
    let as_gateway = || vec![SourceNat(frame.subnet.at(1))];
    let into_tunnel = || field_matches(PacketField::LinkOut, exactly(&names.tunnel()));
    let to_itself = vec![
        Load(PacketField::Source(4), First),
        Load(PacketField::Destination(4), Second),
        IsIn(ITSELF.into()),
    ];
    let through_port = || came_through_port(&frame.vip_ranges);
    vec![
        [to_itself, as_gateway()].concat(),
        [
            into_tunnel(),
            is_not(PacketField::LinkIn, LINK_PREFIX),
            as_gateway(),
        ]
        .concat(),
        [into_tunnel(), through_port(), as_gateway()].concat(),
        [
            is_not(PacketField::LinkOut, LINK_PREFIX),
            is_not(PacketField::LinkOut, exactly("lo")),
            through_port(),
            to_published_port(PacketField::OriginalDestinationPort),
            vec![Masquerade],
        ]
        .concat(),
    ]
}

/// Without this, the clients of a service without backends would wait for a timeout.
fn refuse(condition: &[NftExpression]) -> Vec<NftRuleSteps> {
    let tcp = field_matches(PacketField::TransportProtocol, [Protocol::Tcp.number()]);
    vec![
        [condition, &tcp, &[ResetConnection]].concat(),
        [condition, &[RejectPort]].concat(),
    ]
}

fn filter_input(frame: &BalancerTableLayout) -> Vec<NftRuleSteps> {
    let mut rules = Vec::new();
    if let Some(number) = frame.tunnel_port {
        // Other programs may use the same port with other network identifiers.
        let matches_tunnel_id = field_matches(
            PacketField::TunnelId,
            &tunnel::id(frame.subnet).to_be_bytes()[1..],
        );
        let stranger = vec![
            Load(PacketField::Source(4), First),
            IsNotIn(PEERS.into()),
            Drop,
        ];
        rules.push([to_port(Protocol::Udp, number), matches_tunnel_id, stranger].concat());
    }
    rules.push([NftExpression::is_established(), vec![Return]].concat());
    for &(protocol, number) in &frame.dns {
        let steps = [
            field_matches(PacketField::Destination(4), frame.subnet.at(1).octets()),
            to_port(protocol, number),
            is_not(PacketField::LinkIn, LINK_PREFIX),
            is_not(PacketField::LinkIn, exactly("lo")),
            vec![Drop],
        ];
        rules.push(steps.concat());
    }
    let unserved = [
        to_published_port(PacketField::DestinationPort),
        is_not(PacketField::Destination(1), [127]),
    ];
    rules.extend(refuse(&unserved.concat()));
    rules
}

fn filter_forward(frame: &BalancerTableLayout) -> Vec<NftRuleSteps> {
    // A container leaves the host with the agent's address, which peers trust.
    let forged = frame.tunnel_port.map(|number| {
        let to_peer = vec![
            Load(PacketField::Destination(4), First),
            IsIn(PEERS.into()),
            Drop,
        ];
        let from_container = field_matches(PacketField::LinkIn, LINK_PREFIX);
        [to_port(Protocol::Udp, number), from_container, to_peer].concat()
    });
    forged.into_iter().chain(refuse(&to_vip())).collect()
}
