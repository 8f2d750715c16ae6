//! The option `publish`, which restricts a port mapping to one address of the host.

use std::net::IpAddr;

/// The value of `publish`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublishOption {
    /// `None`: all addresses.
    pub host_ip: Option<IpAddr>,
    /// `None` matches any host port.
    pub host_port: Option<u16>,
    container_port: u16,
    is_udp: bool,
    text: String,
}

impl PublishOption {
    /// Reads `[[HOSTIP:][HOSTPORT]:]CONTAINERPORT[/PROTOCOL]`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let mut parts = ports.rsplitn(3, ':');
        let container_port = parts.next()?.parse().ok()?;
        let host_port = match parts.next() {
            None | Some("" | "0") => None,
            Some(port) => Some(port.parse().ok()?),
        };
        let host_ip: Option<IpAddr> = match parts.next() {
            None | Some("") => None,
            Some(ip) => Some(ip.trim_matches(['[', ']']).parse().ok()?),
        };
        Some(Self {
            host_ip: host_ip
                .map(|ip| ip.to_canonical())
                .filter(|ip| !ip.is_unspecified()),
            host_port,
            container_port,
            is_udp: match &*protocol.to_ascii_lowercase() {
                "tcp" => false,
                "udp" => true,
                _ => return None,
            },
            text: text.to_owned(),
        })
    }

    /// Whether it applies to the mapping of this host port and container port.
    pub fn applies_to(&self, (host, container): (u16, u16), is_udp: bool) -> bool {
        (self.container_port, self.is_udp) == (container, is_udp)
            && self.host_port.is_none_or(|host_port| host_port == host)
    }

    /// The error for one that applies to no mapping.
    pub fn unmatched(&self) -> String {
        format!(
            "publish={} matches none of the port mappings; declare the mapping on a network other \
             than host, and leave the host port empty if it is assigned",
            self.text
        )
    }
}
