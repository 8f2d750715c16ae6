//! The names and ports that a task's description specifies.

use allotment_proto::mesos;
use allotment_proto::mesos::container_info::docker_info::Network as DockerNetwork;
use allotment_proto::network::{self, READINESS, SERVICE_PORT, dns_label};
use allotment_types::Resources;

use super::NetworkDiagnostic;
use super::labels::{self, ServiceLabels, Vip};

/// The most ports of one task that get SRV records and backends. Each protocol counts.
const PORTS_MAX: usize = 128;
/// The most `VIP_` labels of one task. Each protocol counts.
const VIPS_MAX: usize = 64;

/// The network-related parts of a task's description, from a launch or from an agent's
/// registration.
#[derive(Debug, Clone, Copy)]
pub(super) struct TaskNetworkDescription<'a> {
    pub(super) name: &'a str,
    pub(super) labels: Option<&'a mesos::Labels>,
    pub(super) discovery: Option<&'a mesos::DiscoveryInfo>,
    /// The containers of the task and of its executor.
    pub(super) containers: [Option<&'a mesos::ContainerInfo>; 2],
    pub(super) has_health_check: bool,
    pub(super) resources: &'a Resources,
}

impl<'a> TaskNetworkDescription<'a> {
    /// Whether it has nothing but a name, like most batch jobs.
    pub(super) fn is_plain(&self) -> bool {
        let mut labels = self.labels.iter().flat_map(|all| &all.labels);
        self.discovery.is_none()
            && !self.has_health_check
            && !labels.any(|l| network::is_read_by_masters(&l.key) && l.key != network::DRAIN)
            && self.own_network().is_none()
            && self.resources.ports().is_empty()
    }

    /// The container that requests its own network, determined by the same rules as on the agent.
    fn own_network(&self) -> Option<&'a mesos::ContainerInfo> {
        self.containers.into_iter().flatten().find(|container| {
            let named = container.network_infos.first().map(|info| info.name());
            let mut parameters = container.docker.iter().flat_map(|d| &d.parameters);
            let parameter = parameters.rfind(|p| matches!(p.key.as_str(), "net" | "network"));
            let name = match (parameter, &container.docker) {
                (Some(parameter), _) => Some(parameter.value.as_str()),
                (None, Some(docker)) if docker.network.is_some() => match docker.network() {
                    DockerNetwork::Host | DockerNetwork::None => None,
                    DockerNetwork::Bridge => Some("bridge"),
                    DockerNetwork::User => named,
                },
                (None, _) => named,
            };
            name.is_some_and(|name| !matches!(name, "host" | "none"))
        })
    }
}

/// One port of a task, with one protocol.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct TaskNetworkPort {
    /// As a DNS label.
    pub(super) name: Option<String>,
    pub(super) is_udp: bool,
    /// The port on the container's own address.
    pub(super) container: Option<u32>,
    /// The port on the agent's address.
    pub(super) host: Option<u32>,
    /// The port on the virtual IP of the task's service, if a label sets it.
    pub(super) declared: Option<u32>,
    /// From its `VIP_` labels.
    pub(super) vips: Vec<(Vip, u32)>,
}

/// A task's parsed network configuration.
#[derive(Debug, Default)]
pub(super) struct TaskNetworkSpec {
    /// The DNS forms of the task's name: as one label, and with its dots if it has any.
    pub(super) stems: Vec<String>,
    pub(super) ports: Vec<TaskNetworkPort>,
    pub(super) mappings: Vec<TaskPortMapping>,
    pub(super) service: Option<ServiceLabels>,
    pub(super) has_own_network: bool,
    pub(super) has_health_check: bool,
    pub(super) has_discovery: bool,
    /// Its framework decides when it is ready.
    pub(super) needs_framework_readiness: bool,
    pub(super) is_plain: bool,
    /// The labels that are ignored, and why.
    pub(super) problems: Vec<NetworkDiagnostic>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct TaskPortMapping {
    host: u32,
    container: u32,
    is_udp: bool,
}

impl TaskNetworkSpec {
    pub(super) fn new(task: &TaskNetworkDescription<'_>) -> Self {
        let discovered = task.discovery.and_then(|d| d.name.as_deref());
        let name = discovered
            .filter(|name| !name.is_empty())
            .unwrap_or(task.name);
        let mut stems = Vec::from_iter(Some(dns_label(name)).filter(|stem| !stem.is_empty()));
        stems.extend(labels::to_dns_name(name));
        stems.dedup();
        let container = task.own_network();
        let mut spec = Self {
            stems,
            mappings: container.map(mappings).unwrap_or_default(),
            has_own_network: container.is_some(),
            has_health_check: task.has_health_check,
            has_discovery: task.discovery.is_some(),
            is_plain: task.is_plain(),
            ..Self::default()
        };
        match labels::service(task.labels) {
            Ok(service) => spec.service = service,
            Err(error) => spec.add_problem(error.to_string()),
        }
        match labels::value(task.labels, READINESS) {
            None => {}
            Some("framework") => spec.needs_framework_readiness = true,
            Some(_) => spec.add_problem(format!(
                "label {READINESS} has an unknown value; use `framework`, or remove the label"
            )),
        }
        spec.read_ports(task);
        spec
    }

