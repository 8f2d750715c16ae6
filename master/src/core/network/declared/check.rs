//! Validates declarations. Each error has the cause, a semicolon, and the fix.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use allotment_proto::allot::{DeclaredEndpoint, DeclaredPort, DeclaredService, Ipv4Range};
use allotment_proto::network::{DOMAIN, NAME_SERVER};
use allotment_types::{AgentId, TaskId};
use ipnet::Ipv4Net;
use prost::Message;

use super::super::super::text::truncated;
use super::super::labels::{is_dns_name, protocol};
use super::super::range_from_wire;
use crate::internal::core::network::error::{DeclaredServiceError, ZoneDeclarationError};

/// The zones of the names that the master derives from tasks.
const BUILT_IN: [&str; 3] = [DOMAIN, "mesos", "thisdcos.directory"];
const ENDPOINTS_MAX: usize = 5000;
/// Published ports count, too.
const PORTS_MAX: usize = 256;
/// Endpoints times ports, which every agent holds.
const BACKENDS_MAX: usize = 128_000;
/// A service is one value of the store.
const BYTES_MAX: usize = 900 * 1024;

fn is_name(name: &str) -> bool {
    is_dns_name(name) && !name.bytes().any(|byte| byte.is_ascii_uppercase())
}

fn is_below(name: &str, zone: &str) -> bool {
    name.strip_suffix(zone)
        .is_some_and(|prefix| prefix.ends_with('.'))
}

/// Whether two zones have names in common.
pub(super) fn zones_overlap(a: &str, b: &str) -> bool {
    a == b || is_below(a, b) || is_below(b, a)
}

pub(super) fn zone(name: &str) -> Result<&str, ZoneDeclarationError> {
    let last = name.rsplit('.').next().unwrap_or_default();
    if !is_name(name) || last.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(ZoneDeclarationError::InvalidName {
            name: truncated(name),
        });
    }
    match BUILT_IN
        .iter()
        .find(|built_in| zones_overlap(built_in, name))
    {
        Some(built_in) => Err(ZoneDeclarationError::Overlap {
            name: name.to_owned(),
            built_in,
        }),
        None => Ok(name),
    }
}

pub(super) fn range(requested: &Ipv4Range) -> Result<Ipv4Net, ZoneDeclarationError> {
    let is_unicast = |range: &Ipv4Net| !matches!(range.addr().octets()[0], 0 | 127 | 224..);
    let range = range_from_wire(requested).filter(|range| range.prefix_len() >= 8);
    range
        .filter(is_unicast)
        .ok_or_else(|| ZoneDeclarationError::InvalidRange {
            address: Ipv4Addr::from(requested.address),
            prefix_length: requested.prefix_length,
        })
}

pub(super) fn service(service: &DeclaredService, zone: &str) -> Result<(), DeclaredServiceError> {
    let DeclaredService {
        key,
        ports,
        endpoints,
        ..
    } = service;
    if !is_name(key) || !is_below(key, zone) {
        return Err(DeclaredServiceError::InvalidName {
            zone: zone.to_owned(),
        });
    }
    if let Some(target) = &service.alias_of {
        if !is_dns_name(target.strip_suffix('.').unwrap_or(target)) {
            return Err(DeclaredServiceError::InvalidAlias {
                target: truncated(target),
            });
        }
        if service.vip.is_some() || !ports.is_empty() || !endpoints.is_empty() {
            return Err(DeclaredServiceError::AliasWithEndpoints);
        }
    }
    let n_ports: usize = ports.iter().map(|port| 1 + port.published.len()).sum();
    for (count, limit, noun) in [
        (endpoints.len(), ENDPOINTS_MAX, "endpoints"),
        (n_ports, PORTS_MAX, "ports, including published ones"),
        (n_ports * endpoints.len(), BACKENDS_MAX, "endpoint ports"),
        (service.encoded_len(), BYTES_MAX, "bytes"),
    ] {
        if count > limit {
            return Err(DeclaredServiceError::TooLarge {
                count,
                unit: noun,
                limit,
            });
        }
    }
    check_ports(ports, key)?;
    endpoints
        .iter()
        .try_for_each(|declared_endpoint| endpoint(declared_endpoint, service))
}

fn check_ports(ports: &[DeclaredPort], key: &str) -> Result<(), DeclaredServiceError> {
    let mut seen = BTreeSet::new();
    for port in ports {
        let published = port.published.iter().map(|number| (*number, true));
        for (number, is_published) in published.chain([(port.port, false)]) {
            if !(1..=65535).contains(&number) {
                return Err(DeclaredServiceError::InvalidPort { number });
            }
            if !seen.insert((number, port.is_udp(), is_published)) {
                let protocol = protocol(port.is_udp());
                return Err(DeclaredServiceError::DuplicatePort { number, protocol });
            }
        }
        if srv_name(port, key).is_some_and(|name| !is_name(&name) || port.name().contains('.')) {
            return Err(DeclaredServiceError::InvalidPortName {
                name: truncated(port.name()),
            });
        }
    }
    Ok(())
}

/// The name of a port's SRV records.
pub(super) fn srv_name(port: &DeclaredPort, key: &str) -> Option<String> {
    let name = Some(port.name()).filter(|name| !name.is_empty())?;
    Some(format!("_{name}._{}.{key}", protocol(port.is_udp())))
}

/// The address of an endpoint that is neither a task nor on an agent.
pub(super) fn fixed_address(endpoint: &DeclaredEndpoint) -> Option<Ipv4Addr> {
    endpoint
        .agent_id
        .parse()
        .ok()
        .filter(|_| endpoint.task_id.is_none())
}

fn endpoint(
    endpoint: &DeclaredEndpoint,
    service: &DeclaredService,
) -> Result<(), DeclaredServiceError> {
    let invalid = |error| DeclaredServiceError::InvalidEndpointId { error };
    AgentId::parse(&endpoint.agent_id).map_err(invalid)?;
    let task = endpoint.task_id.as_deref().map(TaskId::parse);
    task.transpose().map_err(invalid)?;
    let is_local = |it: &Ipv4Addr| matches!(it.octets(), [0 | 127 | 224.., ..] | [169, 254, ..]);
    if let Some(address) = fixed_address(endpoint).filter(is_local)
        && (address != NAME_SERVER || endpoint.target_ports.iter().any(|port| *port != 53))
    {
        return Err(DeclaredServiceError::LocalAddress { address });
    }
    let host = endpoint.hostname();
    if !host.is_empty() && (host.contains('.') || !is_name(&format!("{host}.{}", service.key))) {
        return Err(DeclaredServiceError::InvalidHostname {
            hostname: truncated(host),
        });
    }
    let targets = &endpoint.target_ports;
    if targets.len() != service.ports.len() || targets.iter().any(|port| *port > 65535) {
        return Err(DeclaredServiceError::TargetPorts {
            targets: targets.len(),
            ports: service.ports.len(),
        });
    }
    Ok(())
}
