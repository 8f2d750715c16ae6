//! The agent's nftables table: destination NAT for host ports, and source NAT for containers.
//!
//! The whole table is built from the agent's assignments, and each container's ports are added and
//! removed incrementally. Both are transactions, so no packet sees a partial change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::netlink::NetlinkRequest;
use super::nft::{
    Element, NftChainHook, NftExpression, NftExpression::*, NftFieldType, NftOperation,
    PacketField, Register::*, chain, element_lists, message, port, replace_table, rule, table,
    transaction, typed_set,
};
use crate::assignments::PublishedHostPort;
use crate::names::{AgentNetworkNames, LINK_PREFIX};
use crate::request::Protocol;
use crate::subnet::Subnet;

const PORTS: &str = "ports";
const ITSELF: &str = "itself";

/// The map of the ports that are published on one address.
const fn bound_ports(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "bound_tcp",
        Protocol::Udp => "bound_udp",
    }
}

/// The table as `nft list table` shows it:
///
/// ```text
/// map ports { type inet_proto . inet_service : ipv4_addr . inet_service; }
/// map bound_tcp { type ipv4_addr . inet_service : ipv4_addr . inet_service; }
/// set itself { type ipv4_addr . ipv4_addr; }
/// chain prerouting { type nat hook prerouting priority dstnat;
///     fib daddr type local dnat ip to meta l4proto . th dport map @ports
///     dnat ip to ip daddr . tcp dport map @bound_tcp
/// }
/// chain output { type nat hook output priority dstnat;
///     ip daddr 127.0.0.0/8 return
///     fib daddr type local dnat ip to meta l4proto . th dport map @ports
///     dnat ip to ip daddr . tcp dport map @bound_tcp
/// }
/// chain postrouting { type nat hook postrouting priority srcnat;
///     ip saddr . ip daddr @itself snat to 10.213.7.1
///     ip saddr 10.213.7.0/24 oifname != "allot*" masquerade
/// }
/// chain forward { type filter hook forward priority filter;
///     oifname "allot1b2c3d-*" iifname != "allot*" ct state new ct status ! dnat drop
/// }
/// ```
///
/// `bound_udp` and its rules mirror `bound_tcp`.
pub(super) fn ruleset(
    names: &AgentNetworkNames,
    subnet: Subnet,
    published: &[PublishedHostPort],
) -> Vec<NetlinkRequest> {
    let name = names.agent();
    let socket = &[NftFieldType::Address, NftFieldType::Port];
    let mut messages = replace_table(name);
    messages.extend([
        typed_set(
            name,
            PORTS,
            &[NftFieldType::Protocol, NftFieldType::Port],
            Some(socket),
        ),
        typed_set(
            name,
            ITSELF,
            &[NftFieldType::Address, NftFieldType::Address],
            None,
        ),
    ]);
    let mut redirects = vec![redirect()];
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        messages.push(typed_set(name, bound_ports(protocol), socket, Some(socket)));
        redirects.push(redirect_bound(protocol));
    }
    let output = [vec![keep_loopback()], redirects.clone()].concat();
    let chains = [
        ("prerouting", "nat", 0, -100, redirects),
        ("output", "nat", 3, -100, output),
        (
            "postrouting",
            "nat",
            4,
            100,
            vec![hairpin(subnet), masquerade_outgoing(subnet)],
        ),
        ("forward", "filter", 2, 0, vec![drop_unpublished(names)]),
    ];
    for (hooked, kind, number, priority, rules) in chains {
        let hook = NftChainHook {
            kind,
            number,
            priority,
        };
        messages.push(chain(name, hooked, hook));
        messages.extend(rules.iter().map(|steps| rule(name, hooked, steps)));
    }
    messages.extend(change(NftOperation::NewElements, name, published));
    transaction(messages)
}

/// A query for whether the table exists.
pub(super) fn table_query(names: &AgentNetworkNames) -> NetlinkRequest {
    message(NftOperation::GetTable, &table(names.agent()))
}

pub(super) fn remove(tables: &[String]) -> Vec<NetlinkRequest> {
    // Deleting a missing table would fail, so it is created first.
    let remove = |name: &String| {
        [NftOperation::NewTable, NftOperation::DeleteTable].map(|v| message(v, &table(name)))
    };
    transaction(tables.iter().flat_map(remove))
}

