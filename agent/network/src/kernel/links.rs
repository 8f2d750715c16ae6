//! Links, addresses and routes: the agent's own, and one pair for each container.
//!
//! A container's link is routed, not switched. Its end on the machine has no address and no
//! bridge above it, only a route to that one container; so answers always pass the machine, where
//! published ports are turned back, and containers see each other's real addresses.

use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use nix::errno::Errno;

use super::attributes::{Attributes, find};
use super::netlink::{CREATE, EXCLUSIVE, Message, Socket};
use super::rtnetlink::{self as rt, LINK_HEADER, ROUTE_HEADER};
use crate::subnet::Subnet;

/// What a container calls its link.
const INSIDE: &str = "eth0";

/// One container's place in the network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Link {
    /// The machine's end.
    pub(crate) name: String,
    pub(crate) address: Ipv4Addr,
    pub(crate) gateway: Ipv4Addr,
}

/// Makes a pair of links from inside the container's namespace; `machine` is the other one.
///
/// Each message takes the kernel's one lock on links, which is held for tens of milliseconds while
/// other containers' links are taken apart. So there are few messages, and few waits between them.
pub(super) fn connect(
    link: &Link,
    inside: &mut Socket,
    outside: &mut Socket,
    machine: BorrowedFd<'_>,
) -> Result<(), Errno> {
    let mtu = super::uplink::mtu(outside)?;
    inside.request(&[loopback_up(), pair(link, mtu, machine)])?;
    let far = outside.number_of(&link.name)?;
    outside.request(&[
        set_up(&link.name),
        neighbour(link.address, far),
        route(Some(link.address), Via::Link(far), link.gateway),
    ])?;
    let near = inside.number_of(INSIDE)?;
    let mut state = inside.exchange(&[
        state_of(INSIDE),
        address(link.address, link.gateway, 32, near),
        neighbour(link.gateway, near),
        route(None, Via::Gateway(link.gateway), link.address),
    ])?;
    // The container's end was up first, alone. Until the kernel has noticed the other one it drops
    // what the container sends, and whoever sent it tries again only after a second. Since Linux
    // 6.8 the question itself makes it notice.
    for _ in 0..TRIES {
        if is_up(&state) {
            break;
        }
        std::thread::sleep(PAUSE);
        state = inside.exchange(&[state_of(INSIDE)])?;
    }
    Ok(())
}

/// How often the kernel is asked whether it has noticed.
const TRIES: u32 = 200;
const PAUSE: Duration = Duration::from_millis(1);

fn state_of(link: &str) -> Message {
    rt::message(rt::RTM_GETLINK, 0, rt::link(0, &named(link)))
}

fn is_up(answers: &[Vec<u8>]) -> bool {
    const UP: u8 = 6;
    let attributes = answers.first().and_then(|link| link.get(LINK_HEADER..));
    attributes.and_then(|all| find(all, rt::IFLA_OPERSTATE)) == Some(&[UP])
}

/// The container's end is up at once; the other one can only follow.
fn pair(link: &Link, mtu: u32, machine: BorrowedFd<'_>) -> Message {
    let end = |name| named(name).bytes(rt::IFLA_MTU, &mtu.to_ne_bytes());
    let peer = end(&link.name)
        .bytes(rt::IFLA_ADDRESS, &hardware(link.gateway))
        .bytes(rt::IFLA_NET_NS_FD, &machine.as_raw_fd().to_ne_bytes());
    let data = Attributes::default().bytes(rt::VETH_INFO_PEER, &rt::link(0, &peer));
    let near = end(INSIDE).bytes(rt::IFLA_ADDRESS, &hardware(link.address));
    new_link(near, &of_kind("veth").nest(rt::IFLA_INFO_DATA, &data))
}

fn named(name: &str) -> Attributes {
    Attributes::default().text(rt::IFLA_IFNAME, name)
}

fn of_kind(kind: &str) -> Attributes {
    Attributes::default().text(rt::IFLA_INFO_KIND, kind)
}

/// Makes a link that is up.
fn new_link(link: Attributes, kind: &Attributes) -> Message {
    let link = rt::link(rt::IFF_UP, &link.nest(rt::IFLA_LINKINFO, kind));
    rt::message(rt::RTM_NEWLINK, CREATE | EXCLUSIVE, link)
}

fn set_up(link: &str) -> Message {
    rt::message(rt::RTM_SETLINK, 0, rt::link(rt::IFF_UP, &named(link)))
}

/// An address of the link layer that follows from the other, so that nobody has to ask for it.
///
/// Given by us, it is also left alone by udev, which otherwise changes new links' addresses
/// while they are in use.
fn hardware(address: Ipv4Addr) -> Vec<u8> {
    // The second bit of the first byte says: assigned locally.
    [&[0x0a, 0x58][..], &address.octets()].concat()
}

