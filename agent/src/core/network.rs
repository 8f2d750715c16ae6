//! A task's network settings.

mod error;

use std::collections::BTreeSet;

pub use allotment_containerizer::spec::network::ContainerNetworkSpec;
use allotment_images::run_options::PublishOption;
use allotment_network::{Dns, HostPortMapping, NetworkScope, Protocol, RequestedNetwork};
use allotment_proto::mesos;
use allotment_proto::mesos::container_info::docker_info;
use allotment_proto::network::{CLOSED, SEARCH};
use allotment_types::Ranges;

use super::docker::RunOptions;
pub(super) use error::NetworkRequestError;

/// The name that Mesos operators give the network that is built in here.
const MESOS_BRIDGE: &str = "mesos-bridge";

const SEARCH_DOMAINS_MAX: usize = 128;

/// Reads a container's network settings. `options` are its Docker parameters.
///
/// # Errors
/// The unsupported request. The message follows "asks for".
pub(super) fn from_wire(
    container: &mesos::ContainerInfo,
    options: &RunOptions,
) -> Result<ContainerNetworkSpec, NetworkRequestError> {
    let info = match &container.network_infos[..] {
        [] => None,
        [info] => Some(info),
        more => return Err(NetworkRequestError::TooManyNetworks { count: more.len() }),
    };
    let named = info.map(|info| info.name.as_deref().unwrap_or("bridge"));
    let kind = match (&options.network, &container.docker) {
        (Some(name), _) => named_kind(name),
        (None, Some(docker)) => match docker.network() {
            docker_info::Network::Host if docker.network.is_some() || named.is_none() => None,
            docker_info::Network::Bridge => Some(RequestedNetwork::Bridge),
            docker_info::Network::None => Some(RequestedNetwork::None),
            docker_info::Network::Host | docker_info::Network::User => {
                named_kind(named.ok_or(NetworkRequestError::UnnamedUserNetwork)?)
            }
        },
        (None, None) => named.and_then(named_kind),
    };
    let mut ports = Vec::new();
    if kind.is_some() {
        let docker_ports = container.docker.iter().flat_map(|d| &d.port_mappings);
        let docker_ports =
            docker_ports.map(|port| (port.host_port, port.container_port, &port.protocol));
        let mesos_ports = info.iter().flat_map(|info| &info.port_mappings);
        let mesos_ports =
            mesos_ports.map(|port| (port.host_port, port.container_port, &port.protocol));
        for (host, inside, protocol) in docker_ports.chain(mesos_ports) {
            let port = port(host, inside, protocol.as_deref())?;
            if !ports.contains(&port) {
                ports.push(port);
            }
        }
    }
    let ports = restrict_host_addresses(&ports, &options.publish)?;
    if kind == Some(RequestedNetwork::None) && !ports.is_empty() {
        return Err(NetworkRequestError::PortsWithoutNetwork);
    }
    if info.is_some_and(|info| {
        let mut addresses = info.ip_addresses.iter();
        addresses.any(|address| address.ip_address.is_some())
    }) {
        return Err(NetworkRequestError::FixedAddress);
    }
    let hostname = container
        .hostname
        .clone()
        .or_else(|| options.hostname.clone());
    if let Some(name) = &hostname {
        let checked = allotment_images::run_options::hostname(name);
        checked.map_err(|error| NetworkRequestError::Hostname {
            name: name.clone(),
            error,
        })?;
    }
    let labels = info.iter().flat_map(|info| &info.labels);
    let labels = labels.flat_map(|labels| &labels.labels);
    Ok(ContainerNetworkSpec {
        kind,
        executor_container: None,
        scope: NetworkScope::default(),
        resolves_names: false,
        ports,
        hostname,
        domainname: options.domainname.clone(),
        keeps_search: container.lifecycle.is_some(),
        hosts: options.hosts.clone(),
        dns: Dns {
            servers: options.dns_servers.clone(),
            search: options.dns_search.clone(),
            options: options.dns_options.clone(),
        },
        labels: labels
            .map(|label| (label.key.clone(), label.value.clone().unwrap_or_default()))
            .collect(),
    })
}

/// Reads the task's part in the cluster network from its labels.
///
/// # Errors
/// The invalid label, as a phrase that follows "asks for".
pub(super) fn join_cluster(
    network: &mut ContainerNetworkSpec,
    task: &mesos::TaskInfo,
    role: &str,
) -> Result<(), NetworkRequestError> {
    let label = |key: &str| {
        let mut labels = task.labels.iter().flat_map(|labels| &labels.labels);
        labels
            .find(|label| label.key == key)
            .map(mesos::Label::value)
    };
    let domains = label(SEARCH).unwrap_or_default().split(',').map(str::trim);
    let domains = domains.filter(|domain| !domain.is_empty());
    network.scope.search = domains.map(str::to_ascii_lowercase).collect();
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let is_invalid = |domain: &&String| domain.len() > 253 || !domain.bytes().all(is_plain);
    if let Some(domain) = network.scope.search.iter().find(is_invalid) {
        return Err(NetworkRequestError::SearchDomain {
            domain: domain.clone(),
        });
    }
    if network.scope.search.len() > SEARCH_DOMAINS_MAX {
        return Err(NetworkRequestError::TooManySearchDomains {
            count: network.scope.search.len(),
        });
    }
    network.scope.closed_for = match label(CLOSED) {
        None | Some("false") => None,
        Some("true") => role.split('/').next().map(str::to_owned),
        Some(other) => {
            return Err(NetworkRequestError::ClosedLabel {
                value: other.to_owned(),
            });
        }
    };
    network.resolves_names = network.kind == Some(RequestedNetwork::Bridge)
        || task.discovery.is_some()
        || !network.scope.search.is_empty()
        || network.keeps_search && !network.dns.search.is_empty();
    Ok(())
}

