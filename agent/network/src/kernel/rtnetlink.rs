//! Requests and answers about links and routes (rtnetlink(7)), through `netlink-packet-route`.

use netlink_packet_core::{
    Emitable, NetlinkSerializable, NlasIterator, Parseable, ParseableParametrized,
};
use netlink_packet_route::link::{LinkAttribute, LinkHeader};
use netlink_packet_route::route::RouteMessage;
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use nix::errno::Errno;

use super::netlink::{ACK, NetlinkRequest, NetlinkSocket, REQUEST};

pub(super) fn request(message: &RouteNetlinkMessage, flags: u16) -> NetlinkRequest {
    let mut payload = vec![0; NetlinkSerializable::buffer_len(message)];
    message.serialize(&mut payload);
    NetlinkRequest {
        kind: message.message_type(),
        flags: REQUEST | ACK | flags,
        payload,
    }
}

/// The attributes of a link that the kernel has described. They are parsed one by one, because a
/// newer kernel may extend a statistic that the crate then rejects, and with it the whole message.
pub(super) fn link_attributes(link: &[u8]) -> impl Iterator<Item = LinkAttribute> {
    let attributes = link.get(LinkHeader::default().buffer_len()..);
    NlasIterator::new(attributes.unwrap_or_default())
        .map_while(Result::ok)
        .filter_map(|one| LinkAttribute::parse_with_param(&one, AddressFamily::Unspec).ok())
}

/// The IPv4 routes of all tables.
pub(super) fn routes(socket: &mut NetlinkSocket) -> Result<Vec<RouteMessage>, Errno> {
    let mut question = RouteMessage::default();
    question.header.address_family = AddressFamily::Inet;
    let routes = socket.list_all(request(&RouteNetlinkMessage::GetRoute(question), 0))?;
    let parse = |route: &Vec<u8>| {
        RouteMessage::parse(&route[..])
            .inspect_err(|error| tracing::warn!(%error, "ignoring a route that cannot be parsed"))
            .ok()
    };
    Ok(routes.iter().filter_map(parse).collect())
}
