//! Deletes conntrack entries of NATed connections.
//!
//! Newer kernels delete all entries that match a filter. On Debian 12's kernel (6.1) they must be
//! listed and deleted one by one, which takes 10 ms instead of 1 if the conntrack table is large.

use std::net::Ipv4Addr;

use nix::errno::Errno;

use super::attributes::{NetlinkAttributes, find};
use super::netlink::{ACK, NetlinkRequest, NetlinkSocket, REQUEST};
use super::nft::IPV4;
use super::numbers::*;

/// The length of `struct nfgenmsg`, before the attributes.
const HEADER: usize = 4;

// Filter flags that select the parts of a tuple to match. The kernel does not export names for
// them.
const BY_SOURCE: u32 = 1;
const BY_PROTOCOL: u32 = 1 << 3;
const BY_SOURCE_PORT: u32 = 1 << 4;
const BY_DESTINATION_PORT: u32 = 1 << 5;

/// Deletes all entries whose replies come from `address`.
///
/// Otherwise packets of earlier clients would still be sent to a container that has exited, and
/// connected clients would hang instead of being reset.
pub(super) fn forget_answers(socket: &mut NetlinkSocket, address: Ipv4Addr) -> Result<(), Errno> {
    let source = address.octets();
    let tuple = NetlinkAttributes::default().nest(
        TUPLE_IP,
        &NetlinkAttributes::default().bytes(IP_V4_SRC, &source),
    );
    let is_match = |reply: &[u8]| {
        let ip = find(reply, TUPLE_IP)?;
        Some(find(ip, IP_V4_SRC)? == source)
    };
    forget(socket, (TUPLE_REPLY, &tuple, BY_SOURCE), is_match)
}

/// Deletes the UDP flows whose replies come from `address` and `port`, or from any port.
///
/// A client that keeps sending would otherwise stay with a backend that was withdrawn.
pub(super) fn forget_flows(
    socket: &mut NetlinkSocket,
    address: Ipv4Addr,
    port: Option<u16>,
) -> Result<(), Errno> {
    const UDP: [u8; 1] = [17];
    let (source, port) = (address.octets(), port.map(u16::to_be_bytes));
    let mut protocol = NetlinkAttributes::default().bytes(PROTO_NUM, &UDP);
    let mut by = BY_SOURCE | BY_PROTOCOL;
    if let Some(port) = &port {
        protocol = protocol.bytes(PROTO_SRC_PORT, port);
        by |= BY_SOURCE_PORT;
    }
    let tuple = NetlinkAttributes::default()
        .nest(
            TUPLE_IP,
            &NetlinkAttributes::default().bytes(IP_V4_SRC, &source),
        )
        .nest(TUPLE_PROTO, &protocol);
    let is_match = |reply: &[u8]| {
        let (ip, protocol) = (find(reply, TUPLE_IP)?, find(reply, TUPLE_PROTO)?);
        let from = find(protocol, PROTO_SRC_PORT)?;
        let is_flow = find(ip, IP_V4_SRC)? == source && find(protocol, PROTO_NUM)? == UDP;
        Some(is_flow && port.is_none_or(|port| from == port))
    };
    forget(socket, (TUPLE_REPLY, &tuple, by), is_match)
}

/// Deletes the UDP flows to a port.
///
/// Otherwise a client that started sending before the port was published would never reach the
/// container.
pub(super) fn forget_datagrams(socket: &mut NetlinkSocket, port: u16) -> Result<(), Errno> {
    const UDP: [u8; 1] = [17];
    let port = port.to_be_bytes();
    let protocol = NetlinkAttributes::default()
        .bytes(PROTO_NUM, &UDP)
        .bytes(PROTO_DST_PORT, &port);
    let tuple = NetlinkAttributes::default().nest(TUPLE_PROTO, &protocol);
    let is_match = |original: &[u8]| {
        let protocol = find(original, TUPLE_PROTO)?;
        Some(find(protocol, PROTO_NUM)? == UDP && find(protocol, PROTO_DST_PORT)? == port)
    };
    let by = BY_PROTOCOL | BY_DESTINATION_PORT;
    forget(socket, (TUPLE_ORIG, &tuple, by), is_match)
}

/// Deletes the entries whose tuple in the direction `side` matches.
fn forget(
    socket: &mut NetlinkSocket,
    (side, tuple, by): (u16, &NetlinkAttributes, u32),
    is_match: impl Fn(&[u8]) -> Option<bool>,
) -> Result<(), Errno> {
    let filter = NetlinkAttributes::default().bytes(side, &by.to_ne_bytes());
    let all = NetlinkAttributes::default()
        .nest(side, tuple)
        .nest(FILTER, &filter);
    match socket.request(&[message(DELETE, &all)]) {
        Err(Errno::EINVAL | Errno::EOPNOTSUPP) => {}
        done => return done,
    }
    let delete = |connection: &Vec<u8>| {
        let attributes = connection.get(HEADER..)?;
        let original = find(attributes, TUPLE_ORIG)?;
        // Even older kernels ignore the filter and list everything.
        let is_match = is_match(find(attributes, side)?)?;
        let one = NetlinkAttributes::default().nested_bytes(TUPLE_ORIG, original);
        is_match.then(|| message(DELETE, &one))
    };
    let connections = socket.list_all(message(GET, &all))?;
    let deletions: Vec<NetlinkRequest> = connections.iter().filter_map(delete).collect();
    for some in deletions.chunks(BATCH_SIZE) {
        match socket.request(some) {
            // The entry has already expired.
            Err(Errno::ENOENT) => {}
            done => done?,
        }
    }
    Ok(())
}

const GET: u16 = 1;
const DELETE: u16 = 2;

/// The batch size. More responses than this would not fit into the socket's buffer.
const BATCH_SIZE: usize = 64;

fn message(verb: u16, attributes: &NetlinkAttributes) -> NetlinkRequest {
    const CONNECTIONS: u16 = 1 << 8;
    NetlinkRequest {
        kind: CONNECTIONS | verb,
        flags: REQUEST | ACK,
        payload: [&[IPV4, 0, 0, 0][..], attributes.as_bytes()].concat(),
    }
}
