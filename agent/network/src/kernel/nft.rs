//! Messages for nftables: exactly those that the agent's tables need, as `nft` itself sends them.
//!
//! `nft --debug=netlink list ruleset` shows the expressions that rules are made of.

use std::net::Ipv4Addr;

use super::attributes::{NetlinkAttributes, each, find};
pub(super) use super::expression::{NftExpression, PacketField, Register};
use super::netlink::{ACK, CREATE, NetlinkRequest, NetlinkSocket, REQUEST};
use super::numbers::*;

/// An operation on a table or its contents.
#[derive(Debug, Clone, Copy)]
#[repr(u16)]
pub(super) enum NftOperation {
    NewTable = 0,
    GetTable = 1,
    DeleteTable = 2,
    NewChain = 3,
    GetChains = 4,
    NewRule = 6,
    GetRules = 7,
    DeleteRule = 8,
    NewSet = 9,
    DeleteSet = 11,
    NewElements = 12,
    GetElements = 13,
    DeleteElements = 14,
}

/// The netfilter subsystem id of nftables.
const NFTABLES: u8 = 10;

/// The family of IPv4-only tables.
pub(super) const IPV4: u8 = 2;

/// Appends new rules after the existing ones.
pub(super) const APPEND: u16 = 0x800;

pub(super) fn message(verb: NftOperation, attributes: &NetlinkAttributes) -> NetlinkRequest {
    let flags = match verb {
        NftOperation::NewRule => CREATE | APPEND,
        NftOperation::NewTable
        | NftOperation::NewChain
        | NftOperation::NewSet
        | NftOperation::NewElements => CREATE,
        _ => 0,
    };
    message_about(IPV4, verb, attributes, flags)
}

pub(super) fn message_about(
    family: u8,
    verb: NftOperation,
    attributes: &NetlinkAttributes,
    flags: u16,
) -> NetlinkRequest {
    NetlinkRequest {
        kind: u16::from(NFTABLES) << 8 | verb as u16,
        flags: REQUEST | ACK | flags,
        payload: [&[family, 0, 0, 0][..], attributes.as_bytes()].concat(),
    }
}

/// Wraps the messages in an atomic transaction.
pub(super) fn transaction(
    messages: impl IntoIterator<Item = NetlinkRequest>,
) -> Vec<NetlinkRequest> {
    const BEGIN: u16 = 16;
    const END: u16 = 17;
    let edge = |kind| NetlinkRequest {
        kind,
        flags: REQUEST,
        payload: vec![0, 0, 0, NFTABLES],
    };
    let mut all = vec![edge(BEGIN)];
    all.extend(messages);
    all.push(edge(END));
    all
}

pub(super) fn table(name: &str) -> NetlinkAttributes {
    NetlinkAttributes::default().text(TABLE_NAME, name)
}

/// Makes a table empty, whether it exists or not.
pub(super) fn replace_table(name: &str) -> Vec<NetlinkRequest> {
    // Deleting a missing table would fail, so it is created first.
    let verbs = [
        NftOperation::NewTable,
        NftOperation::DeleteTable,
        NftOperation::NewTable,
    ];
    verbs.map(|verb| message(verb, &table(name))).into()
}

/// The hook at which the kernel evaluates a chain.
#[derive(Debug, Clone, Copy)]
pub(super) struct NftChainHook {
    pub(super) kind: &'static str,
    pub(super) number: u32,
    pub(super) priority: i32,
}

pub(super) fn chain(table: &str, name: &str, hook: NftChainHook) -> NetlinkRequest {
    const ACCEPT: u32 = 1;
    let hook_attributes = NetlinkAttributes::default()
        .number(HOOK_HOOKNUM, hook.number)
        .bytes(HOOK_PRIORITY, &hook.priority.to_be_bytes());
    let chain = self::table(table)
        .text(CHAIN_NAME, name)
        .text(CHAIN_TYPE, hook.kind)
        .number(CHAIN_POLICY, ACCEPT)
        .nest(CHAIN_HOOK, &hook_attributes);
    message(NftOperation::NewChain, &chain)
}

/// A chain that others jump to.
pub(super) fn plain_chain(table: &str, name: &str) -> NetlinkRequest {
    message(
        NftOperation::NewChain,
        &self::table(table).text(CHAIN_NAME, name),
    )
}

/// Deletes all rules of a chain.
pub(super) fn empty_chain(table: &str, name: &str) -> NetlinkRequest {
    message(
        NftOperation::DeleteRule,
        &self::table(table).text(RULE_CHAIN, name),
    )
}

pub(super) fn rule(table: &str, chain: &str, steps: &[NftExpression]) -> NetlinkRequest {
    message(NftOperation::NewRule, &steps_of(table, chain, steps))
}

