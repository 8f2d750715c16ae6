//! `portMappings`: the ports of a container with a network of its own.

use std::collections::BTreeSet;

use serde_json::Value;

use super::ports::{self, PORTS_MAX};
use super::start::labels;
use crate::core::answer::Problems;
use crate::core::container::{Network, NetworkMode, PortMapping};
use crate::core::json::Fields;

/// The two locations of port mappings in a definition: next to `docker`, or inside it before
/// Marathon 1.5.
const PLACES: [&str; 2] = ["/container/portMappings", "/container/docker/portMappings"];

/// The mappings of a container, or `None` on the host's network, where nothing is mapped.
///
/// `discovered` are those that `ipAddress` names. `n_ports` is the minimum number of ports, which
/// old definitions give in `ports`.
pub(super) fn read<'a>(
    container: Option<&mut Fields<'a>>,
    docker: Option<&mut Fields<'a>>,
    network: &Network,
    discovered: Option<Vec<PortMapping>>,
    n_ports: usize,
    p: &mut Problems,
) -> Option<Vec<PortMapping>> {
    let lists = [container, docker].map(|fields| fields?.list("portMappings", p));
    let is_said = |list: &Option<&Vec<Value>>| list.is_some_and(|list| !list.is_empty());
    if lists.iter().all(is_said) {
        let [_, old] = PLACES;
        p.rule(old, "set only container.portMappings, not both");
    }
    let mut found = PLACES.into_iter().zip(lists);
    let said = found.find(|(_, list)| is_said(list));
    if network.mode == NetworkMode::Host {
        if let Some((at, _)) = said {
            p.ignored(
                at,
                "port mappings are ignored on the host network; to map ports, set \"networks\": \
                 [{\"mode\": \"container/bridge\"}]",
            );
        }
        return None;
    }
    let is_isolated = network.name.as_deref() == Some("none");
    let mut mappings = match said {
        Some((at, Some(list))) => each(at, list, mapping, p),
        _ if lists.iter().any(Option::is_some) || is_isolated => Vec::new(),
        _ => discovered.unwrap_or_else(|| {
            vec![PortMapping {
                name: Some("default".to_owned()),
                ..unnamed()
            }]
        }),
    };
    let missing = n_ports.saturating_sub(mappings.len());
    if !is_isolated {
        mappings.extend(std::iter::repeat_with(unnamed).take(missing));
    }
    if network.mode == NetworkMode::Bridge {
        for mapping in &mut mappings {
            mapping.host_port.get_or_insert(0);
        }
    }
    let at = said.map_or(PLACES[0], |(at, _)| at);
    check(at, &mappings, network, p);
    Some(mappings)
}

fn unnamed() -> PortMapping {
    PortMapping {
        protocol: "tcp".to_owned(),
        ..PortMapping::default()
    }
}

fn each(
    at: &str,
    list: &[Value],
    read: impl Fn(&mut Fields<'_>, &mut Problems) -> PortMapping,
    p: &mut Problems,
) -> Vec<PortMapping> {
    let mut mappings = Vec::new();
    for (i, value) in list.iter().enumerate() {
        if let Some(mut inner) = Fields::of(format!("{at}({i})"), value, p) {
            mappings.push(read(&mut inner, p));
            inner.finish(p);
        }
    }
    mappings
}

fn mapping(inner: &mut Fields<'_>, p: &mut Problems) -> PortMapping {
    PortMapping {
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
pub(super) fn discovered(at: &str, list: &[Value], p: &mut Problems) -> Vec<PortMapping> {
    let read = |inner: &mut Fields<'_>, p: &mut Problems| PortMapping {
        container_port: port(inner, "number", p).unwrap_or(0),
        labels: labels(inner, "labels", p),
        name: ports::name(inner, p),
        protocol: ports::protocol(inner, p),
        ..PortMapping::default()
    };
    each(at, list, read, p)
}

fn port(inner: &mut Fields<'_>, key: &'static str, p: &mut Problems) -> Option<u16> {
    let port = inner.whole(key, (0, 65_535), p)?;
    u16::try_from(port).ok()
}

fn check(at: &str, mappings: &[PortMapping], network: &Network, p: &mut Problems) {
    if mappings.len() > PORTS_MAX {
        let n = mappings.len();
        p.rule(at, format!("has {n} ports; the limit is {PORTS_MAX}"));
    }
    let (mut names, mut taken) = (BTreeSet::new(), BTreeSet::new());
    for (i, mapping) in mappings.iter().enumerate() {
        if let Some(name) = &mapping.name
            && !names.insert(name)
        {
            p.rule(
                at,
                format!("port names must be unique, {name:?} is listed twice"),
            );
        }
        let fixed = mapping.host_port.filter(|port| *port != 0);
        for protocol in mapping.protocol.split(',') {
            if let Some(port) = fixed
                && !taken.insert((port, protocol))
            {
                p.rule(
                    format!("{at}({i})/hostPort"),
                    format!("{port}/{protocol} is listed twice; a port can be published only once"),
                );
            }
        }
        if mapping.host_port.is_some() && network.name.as_deref() == Some("none") {
            p.rule(
                format!("{at}({i})/hostPort"),
                "a container without a network cannot publish ports; use container/bridge, or \
                 omit it",
            );
        }
        for name in &mapping.network_names {
            if Some(name) != network.name.as_ref() {
                p.rule(
                    format!("{at}({i})/networkNames"),
                    format!("{name:?} is not defined in the app's networks"),
                );
            }
        }
    }
}