/// Whether a default executor has a network of its own for its tasks.
pub(super) fn is_shared_by(executor: &mesos::ExecutorInfo) -> bool {
    let container = executor.container.as_ref();
    let network =
        container.and_then(|container_info| from_wire(container_info, &RunOptions::default()).ok());
    network.is_some_and(|network| network.kind.is_some())
}

/// Moves a task into its executor's network. It keeps its own names and resolver settings.
pub(super) fn enter(network: &mut ContainerNetworkSpec, shared: &ContainerNetworkSpec) {
    let previous = std::mem::replace(network, shared.clone());
    network.hostname = previous.hostname.or_else(|| network.hostname.take());
    (network.domainname, network.hosts) = (previous.domainname, previous.hosts);
    (network.dns, network.scope) = (previous.dns, previous.scope);
    (network.resolves_names, network.keeps_search) = (true, true);
}

/// Checks that the task holds every host port that is forwarded to it.
///
/// # Errors
/// A port that it does not hold. The message follows "asks for".
pub(super) fn check_held_ports(
    network: &ContainerNetworkSpec,
    held: &Ranges,
) -> Result<(), NetworkRequestError> {
    let is_foreign = |port: &&HostPortMapping| {
        let port = u64::from(port.host_port);
        !held.contains(&Ranges::new([(port, port)]))
    };
    match network.ports.iter().find(is_foreign) {
        None => Ok(()),
        Some(port) => Err(NetworkRequestError::PortNotHeld {
            port: port.host_port,
            held: held.clone(),
        }),
    }
}

/// The network with this name; `None` for the host's.
fn named_kind(name: &str) -> Option<RequestedNetwork> {
    match name {
        "host" => None,
        "none" => Some(RequestedNetwork::None),
        "bridge" | "default" | "" | MESOS_BRIDGE => Some(RequestedNetwork::Bridge),
        other => Some(RequestedNetwork::Named(other.to_owned())),
    }
}

fn port(
    host: u32,
    inside: u32,
    protocol: Option<&str>,
) -> Result<HostPortMapping, NetworkRequestError> {
    let number = |port: u32| match u16::try_from(port) {
        Ok(port) if port > 0 => Ok(port),
        _ => Err(NetworkRequestError::InvalidPort { port }),
    };
    let protocol = match protocol.map(str::to_ascii_lowercase).as_deref() {
        None | Some("" | "tcp") => Protocol::Tcp,
        Some("udp") => Protocol::Udp,
        Some(other) => {
            return Err(NetworkRequestError::UnsupportedProtocol {
                protocol: other.to_owned(),
            });
        }
    };
    Ok(HostPortMapping {
        host_port: number(host)?,
        container_port: number(inside)?,
        protocol,
        host_ip: None,
    })
}

fn matches(publish: &PublishOption, port: &HostPortMapping) -> bool {
    let is_udp = port.protocol == Protocol::Udp;
    publish.applies_to((port.host_port, port.container_port), is_udp)
}

