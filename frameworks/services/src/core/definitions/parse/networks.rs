//! `networks`, and its equivalents before Marathon 1.5: `ipAddress` and `container.docker.network`.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::mappings;
use super::start::labels;
use crate::core::container::{AppNetwork, AppPortMapping, NetworkMode};
use crate::core::container_info::BRIDGE;
use crate::core::json::{JsonFieldReader, is_empty};
use crate::core::response::ValidationProblems;

/// Mesos' name for the bridge network, which operators had to create there.
const MESOS_BRIDGE: &str = "mesos-bridge";

/// The network settings of a definition.
pub(super) struct ParsedNetwork {
    /// One network.
    pub(super) network: AppNetwork,
    /// Ports that `ipAddress` names.
    pub(super) ports: Option<Vec<AppPortMapping>>,
}

/// The contents of `ipAddress`.
#[derive(Default)]
struct IpAddress {
    name: Option<String>,
    labels: BTreeMap<String, String>,
    ports: Option<Vec<AppPortMapping>>,
}

/// Reads all forms; `docker` has the fields of the container's `docker`.
pub(super) fn read(
    f: &mut JsonFieldReader<'_>,
    mut docker: Option<&mut JsonFieldReader<'_>>,
    p: &mut ValidationProblems,
) -> ParsedNetwork {
    let network = read_networks(f, p);
    let ip_address = ip_address(f, p);
    let docker_network = docker.as_mut().and_then(|docker| docker.text("network", p));
    // Docker users named their network with an option.
    let parameter_network = docker.as_mut().and_then(|docker| network_parameter(docker));
    let legacy = from_legacy_fields(
        docker_network.as_deref(),
        ip_address.as_ref(),
        parameter_network,
        p,
    );
    if let (Some(network), Some(legacy)) = (&network, &legacy)
        && network != legacy
    {
        p.rule_error(
            "/networks",
            "set networks or the older ipAddress and container.docker.network, not both",
        );
    }
    let network = network.or(legacy);
    ParsedNetwork {
        network: network.unwrap_or_else(|| AppNetwork::of(NetworkMode::Host, None)),
        ports: ip_address.and_then(|ip| ip.ports),
    }
}

/// Whether a definition requests its own network.
pub(super) fn requests_own_network(definition: &Map<String, Value>) -> bool {
    let document = Value::Object(definition.clone());
    // Errors are reported later, when the whole definition is parsed.
    let p = &mut ValidationProblems::default();
    let Some(mut fields) = JsonFieldReader::new("", &document, p) else {
        return false;
    };
    let mut docker = fields
        .nested("container", p)
        .and_then(|mut container| container.nested("docker", p));
    read(&mut fields, docker.as_mut(), p).network.mode != NetworkMode::Host
}

pub(super) fn read_networks(
    f: &mut JsonFieldReader<'_>,
    p: &mut ValidationProblems,
) -> Option<AppNetwork> {
    let list = f.list("networks", p)?;
    let mut networks = Vec::new();
    for (i, network) in list.iter().enumerate() {
        let Some(mut inner) = JsonFieldReader::new(format!("/networks({i})"), network, p) else {
            continue;
        };
        let mode = inner.text("mode", p);
        let name = inner.text("name", p);
        let labels = labels(&mut inner, "labels", p);
        let mode = match mode.as_deref() {
            Some("host") => NetworkMode::Host,
            Some("container/bridge") => NetworkMode::Bridge,
            None | Some("container") => NetworkMode::Container,
            Some(other) => {
                p.rule_error(
                    inner.field_path("mode"),
                    format!("must be host, container/bridge or container, got {other:?}"),
                );
                NetworkMode::Host
            }
        };
        if name.is_some() && mode != NetworkMode::Container {
            p.rule_error(
                inner.field_path("name"),
                "only a network of mode \"container\" has a name",
            );
        }
        inner.finish(p);
        networks.push(match mode {
            NetworkMode::Container => AppNetwork {
                labels,
                ..named_network(name)
            },
            mode => AppNetwork {
                labels,
                ..AppNetwork::of(mode, None)
            },
        });
    }
    let has_host = networks.iter().any(|n| n.mode == NetworkMode::Host);
    if networks.len() > 1 {
        p.rule_error(
            "/networks",
            if has_host {
                "host networking cannot be combined with another network"
            } else {
                "multiple networks per app are not supported yet; specify only the one that \
                 clients connect on"
            },
        );
    }
    networks.into_iter().next()
}

/// The network with this name. Marathon needs a configured default for definitions that name none.
/// Here that is the bridge that every agent has.
fn named_network(name: Option<String>) -> AppNetwork {
    match name.as_deref() {
        Some("host") => AppNetwork::of(NetworkMode::Host, None),
        Some(MESOS_BRIDGE) => AppNetwork::of(NetworkMode::Bridge, None),
        name => AppNetwork::of(NetworkMode::Container, Some(name.unwrap_or(BRIDGE))),
    }
}

fn ip_address(f: &mut JsonFieldReader<'_>, p: &mut ValidationProblems) -> Option<IpAddress> {
    let mut inner = f.nested("ipAddress", p)?;
    let name = inner.text("networkName", p);
    let labels = labels(&mut inner, "labels", p);
    if inner
        .value("groups")
        .is_some_and(|groups| !is_empty(groups))
    {
        let message = "network groups are not supported and are ignored";
        p.ignored(inner.field_path("groups"), message);
    }
    let mut ports = None;
    if let Some(mut discovery) = inner.nested("discovery", p) {
        let at = discovery.field_path("ports");
        let list = discovery.list("ports", p).filter(|list| !list.is_empty());
        ports = list.map(|list| mappings::discovered(&at, list, p));
        discovery.finish(p);
    }
    inner.finish(p);
    Some(IpAddress {
        name,
        labels,
        ports,
    })
}

/// The option `net` or `network` of `docker run`.
fn network_parameter(docker: &mut JsonFieldReader<'_>) -> Option<String> {
    let parameters = docker.value("parameters")?.as_array()?;
    let mut options = parameters.iter();
    let net = options.find(|o| matches!(o["key"].as_str(), Some("net" | "network")));
    Some(net?["value"].as_str()?.to_owned())
}

/// Translates the older fields to a network, as Marathon does.
fn from_legacy_fields(
    docker: Option<&str>,
    ip: Option<&IpAddress>,
    parameter_network: Option<String>,
    p: &mut ValidationProblems,
) -> Option<AppNetwork> {
    if docker.is_none() && ip.is_none() {
        return None;
    }
    let labels = ip.map(|ip| ip.labels.clone()).unwrap_or_default();
    let name = ip.and_then(|ip| ip.name.clone());
    let network = match docker {
        Some("HOST") => return Some(AppNetwork::of(NetworkMode::Host, None)),
        Some("NONE") => AppNetwork::of(NetworkMode::Container, Some("none")),
        Some("BRIDGE") => AppNetwork::of(NetworkMode::Bridge, None),
        Some("USER") => named_network(name.or(parameter_network)),
        None => named_network(name),
        Some(other) => {
            p.rule_error(
                "/container/docker/network",
                format!("must be HOST, BRIDGE, USER or NONE, got {other:?}"),
            );
            return None;
        }
    };
    Some(AppNetwork { labels, ..network })
}