fn neighbour(address: Ipv4Addr, link: u32) -> Message {
    let neighbour = Attributes::default()
        .bytes(rt::NDA_DST, &address.octets())
        .bytes(rt::NDA_LLADDR, &hardware(address));
    rt::neighbour(link, &neighbour)
}

/// Gives a link an address, and a route to `other` or to all of its range.
fn address(own: Ipv4Addr, other: Ipv4Addr, length: u8, link: u32) -> Message {
    let address = Attributes::default()
        .bytes(rt::IFA_LOCAL, &own.octets())
        .bytes(rt::IFA_ADDRESS, &other.octets());
    rt::address(link, length, &address)
}

#[derive(Debug, Clone, Copy)]
enum Via {
    Link(u32),
    Gateway(Ipv4Addr),
}

/// A route to one address or to all others, with the address that this side then speaks as.
fn route(to: Option<Ipv4Addr>, via: Via, own: Ipv4Addr) -> Message {
    let route = Attributes::default().bytes(rt::RTA_PREFSRC, &own.octets());
    let (length, route) = match to {
        Some(to) => (32, route.bytes(rt::RTA_DST, &to.octets())),
        None => (0, route),
    };
    let (scope, kind, next) = match via {
        Via::Link(link) => (rt::RT_SCOPE_LINK, rt::RTA_OIF, link.to_ne_bytes()),
        Via::Gateway(gateway) => (rt::RT_SCOPE_UNIVERSE, rt::RTA_GATEWAY, gateway.octets()),
    };
    rt::route(length, scope, &route.bytes(kind, &next))
}

/// Loopback, which every new namespace has, switched off.
pub(super) fn loopback_up() -> Message {
    set_up("lo")
}

/// The agent's own link: a bridge without ports, which holds the gateway's address and shows
/// others that the range is taken.
pub(super) fn hold(socket: &mut Socket, name: &str, subnet: Subnet) -> Result<(), Errno> {
    match socket.request(&[new_link(named(name), &of_kind("bridge"))]) {
        Ok(()) | Err(Errno::EEXIST) => {}
        refused => return refused,
    }
    let link = socket.number_of(name)?;
    let gateway = subnet.at(1);
    socket.request(&[address(gateway, gateway, subnet.length(), link)])
}

/// The names of all links.
pub(super) fn names(socket: &mut Socket) -> Result<Vec<String>, Errno> {
    let any = rt::link(0, &Attributes::default());
    let links = socket.list_all(rt::message(rt::RTM_GETLINK, 0, any))?;
    let name = |link: &Vec<u8>| {
        let name = find(link.get(LINK_HEADER..)?, rt::IFLA_IFNAME)?;
        let name = name.strip_suffix(&[0]).unwrap_or(name);
        String::from_utf8(name.to_vec()).ok()
    };
    Ok(links.iter().filter_map(name).collect())
}

/// Everything that the machine routes, in any table: networks, and its own addresses.
pub(super) fn routed(socket: &mut Socket) -> Result<Vec<Subnet>, Errno> {
    let routes = socket.list_all(rt::routes())?;
    let subnet = |route: &Vec<u8>| {
        let to = find(route.get(ROUTE_HEADER..)?, rt::RTA_DST)?;
        let to = Ipv4Addr::from(*to.first_chunk::<4>()?);
        Some(Subnet::around(to, *route.get(1)?))
    };
    Ok(routes.iter().filter_map(subnet).collect())
}

/// Removes links, and with them their other ends, addresses and routes. What is gone is no error.
///
/// Each removal waits until no processor looks at the link any more, some 15 ms; as a group they
/// wait together.
pub(super) fn remove(socket: &mut Socket, names: &[String]) -> Result<(), Errno> {
    const DOOMED: u32 = 0xa110_7000;
    let doomed = |link: Attributes| rt::link(0, &link.bytes(rt::IFLA_GROUP, &DOOMED.to_ne_bytes()));
    let into_group = |name: &String| rt::message(rt::RTM_SETLINK, 0, doomed(named(name)));
    // More answers at once than these would not fit into the socket.
    const AT_ONCE: usize = 64;
    for some in names.chunks(AT_ONCE) {
        let messages: Vec<Message> = some.iter().map(into_group).collect();
        gone_is_fine(socket.request(&messages))?;
    }
    let group = doomed(Attributes::default());
    gone_is_fine(socket.request(&[rt::message(rt::RTM_DELLINK, 0, group)]))
}

fn gone_is_fine(removed: Result<(), Errno>) -> Result<(), Errno> {
    match removed {
        Err(Errno::ENODEV) => Ok(()),
        removed => removed,
    }
}
