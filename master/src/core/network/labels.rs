//! Parses the values of network labels. Each error has the cause, a semicolon, and the fix.

use std::fmt;
use std::net::Ipv4Addr;

use allotment_proto::network::{ALIASES, LABEL_LEN_MAX, PUBLISH, SERVICE, dns_label};
use allotment_proto::{allot, mesos};

use super::super::text::truncated;
use super::error::ServiceLabelError;

/// The longest DNS name, in bytes.
pub(super) const NAME_LEN_MAX: usize = 253;
/// The prefix of the name that resolves to a service's tasks.
pub(super) const TASKS: &str = "tasks.";
const ALIASES_MAX: usize = 32;
const PUBLISHED_MAX: usize = 64;

/// A port that clients connect to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub(in crate::internal::core) struct FrontendPort {
    /// Whether the port is open on every agent. Otherwise it is on its service's virtual IP.
    #[prost(bool, required, tag = "1")]
    pub(super) is_published: bool,
    #[prost(uint32, required, tag = "2")]
    pub(super) port: u32,
    #[prost(bool, required, tag = "3")]
    pub(super) is_udp: bool,
    /// For a published port: a loopback address, or 0 for all addresses.
    #[prost(fixed32, required, tag = "4")]
    pub(super) address: u32,
}

impl FrontendPort {
    pub(super) const fn on_vip(port: u32, is_udp: bool) -> Self {
        Self {
            is_published: false,
            port,
            is_udp,
            address: 0,
        }
    }

    /// `None` if it needs a virtual IP, and there is none.
    pub(super) fn to_wire(self, vip: Option<u32>) -> Option<allot::NetworkFrontend> {
        Some(allot::NetworkFrontend {
            address: if self.is_published {
                self.address
            } else {
                vip?
            },
            port: self.port,
            is_udp: self.is_udp.then_some(true),
            is_published: self.is_published.then_some(true),
        })
    }
}

impl fmt::Display for FrontendPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.address != 0 {
            write!(f, "{}:", Ipv4Addr::from(self.address))?;
        }
        write!(f, "{}/{}", self.port, protocol(self.is_udp))
    }
}

pub(super) const fn protocol(is_udp: bool) -> &'static str {
    if is_udp { "udp" } else { "tcp" }
}

/// One entry of the publish label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PublishLabelEntry {
    pub(super) frontend: FrontendPort,
    /// The port on which the task listens.
    pub(super) target: u32,
}

/// The name or address in a `VIP_` label.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Vip {
    Named(String),
    Literal(Ipv4Addr),
}

/// The service labels of one task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ServiceLabels {
    pub(super) name: String,
    pub(super) aliases: Vec<String>,
    pub(super) published: Vec<PublishLabelEntry>,
}

/// The value of the last label with this key.
pub(in super::super) fn value<'a>(labels: Option<&'a mesos::Labels>, key: &str) -> Option<&'a str> {
    let label = labels?.labels.iter().rfind(|label| label.key == key)?;
    Some(label.value())
}

/// `None` if the task has none of the labels.
pub(super) fn service(
    labels: Option<&mesos::Labels>,
) -> Result<Option<ServiceLabels>, ServiceLabelError> {
    let aliases = list(labels, ALIASES, ALIASES_MAX)?;
    let entries = list(labels, PUBLISH, PUBLISHED_MAX)?;
    let Some(name) = value(labels, SERVICE) else {
        if aliases.is_empty() && entries.is_empty() {
            return Ok(None);
        }
        return Err(ServiceLabelError::MissingService);
    };
    let mut published: Vec<PublishLabelEntry> = Vec::new();
    for entry in entries {
        let publish =
            parse_publish_entry(entry).ok_or_else(|| ServiceLabelError::InvalidPublishEntry {
                entry: truncated(entry),
            })?;
        if published.iter().any(|p| p.frontend == publish.frontend) {
            let port = publish.frontend;
            return Err(ServiceLabelError::DuplicatePort { port });
        }
        published.push(publish);
    }
    let name = service_name(SERVICE, name)?;
    let mut aliases = (aliases.into_iter())
        .map(|alias| service_name(ALIASES, alias))
        .collect::<Result<Vec<_>, _>>()?;
    aliases.sort_unstable();
    aliases.dedup();
    aliases.retain(|alias| *alias != name);
    if let Some(alias) = aliases.iter().find(|alias| alias.starts_with(TASKS)) {
        return Err(ServiceLabelError::ReservedAlias {
            alias: alias.clone(),
        });
    }
    Ok(Some(ServiceLabels {
        name,
        aliases,
        published,
    }))
}

/// The first name that the labels of a task could not have either.
pub(super) fn first_invalid_name(names: &ServiceLabels) -> Option<&String> {
    let is_valid = |name: &String| service_name(SERVICE, name).is_ok_and(|normal| normal == *name);
    let aliases = names.aliases.iter().enumerate();
    let mut invalid = aliases.filter(|(index, alias)| {
        *index >= ALIASES_MAX || !is_valid(alias) || alias.starts_with(TASKS)
    });
    Some(&names.name)
        .filter(|name| !is_valid(name))
        .or_else(|| Some(invalid.next()?.1))
}

