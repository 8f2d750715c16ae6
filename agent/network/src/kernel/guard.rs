//! The nftables table that limits forwarding to containers. All agents of a host share it.
//!
//! ```text
//! set plugged { type ipv4_addr; }
//! chain forward { type filter hook forward priority filter;
//!     iifname "allot*" accept
//!     oifname "allot*" accept
//!     ip saddr @plugged accept
//!     ip daddr @plugged accept
//!     ct status dnat accept
//!     drop
//! }
//! ```
//!
//! `plugged` has the addresses of containers in CNI networks, whose links have other names.
//! Translated connections are those to a published port whose backend is on another host's network.

use std::net::Ipv4Addr;

use super::attributes::NetlinkAttributes;
use super::netlink::NetlinkRequest;
use super::nft::{
    NftChainHook, NftExpression, NftExpression::*, NftFieldType, NftOperation, PacketField,
    Register::First, chain, empty_chain, message, rule, table, transaction, typed_set,
};
use super::numbers::*;
use crate::names::LINK_PREFIX;

pub(super) const TABLE: &str = "allot-forward";
const CHAIN: &str = "forward";
const PLUGGED: &str = "plugged";

/// A change of the table.
#[derive(Debug)]
pub(crate) enum ForwardingGuardChange<'a> {
    /// Creates it if necessary, and lets these addresses pass in addition to other agents'.
    Install(&'a [Ipv4Addr]),
    Withdraw(Ipv4Addr),
    Remove,
}

pub(super) fn table_query() -> NetlinkRequest {
    message(NftOperation::GetTable, &table(TABLE))
}

pub(super) fn messages(change: &ForwardingGuardChange<'_>) -> Vec<NetlinkRequest> {
    transaction(match change {
        ForwardingGuardChange::Install(addresses) => install(addresses),
        ForwardingGuardChange::Withdraw(address) => {
            vec![element(NftOperation::DeleteElements, *address)]
        }
        ForwardingGuardChange::Remove => vec![message(NftOperation::DeleteTable, &table(TABLE))],
    })
}

fn install(addresses: &[Ipv4Addr]) -> Vec<NetlinkRequest> {
    let hook = NftChainHook {
        kind: "filter",
        number: 2,
        priority: 0,
    };
    let mut messages = vec![
        message(NftOperation::NewTable, &table(TABLE)),
        typed_set(TABLE, PLUGGED, &[NftFieldType::Address], None),
        chain(TABLE, CHAIN, hook),
        empty_chain(TABLE, CHAIN),
    ];
    let rules = [
        vec![
            Load(PacketField::LinkIn, First),
            StartsWith(LINK_PREFIX.into()),
            Accept,
        ],
        vec![
            Load(PacketField::LinkOut, First),
            StartsWith(LINK_PREFIX.into()),
            Accept,
        ],
        vec![
            Load(PacketField::Source(4), First),
            IsIn(PLUGGED.into()),
            Accept,
        ],
        vec![
            Load(PacketField::Destination(4), First),
            IsIn(PLUGGED.into()),
            Accept,
        ],
        [NftExpression::is_redirected(), vec![Accept]].concat(),
        vec![Drop],
    ];
    messages.extend(rules.iter().map(|steps| rule(TABLE, CHAIN, steps)));
    messages.extend(
        addresses
            .iter()
            .map(|address| element(NftOperation::NewElements, *address)),
    );
    messages
}

fn element(verb: NftOperation, address: Ipv4Addr) -> NetlinkRequest {
    let key = NetlinkAttributes::default().bytes(DATA_VALUE, &address.octets());
    let element = NetlinkAttributes::default().nest(SET_ELEM_KEY, &key);
    let list = table(TABLE)
        .text(SET_ELEM_LIST_SET, PLUGGED)
        .nest(SET_ELEM_LIST_ELEMENTS, &NetlinkAttributes::list([element]));
    message(verb, &list)
}