/// `ports`, each restricted to the host addresses that the `publish` parameters give it.
/// Parameters that name a mapping's host port take precedence over those that name none.
fn restrict_host_addresses(
    ports: &[HostPortMapping],
    parameters: &[PublishOption],
) -> Result<Vec<HostPortMapping>, NetworkRequestError> {
    let is_unmatched = |publish: &&PublishOption| !ports.iter().any(|port| matches(publish, port));
    if let Some(publish) = parameters.iter().find(is_unmatched) {
        return Err(NetworkRequestError::UnmatchedPublish {
            publish: publish.clone(),
        });
    }
    let mut mappings = Vec::new();
    for port in ports {
        let matching = parameters.iter().filter(|publish| matches(publish, port));
        let closest = matching
            .clone()
            .filter_map(|publish| publish.host_port)
            .next();
        let matching = matching.filter(|publish| publish.host_port == closest);
        let mut addresses: BTreeSet<_> = matching.map(|publish| publish.host_ip).collect();
        if addresses.is_empty() || addresses.contains(&None) {
            addresses = [None].into();
        }
        mappings.extend(
            addresses
                .into_iter()
                .map(|host_ip| HostPortMapping { host_ip, ..*port }),
        );
    }
    Ok(mappings)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(container: mesos::ContainerInfo) -> anyhow::Result<ContainerNetworkSpec> {
        let options = crate::internal::core::docker::options(&container)?;
        Ok(from_wire(&container, &options)?)
    }

    fn docker(network: docker_info::Network) -> mesos::ContainerInfo {
        mesos::ContainerInfo {
            docker: Some(mesos::container_info::DockerInfo {
                network: Some(network.into()),
                port_mappings: vec![docker_info::PortMapping {
                    host_port: 31000,
                    container_port: 80,
                    protocol: Some("UDP".to_owned()),
                }],
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn mesos_and_docker_mean_the_same_networks() {
        let bridge = of(docker(docker_info::Network::Bridge)).unwrap();
        assert_eq!(bridge.kind, Some(RequestedNetwork::Bridge));
        assert_eq!(bridge.ports[0].protocol, Protocol::Udp);
        let host = of(docker(docker_info::Network::Host)).unwrap();
        assert_eq!((host.kind, host.ports.len()), (None, 0));
        let error = of(docker(docker_info::Network::None))
            .unwrap_err()
            .to_string();
        assert!(error.contains("bridge"), "{error}");
        let mesos = |name: Option<&str>| {
            let info = mesos::NetworkInfo {
                name: name.map(str::to_owned),
                ..Default::default()
            };
            let info = mesos::ContainerInfo {
                network_infos: vec![info],
                ..Default::default()
            };
            of(info).unwrap().kind
        };
        assert_eq!(mesos(None), Some(RequestedNetwork::Bridge));
        assert_eq!(mesos(Some("mesos-bridge")), Some(RequestedNetwork::Bridge));
        assert_eq!(mesos(Some("host")), None);
        assert_eq!(
            mesos(Some("web")),
            Some(RequestedNetwork::Named("web".to_owned()))
        );
    }

    #[test]
    fn labels_give_search_domains_and_close_the_container() {
        let joined = |key: &str, value: &str| {
            let labels = vec![mesos::Label {
                key: key.to_owned(),
                value: Some(value.to_owned()),
            }];
            let task = mesos::TaskInfo {
                labels: Some(mesos::Labels { labels }),
                ..Default::default()
            };
            let mut network = ContainerNetworkSpec::default();
            join_cluster(&mut network, &task, "shop/prod").map(|()| network)
        };
        let searching = joined(SEARCH, "Shop.f.allot, f.allot").unwrap();
        assert_eq!(searching.scope.search, ["shop.f.allot", "f.allot"]);
        assert!(searching.resolves_names);
        let closed = joined(CLOSED, "true").unwrap();
        assert_eq!(closed.scope.closed_for.as_deref(), Some("shop"));
        assert!(!closed.resolves_names);
        for (key, value) in [(SEARCH, "a\nnameserver 192.0.2.1"), (CLOSED, "yes")] {
            assert!(joined(key, value).unwrap_err().to_string().contains(key));
        }
    }

    #[test]
    fn a_port_that_the_task_does_not_hold_is_refused() {
        let network = of(docker(docker_info::Network::Bridge)).unwrap();
        check_held_ports(&network, &Ranges::new([(31000, 31001)])).unwrap();
        let error = check_held_ports(&network, &Ranges::new([(1, 2)]))
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("31000") && error.contains("offer"),
            "{error}"
        );
    }

    #[test]
    fn publish_restricts_the_mappings_that_it_names() {
        let published = |values: &[&str]| {
            let mut container = docker(docker_info::Network::Bridge);
            let docker = container.docker.as_mut().unwrap();
            for host_port in [31001, 31002] {
                docker.port_mappings.push(docker_info::PortMapping {
                    host_port,
                    container_port: 80,
                    protocol: None,
                });
            }
            docker
                .parameters
                .extend(values.iter().map(|value| mesos::Parameter {
                    key: "publish".to_owned(),
                    value: (*value).to_owned(),
                }));
            let ports = of(container)?.ports;
            let ports: Vec<String> = ports.iter().map(ToString::to_string).collect();
            anyhow::Ok(ports.join(" "))
        };
        for (values, expected) in [
            (
                &["127.0.0.1::80/udp"][..],
                "127.0.0.1:31000/udp 31001/tcp 31002/tcp",
            ),
            (
                &["127.0.0.1:31002:80"],
                "31000/udp 31001/tcp 127.0.0.1:31002/tcp",
            ),
            (
                &["127.0.0.1::80", "0.0.0.0:31001:80"],
                "31000/udp 31001/tcp 127.0.0.1:31002/tcp",
            ),
            (
                &["[::1]:31001:80", "10.0.0.1:31001:80/tcp"],
                "31000/udp 10.0.0.1:31001/tcp [::1]:31001/tcp 31002/tcp",
            ),
        ] {
            assert_eq!(published(values).unwrap(), expected);
        }
        for (value, why) in [
            ("127.0.0.1::81", "matches none"),
            ("127.0.0.1:8080:80", "matches none"),
            ("localhost::80", "invalid"),
            ("127.0.0.1::80/sctp", "invalid"),
        ] {
            let error = published(&[value]).unwrap_err().to_string();
            assert!(error.contains(value) && error.contains(why), "{error}");
        }
    }
}