fn list<'a>(
    labels: Option<&'a mesos::Labels>,
    key: &str,
    max: usize,
) -> Result<Vec<&'a str>, ServiceLabelError> {
    let entries = value(labels, key).unwrap_or_default().split(',');
    let entries = entries.map(str::trim).filter(|entry| !entry.is_empty());
    let entries: Vec<_> = entries.take(max + 1).collect();
    if entries.len() > max {
        return Err(ServiceLabelError::TooManyEntries {
            key: key.to_owned(),
            max,
        });
    }
    Ok(entries)
}

fn service_name(key: &str, name: &str) -> Result<String, ServiceLabelError> {
    let len_max = NAME_LEN_MAX - TASKS.len();
    if name.len() > len_max || !is_dns_name(name) {
        return Err(ServiceLabelError::InvalidName {
            key: key.to_owned(),
            name: truncated(name),
            len_max,
            label_max: LABEL_LEN_MAX,
        });
    }
    Ok(name.to_ascii_lowercase())
}

pub(super) fn is_dns_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let is_label =
        |label: &str| (1..=LABEL_LEN_MAX).contains(&label.len()) && label.bytes().all(is_allowed);
    name.len() <= NAME_LEN_MAX && name.split('.').all(is_label)
}

fn parse_publish_entry(entry: &str) -> Option<PublishLabelEntry> {
    let (ports, is_udp) = match entry.split_once('/') {
        None => (entry, false),
        Some((ports, "tcp")) => (ports, false),
        Some((ports, "udp")) => (ports, true),
        Some(_) => return None,
    };
    let mut parts = ports.rsplitn(3, ':');
    let (target, published) = (port(parts.next()?)?, port(parts.next()?)?);
    let address = parts.next().map_or(Ok(Ipv4Addr::UNSPECIFIED), str::parse);
    let address = (address.ok()).filter(|ip| ip.is_loopback() || ip.is_unspecified())?;
    let frontend = FrontendPort {
        is_published: true,
        port: published,
        is_udp,
        address: address.into(),
    };
    Some(PublishLabelEntry { frontend, target })
}

pub(super) fn port(text: &str) -> Option<u32> {
    let port = text.parse::<u16>().ok().filter(|port| *port != 0);
    port.map(u32::from)
}

pub(super) fn is_vip(label: &mesos::Label) -> bool {
    label.key.starts_with("VIP") || label.key.starts_with("vip")
}

/// `/NAME:PORT` or `ADDRESS:PORT`. As in DC/OS, the slashes in a name are dropped.
pub(super) fn vip(label: &mesos::Label) -> Result<(Vip, u32), ServiceLabelError> {
    let parsed = label.value().rsplit_once(':').and_then(|(host, number)| {
        let vip = match host.parse() {
            Ok(address) => Vip::Literal(address),
            Err(_) => Vip::Named(to_dns_name(host).filter(|name| name.len() <= 150)?),
        };
        Some((vip, port(number)?))
    });
    parsed.ok_or_else(|| ServiceLabelError::InvalidVip {
        key: truncated(&label.key),
        value: truncated(label.value()),
    })
}

/// Converts each part of a name to a DNS label. `None` if the result is empty or too long.
pub(super) fn to_dns_name(name: &str) -> Option<String> {
    let parts = name.split('.').take(NAME_LEN_MAX).map(dns_label);
    let name = Vec::from_iter(parts.filter(|part| !part.is_empty())).join(".");
    (1..=NAME_LEN_MAX).contains(&name.len()).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn published_ports_need_two_ports_and_at_most_a_loopback_address() {
        let shown =
            |entry| parse_publish_entry(entry).map(|p| format!("{} {}", p.frontend, p.target));
        assert_eq!(shown("8082:80").unwrap(), "8082/tcp 80");
        assert_eq!(
            shown("127.0.0.2:53:5353/udp").unwrap(),
            "127.0.0.2:53/udp 5353"
        );
        for bad in [
            "80",
            "0:80",
            "80:65536",
            "10.0.0.1:80:80",
            "80:80/sctp",
            "a:1:2:3",
            ":",
        ] {
            assert_eq!(shown(bad), None, "{bad}");
        }
    }

    #[test]
    fn names_are_sanitised_as_by_mesos_dns() {
        assert_eq!(dns_label("-My_App.v2 (new)!"), "my-app-v2new");
        assert_eq!(dns_label(&format!("{}-b", "a".repeat(62))), "a".repeat(62));
        assert_eq!(to_dns_name("/Shop/web..v_1").unwrap(), "shopweb.v-1");
        assert_eq!(to_dns_name("é.!"), None);
    }
}
