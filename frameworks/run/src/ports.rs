//! Published ports of `allot run`: parsing them, allocating them from an offer and reporting them.

use std::cmp::Reverse;
use std::net::{IpAddr, SocketAddr};

use allotment_framework_sdk::api::ContainerInfo;
use allotment_framework_sdk::demand::Shape;
use allotment_framework_sdk::{Command, Offer, Task};
use allotment_proto::allot::{AgentView, ResourcesView};
use allotment_proto::mesos::container_info::docker_info;
use allotment_proto::mesos::{Parameter, network_info};
use allotment_types::{Ranges, ResourceName, Resources};

/// A port of the command that is published on a port of the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PublishedRunPort {
    /// The agent's port, or `None` for any offered port.
    host: Option<u16>,
    port: u16,
    udp: bool,
    /// The single agent address to publish on, or `None` for all addresses.
    pub address: Option<IpAddr>,
}

/// The task's resource requirements, including its ports.
pub fn shape(task: &Task, wanted: &[PublishedRunPort]) -> Shape {
    let mut shape = Shape::new(
        task.resources
            .clone()
            .with_ranges(ResourceName::PORTS, fixed(wanted)),
    );
    shape.any_ports = wanted
        .iter()
        .map(|port| u32::from(port.host.is_none()))
        .sum();
    shape.reserved = Some(false);
    shape
}

/// Reads `[[ADDRESS:]HOST:]PORT[/PROTOCOL]` as `docker run` does.
pub fn parse(text: &str) -> Result<PublishedRunPort, String> {
    let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let udp = match protocol {
        "tcp" => false,
        "udp" => true,
        _ => return Err(format!("{protocol:?} is neither tcp nor udp")),
    };
    let mut parts = numbers.rsplitn(3, ':');
    let (port, host, address) = (parts.next(), parts.next(), parts.next());
    let address = address
        .filter(|address| !address.is_empty())
        .map(|address| {
            let known: Result<IpAddr, _> = address.trim_matches(['[', ']']).parse();
            known.map_err(|_| format!("{address:?} is not a valid address"))
        });
    let address = address.transpose()?.filter(|ip| !ip.is_unspecified());
    let number = |text: &str| match text.parse::<u16>() {
        Ok(port) if port > 0 => Ok(port),
        _ if text.contains('-') => {
            Err("port ranges are not supported; repeat --publish".to_owned())
        }
        _ => Err(format!(
            "{text:?} is not a valid port; use a form such as 8080:80"
        )),
    };
    Ok(PublishedRunPort {
        host: match host.unwrap_or_default() {
            "" | "0" => None,
            host => Some(number(host)?),
        },
        port: number(port.unwrap_or_default())?,
        udp,
        address,
    })
}

/// Returns `task` with ports from the offer, and a message with the address of each published port.
/// Returns `None` if the offer is too small.
pub fn fit(task: &Task, wanted: &[PublishedRunPort], offer: &Offer) -> Option<(Task, Vec<String>)> {
    if !offer.resources.contains(&task.resources) {
        return None;
    }
    let mut task = task.clone();
    if wanted.is_empty() {
        return Some((task, Vec::new()));
    }
    let offered = offer.resources.ports();
    let fixed = fixed(wanted);
    if !offered.contains(&fixed) {
        return None;
    }
    let free = offered.difference(&fixed);
    let mut ranges: Vec<(u64, u64)> = free.iter().collect();
    // Prefer wide ranges: narrow ones exist for tasks that need those specific ports.
    ranges.sort_by_key(|(first, last)| Reverse(last - first));
    let free = ranges.into_iter().flat_map(|(first, last)| first..=last);
    let mut free = free.filter_map(|port| u16::try_from(port).ok());
    let mut assigned = Vec::new();
    for port in wanted {
        let host = match port.host {
            Some(host) => host,
            None => free.find(|port| *port > 0)?,
        };
        assigned.push((host, *port));
    }
    if let Command::InContainer { container, .. } = &mut task.command {
        add_port_mappings(container, &assigned);
    }
    let held = assigned
        .iter()
        .map(|(host, _)| (u64::from(*host), u64::from(*host)));
    task.resources = task
        .resources
        .with_ranges(ResourceName::PORTS, Ranges::new(held));
    let messages = assigned.iter().map(|(host, published)| {
        let protocol = if published.udp { "/udp" } else { "" };
        let port = published.port;
        let at = format!("{}:{host}", offer.hostname);
        let at = published.address.map_or(at, |ip| {
            format!("{} on {}", SocketAddr::new(ip, *host), offer.hostname)
        });
        format!("port {port}{protocol} is published at {at}")
    });
    Some((task, messages.collect()))
}