pub(super) fn publish(
    names: &AgentNetworkNames,
    published: &[PublishedHostPort],
) -> Vec<NetlinkRequest> {
    transaction(change(NftOperation::NewElements, names.agent(), published))
}

pub(super) fn withdraw(
    names: &AgentNetworkNames,
    published: &[PublishedHostPort],
) -> Vec<NetlinkRequest> {
    transaction(change(
        NftOperation::DeleteElements,
        names.agent(),
        published,
    ))
}

fn change(verb: NftOperation, table: &str, published: &[PublishedHostPort]) -> Vec<NetlinkRequest> {
    let mut maps: BTreeMap<&str, Vec<Element>> = BTreeMap::new();
    for one in published {
        let protocol = one.port.protocol;
        let (map, first) = match one.port.host_ip {
            None => (PORTS, [protocol.number(), 0, 0, 0]),
            Some(IpAddr::V4(ip)) if !ip.is_loopback() => (bound_ports(protocol), ip.octets()),
            // The agent's proxy serves these.
            Some(_) => continue,
        };
        let key = vec![first, port(one.port.host_port)];
        let value = vec![one.address.octets(), port(one.port.container_port)];
        maps.entry(map).or_default().push((key, Some(value)));
    }
    let addresses: BTreeSet<_> = published.iter().map(|one| one.address.octets()).collect();
    let itself = addresses
        .into_iter()
        .map(|address| (vec![address, address], None));
    maps.insert(ITSELF, itself.collect());
    let messages = maps
        .into_iter()
        .flat_map(|(name, all)| element_lists(verb, table, name, &all));
    messages.collect()
}

/// Redirects traffic for a published host port to its container.
fn redirect() -> Vec<NftExpression> {
    const THIS_MACHINE: u32 = 2;
    vec![
        Load(PacketField::DestinationKind, First),
        StartsWith(THIS_MACHINE.to_ne_bytes().to_vec()),
        Load(PacketField::TransportProtocol, First),
        Load(PacketField::DestinationPort, Second),
        LookUp(PORTS.into()),
        Redirect,
    ]
}

/// The same for ports that are published on one address.
fn redirect_bound(protocol: Protocol) -> Vec<NftExpression> {
    vec![
        Load(PacketField::TransportProtocol, First),
        StartsWith(vec![protocol.number()]),
        Load(PacketField::Destination(4), First),
        Load(PacketField::DestinationPort, Second),
        LookUp(bound_ports(protocol).into()),
        Redirect,
    ]
}

/// Packets of 127.0.0.0/8 cannot leave the host, so they are left to the proxy.
fn keep_loopback() -> Vec<NftExpression> {
    vec![
        Load(PacketField::Destination(1), First),
        StartsWith(vec![127]),
        Return,
    ]
}

/// Hairpin NAT. A container that connects to itself through a host port would otherwise reject
/// packets that arrive from outside with its own address.
fn hairpin(subnet: Subnet) -> Vec<NftExpression> {
    vec![
        Load(PacketField::Source(4), First),
        Load(PacketField::Destination(4), Second),
        IsIn(ITSELF.into()),
        SourceNat(subnet.at(1)),
    ]
}

/// Other hosts have no route to containers, so outgoing traffic is masqueraded.
fn masquerade_outgoing(subnet: Subnet) -> Vec<NftExpression> {
    vec![
        Load(PacketField::Source(3), First),
        StartsWith(subnet.at(0).octets()[..3].to_vec()),
        Load(PacketField::LinkOut, First),
        Differs(LINK_PREFIX.into()),
        Masquerade,
    ]
}

/// Neighbouring hosts that route a container's packets to this host can reach only published ports.
fn drop_unpublished(names: &AgentNetworkNames) -> Vec<NftExpression> {
    const NEW: u32 = 8;
    const REDIRECTED: u32 = 32;
    let nothing = 0_u32.to_ne_bytes().to_vec();
    vec![
        Load(PacketField::LinkOut, First),
        StartsWith(names.links().into()),
        Load(PacketField::LinkIn, First),
        Differs(LINK_PREFIX.into()),
        Load(PacketField::ConnectionState, First),
        Mask(NEW),
        Differs(nothing.clone()),
        Load(PacketField::ConnectionStatus, First),
        Mask(REDIRECTED),
        StartsWith(nothing),
        Drop,
    ]
}
