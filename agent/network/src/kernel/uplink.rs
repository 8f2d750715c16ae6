//! The MTU of the host's uplink, which containers get too.
//!
//! With a larger one, connections hang on networks that drop ICMP "fragmentation needed".

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{LinkAttribute, LinkMessage};
use netlink_packet_route::route::{RouteAttribute, RouteMetric, RouteType};
use nix::errno::Errno;

use super::netlink::NetlinkSocket;
use super::rtnetlink::{link_attributes, request, routes};

/// For a host without a default route.
const ETHERNET: u32 = 1500;
/// The most that a veth link accepts.
const MAX: u32 = 65_535;

/// The smallest MTU among the default routes of all tables, where VPNs keep theirs.
pub(super) fn mtu(socket: &mut NetlinkSocket) -> Result<u32, Errno> {
    let mut all = Vec::new();
    for route in routes(socket)? {
        // OpenVPN overrides the default route with two of length 1.
        if route.header.destination_prefix_length > 1 || route.header.kind != RouteType::Unicast {
            continue;
        }
        for attribute in route.attributes {
            match attribute {
                RouteAttribute::Metrics(metrics) => {
                    all.extend(metrics.into_iter().filter_map(|metric| match metric {
                        RouteMetric::Mtu(mtu) => Some(mtu),
                        _ => None,
                    }));
                }
                RouteAttribute::Oif(index) => all.extend(mtu_of(socket, index)),
                RouteAttribute::MultiPath(hops) => {
                    all.extend(
                        hops.iter()
                            .filter_map(|hop| mtu_of(socket, hop.interface_index)),
                    );
                }
                _ => {}
            }
        }
    }
    Ok(all.into_iter().min().map_or(ETHERNET, |mtu| mtu.min(MAX)))
}

/// The MTU of a link, which may be gone by now.
pub(super) fn mtu_of(socket: &mut NetlinkSocket, index: u32) -> Option<u32> {
    let mut link = LinkMessage::default();
    link.header.index = index;
    let question = request(&RouteNetlinkMessage::GetLink(link), 0);
    let answers = socket.exchange(&[question]).ok()?;
    link_attributes(answers.first()?).find_map(|attribute| match attribute {
        LinkAttribute::Mtu(mtu) => Some(mtu),
        _ => None,
    })
}
