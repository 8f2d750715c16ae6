//! Reverse lookups of the cluster's addresses. Pure.

use std::net::Ipv4Addr;

use crate::cluster::table::{BalancerFrontend, LocalEndpointTable, subnet};

/// The address that a name below `in-addr.arpa` stands for.
pub(super) fn address_of(name: &str) -> Option<Ipv4Addr> {
    let reversed: Ipv4Addr = name.strip_suffix(".in-addr.arpa")?.parse().ok()?;
    Some(reversed.to_bits().swap_bytes().into())
}

/// The name of a virtual IP or a container. It resolves to that address again.
pub(super) fn name_of(table: &LocalEndpointTable, address: Ipv4Addr) -> Option<String> {
    let services = table
        .services_by_frontend
        .keys(&BalancerFrontend::AllPorts(address));
    let mut services = services.filter_map(|name| table.services.get(name));
    if let Some(service) = services.next() {
        let own = service.names.iter().find(|name| **name == service.name);
        return own.or_else(|| service.names.first()).cloned();
    }
    // The rows of declared services come first, with a pod's own name.
    let rows = table.by_address.keys(&address.into());
    rows.filter_map(|id| table.endpoints.get(id))
        .find_map(|row| {
            let own = row
                .srv
                .iter()
                .find(|srv| srv.port.is_some())
                .map(|srv| &srv.target);
            let shared = || match row.id.starts_with('/') {
                true => row.names.last(),
                false => row.names.first(),
            };
            own.or_else(shared).cloned()
        })
}

/// Whether no other name server can know the address.
pub(super) fn is_in_cluster(table: &LocalEndpointTable, address: Ipv4Addr) -> bool {
    let vips = table
        .settings
        .iter()
        .flat_map(|settings| &settings.vip_ranges);
    let subnets = table.peers.values().filter_map(|peer| peer.subnet.as_ref());
    vips.chain(subnets)
        .any(|range| subnet(range).contains(address))
}
