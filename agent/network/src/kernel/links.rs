//! Links, addresses and routes: the agent's own, and one veth pair for each container.
//!
//! A container's link is routed, not bridged. Its host end has no address and no bridge, only a
//! route to that one container. Replies therefore always pass through the host, where NAT for
//! published ports is reversed, and containers see each other's real addresses.

use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::link::{
    InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkInfo, LinkMessage, State,
};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage as Route};
use nix::errno::Errno;

use super::netlink::{CREATE, EXCLUSIVE, NetlinkRequest, NetlinkSocket, REPLACE};
use super::rtnetlink::{link_attributes, request, routes};
use crate::subnet::Subnet;

/// The name of the link inside a container.
const INSIDE: &str = "eth0";

/// The parameters of one container's link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ContainerLink {
    /// The name of the host's end.
    pub(crate) name: String,
    pub(crate) address: Ipv4Addr,
    pub(crate) gateway: Ipv4Addr,
    /// The MTU of the tunnel, if there is one.
    pub(crate) mtu_max: Option<u32>,
}

/// Creates a veth pair from inside the container's namespace. `machine` is the host's namespace.
///
/// Each message takes the kernel's global link lock, which is held for tens of milliseconds while
/// other containers' links are destroyed. The code therefore sends few messages, in few round
/// trips.
pub(super) fn connect(
    link: &ContainerLink,
    inside: &mut NetlinkSocket,
    outside: &mut NetlinkSocket,
    machine: BorrowedFd<'_>,
) -> Result<(), Errno> {
    let mtu = super::uplink::mtu(outside)?.min(link.mtu_max.unwrap_or(u32::MAX));
    inside.request(&[loopback_up(), pair(link, mtu, machine)])?;
    let far = outside.link_index(&link.name)?;
    outside.request(&[
        set_up(&link.name),
        neighbour(link.address, far),
        route(Some(link.address), NextHop::Link(far), link.gateway),
    ])?;
    let near = inside.link_index(INSIDE)?;
    let mut state = inside.exchange(&[
        state_of(INSIDE),
        address(link.address, link.gateway, 32, near),
        neighbour(link.gateway, near),
        route(None, NextHop::Gateway(link.gateway), link.address),
    ])?;
    // The container's end came up first. Until the kernel has noticed the peer, it drops the
    // container's packets, and senders retry only after a second. Since Linux 6.8, the query itself
    // makes the kernel notice.
    for _ in 0..TRIES {
        if is_up(&state) {
            break;
        }
        std::thread::sleep(PAUSE);
        state = inside.exchange(&[state_of(INSIDE)])?;
    }
    Ok(())
}

/// How often the link's state is polled.
const TRIES: u32 = 200;
const PAUSE: Duration = Duration::from_millis(1);

fn state_of(link: &str) -> NetlinkRequest {
    request(&Route::GetLink(named(link)), 0)
}

fn is_up(answers: &[Vec<u8>]) -> bool {
    let mut attributes = answers.iter().flat_map(|link| link_attributes(link));
    attributes.any(|attribute| attribute == LinkAttribute::OperState(State::Up))
}

/// Creates the pair. The container's end is up immediately, but the peer can only be brought up
/// afterwards.
fn pair(link: &ContainerLink, mtu: u32, machine: BorrowedFd<'_>) -> NetlinkRequest {
    let end = |name, address| {
        let mut end = named(name);
        let link_attributes = [
            LinkAttribute::Mtu(mtu),
            LinkAttribute::Address(mac_address(address)),
        ];
        end.attributes.extend(link_attributes);
        end
    };
    let mut peer = end(&link.name, link.gateway);
    peer.attributes
        .push(LinkAttribute::NetNsFd(machine.as_raw_fd()));
    let data = LinkInfo::Data(InfoData::Veth(InfoVeth::Peer(peer)));
    new_link(
        end(INSIDE, link.address),
        vec![LinkInfo::Kind(InfoKind::Veth), data],
    )
}

pub(super) fn named(name: &str) -> LinkMessage {
    let mut link = LinkMessage::default();
    link.attributes.push(LinkAttribute::IfName(name.to_owned()));
    link
}

fn up(mut link: LinkMessage) -> LinkMessage {
    link.header.flags = LinkFlags::Up;
    link.header.change_mask = LinkFlags::Up;
    link
}

/// Creates a link that is up.
pub(super) fn new_link(mut link: LinkMessage, kind: Vec<LinkInfo>) -> NetlinkRequest {
    link.attributes.push(LinkAttribute::LinkInfo(kind));
    request(&Route::NewLink(up(link)), CREATE | EXCLUSIVE)
}

fn set_up(link: &str) -> NetlinkRequest {
    request(&Route::SetLink(up(named(link))), 0)
}

/// A MAC address derived from the IP address, so that no ARP is needed.
///
/// An explicitly set address is also left alone by udev, which otherwise changes the addresses of
/// new links while they are in use.
pub(super) fn mac_address(address: Ipv4Addr) -> Vec<u8> {
    // The second bit of the first byte marks the address as locally administered.
    [&[0x0a, 0x58][..], &address.octets()].concat()
}

