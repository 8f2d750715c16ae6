//! Networks and published ports.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use serde_json::{Value, json};

use super::Project;
use super::error::ComposeError;
use super::fields::ComposeMapping;
use super::service::ComposeService;
use crate::core::options::{AppPublishedPort, PUBLISHED_MAX};

/// One published port.
#[derive(Debug, PartialEq, Eq)]
struct ComposePort {
    /// `None`: every address of the agent.
    address: Option<IpAddr>,
    /// 0: any.
    published: u16,
    target: u16,
    protocol: &'static str,
    /// `mode: host`.
    is_host_mode: bool,
}

/// The host ports that agents offer by default. These cannot be published on every agent.
const OFFERED: RangeInclusive<u16> = 31_000..=32_000;

impl ComposePort {
    /// The port on every agent; `None` if it is a host port of the instance's own agent.
    fn on_every_agent(&self) -> Option<AppPublishedPort> {
        let address = match self.address {
            None => None,
            Some(IpAddr::V4(address)) if address.is_loopback() => Some(address),
            Some(_) => return None,
        };
        let is_host_port =
            self.is_host_mode || self.published == 0 || OFFERED.contains(&self.published);
        (!is_host_port).then_some(AppPublishedPort {
            address,
            port: self.published,
            target: self.target,
            protocol: self.protocol,
        })
    }
}

/// The top-level `networks`, and whether each is internal.
pub(super) fn declared(
    top: &mut ComposeMapping<'_>,
    project: &str,
) -> Result<BTreeMap<String, bool>, ComposeError> {
    let mut networks = BTreeMap::from([("default".to_owned(), false)]);
    for (name, mut mapping) in top.named("networks")? {
        mapping.accept_values("name", &[&format!("{project}_{name}")]);
        mapping.accept_values("driver", &["bridge"]);
        if name != "default" {
            mapping.note(
                "",
                "is not created; its services share the cluster network with other apps",
            );
        }
        let is_internal = mapping.is_set("internal")?;
        if is_internal {
            mapping.note(
                "internal",
                "is not enforced; its services can make outgoing connections",
            );
        }
        networks.insert(name, is_internal);
    }
    Ok(networks)
}

pub(super) fn read(
    mapping: &mut ComposeMapping<'_>,
    project: &Project<'_>,
    service: &mut ComposeService,
) -> Result<(), ComposeError> {
    let mut joined = Vec::new();
    for (name, mut network) in mapping.named("networks")? {
        for alias in network.texts("aliases")? {
            service.alias(&network, "aliases", &alias);
        }
        joined.push(name);
    }
    if joined.is_empty() {
        joined.push("default".to_owned());
    }
    let mut is_internal = true;
    for name in joined {
        let declared = project.networks.get(&name);
        is_internal &= declared.ok_or_else(|| {
            mapping.invalid(
                "networks",
                &name.into(),
                "a network from the top-level `networks`",
            )
        })?;
    }
    let mut ports = ports(mapping)?;
    let mode = mapping.text("network_mode")?;
    let (network, unpublished) = match mode.as_deref() {
        Some("host") => (
            json!({ "mode": "host" }),
            Some("it uses the host's network"),
        ),
        Some("none") => (
            json!({ "mode": "container", "name": "none" }),
            Some("it has no network"),
        ),
        other => {
            if let Some(other) = other.filter(|other| !matches!(*other, "bridge" | "default")) {
                mapping.note(
                    "network_mode",
                    &format!("{other} is not supported; the app uses the bridge"),
                );
            }
            let is_internal = is_internal && other.is_none();
            (
                json!({ "mode": "container/bridge" }),
                is_internal.then_some("all its networks are internal"),
            )
        }
    };
    if let Some(reason) = unpublished.filter(|_| !ports.is_empty()) {
        mapping.note(
            "ports",
            &format!("is ignored as in Docker, because {reason}"),
        );
        ports.clear();
    }
    // All ports are open at the container's own address, so these only show when it has started.
    for entry in mapping.list("expose") {
        let text = mapping.text_of("expose", &entry)?;
        let (numbers, protocol) = text.split_once('/').unwrap_or((&text, "tcp"));
        let numbers = range(numbers).filter(|numbers| *numbers.start() > 0);
        let numbers =
            numbers.ok_or_else(|| mapping.invalid("expose", &entry, "a port such as \"5432\""))?;
        service.exposed.extend(
            protocol
                .eq_ignore_ascii_case("tcp")
                .then(|| numbers.start().to_string()),
        );
    }
    let mut mappings = Vec::new();
    for port in ports {
        if let Some(published) = port.on_every_agent() {
            if service.published.len() < PUBLISHED_MAX {
                service.published.push(published.to_string());
                continue;
            }
            mapping.note("ports", &format!("publishes only the first {PUBLISHED_MAX} ports on every agent; the others are host ports"));
        }
        let ComposePort {
            address,
            published,
            target,
            protocol,
            ..
        } = port;
        if let Some(address) = address {
            if address.is_ipv6() {
                mapping.note(
                    "ports",
                    &format!("does not publish {target} on {address}; use an IPv4 address"),
                );
                continue;
            }
            let published = if published == 0 {
                String::new()
            } else {
                published.to_string()
            };
            service.parameter(
                "publish",
                &format!("{address}:{published}:{target}/{protocol}"),
            );
        }
        mappings
            .push(json!({ "containerPort": target, "hostPort": published, "protocol": protocol }));
    }
    if network["mode"] == "container/bridge" {
        service.app["container"]["portMappings"] = mappings.into();
    }
    service.app["networks"] = json!([network]);
    Ok(())
}

