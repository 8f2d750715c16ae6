//! The ports that the relay listens on.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use tokio::net::{TcpListener, TcpSocket};
use tonic::Status;

use crate::config::MasterConfig;

const BACKLOG: u32 = 128;

#[derive(Debug)]
pub(in super::super) struct RelayPorts {
    ip: IpAddr,
    /// The host in the URLs of relayed agents.
    host: String,
    range: Option<RangeInclusive<u16>>,
    /// The ports that an agent may request, so that it cannot take another service's port.
    preferable: RangeInclusive<u16>,
}

impl RelayPorts {
    /// Creates the port range of a master that advertises `host`.
    pub(in super::super) fn new(config: &MasterConfig, host: &str) -> Self {
        let ip = config.listen.ip();
        // A master that listens on all addresses and has no hostname advertises 127.0.0.1, which
        // clients on other machines cannot use.
        let is_nameless = ip.is_unspecified() && config.hostname.is_none();
        let machine = read_sysctl("kernel/hostname").filter(|_| is_nameless);
        let range = config.relay_ports.clone();
        Self {
            ip,
            host: machine.unwrap_or_else(|| host.to_owned()),
            preferable: range
                .clone()
                .or_else(ephemeral_port_range)
                .unwrap_or(32_768..=60_999),
            range,
        }
    }

    /// Listens on the preferred port if it is free, and otherwise on any. Returns the URL too.
    pub(super) fn open(&self, preferred: Option<u32>) -> Result<(String, TcpListener), Status> {
        let preferred = preferred.and_then(|port| u16::try_from(port).ok());
        let preferred = preferred.filter(|port| self.preferable.contains(port));
        let mut error = io::Error::from(io::ErrorKind::AddrInUse);
        for port in preferred
            .into_iter()
            .chain(self.range.clone().unwrap_or(0..=0))
        {
            match self.bind(port) {
                Ok((port, listener)) => {
                    return Ok((format!("http://{}:{port}", self.host), listener));
                }
                Err(failure) => error = failure,
            }
        }
        Err(Status::resource_exhausted(format!(
            "the master cannot open a relay port: {error}; widen its --relay-ports, or make this \
             agent's port reachable from the masters"
        )))
    }

    fn bind(&self, port: u16) -> io::Result<(u16, TcpListener)> {
        let socket = match self.ip {
            IpAddr::V4(_) => TcpSocket::new_v4()?,
            IpAddr::V6(_) => TcpSocket::new_v6()?,
        };
        // A restarted master gives an agent its port again while old connections linger.
        socket.set_reuseaddr(true)?;
        // Accepted sockets inherit this, so that vanished clients release their connection slots.
        socket.set_keepalive(true)?;
        socket.bind(SocketAddr::new(self.ip, port))?;
        let listener = socket.listen(BACKLOG)?;
        Ok((listener.local_addr()?.port(), listener))
    }
}

fn read_sysctl(setting: &str) -> Option<String> {
    let text = std::fs::read_to_string(format!("/proc/sys/{setting}")).ok()?;
    Some(text.trim().to_owned())
}

/// The range from which the kernel picks free ports.
fn ephemeral_port_range() -> Option<RangeInclusive<u16>> {
    let text = read_sysctl("net/ipv4/ip_local_port_range")?;
    let mut ends = text.split_whitespace().map(str::parse);
    Some(ends.next()?.ok()?..=ends.next()?.ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_agent_gets_its_port_again_and_none_outside_the_range() {
        let any = RelayPorts::new(&MasterConfig::default(), "master");
        let (url, listener) = any.open(Some(5050)).unwrap();
        let port = listener.local_addr().unwrap().port();
        assert_ne!(port, 5050);
        let config = MasterConfig {
            relay_ports: Some(port..=port),
            ..MasterConfig::default()
        };
        let full = RelayPorts::new(&config, "master").open(None).unwrap_err();
        assert!(full.message().contains("--relay-ports"), "{full}");
        drop(listener);
        assert_eq!(any.open(Some(port.into())).unwrap().0, url);
    }
}