    /// The host port that is mapped to this container port.
    pub(super) fn host_port_for(&self, container_port: u32, is_udp: bool) -> Option<u32> {
        let mut mappings = self.mappings.iter();
        let found = mappings.find(|m| m.container == container_port && m.is_udp == is_udp);
        found.map(|mapping| mapping.host)
    }

    fn add_problem(&mut self, message: String) {
        let problem = NetworkDiagnostic::new("label", message);
        if self.problems.len() < 8 && !self.problems.contains(&problem) {
            self.problems.push(problem);
        }
    }

    /// The ports of its discovery info, or else its port mappings, or else its port resources.
    fn read_ports(&mut self, task: &TaskNetworkDescription<'_>) {
        let discovered = task.discovery.and_then(|d| d.ports.as_ref());
        let discovered = discovered.map_or(&[][..], |all| &all.ports);
        for port in discovered.iter().take(PORTS_MAX + 1) {
            let protocols: &[bool] = match port.protocol().to_ascii_lowercase().as_str() {
                "tcp" => &[false],
                "udp" => &[true],
                _ => &[false, true],
            };
            for is_udp in protocols {
                self.read_port(port, *is_udp);
            }
        }
        if self.ports.len() > PORTS_MAX {
            self.add_problem(format!(
                "only the first {PORTS_MAX} ports of its discovery info are used; list fewer"
            ));
        }
        if discovered.is_empty() && self.has_own_network {
            self.ports
                .extend(self.mappings.iter().map(|mapping| TaskNetworkPort {
                    is_udp: mapping.is_udp,
                    container: Some(mapping.container),
                    host: Some(mapping.host),
                    ..TaskNetworkPort::default()
                }));
        } else if discovered.is_empty() {
            let port_resources = task.resources.ports();
            let numbers = port_resources.numbers().take(PORTS_MAX);
            let numbers = numbers.filter_map(|number| u32::try_from(number).ok());
            for host in numbers.filter(|number| is_port(*number)) {
                self.ports
                    .extend([false, true].map(|is_udp| TaskNetworkPort {
                        is_udp,
                        host: Some(host),
                        ..TaskNetworkPort::default()
                    }));
            }
        }
        self.ports.truncate(PORTS_MAX);
    }

    fn read_port(&mut self, port: &mesos::Port, is_udp: bool) {
        let (number, port_labels) = (port.number, port.labels.as_ref());
        if !is_port(number) {
            return;
        }
        // Discovery info has the host port of a mapped port, unless its scope says otherwise.
        let scope = labels::value(port_labels, "network-scope");
        let mut to_host = self.mappings.iter().filter(|m| m.host == number);
        let mapping = to_host.clone().find(|m| m.is_udp == is_udp);
        let (container, host) = match (scope, mapping) {
            _ if !self.has_own_network => (None, Some(number)),
            (Some("container"), _) => (Some(number), self.host_port_for(number, is_udp)),
            (_, Some(mapping)) => (Some(mapping.container), Some(number)),
            // It is mapped for the other protocol only.
            (_, None) if to_host.next().is_some() => return,
            (Some("host"), None) => (None, Some(number)),
            (_, None) => (Some(number), self.host_port_for(number, is_udp)),
        };
        let declared = labels::value(port_labels, SERVICE_PORT).map(labels::port);
        if declared == Some(None) {
            self.add_problem(format!(
                "label {SERVICE_PORT} of port {number} is invalid; use a number from 1 to 65535"
            ));
        }
        let n_vips_left = VIPS_MAX - self.ports.iter().map(|port| port.vips.len()).sum::<usize>();
        let mut vips = Vec::new();
        let all = port_labels.iter().flat_map(|all| &all.labels);
        for label in all.filter(|label| labels::is_vip(label)) {
            match labels::vip(label) {
                Ok(vip) if vips.len() < n_vips_left => vips.push(vip),
                Ok(_) => self.add_problem(format!(
                    "only its first {VIPS_MAX} VIP labels are used; set fewer"
                )),
                Err(error) => self.add_problem(error.to_string()),
            }
        }
        self.ports.push(TaskNetworkPort {
            name: Some(dns_label(port.name())).filter(|name| !name.is_empty()),
            is_udp,
            container,
            host,
            declared: declared.flatten(),
            vips,
        });
    }
}

fn is_port(number: u32) -> bool {
    (1..=u32::from(u16::MAX)).contains(&number)
}

fn mappings(container: &mesos::ContainerInfo) -> Vec<TaskPortMapping> {
    let docker_mappings = container.docker.iter().flat_map(|d| &d.port_mappings);
    let docker_mappings = docker_mappings.map(|m| (m.host_port, m.container_port, m.protocol()));
    let mesos_mappings = container
        .network_infos
        .iter()
        .flat_map(|n| &n.port_mappings);
    let mesos_mappings = mesos_mappings.map(|m| (m.host_port, m.container_port, m.protocol()));
    let valid = (docker_mappings.chain(mesos_mappings)).filter(|m| is_port(m.0) && is_port(m.1));
    let mapping = |(host, container_port, protocol): (u32, u32, &str)| TaskPortMapping {
        host,
        container: container_port,
        is_udp: protocol.eq_ignore_ascii_case("udp"),
    };
    valid.map(mapping).take(8 * PORTS_MAX).collect()
}