/// The agent ports that were requested by number.
fn fixed(wanted: &[PublishedRunPort]) -> Ranges {
    let fixed = wanted.iter().filter_map(|port| port.host.map(u64::from));
    Ranges::new(fixed.map(|port| (port, port)))
}

/// Adds the port mappings to the container.
fn add_port_mappings(container: &mut ContainerInfo, assigned: &[(u16, PublishedRunPort)]) {
    let protocol = |port: &PublishedRunPort| port.udp.then(|| "udp".to_owned());
    if let Some(docker) = &mut container.docker {
        let mappings = assigned
            .iter()
            .map(|(host, port)| docker_info::PortMapping {
                host_port: (*host).into(),
                container_port: port.port.into(),
                protocol: protocol(port),
            });
        docker.port_mappings = mappings.collect();
        // A mapping has no field for the address.
        docker
            .parameters
            .extend(assigned.iter().filter_map(|(host, port)| {
                let socket = SocketAddr::new(port.address?, *host);
                let protocol = if port.udp { "udp" } else { "tcp" };
                Some(Parameter {
                    key: "publish".to_owned(),
                    value: format!("{socket}:{}/{protocol}", port.port),
                })
            }));
    } else if let Some(network) = container.network_infos.first_mut() {
        let mappings = assigned
            .iter()
            .map(|(host, port)| network_info::PortMapping {
                host_port: (*host).into(),
                container_port: port.port.into(),
                protocol: protocol(port),
            });
        network.port_mappings = mappings.collect();
    }
}

/// Explains why these agents cannot provide the requested ports, and which ports they offer.
/// Returns `None` if an agent can.
pub fn explain_missing_ports<'a>(
    wanted: &[PublishedRunPort],
    agents: impl Iterator<Item = &'a AgentView> + Clone,
) -> Option<String> {
    let fixed = fixed(wanted);
    let open = u64::try_from(wanted.iter().filter(|port| port.host.is_none()).count());
    let needed = open.unwrap_or(u64::MAX).saturating_add(fixed.count());
    let has_ports = |ports: &Ranges| ports.contains(&fixed) && ports.count() >= needed;
    let free = |agent: &AgentView| ports_of(&agent.free).union(&ports_of(&agent.offered));
    if wanted.is_empty() || agents.clone().any(|agent| has_ports(&free(agent))) {
        return None;
    }
    if agents
        .clone()
        .any(|agent| has_ports(&ports_of(&agent.total)))
    {
        return Some(format!(
            "other tasks are using the requested ports ({})",
            numbers(&fixed, needed)
        ));
    }
    let all = agents.fold(Ranges::EMPTY, |all, agent| {
        all.union(&ports_of(&agent.total))
    });
    let Some((first, _)) = all.iter().next() else {
        return Some("no agent offers ports; start one with --resources 'ports:[8080]'".to_owned());
    };
    let example = wanted.iter().find(|port| port.host.is_some());
    let example = example.map_or(80, |port| port.port);
    Some(format!(
        "no agent offers the requested ports ({}); the offered ports are {all}: choose one, as \
         in `-p {first}:{example}`, or accept any with `-p {example}`",
        numbers(&fixed, needed)
    ))
}

