//! The VXLAN device to other agents, and the routes of the cluster network. All functions block.
//!
//! The device learns nothing. Each peer has a route, a neighbour entry and a forwarding entry, all
//! derived from its subnet. So is its network identifier, which lets several agents share a host.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use netlink_packet_route::link::{InfoData, InfoKind, InfoVxlan, LinkAttribute, LinkInfo};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteScope,
    RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage as Route};
use nix::errno::Errno;

use super::links::{mac_address, named, neighbour, new_link};
use super::netlink::{CREATE, NetlinkSocket, REPLACE};
use super::rtnetlink::{request, routes};
use super::uplink;
use crate::names::{AgentNetworkNames, LINK_PREFIX};
use crate::subnet::Subnet;

/// The outer IP, UDP, VXLAN and inner Ethernet headers.
const OVERHEAD: u32 = 50;

/// The network identifier under which the agent with this subnet receives.
pub(super) fn id(subnet: Subnet) -> u32 {
    subnet.at(0).to_bits() >> 8
}

/// One agent's end of the tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tunnel {
    pub(crate) subnet: Subnet,
    pub(crate) address: Ipv4Addr,
    pub(crate) port: u16,
}

impl Tunnel {
    /// Creates the device unless it exists, and returns its MTU.
    pub(crate) fn open(self, names: &AgentNetworkNames) -> Result<u32, Errno> {
        let socket = &mut NetlinkSocket::route()?;
        let underlay = link_with(self.address).and_then(|link| socket.link_index(&link).ok());
        let underlay = underlay.and_then(|index| uplink::mtu_of(socket, index));
        let underlay = underlay.ok_or(Errno::EADDRNOTAVAIL)?;
        let mtu = underlay.min(uplink::mtu(socket)?).saturating_sub(OVERHEAD);
        let name = names.tunnel();
        let mut link = named(&name);
        link.attributes.extend([
            LinkAttribute::Mtu(mtu),
            LinkAttribute::Address(mac_address(self.subnet.at(1))),
        ]);
        let data = InfoData::Vxlan(vec![
            InfoVxlan::Id(id(self.subnet)),
            InfoVxlan::Local(self.address),
            InfoVxlan::Port(self.port),
            InfoVxlan::Learning(false),
        ]);
        let kind = vec![LinkInfo::Kind(InfoKind::Vxlan), LinkInfo::Data(data)];
        match socket.request(&[new_link(link, kind)]) {
            Ok(()) | Err(Errno::EEXIST) => {}
            Err(error) => return Err(error),
        }
        // Only with several agents on a host can a reply take another device than the request.
        let _ = std::fs::write(format!("/proc/sys/net/ipv4/conf/{name}/rp_filter"), "2");
        let index = socket.link_index(&name)?;
        uplink::mtu_of(socket, index).ok_or(Errno::ENODEV)
    }

    /// Routes each subnet to the agent at its address, or removes its route.
    pub(crate) fn route(
        self,
        names: &AgentNetworkNames,
        peers: &[(Subnet, Option<Ipv4Addr>)],
    ) -> Result<(), Errno> {
        let socket = &mut NetlinkSocket::route()?;
        let link = socket.link_index(&names.tunnel())?;
        for &(subnet, address) in peers {
            let gateway = subnet.at(1);
            let mut route = route(subnet, link, self.subnet);
            route.header.scope = RouteScope::Universe;
            route.header.flags = RouteFlags::Onlink;
            let via = RouteAttribute::Gateway(RouteAddress::Inet(gateway));
            route.attributes.push(via);
            if let Some(address) = address {
                let entry = Route::NewNeighbour(forwarding_entry(subnet, address, link));
                socket.request(&[
                    request(&entry, CREATE | REPLACE),
                    neighbour(gateway, link),
                    request(&Route::NewRoute(route), CREATE | REPLACE),
                ])?;
                continue;
            }
            let mut entry = NeighbourMessage::default();
            entry.header.family = AddressFamily::Inet;
            entry.header.ifindex = link;
            let known = NeighbourAttribute::Destination(NeighbourAddress::Inet(gateway));
            entry.attributes.push(known);
            let any = forwarding_entry(subnet, Ipv4Addr::UNSPECIFIED, link);
            // The route is removed last, because the next agent finds leftovers by it.
            let removed = socket.request(&[
                request(&Route::DelNeighbour(any), 0),
                request(&Route::DelNeighbour(entry), 0),
                request(&Route::DelRoute(route), 0),
            ]);
            if !matches!(removed, Err(Errno::ENOENT | Errno::ESRCH)) {
                removed?;
            }
        }
        Ok(())
    }
}

