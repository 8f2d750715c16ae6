//! The ports of an instance, on the host's network or its own: what an offer must contain, where
//! each port is reachable, and the resulting variables and discovery info.

use std::collections::{BTreeMap, BTreeSet};

use allotment_images::run_options::RunOptions;
use allotment_proto::mesos;
use allotment_proto::network::SERVICE_PORT;
use allotment_types::Ranges;

use crate::core::app::{AppDefinition, HealthCheck};
use crate::core::place::variable_name;

/// One port of a launched instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstancePort<'a> {
    /// The host port, or `None` if the port is not published.
    pub host: Option<u16>,
    /// The port on which the instance listens. On the host's network this is the host port.
    pub inside: u16,
    /// The port in the definition: a service port or a container port, or 0 for none.
    pub(in crate::core) declared: u16,
    pub(in crate::core) name: Option<&'a str>,
    /// `tcp`, `udp` or `udp,tcp`.
    protocol: &'a str,
    labels: &'a BTreeMap<String, String>,
}

/// The first container port for unpublished mappings that specify none.
const UNNAMED_FIRST: u16 = 10_000;

/// The host ports that an instance requests, in the order of its definition, with 0 for any.
pub fn requested(app: &AppDefinition) -> impl Iterator<Item = u16> {
    let definitions = app.port_definitions.iter();
    let definitions = definitions.map(|d| if app.require_ports { d.port } else { 0 });
    definitions.chain(app.port_mappings().iter().filter_map(|m| m.host_port))
}

/// The host ports that must have specific numbers.
pub fn required(app: &AppDefinition) -> Ranges {
    let fixed = requested(app).filter(|port| *port != 0);
    Ranges::new(fixed.map(|port| (u64::from(port), u64::from(port))))
}

/// How many host ports an instance takes. A port that serves TCP and UDP through two mappings
/// counts once.
pub fn count(app: &AppDefinition) -> u64 {
    let any = requested(app).filter(|port| *port == 0).count();
    required(app).count() + u64::try_from(any).unwrap_or(u64::MAX)
}

/// The ports of an instance that got the host ports `host_ports`, in the order in which they are
/// [`requested`].
pub fn instance_ports<'a>(app: &'a AppDefinition, host_ports: &[u16]) -> Vec<InstancePort<'a>> {
    let mut host_ports = host_ports.iter().copied();
    let mut ports = Vec::with_capacity(app.n_ports());
    for definition in &app.port_definitions {
        if let Some(host) = host_ports.next() {
            ports.push(InstancePort {
                host: Some(host),
                inside: host,
                declared: definition.port,
                name: definition.name.as_deref(),
                protocol: &definition.protocol,
                labels: &definition.labels,
            });
        }
    }
    let mappings = app.port_mappings();
    let named: BTreeSet<u16> = mappings.iter().map(|m| m.container_port).collect();
    let mut unnamed = (UNNAMED_FIRST..).filter(|port| !named.contains(port));
    for mapping in mappings {
        let host = mapping.host_port.and_then(|_| host_ports.next());
        let named = Some(mapping.container_port).filter(|port| *port != 0);
        let Some(inside) = named.or(host).or_else(|| unnamed.next()) else {
            continue;
        };
        ports.push(InstancePort {
            host,
            inside,
            declared: mapping.container_port,
            name: mapping.name.as_deref(),
            protocol: &mapping.protocol,
            labels: &mapping.labels,
        });
    }
    ports
}

impl<'a> InstancePort<'a> {
    /// The port that clients use: the host port if it is published, otherwise the container port.
    pub fn reachable_port(&self) -> u16 {
        self.host.unwrap_or(self.inside)
    }

    /// The port's protocols, `tcp` and `udp`, one at a time.
    pub fn protocols(&self) -> impl Iterator<Item = &'a str> {
        self.protocol.split(',').map(str::trim)
    }
}

/// Where an instance listens for the `target` of a published port.
pub fn listening_port(app: &AppDefinition, host_ports: &[u16], target: u16) -> u16 {
    let mut definitions = app.port_definitions.iter().zip(host_ports);
    definitions
        .find(|(definition, _)| definition.port == target)
        .map_or(target, |(_, host)| *host)
}

