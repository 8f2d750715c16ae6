//! The four kinds of messages about links, addresses, neighbours and routes (rtnetlink(7)), for IPv4.
//!
//! Each is a fixed header and attributes. Other than netfilter's, numbers are in the machine's order.

use super::attributes::Attributes;
use super::netlink::{ACK, CREATE, Message, REPLACE, REQUEST};

// linux/rtnetlink.h
pub(super) const RTM_NEWLINK: u16 = 16;
pub(super) const RTM_DELLINK: u16 = 17;
pub(super) const RTM_GETLINK: u16 = 18;
pub(super) const RTM_SETLINK: u16 = 19;
const RTM_NEWADDR: u16 = 20;
const RTM_NEWROUTE: u16 = 24;
const RTM_GETROUTE: u16 = 26;
const RTM_NEWNEIGH: u16 = 28;
pub(super) const RTA_DST: u16 = 1;
pub(super) const RTA_OIF: u16 = 4;
pub(super) const RTA_GATEWAY: u16 = 5;
pub(super) const RTA_PREFSRC: u16 = 7;
pub(super) const RTA_METRICS: u16 = 8;
pub(super) const RTA_MULTIPATH: u16 = 9;
pub(super) const RTAX_MTU: u16 = 2;
pub(super) const RT_SCOPE_UNIVERSE: u8 = 0;
pub(super) const RT_SCOPE_LINK: u8 = 253;
const RT_TABLE_MAIN: u8 = 254;
const RTPROT_STATIC: u8 = 4;
pub(super) const RTN_UNICAST: u8 = 1;

// linux/if.h, linux/if_link.h, linux/veth.h
pub(super) const IFF_UP: u32 = 1;
pub(super) const IFLA_ADDRESS: u16 = 1;
pub(super) const IFLA_IFNAME: u16 = 3;
pub(super) const IFLA_MTU: u16 = 4;
pub(super) const IFLA_OPERSTATE: u16 = 16;
pub(super) const IFLA_LINKINFO: u16 = 18;
pub(super) const IFLA_GROUP: u16 = 27;
pub(super) const IFLA_NET_NS_FD: u16 = 28;
pub(super) const IFLA_INFO_KIND: u16 = 1;
pub(super) const IFLA_INFO_DATA: u16 = 2;
pub(super) const VETH_INFO_PEER: u16 = 1;

// linux/if_addr.h, linux/neighbour.h
pub(super) const IFA_ADDRESS: u16 = 1;
pub(super) const IFA_LOCAL: u16 = 2;
pub(super) const NDA_DST: u16 = 1;
pub(super) const NDA_LLADDR: u16 = 2;
const NUD_PERMANENT: u16 = 0x80;

const AF_INET: u8 = 2;

/// The length of `struct ifinfomsg`.
pub(super) const LINK_HEADER: usize = 16;
/// The length of `struct rtmsg`.
pub(super) const ROUTE_HEADER: usize = 12;

pub(super) fn message(kind: u16, flags: u16, payload: Vec<u8>) -> Message {
    Message {
        kind,
        flags: REQUEST | ACK | flags,
        payload,
    }
}

/// `struct ifinfomsg`: the flags `set` are set, the others stay as they are.
pub(super) fn link(set: u32, attributes: &Attributes) -> Vec<u8> {
    let set = set.to_ne_bytes();
    [&[0; 8][..], &set, &set, attributes.as_bytes()].concat()
}

/// Asks for the link with this index.
pub(super) fn link_at(index: u32) -> Message {
    let header = [[0; 4], index.to_ne_bytes(), [0; 4], [0; 4]];
    message(RTM_GETLINK, 0, header.concat())
}

/// `struct ifaddrmsg`
pub(super) fn address(link: u32, length: u8, attributes: &Attributes) -> Message {
    let header = [[AF_INET, length, 0, RT_SCOPE_UNIVERSE], link.to_ne_bytes()];
    replacing(RTM_NEWADDR, &header, attributes)
}

/// `struct ndmsg`, of a neighbour that is never asked for.
pub(super) fn neighbour(link: u32, attributes: &Attributes) -> Message {
    let state = NUD_PERMANENT.to_ne_bytes();
    let header = [
        [AF_INET, 0, 0, 0],
        link.to_ne_bytes(),
        [state[0], state[1], 0, 0],
    ];
    replacing(RTM_NEWNEIGH, &header, attributes)
}

/// `struct rtmsg`, of a route in the main table to a range of this `length`.
pub(super) fn route(length: u8, scope: u8, attributes: &Attributes) -> Message {
    let header = [
        [AF_INET, length, 0, 0],
        [RT_TABLE_MAIN, RTPROT_STATIC, scope, RTN_UNICAST],
        [0; 4],
    ];
    replacing(RTM_NEWROUTE, &header, attributes)
}

/// Asks for the routes of all tables.
pub(super) fn routes() -> Message {
    message(
        RTM_GETROUTE,
        0,
        [[AF_INET, 0, 0, 0], [0; 4], [0; 4]].concat(),
    )
}

fn replacing(kind: u16, header: &[[u8; 4]], attributes: &Attributes) -> Message {
    let payload = [header.as_flattened(), attributes.as_bytes()].concat();
    message(kind, CREATE | REPLACE, payload)
}
