//! The expressions that nftables rules consist of.

use std::borrow::Cow;
use std::net::{Ipv4Addr, SocketAddrV4};

use super::attributes::NetlinkAttributes;
use super::nft::IPV4;
use super::numbers::*;

/// A four-byte register. Registers are contiguous.
#[derive(Debug, Clone, Copy)]
#[repr(u32)]
pub(super) enum Register {
    First = 8,
    Second = 9,
    Third = 10,
    Fourth = 11,
}

/// A field of a packet or of its connection.
#[derive(Debug, Clone, Copy)]
pub(super) enum PacketField {
    /// Whether the destination is this machine (2) or elsewhere.
    DestinationKind,
    TransportProtocol,
    /// The destination port, for both TCP and UDP.
    DestinationPort,
    /// This many leading bytes of the address.
    Source(u8),
    Destination(u8),
    LinkIn,
    LinkOut,
    ConnectionState,
    ConnectionStatus,
    /// The address that the client connected to, before any translation.
    OriginalDestination,
    OriginalDestinationPort,
    /// The index of the incoming link if the source is routed there, otherwise 0.
    LinkOfSource,
    /// The network identifier of a VXLAN packet.
    TunnelId,
    /// A random number below this one.
    Random(u32),
}

/// A step of a rule. Evaluation stops at the first step that does not match.
#[derive(Debug, Clone)]
pub(super) enum NftExpression {
    Load(PacketField, Register),
    /// Matches if the loaded value begins with these bytes.
    StartsWith(Vec<u8>),
    Differs(Vec<u8>),
    /// Compare the loaded value as a number in network byte order.
    AtLeast(Vec<u8>),
    AtMost(Vec<u8>),
    /// Keeps these bits of the loaded value, in host byte order.
    Mask(u32),
    /// Matches if the set contains the concatenation of the loaded registers.
    IsIn(Cow<'static, str>),
    IsNotIn(Cow<'static, str>),
    /// Adds the loaded value to a set, or renews its timeout.
    Remember(&'static str),
    /// Replaces the registers' fields by their value in the map.
    LookUp(Cow<'static, str>),
    /// Sends the packet to the address and port in the registers.
    Redirect,
    /// Sends it to the address in the first register, and keeps its port.
    RedirectAddress,
    RedirectTo(SocketAddrV4),
    /// Source NAT to this address. Replies are translated back.
    SourceNat(Ipv4Addr),
    /// Source NAT to the address of the outgoing link.
    Masquerade,
    ResetConnection,
    /// Answers with ICMP's "port unreachable".
    RejectPort,
    Jump(Cow<'static, str>),
    Return,
    Drop,
    Accept,
}

impl NftExpression {
    /// The packet belongs to a connection that has been answered.
    pub(super) fn is_established() -> Vec<Self> {
        const ESTABLISHED_OR_RELATED: u32 = 2 | 4;
        Self::has_bits(PacketField::ConnectionState, ESTABLISHED_OR_RELATED)
    }

    /// The destination of its connection is translated.
    pub(super) fn is_redirected() -> Vec<Self> {
        const REDIRECTED: u32 = 32;
        Self::has_bits(PacketField::ConnectionStatus, REDIRECTED)
    }

    fn has_bits(field: PacketField, bits: u32) -> Vec<Self> {
        let load = Self::Load(field, Register::First);
        vec![load, Self::Mask(bits), Self::Differs(vec![0; 4])]
    }

    /// Encodes the step as one or more elements of a rule's expression list.
    pub(super) fn attributes(&self) -> Vec<NetlinkAttributes> {
        const EQUAL: u32 = 0;
        const NOT_EQUAL: u32 = 1;
        const AT_MOST: u32 = 3;
        const AT_LEAST: u32 = 5;
        const JUMP: i32 = -3;
        const RETURN: i32 = -5;
        const DROP: i32 = 0;
        const ACCEPT: i32 = 1;
        let one = match self {
            Self::Load(field, register) => load(*field, *register as u32),
            Self::StartsWith(bytes) => compare(EQUAL, bytes),
            Self::Differs(bytes) => compare(NOT_EQUAL, bytes),
            Self::AtLeast(bytes) => compare(AT_LEAST, bytes),
            Self::AtMost(bytes) => compare(AT_MOST, bytes),
            Self::Mask(bits) => mask(*bits),
            Self::IsIn(set) => expression("lookup", look_up(set)),
            Self::IsNotIn(set) => {
                const INVERTED: u32 = 1;
                expression("lookup", look_up(set).number(LOOKUP_FLAGS, INVERTED))
            }
            Self::Remember(set) => {
                const UPDATE: u32 = 1;
                let update = NetlinkAttributes::default()
                    .text(DYNSET_SET_NAME, set)
                    .number(DYNSET_OP, UPDATE)
                    .number(DYNSET_SREG_KEY, FIRST);
                expression("dynset", update)
            }
            Self::LookUp(map) => expression("lookup", look_up(map).number(LOOKUP_DREG, FIRST)),
            Self::Redirect => {
                let to = nat(NatSide::Destination).number(NAT_REG_PROTO_MIN, SECOND);
                expression("nat", to)
            }
            Self::RedirectAddress => expression("nat", nat(NatSide::Destination)),
            Self::RedirectTo(to) => {
                let value = |bytes: &[u8]| NetlinkAttributes::default().bytes(DATA_VALUE, bytes);
                let address = put(FIRST, &value(&to.ip().octets()));
                let port = put(SECOND, &value(&to.port().to_be_bytes()));
                return [vec![address, port], Self::Redirect.attributes()].concat();
            }
            Self::SourceNat(address) => {
                let address = NetlinkAttributes::default().bytes(DATA_VALUE, &address.octets());
                return vec![
                    put(FIRST, &address),
                    expression("nat", nat(NatSide::Source)),
                ];
            }
            Self::Masquerade => expression("masq", NetlinkAttributes::default()),
            Self::ResetConnection => {
                const TCP_RESET: u32 = 1;
                expression(
                    "reject",
                    NetlinkAttributes::default().number(REJECT_TYPE, TCP_RESET),
                )
            }
            Self::RejectPort => {
                const UNREACHABLE: u32 = 0;
                const PORT: u8 = 3;
                let icmp = NetlinkAttributes::default().number(REJECT_TYPE, UNREACHABLE);
                expression("reject", icmp.bytes(REJECT_ICMP_CODE, &[PORT]))
            }
            Self::Jump(chain) => verdict(JUMP, Some(chain)),
            Self::Return => verdict(RETURN, None),
            Self::Drop => verdict(DROP, None),
            Self::Accept => verdict(ACCEPT, None),
        };
        vec![one]
    }
}

const FIRST: u32 = Register::First as u32;
const SECOND: u32 = Register::Second as u32;

fn expression(name: &str, data: NetlinkAttributes) -> NetlinkAttributes {
    let expression = NetlinkAttributes::default().text(EXPR_NAME, name);
    expression.nest(EXPR_DATA, &data)
}

fn load(field: PacketField, register: u32) -> NetlinkAttributes {
    let none = NetlinkAttributes::default;
    let meta = |key| {
        let meta = none().number(META_KEY, key).number(META_DREG, register);
        expression("meta", meta)
    };
    let connection = |key| {
        let connection = none().number(CT_KEY, key).number(CT_DREG, register);
        expression("ct", connection)
    };
    let original = |key| {
        let connection = none().number(CT_KEY, key).number(CT_DREG, register);
        expression("ct", connection.bytes(CT_DIRECTION, &[0]))
    };
    let route = |result, flags| {
        let route = none()
            .number(FIB_DREG, register)
            .number(FIB_RESULT, result)
            .number(FIB_FLAGS, flags);
        expression("fib", route)
    };
    let packet = |header, offset, length| {
        let part = none()
            .number(PAYLOAD_DREG, register)
            .number(PAYLOAD_BASE, header)
            .number(PAYLOAD_OFFSET, offset)
            .number(PAYLOAD_LEN, length);
        expression("payload", part)
    };
    const NETWORK: u32 = 1;
    const TRANSPORT: u32 = 2;
    match field {
        PacketField::DestinationKind => {
            const ADDRESS_TYPE: u32 = 3;
            const OF_DESTINATION: u32 = 2;
            route(ADDRESS_TYPE, OF_DESTINATION)
        }
        PacketField::LinkOfSource => {
            const LINK: u32 = 1;
            const OF_SOURCE_AND_INCOMING_LINK: u32 = 1 | 8;
            route(LINK, OF_SOURCE_AND_INCOMING_LINK)
        }
        PacketField::Random(modulus) => {
            const RANDOM: u32 = 1;
            let number = none()
                .number(NG_DREG, register)
                .number(NG_MODULUS, modulus)
                .number(NG_TYPE, RANDOM);
            expression("numgen", number)
        }
        PacketField::OriginalDestination => original(20),
        PacketField::OriginalDestinationPort => original(12),
        PacketField::TunnelId => packet(TRANSPORT, 12, 3),
        PacketField::TransportProtocol => meta(16),
        PacketField::LinkIn => meta(6),
        PacketField::LinkOut => meta(7),
        PacketField::ConnectionState => connection(0),
        PacketField::ConnectionStatus => connection(2),
        PacketField::Source(length) => packet(NETWORK, 12, u32::from(length)),
        PacketField::Destination(length) => packet(NETWORK, 16, u32::from(length)),
        PacketField::DestinationPort => packet(TRANSPORT, 2, 2),
    }
}

fn compare(operator: u32, bytes: &[u8]) -> NetlinkAttributes {
    let compare = NetlinkAttributes::default()
        .number(CMP_SREG, FIRST)
        .number(CMP_OP, operator)
        .nest(
            CMP_DATA,
            &NetlinkAttributes::default().bytes(DATA_VALUE, bytes),
        );
    expression("cmp", compare)
}

fn mask(bits: u32) -> NetlinkAttributes {
    let value = |bits: u32| NetlinkAttributes::default().bytes(DATA_VALUE, &bits.to_ne_bytes());
    let mask = NetlinkAttributes::default()
        .number(BITWISE_SREG, FIRST)
        .number(BITWISE_DREG, FIRST)
        .number(BITWISE_LEN, 4)
        .nest(BITWISE_MASK, &value(bits))
        .nest(BITWISE_XOR, &value(0));
    expression("bitwise", mask)
}

fn look_up(set: &str) -> NetlinkAttributes {
    let question = NetlinkAttributes::default().number(LOOKUP_SREG, FIRST);
    question.text(LOOKUP_SET, set)
}

/// The address that NAT replaces.
#[derive(Debug, Clone, Copy)]
#[repr(u32)]
enum NatSide {
    Source = 0,
    Destination = 1,
}

fn nat(side: NatSide) -> NetlinkAttributes {
    NetlinkAttributes::default()
        .number(NAT_TYPE, side as u32)
        .number(NAT_FAMILY, u32::from(IPV4))
        .number(NAT_REG_ADDR_MIN, FIRST)
}

fn put(register: u32, data: &NetlinkAttributes) -> NetlinkAttributes {
    let put = NetlinkAttributes::default().number(IMMEDIATE_DREG, register);
    expression("immediate", put.nest(IMMEDIATE_DATA, data))
}

fn verdict(code: i32, chain: Option<&str>) -> NetlinkAttributes {
    const VERDICT: u32 = 0;
    let mut code = NetlinkAttributes::default().bytes(VERDICT_CODE, &code.to_be_bytes());
    if let Some(chain) = chain {
        code = code.text(VERDICT_CHAIN, chain);
    }
    put(
        VERDICT,
        &NetlinkAttributes::default().nest(DATA_VERDICT, &code),
    )
}