/// The host ports at which a probe can detect that an instance listens: those of its published TCP
/// ports, or else of all that it declares. An app's default port does not count as declared.
pub fn readiness_ports(app: &AppDefinition, host_ports: &[u16]) -> Vec<u16> {
    let docker = app.container.iter().filter_map(|c| c.docker.as_ref());
    let mut options = RunOptions::default();
    for parameter in docker
        .flat_map(|docker| &docker.parameters)
        .filter(|p| matches!(p.key.as_str(), "publish" | "p"))
    {
        // `parse` has reported the errors.
        let _ = options.read(&parameter.key, &parameter.value);
    }
    // A port on only one address of its agent may be unreachable from this process.
    let is_restricted = |port: &InstancePort<'_>| {
        options
            .publish
            .iter()
            .any(|publish| publish.applies_to((port.reachable_port(), port.inside), false))
    };
    let targets: BTreeSet<u16> = app
        .published_ports()
        .filter(|port| port.protocol == "tcp")
        .map(|port| port.target)
        .chain(app.routed_port())
        .collect();
    let is_declared = |port: &InstancePort<'_>| {
        port.name != Some("default")
            || (app.has_own_network() && port.declared != 0)
            || app.waits_for_port() == Some(true)
    };
    let mut ports = instance_ports(app, host_ports);
    ports.retain(|port| port.protocol.contains("tcp") && !is_restricted(port));
    ports.retain(|port| {
        if targets.is_empty() {
            is_declared(port)
        } else {
            targets.contains(&port.declared)
        }
    });
    ports.iter().filter_map(|port| port.host).collect()
}