/// Formats the fixed ports, such as `[8080-8080]`, or the number of ports if any will do.
fn numbers(fixed: &Ranges, needed: u64) -> String {
    if fixed.is_empty() {
        needed.to_string()
    } else {
        fixed.to_string()
    }
}

/// Extracts the ports from the master's view of resources.
fn ports_of(view: &ResourcesView) -> Ranges {
    let ports = view.ranges.iter().filter(|range| range.name == "ports");
    ports.fold(Ranges::EMPTY, |all, range| {
        let read: Result<Resources, _> = format!("ports:{}", range.value).parse();
        all.union(&read.map(|read| read.ports()).unwrap_or_default())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use allotment_proto::convert::resources_view;

    fn published(texts: &[&str]) -> Vec<PublishedRunPort> {
        texts.iter().map(|text| parse(text).unwrap()).collect()
    }

    #[test]
    fn ports_use_docker_syntax() {
        for (text, host, port, udp) in [
            ("8080:80", Some(8080), 80, false),
            ("53:53/udp", Some(53), 53, true),
            ("0.0.0.0:8080:80/tcp", Some(8080), 80, false),
            ("[::]:8080:80", Some(8080), 80, false),
            ("80", None, 80, false),
            ("0:80", None, 80, false),
        ] {
            assert_eq!(
                parse(text),
                Ok(PublishedRunPort {
                    host,
                    port,
                    udp,
                    address: None
                }),
                "{text}"
            );
        }
        for (text, part) in [
            ("", "is not a valid port"),
            ("http:80", "is not a valid port"),
            ("8080:0", "is not a valid port"),
            ("8080:65536", "is not a valid port"),
            ("8080-8090:80", "repeat --publish"),
            ("8080:80/sctp", "neither tcp nor udp"),
            ("here:8080:80", "not a valid address"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(part), "{text}: {error}");
        }
    }

    #[test]
    fn a_host_address_becomes_a_publish_parameter() {
        let mut container = ContainerInfo {
            docker: Some(Default::default()),
            ..Default::default()
        };
        let wanted = published(&["127.0.0.1:8080:80", "[::1]::53/udp", "81"]);
        let taken: Vec<_> = [8080, 31000, 31001].into_iter().zip(wanted).collect();
        add_port_mappings(&mut container, &taken);
        let parameters = container.docker.unwrap().parameters;
        let values: Vec<_> = parameters.iter().map(|one| &one.value).collect();
        assert_eq!(values, ["127.0.0.1:8080:80/tcp", "[::1]:31000:53/udp"]);
    }

    fn agent(total: &str, free: &str) -> AgentView {
        AgentView {
            total: resources_view(&total.parse().unwrap()),
            free: resources_view(&free.parse().unwrap()),
            ..AgentView::default()
        }
    }

    #[test]
    fn an_unavailable_port_is_explained_with_the_offered_ports() {
        let agents = [
            agent("ports:[31000-31009]", "ports:[31000-31008]"),
            agent("ports:[31005-32000]", "ports:[31005-32000]"),
        ];
        let told = |texts: &[&str]| explain_missing_ports(&published(texts), agents.iter());
        assert_eq!(told(&[]), None);
        assert_eq!(told(&["80", "31001:81"]), None);
        assert_eq!(
            told(&["8080:80"]).unwrap(),
            "no agent offers the requested ports ([8080-8080]); the offered ports are \
             [31000-32000]: choose one, as in `-p 31000:80`, or accept any with `-p 80`"
        );
        let taken = [agent("ports:[80-80]", "cpus:1")];
        let told = explain_missing_ports(&published(&["80:80"]), taken.iter()).unwrap();
        assert!(told.contains("other tasks are using"), "{told}");
        let none = [agent("cpus:1", "cpus:1")];
        let told = explain_missing_ports(&published(&["80"]), none.iter()).unwrap();
        assert!(told.contains("no agent offers ports"), "{told}");
    }
}