pub(super) fn neighbour(address: Ipv4Addr, link: u32) -> NetlinkRequest {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Inet;
    message.header.ifindex = link;
    message.header.state = NeighbourState::Permanent;
    message.attributes = vec![
        NeighbourAttribute::Destination(NeighbourAddress::Inet(address)),
        NeighbourAttribute::LinkLayerAddress(mac_address(address)),
    ];
    request(&Route::NewNeighbour(message), CREATE | REPLACE)
}

/// Gives a link an address, and a route to `other` or to all of its range.
fn address(local_address: Ipv4Addr, other: Ipv4Addr, length: u8, link: u32) -> NetlinkRequest {
    let mut message = AddressMessage::default();
    message.header.family = AddressFamily::Inet;
    message.header.prefix_len = length;
    message.header.index = link;
    message.attributes = vec![
        AddressAttribute::Local(IpAddr::V4(local_address)),
        AddressAttribute::Address(IpAddr::V4(other)),
    ];
    request(&Route::NewAddress(message), CREATE | REPLACE)
}

#[derive(Debug, Clone, Copy)]
enum NextHop {
    Link(u32),
    Gateway(Ipv4Addr),
}

/// A route to one address, or the default route, with `source_address` as the preferred source
/// address.
fn route(to: Option<Ipv4Addr>, via: NextHop, source_address: Ipv4Addr) -> NetlinkRequest {
    let inet = RouteAddress::Inet;
    let (scope, next) = match via {
        NextHop::Link(link) => (RouteScope::Link, RouteAttribute::Oif(link)),
        NextHop::Gateway(gateway) => (RouteScope::Universe, RouteAttribute::Gateway(inet(gateway))),
    };
    let mut message = RouteMessage::default();
    message.header = RouteHeader {
        address_family: AddressFamily::Inet,
        destination_prefix_length: if to.is_some() { 32 } else { 0 },
        table: RouteHeader::RT_TABLE_MAIN,
        protocol: RouteProtocol::Static,
        scope,
        kind: RouteType::Unicast,
        ..RouteHeader::default()
    };
    message.attributes = vec![RouteAttribute::PrefSource(inet(source_address)), next];
    let destination = to.map(inet).map(RouteAttribute::Destination);
    message.attributes.extend(destination);
    request(&Route::NewRoute(message), CREATE | REPLACE)
}

/// Brings up loopback, which is down in a new namespace.
pub(super) fn loopback_up() -> NetlinkRequest {
    set_up("lo")
}

/// Creates the agent's own link: a bridge without ports, which holds the gateway's address and
/// shows other agents that the range is taken.
pub(super) fn hold(socket: &mut NetlinkSocket, name: &str, subnet: Subnet) -> Result<(), Errno> {
    match socket.request(&[new_link(
        named(name),
        vec![LinkInfo::Kind(InfoKind::Bridge)],
    )]) {
        Ok(()) | Err(Errno::EEXIST) => {}
        refused => return refused,
    }
    let link = socket.link_index(name)?;
    let gateway = subnet.at(1);
    socket.request(&[address(gateway, gateway, subnet.length(), link)])
}

/// The names of all links.
pub(super) fn names(socket: &mut NetlinkSocket) -> Result<Vec<String>, Errno> {
    let links = socket.list_all(request(&Route::GetLink(LinkMessage::default()), 0))?;
    let name = |link: &Vec<u8>| {
        link_attributes(link).find_map(|attribute| match attribute {
            LinkAttribute::IfName(name) => Some(name),
            _ => None,
        })
    };
    Ok(links.iter().filter_map(name).collect())
}

/// All destinations that the host routes, in any table: networks and its own addresses.
pub(super) fn routed(socket: &mut NetlinkSocket) -> Result<Vec<Subnet>, Errno> {
    let subnet = |route: &RouteMessage| {
        let length = route.header.destination_prefix_length;
        route
            .attributes
            .iter()
            .find_map(|attribute| match attribute {
                RouteAttribute::Destination(RouteAddress::Inet(to)) => {
                    Some(Subnet::around(*to, length))
                }
                _ => None,
            })
    };
    Ok(routes(socket)?.iter().filter_map(subnet).collect())
}

/// Removes links with their peers, addresses and routes. A missing link is not an error.
///
/// Each removal waits about 15 ms until no processor references the link. Links removed as a group
/// share that wait.
pub(super) fn remove(socket: &mut NetlinkSocket, names: &[String]) -> Result<(), Errno> {
    const REMOVAL_GROUP: u32 = 0xa110_7000;
    let doomed = |mut link: LinkMessage| {
        link.attributes.push(LinkAttribute::Group(REMOVAL_GROUP));
        link
    };
    let into_group = |name: &String| request(&Route::SetLink(doomed(named(name))), 0);
    // More responses than this would not fit into the socket's buffer.
    const BATCH_SIZE: usize = 64;
    for some in names.chunks(BATCH_SIZE) {
        let messages: Vec<NetlinkRequest> = some.iter().map(into_group).collect();
        ignore_missing(socket.request(&messages))?;
    }
    let group = doomed(LinkMessage::default());
    ignore_missing(socket.request(&[request(&Route::DelLink(group), 0)]))
}

fn ignore_missing(removed: Result<(), Errno>) -> Result<(), Errno> {
    match removed {
        Err(Errno::ENODEV) => Ok(()),
        removed => removed,
    }
}