/// The port variables, as Marathon sets them.
pub fn env(ports: &[InstancePort<'_>]) -> BTreeMap<String, String> {
    let mut env = BTreeMap::new();
    let mut set = |key: String, port: u16| env.insert(key, port.to_string());
    for (i, port) in ports.iter().enumerate() {
        let reached = port.reachable_port();
        set(format!("PORT{i}"), reached);
        let number = if port.declared == 0 {
            reached
        } else {
            port.declared
        };
        set(format!("PORT_{number}"), reached);
        if let Some(name) = port.name {
            // Marathon keeps dashes, which shells cannot read, so the sanitized name is set too.
            set(format!("PORT_{}", name.to_ascii_uppercase()), reached);
            set(format!("PORT_{}", variable_name(name)), reached);
        }
    }
    // The program already knows the container ports that the definition specifies.
    let chosen = ports.iter().filter(|p| p.host.is_some() || p.declared == 0);
    let chosen: Vec<u16> = chosen.map(InstancePort::reachable_port).collect();
    if let Some(first) = chosen.first() {
        set("PORT".to_owned(), *first);
        let all: Vec<String> = chosen.iter().map(u16::to_string).collect();
        env.insert("PORTS".to_owned(), all.join(","));
    }
    env
}

/// The task's discovery info. `name` is the task's name.
pub fn discovery(
    app: &AppDefinition,
    name: String,
    ports: &[InstancePort<'_>],
) -> Option<mesos::DiscoveryInfo> {
    if ports.is_empty() {
        return None;
    }
    let mut entries = Vec::new();
    for port in ports {
        let mut labels = port.labels.clone();
        if !app.has_own_network() && port.declared != 0 {
            labels
                .entry(SERVICE_PORT.to_owned())
                .or_insert_with(|| port.declared.to_string());
        }
        if app.has_own_network() {
            let scope = if port.host.is_some() {
                "host"
            } else {
                "container"
            };
            labels.insert("network-scope".to_owned(), scope.to_owned());
        }
        for protocol in port.protocols() {
            entries.push(mesos::Port {
                number: port.reachable_port().into(),
                name: port.name.map(str::to_owned),
                protocol: Some(protocol.to_owned()),
                visibility: None,
                labels: (!labels.is_empty()).then(|| to_wire_labels(&labels)),
            });
        }
    }
    Some(mesos::DiscoveryInfo {
        visibility: mesos::discovery_info::Visibility::Framework.into(),
        name: Some(name),
        ports: Some(mesos::Ports { ports: entries }),
        ..Default::default()
    })
}

/// Labels on the wire.
pub fn to_wire_labels(labels: &BTreeMap<String, String>) -> mesos::Labels {
    let labels = labels.iter().map(|(key, value)| mesos::Label {
        key: key.clone(),
        value: Some(value.clone()),
    });
    mesos::Labels {
        labels: labels.collect(),
    }
}

/// The target of a health probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InstanceProbeTarget {
    /// This port of the agent.
    Agent(u16),
    /// This port at the instance's own address.
    Instance(u16),
}

/// The target of a check that this framework performs. `None` if the instance does not have its
/// port.
pub fn probe_target(
    app: &AppDefinition,
    check: &HealthCheck,
    host_ports: &[u16],
) -> Option<InstanceProbeTarget> {
    if let Some(port) = check.port {
        return Some(if app.has_own_address() {
            InstanceProbeTarget::Instance(port)
        } else {
            InstanceProbeTarget::Agent(port)
        });
    }
    let ports = instance_ports(app, host_ports);
    let port = ports.get(check.port_index.unwrap_or(0))?;
    Some(port.host.map_or(
        InstanceProbeTarget::Instance(port.inside),
        InstanceProbeTarget::Agent,
    ))
}

/// The probe target for the port with this name.
pub fn named_probe_target(
    app: &AppDefinition,
    name: &str,
    host_ports: &[u16],
) -> Option<InstanceProbeTarget> {
    let ports = instance_ports(app, host_ports);
    let port = ports.iter().find(|port| port.name == Some(name))?;
    Some(port.host.map_or(
        InstanceProbeTarget::Instance(port.inside),
        InstanceProbeTarget::Agent,
    ))
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    InstancePort as Port, InstanceProbeTarget as Asked, instance_ports as of,
    listening_port as listening, named_probe_target as named, probe_target as asked,
    readiness_ports as awaited, requested as wanted, to_wire_labels as labels_of,
};

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::testing::app;

    fn env_of(json: &str, given: &[u16]) -> String {
        let app = app(json);
        let env = env(&instance_ports(&app, given));
        let lines: Vec<String> = env.iter().map(|(k, v)| format!("{k}={v}")).collect();
        lines.join(" ")
    }

    #[test]
    fn a_bridge_has_host_ports_in_the_environment_by_the_names_of_container_ports() {
        let json = r#"{"id":"/a","container":{"docker":{"image":"nginx"},"portMappings":[
            {"containerPort":80,"name":"http"},{"containerPort":0},{"containerPort":53,"hostPort":53,"protocol":"udp"}
        ]},"networks":[{"mode":"container/bridge"}]}"#;
        assert_eq!(
            env_of(json, &[31_000, 31_001, 53]),
            "PORT=31000 PORT0=31000 PORT1=31001 PORT2=53 PORTS=31000,31001,53 PORT_31001=31001 \
             PORT_53=53 PORT_80=31000 PORT_HTTP=31000"
        );
    }

    #[test]
    fn a_network_of_its_own_has_container_ports_there() {
        let json = r#"{"id":"/a","container":{"docker":{"image":"nginx"},"portMappings":[
            {"containerPort":80},{"containerPort":0},{"containerPort":90,"hostPort":0}
        ]},"networks":[{"mode":"container","name":"blue"}]}"#;
        assert_eq!(
            env_of(json, &[31_000]),
            "PORT=10000 PORT0=80 PORT1=10000 PORT2=31000 PORTS=10000,31000 PORT_10000=10000 \
             PORT_80=80 PORT_90=31000"
        );
    }

    #[test]
    fn one_host_port_for_two_protocols_is_requested_once() {
        let app = app(
            r#"{"id":"/dns","container":{"docker":{"image":"dns"},"portMappings":[
            {"containerPort":53,"hostPort":53},{"containerPort":53,"hostPort":53,"protocol":"udp"},
            {"containerPort":80,"hostPort":0}]},"networks":[{"mode":"container/bridge"}]}"#,
        );
        assert_eq!(count(&app), 2);
        let ports = instance_ports(&app, &[53, 53, 31_000]);
        let reached: Vec<u16> = ports.iter().map(InstancePort::reachable_port).collect();
        assert_eq!(reached, [53, 53, 31_000]);
    }
}
