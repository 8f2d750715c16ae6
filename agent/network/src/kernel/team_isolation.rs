//! The nftables table that closes containers to other teams. It exists only while one is closed.
//!
//! ```text
//! set team_0 { type ipv4_addr; }
//! chain forward { type filter hook forward priority filter;
//!     ct state established,related return
//!     ip saddr & 0.0.0.255 == 0.0.0.1 return
//!     ct status dnat ct original ip daddr != 10.214.0.0/16 return
//!     ip daddr 10.213.7.2 ip saddr != @team_0 drop
//! }
//! ```
//!
//! The second rule admits other hosts, which use their gateway's address, and the third admits
//! published ports and host ports. Packets are dropped and not rejected, so that a team's new
//! container succeeds with its retransmission if the table does not list it yet.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::balancer::came_through_port;
use super::netlink::NetlinkRequest;
use super::nft::{
    Element, NftChainHook, NftExpression, NftExpression::*, NftFieldType, NftOperation,
    PacketField, Register::First, chain, element_lists, message, replace_table, rule, table,
    transaction, typed_set,
};
use crate::names::AgentNetworkNames;
use crate::subnet::Subnet;

/// The contents of the table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ClosedContainerTable {
    /// This agent's closed containers, by team.
    pub(crate) containers: BTreeMap<String, BTreeSet<Ipv4Addr>>,
    pub(crate) vip_ranges: Vec<Subnet>,
}

impl ClosedContainerTable {
    /// Replaces the table. `members` gives the addresses of a team's containers on all agents.
    pub(super) fn replace_table(
        &self,
        names: &AgentNetworkNames,
        members: impl Fn(&str) -> Vec<Ipv4Addr>,
    ) -> Vec<NetlinkRequest> {
        let name = &names.closed();
        let mut messages = replace_table(name);
        if self.containers.is_empty() {
            messages.push(message(NftOperation::DeleteTable, &table(name)));
            return transaction(messages);
        }
        let hook = NftChainHook {
            kind: "filter",
            number: 2,
            priority: 0,
        };
        messages.push(chain(name, "forward", hook));
        let from_host = vec![
            Load(PacketField::Source(4), First),
            Mask(u32::from_ne_bytes([0, 0, 0, 255])),
            StartsWith(vec![0, 0, 0, 1]),
        ];
        let through_port = came_through_port(&self.vip_ranges);
        for admitted in [NftExpression::is_established(), from_host, through_port] {
            messages.push(rule(name, "forward", &[admitted, vec![Return]].concat()));
        }
        for (index, (team, containers)) in self.containers.iter().enumerate() {
            let set = set_name(index);
            messages.push(typed_set(name, &set, &[NftFieldType::Address], None));
            let elements: Vec<Element> = members(team).into_iter().map(element).collect();
            messages.extend(element_lists(
                NftOperation::NewElements,
                name,
                &set,
                &elements,
            ));
            for container in containers {
                let steps = [
                    Load(PacketField::Destination(4), First),
                    StartsWith(container.octets().into()),
                    Load(PacketField::Source(4), First),
                    IsNotIn(set.clone().into()),
                    Drop,
                ];
                messages.push(rule(name, "forward", &steps));
            }
        }
        transaction(messages)
    }

    /// Adds addresses to their teams (`true`) or removes them. Empty if no team is closed here.
    pub(super) fn change(
        &self,
        names: &AgentNetworkNames,
        members: &[(&str, Ipv4Addr, bool)],
    ) -> Vec<NetlinkRequest> {
        let mut messages = Vec::new();
        for (index, team) in self.containers.keys().enumerate() {
            let team_members = members.iter().filter(|member| member.0 == team);
            // Adding all first makes it safe to delete one that is absent.
            let all: Vec<Element> = team_members
                .clone()
                .map(|member| element(member.1))
                .collect();
            let gone = team_members.filter(|member| !member.2);
            let gone: Vec<Element> = gone.map(|member| element(member.1)).collect();
            for (verb, elements) in [
                (NftOperation::NewElements, all),
                (NftOperation::DeleteElements, gone),
            ] {
                let set = set_name(index);
                messages.extend(element_lists(verb, &names.closed(), &set, &elements));
            }
        }
        if messages.is_empty() {
            return messages;
        }
        transaction(messages)
    }
}

pub(super) fn table_query(names: &AgentNetworkNames) -> NetlinkRequest {
    message(NftOperation::GetTable, &table(&names.closed()))
}

fn set_name(index: usize) -> String {
    format!("team_{index}")
}

fn element(address: Ipv4Addr) -> Element {
    (vec![address.octets()], None)
}
