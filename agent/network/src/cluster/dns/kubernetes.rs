//! The names of the Kubernetes DNS specification that need no row of their own. Pure.

use std::net::Ipv4Addr;

use crate::cluster::table::LocalEndpointTable;

/// The version of the specification, in the TXT record `dns-version.ZONE`.
pub(super) const SCHEMA_VERSION: &str = "1.1.0";

/// A name in a declared zone, without the zone.
fn relative<'a>(table: &LocalEndpointTable, name: &'a str) -> Option<&'a str> {
    let mut zones = table.zones().iter();
    zones.find_map(|zone| name.strip_suffix(zone.as_str())?.strip_suffix('.'))
}

pub(super) fn is_version(table: &LocalEndpointTable, name: &str) -> bool {
    relative(table, name) == Some("dns-version")
}

/// The address of `10-0-0-1.NAMESPACE.pod.ZONE`, or of `10-0-0-1.SERVICE` while that is a ready
/// endpoint of the service.
pub(super) fn address_of(table: &LocalEndpointTable, name: &str) -> Option<Ipv4Addr> {
    let (label, service) = name.split_once('.')?;
    let address: Ipv4Addr = label.replace('-', ".").parse().ok()?;
    let is_pod = relative(table, service)?
        .split_once('.')
        .is_some_and(|(_, rest)| rest == "pod");
    let prefix = format!("/{service}/");
    let rows = table.by_address.keys(&address.to_bits());
    let mut rows = rows
        .filter(|id| id.starts_with(&prefix))
        .filter_map(|id| table.endpoints.get(id));
    (is_pod || rows.any(|row| row.ready())).then_some(address)
}

/// Whether a name is that of a declared service without a virtual IP.
pub(super) fn is_headless(table: &LocalEndpointTable, name: &str) -> bool {
    let service = table
        .services
        .get(name)
        .filter(|_| relative(table, name).is_some());
    service.is_some_and(|service| service.vip.is_none())
}
