//! `portMappings`: the ports of a container with a network of its own.

use std::collections::BTreeSet;

use serde_json::Value;

use super::ports::{self, PORTS_MAX};
use super::start::labels;
use crate::core::container::{AppNetwork, AppPortMapping, NetworkMode};
use crate::core::json::JsonFieldReader;
use crate::core::response::ValidationProblems;

/// The two locations of port mappings in a definition: next to `docker`, or inside it before
/// Marathon 1.5.
const LOCATIONS: [&str; 2] = ["/container/portMappings", "/container/docker/portMappings"];

/// The mappings of a container, or `None` on the host's network, where nothing is mapped.
///
/// `discovered` are those that `ipAddress` names. `n_ports` is the minimum number of ports, which
/// old definitions give in `ports`.
pub(super) fn read<'a>(
    container: Option<&mut JsonFieldReader<'a>>,
    docker: Option<&mut JsonFieldReader<'a>>,
    network: &AppNetwork,
    discovered: Option<Vec<AppPortMapping>>,
    n_ports: usize,
    p: &mut ValidationProblems,
) -> Option<Vec<AppPortMapping>> {
    let lists = [container, docker].map(|fields| fields?.list("portMappings", p));
    let is_given = |list: &Option<&Vec<Value>>| list.is_some_and(|list| !list.is_empty());
    if lists.iter().all(is_given) {
        let [_, old] = LOCATIONS;
        p.rule_error(old, "set only container.portMappings, not both");
    }
    let mut found = LOCATIONS.into_iter().zip(lists);
    let declared = found.find(|(_, list)| is_given(list));
    if network.mode == NetworkMode::Host {
        if let Some((at, _)) = declared {
            p.ignored(
                at,
                "port mappings are ignored on the host network; to map ports, set \"networks\": \
                 [{\"mode\": \"container/bridge\"}]",
            );
        }
        return None;
    }
    let is_isolated = network.name.as_deref() == Some("none");
    let mut mappings = match declared {
        Some((at, Some(list))) => read_each(at, list, mapping, p),
        _ if lists.iter().any(Option::is_some) || is_isolated => Vec::new(),
        _ => discovered.unwrap_or_else(|| {
            vec![AppPortMapping {
                name: Some("default".to_owned()),
                ..default_mapping()
            }]
        }),
    };
    let missing = n_ports.saturating_sub(mappings.len());
    if !is_isolated {
        mappings.extend(std::iter::repeat_with(default_mapping).take(missing));
    }
    if network.mode == NetworkMode::Bridge {
        for mapping in &mut mappings {
            mapping.host_port.get_or_insert(0);
        }
    }
    let at = declared.map_or(LOCATIONS[0], |(at, _)| at);
    check(at, &mappings, network, p);
    Some(mappings)
}

fn default_mapping() -> AppPortMapping {
    AppPortMapping {
        protocol: "tcp".to_owned(),
        ..AppPortMapping::default()
    }
}

fn read_each(
    at: &str,
    list: &[Value],
    read: impl Fn(&mut JsonFieldReader<'_>, &mut ValidationProblems) -> AppPortMapping,
    p: &mut ValidationProblems,
) -> Vec<AppPortMapping> {
    let mut mappings = Vec::new();
    for (i, value) in list.iter().enumerate() {
        if let Some(mut inner) = JsonFieldReader::new(format!("{at}({i})"), value, p) {
            mappings.push(read(&mut inner, p));
            inner.finish(p);
        }
    }
    mappings
}

fn mapping(inner: &mut JsonFieldReader<'_>, p: &mut ValidationProblems) -> AppPortMapping {
    AppPortMapping {
        container_port: port(inner, "containerPort", p).unwrap_or(0),
        host_port: port(inner, "hostPort", p),
        labels: labels(inner, "labels", p),
        name: ports::name(inner, p),
        network_names: inner.texts("networkNames", p).unwrap_or_default(),
        protocol: ports::protocol(inner, p),
        service_port: port(inner, "servicePort", p).unwrap_or(0),
    }
}

/// Parses `ipAddress.discovery.ports`: ports on the instance's own address.
pub(super) fn discovered(
    at: &str,
    list: &[Value],
    p: &mut ValidationProblems,
) -> Vec<AppPortMapping> {
    let read = |inner: &mut JsonFieldReader<'_>, p: &mut ValidationProblems| AppPortMapping {
        container_port: port(inner, "number", p).unwrap_or(0),
        labels: labels(inner, "labels", p),
        name: ports::name(inner, p),
        protocol: ports::protocol(inner, p),
        ..AppPortMapping::default()
    };
    read_each(at, list, read, p)
}

fn port(
    inner: &mut JsonFieldReader<'_>,
    key: &'static str,
    p: &mut ValidationProblems,
) -> Option<u16> {
    let port = inner.integer(key, (0, 65_535), p)?;
    u16::try_from(port).ok()
}

fn check(at: &str, mappings: &[AppPortMapping], network: &AppNetwork, p: &mut ValidationProblems) {
    if mappings.len() > PORTS_MAX {
        let n = mappings.len();
        p.rule_error(at, format!("has {n} ports; the limit is {PORTS_MAX}"));
    }
    let (mut names, mut used_ports) = (BTreeSet::new(), BTreeSet::new());
    for (i, mapping) in mappings.iter().enumerate() {
        if let Some(name) = &mapping.name
            && !names.insert(name)
        {
            p.rule_error(
                at,
                format!("port names must be unique, {name:?} is listed twice"),
            );
        }
        let fixed = mapping.host_port.filter(|port| *port != 0);
        for protocol in mapping.protocol.split(',') {
            if let Some(port) = fixed
                && !used_ports.insert((port, protocol))
            {
                p.rule_error(
                    format!("{at}({i})/hostPort"),
                    format!("{port}/{protocol} is listed twice; a port can be published only once"),
                );
            }
        }
        if mapping.host_port.is_some() && network.name.as_deref() == Some("none") {
            p.rule_error(
                format!("{at}({i})/hostPort"),
                "a container without a network cannot publish ports; use container/bridge, or \
                 omit it",
            );
        }
        for name in &mapping.network_names {
            if Some(name) != network.name.as_ref() {
                p.rule_error(
                    format!("{at}({i})/networkNames"),
                    format!("{name:?} is not defined in the app's networks"),
                );
            }
        }
    }
}