fn link_with(address: Ipv4Addr) -> Option<String> {
    let mut all = nix::ifaddrs::getifaddrs().ok()?;
    let found = all.find(|link| {
        let link_address = link
            .address
            .as_ref()
            .and_then(|link_address| link_address.as_sockaddr_in());
        link_address.is_some_and(|link_address| link_address.ip() == address)
    })?;
    // An address may have a label such as `eth0:1`.
    found.interface_name.split(':').next().map(str::to_owned)
}

fn forwarding_entry(subnet: Subnet, address: Ipv4Addr, link: u32) -> NeighbourMessage {
    let mut entry = NeighbourMessage::default();
    entry.header.family = AddressFamily::Bridge;
    entry.header.ifindex = link;
    entry.header.state = NeighbourState::Permanent;
    entry.header.flags = NeighbourFlags::Own;
    entry.attributes = vec![
        NeighbourAttribute::LinkLayerAddress(mac_address(subnet.at(1))),
        NeighbourAttribute::Destination(NeighbourAddress::Inet(address)),
        NeighbourAttribute::Vni(id(subnet)),
    ];
    entry
}

/// A route of the agent with the subnet `local_subnet`, whose metric keeps it apart from other
/// agents'.
fn route(to: Subnet, link: u32, local_subnet: Subnet) -> RouteMessage {
    let mut route = RouteMessage::default();
    route.header = RouteHeader {
        address_family: AddressFamily::Inet,
        destination_prefix_length: to.length(),
        table: RouteHeader::RT_TABLE_MAIN,
        protocol: RouteProtocol::Static,
        scope: RouteScope::Link,
        kind: RouteType::Unicast,
        ..RouteHeader::default()
    };
    route.attributes = vec![
        RouteAttribute::Destination(RouteAddress::Inet(to.at(0))),
        RouteAttribute::PrefSource(RouteAddress::Inet(local_subnet.at(1))),
        RouteAttribute::Oif(link),
        RouteAttribute::Priority(id(local_subnet)),
    ];
    route
}

/// Lets a host without a default route send to these virtual IPs, or undoes that.
pub(crate) fn route_vips(
    names: &AgentNetworkNames,
    local_subnet: Subnet,
    range: Subnet,
    is_wanted: bool,
) -> Result<(), Errno> {
    let socket = &mut NetlinkSocket::route()?;
    let route = route(range, socket.link_index(names.agent())?, local_subnet);
    socket.request(&[match is_wanted {
        true => request(&Route::NewRoute(route), CREATE | REPLACE),
        false => request(&Route::DelRoute(route), 0),
    }])
}

/// The destinations that the host routes.
#[derive(Debug, Default)]
pub(crate) struct HostRoutes {
    /// Routed through a link that belongs to no agent.
    pub(crate) foreign: BTreeSet<Subnet>,
    /// Through another agent's links.
    pub(crate) other_agents: BTreeSet<Subnet>,
    /// Through this agent's tunnel.
    pub(crate) tunnel: BTreeSet<Subnet>,
}

impl HostRoutes {
    pub(crate) fn read(names: &AgentNetworkNames) -> Result<Self, Errno> {
        let links = nix::net::if_::if_nameindex()?;
        let name = |index: u32| {
            let link = links.iter().find(|link| link.index() == index)?;
            link.name().to_str().ok()
        };
        let mut found = Self::default();
        for route in routes(&mut NetlinkSocket::route()?)? {
            let (mut to, mut link) = (None, "");
            for attribute in &route.attributes {
                match attribute {
                    RouteAttribute::Destination(RouteAddress::Inet(address)) => to = Some(*address),
                    RouteAttribute::Oif(index) => link = name(*index).unwrap_or_default(),
                    _ => {}
                }
            }
            let set = match link {
                link if link == names.tunnel() => &mut found.tunnel,
                link if link.starts_with(names.agent()) => continue,
                link if link.starts_with(LINK_PREFIX) => &mut found.other_agents,
                _ => &mut found.foreign,
            };
            set.extend(to.map(|to| Subnet::around(to, route.header.destination_prefix_length)));
        }
        Ok(found)
    }
}