/// `[ADDRESS:][HOST:]CONTAINER[/PROTOCOL]` with numbers or ranges, or the long form.
fn ports(mapping: &mut ComposeMapping<'_>) -> Result<Vec<ComposePort>, ComposeError> {
    let mut ports = Vec::new();
    for entry in mapping.list("ports") {
        let invalid_port = || mapping.invalid("ports", &entry, "a port such as \"8080:80\"");
        let [address, published, target, protocol] = parts(mapping, &entry)?;
        let address = match address.trim_matches(['[', ']']) {
            "" | "0.0.0.0" => None,
            address => Some(address.parse().map_err(|_| invalid_port())?),
        };
        let targets = range(&target)
            .filter(|targets| *targets.start() > 0)
            .ok_or_else(invalid_port)?;
        let mut hosts = match published.as_str() {
            "" => 0..=0,
            published => range(published).ok_or_else(invalid_port)?,
        };
        if targets.len() == 1 && hosts.len() > 1 {
            mapping.note(
                "ports",
                &format!("uses only the first host port of {published}"),
            );
        } else if !published.is_empty() && targets.len() != hosts.len() {
            return Err(invalid_port());
        }
        let protocol = match protocol.to_ascii_lowercase().as_str() {
            "" | "tcp" => "tcp",
            "udp" => "udp",
            _ => return Err(mapping.invalid("ports", &entry, "the protocol tcp or udp")),
        };
        for target in targets {
            let port = ComposePort {
                address,
                published: hosts.next().unwrap_or(0),
                target,
                protocol,
                is_host_mode: entry["mode"] == "host",
            };
            if !ports.contains(&port) {
                ports.push(port);
            }
        }
    }
    Ok(ports)
}

/// Address, host port, container port and protocol. Missing parts are empty.
fn parts(mapping: &ComposeMapping<'_>, port: &Value) -> Result<[String; 4], ComposeError> {
    if port.is_object() {
        let mut long = mapping.child("ports", port.clone())?;
        long.accept_values("mode", &["host", "ingress"]);
        let mut part = |key| long.text(key).map(Option::unwrap_or_default);
        return Ok([
            part("host_ip")?,
            part("published")?,
            part("target")?,
            part("protocol")?,
        ]);
    }
    let text = mapping.text_of("ports", port)?;
    let (numbers, protocol) = text.split_once('/').unwrap_or((&text, ""));
    let mut parts = numbers.rsplitn(3, ':');
    let [target, published, address] = [(); 3].map(|()| parts.next().unwrap_or_default());
    Ok([address, published, target, protocol].map(str::to_owned))
}

fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = first.parse().ok()?..=last.parse().ok()?;
    (!range.is_empty()).then_some(range)
}
