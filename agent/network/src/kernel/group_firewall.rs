//! The nftables table of task groups' firewalls. It exists only while a group has one.
//!
//! ```text
//! chain forward { type filter hook forward priority filter;
//!     ct state established,related return
//!     ip saddr 10.213.7.2 jump out_0
//!     ip daddr 10.213.7.2 jump in_0
//! }
//! chain input { type filter hook input priority filter;
//!     ct state established,related return
//!     ip saddr 10.213.7.2 jump out_0
//! }
//! chain in_0 {
//!     ip saddr 10.213.7.2 return
//!     ip saddr @peers_0 tcp dport 80 return
//!     drop
//! }
//! ```
//!
//! Packets are dropped and not rejected, so that a new peer succeeds with its retransmission if
//! the sets do not list it yet.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use allotment_proto::allot::{Firewall, firewall};

use super::netlink::NetlinkRequest;
use super::nft::{
    Element, NftChainHook, NftExpression, NftExpression::*, NftFieldType, NftOperation,
    PacketField, Register::First, chain, element_lists, message, plain_chain, replace_table, rule,
    table, transaction, typed_set,
};
use crate::names::AgentNetworkNames;

/// The contents of the table.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct GroupFirewallTable {
    peers: Vec<firewall::Peers>,
    /// Their rules have indexes into `peers`.
    groups: Vec<(Ipv4Addr, firewall::Group)>,
}

impl GroupFirewallTable {
    /// `gateways` has each other host's address with that of its gateway. The tunnel gives the
    /// second one to that host's connections, so a range with the first must admit it too.
    pub(crate) fn new<'a>(
        firewalls: impl Iterator<Item = &'a Firewall>,
        address_of: impl Fn(&str) -> Option<Ipv4Addr>,
        gateways: &[(Ipv4Addr, Ipv4Addr)],
    ) -> Self {
        let mut all = Self::default();
        for firewall in firewalls {
            let offset = u32::try_from(all.peers.len()).unwrap_or(u32::MAX);
            for mut peers in firewall.peers.iter().cloned() {
                let has = |host: u32| {
                    peers
                        .ranges
                        .iter()
                        .any(|it| (it.first..=it.last).contains(&host))
                };
                let admitted = gateways.iter().filter(|(host, _)| has(host.to_bits()));
                peers
                    .addresses
                    .extend(admitted.map(|(_, gateway)| gateway.to_bits()));
                all.peers.push(peers);
            }
            for group in &firewall.groups {
                let Some(address) = address_of(&group.executor_id) else {
                    continue;
                };
                let mut group = group.clone();
                let lists = group.incoming.iter_mut().chain(&mut group.outgoing);
                for rule in lists.flat_map(|list| &mut list.allow) {
                    rule.peers = rule.peers.map(|index| index.saturating_add(offset));
                }
                all.groups.push((address, group));
            }
        }
        all
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    pub(super) fn replace_table(&self, names: &AgentNetworkNames) -> Vec<NetlinkRequest> {
        let name = &names.group_firewall();
        let mut messages = replace_table(name);
        if self.is_empty() {
            messages.push(message(NftOperation::DeleteTable, &table(name)));
            return transaction(messages);
        }
        for (index, peers) in (0..).zip(&self.peers) {
            let addresses = BTreeSet::from_iter(peers.addresses.iter());
            let elements = addresses.iter().map(|it| (vec![it.to_be_bytes()], None));
            let (set, elements) = (set_name(index), elements.collect::<Vec<Element>>());
            messages.push(typed_set(name, &set, &[NftFieldType::Address], None));
            messages.extend(element_lists(
                NftOperation::NewElements,
                name,
                &set,
                &elements,
            ));
        }
        for (hooked, number) in [("forward", 2), ("input", 1)] {
            let (kind, priority) = ("filter", 0);
            messages.push(chain(
                name,
                hooked,
                NftChainHook {
                    kind,
                    number,
                    priority,
                },
            ));
            messages.push(rule(
                name,
                hooked,
                &[NftExpression::is_established(), vec![Return]].concat(),
            ));
        }
        let (source, destination) = (PacketField::Source(4), PacketField::Destination(4));
        for (index, (address, group)) in self.groups.iter().enumerate() {
            let directions = [
                (
                    "out",
                    &group.outgoing,
                    (source, destination),
                    &["forward", "input"][..],
                ),
                ("in", &group.incoming, (destination, source), &["forward"]),
            ];
            for (prefix, rules, (own, other), hooks) in directions {
                let Some(rules) = rules else { continue };
                let own_chain = format!("{prefix}_{index}");
                messages.push(plain_chain(name, &own_chain));
                for allowed in self.allowed(rules, *address, other) {
                    messages.push(rule(name, &own_chain, &[allowed, vec![Return]].concat()));
                }
                messages.push(rule(name, &own_chain, &[Drop]));
                let jump = [is(own, address.octets()), vec![Jump(own_chain.into())]].concat();
                messages.extend(hooks.iter().map(|hooked| rule(name, hooked, &jump)));
            }
        }
        transaction(messages)
    }

    /// The conditions under which a connection passes. `peer` is the other side's address.
    fn allowed(
        &self,
        rules: &firewall::Rules,
        own: Ipv4Addr,
        peer: PacketField,
    ) -> Vec<Vec<NftExpression>> {
        // A group reaches itself through a virtual IP.
        let mut conditions = vec![is(peer, own.octets())];
        if rules.allows_dns() {
            let [a, b, c, _] = own.octets();
            let to_gateway = is(PacketField::Destination(4), [a, b, c, 1]);
            let to_port = is(PacketField::OriginalDestinationPort, 53_u16.to_be_bytes());
            conditions.push([to_gateway, to_port].concat());
        }
        for rule in &rules.allow {
            let mut addresses = vec![Vec::new()];
            if let Some(index) = rule.peers {
                let ranges = self
                    .peers
                    .get(index as usize)
                    .into_iter()
                    .flat_map(|it| &it.ranges);
                let ranges =
                    ranges.map(|it| between(peer, it.first.to_be_bytes(), it.last.to_be_bytes()));
                let in_set = vec![Load(peer, First), IsIn(set_name(index).into())];
                addresses = ranges.chain([in_set]).collect();
            }
            let mut ports: Vec<_> = rule.ports.iter().map(to_ports).collect();
            ports.extend(ports.is_empty().then(Vec::new));
            for address in &addresses {
                conditions.extend(ports.iter().map(|ports| [&address[..], ports].concat()));
            }
        }
        conditions
    }
}

fn is(field: PacketField, bytes: impl Into<Vec<u8>>) -> Vec<NftExpression> {
    vec![Load(field, First), StartsWith(bytes.into())]
}

fn between<const N: usize>(
    field: PacketField,
    first: [u8; N],
    last: [u8; N],
) -> Vec<NftExpression> {
    vec![
        Load(field, First),
        AtLeast(first.into()),
        AtMost(last.into()),
    ]
}

fn to_ports(ports: &firewall::Ports) -> Vec<NftExpression> {
    let port = |number: u32| u16::try_from(number).unwrap_or(u16::MAX).to_be_bytes();
    let protocol = is(
        PacketField::TransportProtocol,
        [ports.protocol.to_le_bytes()[0]],
    );
    [
        protocol,
        between(
            PacketField::DestinationPort,
            port(ports.first),
            port(ports.last),
        ),
    ]
    .concat()
}

pub(super) fn table_query(names: &AgentNetworkNames) -> NetlinkRequest {
    message(NftOperation::GetTable, &table(&names.group_firewall()))
}

fn set_name(index: u32) -> String {
    format!("peers_{index}")
}