pub(super) fn steps_of(table: &str, chain: &str, steps: &[NftExpression]) -> NetlinkAttributes {
    let steps = NetlinkAttributes::list(steps.iter().flat_map(NftExpression::attributes));
    let rule = self::table(table).text(RULE_CHAIN, chain);
    rule.nest(RULE_EXPRESSIONS, &steps)
}

/// The field types of set elements, as `nft` shows them.
#[derive(Debug, Clone, Copy)]
#[repr(u32)]
pub(super) enum NftFieldType {
    Address = 7,
    Protocol = 12,
    Port = 13,
    /// In the machine's byte order; `nft` calls it a mark.
    Number = 19,
}

/// The type and length of several fields concatenated into one key.
fn joined(fields: &[NftFieldType]) -> (u32, u32) {
    let add = |(kind, length), field: &NftFieldType| (kind << 6 | *field as u32, length + 4);
    fields.iter().fold((0, 0), add)
}

/// A set whose elements have the fields `key`, or a map from `key` to `value`.
pub(super) fn typed_set(
    table: &str,
    name: &str,
    key: &[NftFieldType],
    value: Option<&[NftFieldType]>,
) -> NetlinkRequest {
    const MAP: u32 = 8;
    let flags = if value.is_some() { MAP } else { 0 };
    let mut set = set_attributes(table, name, key, flags);
    if let Some((kind, length)) = value.map(joined) {
        set = set.number(SET_DATA_TYPE, kind).number(SET_DATA_LEN, length);
    }
    message(NftOperation::NewSet, &set)
}

fn set_attributes(table: &str, name: &str, key: &[NftFieldType], flags: u32) -> NetlinkAttributes {
    let (kind, length) = joined(key);
    self::table(table)
        .text(SET_NAME, name)
        .number(SET_FLAGS, flags)
        .number(SET_KEY_TYPE, kind)
        .number(SET_KEY_LEN, length)
        // Required, although rules and elements refer to sets by name.
        .number(SET_ID, crc32fast::hash(name.as_bytes()))
}

/// A set that rules add addresses to. Each stays for five seconds.
pub(super) fn recent_addresses(table: &str, name: &str) -> NetlinkRequest {
    const TIMEOUT_AND_DYNAMIC: u32 = 0x10 | 0x20;
    let set = set_attributes(table, name, &[NftFieldType::Address], TIMEOUT_AND_DYNAMIC);
    message(
        NftOperation::NewSet,
        &set.bytes(SET_TIMEOUT, &5000_u64.to_be_bytes()),
    )
}

/// Reads a set of addresses.
pub(super) fn addresses_in(
    socket: &mut NetlinkSocket,
    table: &str,
    set: &str,
) -> nix::Result<Vec<Ipv4Addr>> {
    let query = self::table(table).text(SET_ELEM_LIST_SET, set);
    let replies = socket.list_all(message(NftOperation::GetElements, &query))?;
    let lists = (replies.iter()).filter_map(|reply| find(reply.get(4..)?, SET_ELEM_LIST_ELEMENTS));
    let keys = lists
        .flat_map(each)
        .filter_map(|(_, it)| find(find(it, SET_ELEM_KEY)?, DATA_VALUE));
    Ok(keys
        .filter_map(|key| Some(Ipv4Addr::from(*key.first_chunk::<4>()?)))
        .collect())
}

pub(super) fn remove_set(table: &str, name: &str) -> NetlinkRequest {
    message(
        NftOperation::DeleteSet,
        &self::table(table).text(SET_NAME, name),
    )
}

/// The fields of an element, each padded to four bytes.
pub(super) type NftElementFields = Vec<[u8; 4]>;

/// A key, and its value if the set is a map.
pub(super) type Element = (NftElementFields, Option<NftElementFields>);

pub(super) fn port(port: u16) -> [u8; 4] {
    let [high, low] = port.to_be_bytes();
    [high, low, 0, 0]
}

/// Adds or removes elements.
pub(super) fn element_lists(
    verb: NftOperation,
    table: &str,
    set: &str,
    elements: &[Element],
) -> Vec<NetlinkRequest> {
    /// Keeps the elements of one message below 64 KiB.
    const ELEMENTS_MAX: usize = 500;
    let data = |fields: &NftElementFields| {
        NetlinkAttributes::default().bytes(DATA_VALUE, fields.as_flattened())
    };
    let element = |(key, value): &Element| {
        let element = NetlinkAttributes::default().nest(SET_ELEM_KEY, &data(key));
        match value {
            Some(value) => element.nest(SET_ELEM_DATA, &data(value)),
            None => element,
        }
    };
    let list = |part: &[Element]| {
        let elements = NetlinkAttributes::list(part.iter().map(element));
        let all = self::table(table)
            .text(SET_ELEM_LIST_SET, set)
            .nest(SET_ELEM_LIST_ELEMENTS, &elements);
        message(verb, &all)
    };
    elements.chunks(ELEMENTS_MAX).map(list).collect()
}
