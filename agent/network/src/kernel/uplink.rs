//! The MTU of the host's uplink, which containers get too.
//!
//! With a larger one, connections hang on networks that drop ICMP "fragmentation needed".

use nix::errno::Errno;

use super::attributes::find;
use super::netlink::Socket;
use super::rtnetlink::{self as rt, LINK_HEADER, ROUTE_HEADER};

/// For a host without a default route.
const ETHERNET: u32 = 1500;
/// The most that a veth link accepts.
const MAX: u32 = 65_535;

/// The smallest MTU among the default routes of all tables, where VPNs keep theirs.
pub(super) fn mtu(socket: &mut Socket) -> Result<u32, Errno> {
    let mut all = Vec::new();
    for route in socket.list_all(rt::routes())? {
        // OpenVPN overrides the default route with two of length 1.
        let is_default = matches!(route[..], [_, 0 | 1, _, _, _, _, _, rt::RTN_UNICAST, ..]);
        let Some(route) = route.get(ROUTE_HEADER..).filter(|_| is_default) else {
            continue;
        };
        let metrics = find(route, rt::RTA_METRICS);
        all.extend(metrics.and_then(|metrics| number(find(metrics, rt::RTAX_MTU)?)));
        for index in links_of(route) {
            // The link may be gone by now.
            let links = socket.exchange(&[rt::link_at(index)]).unwrap_or_default();
            let mtu = |link: &Vec<u8>| number(find(link.get(LINK_HEADER..)?, rt::IFLA_MTU)?);
            all.extend(links.iter().filter_map(mtu));
        }
    }
    Ok(all.into_iter().min().map_or(ETHERNET, |mtu| mtu.min(MAX)))
}

/// The indexes of the links that a route leaves by.
fn links_of(route: &[u8]) -> Vec<u32> {
    let mut links = Vec::from_iter(find(route, rt::RTA_OIF).and_then(number));
    // Each `struct rtnexthop` has its length first, and the link's index at byte 4.
    let mut hops = find(route, rt::RTA_MULTIPATH).unwrap_or_default();
    while let Some(hop) = hops.first_chunk::<8>() {
        links.extend(number(&hop[4..]));
        let length = usize::from(u16::from_ne_bytes([hop[0], hop[1]])).max(8);
        hops = hops.get(length..).unwrap_or_default();
    }
    links
}

fn number(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().copied().map(u32::from_ne_bytes)
}
