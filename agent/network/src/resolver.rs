//! Chooses the DNS servers for containers.

use std::net::{IpAddr, Ipv4Addr};

use crate::request::Dns;

/// The host's configuration, and the upstream configuration of `systemd-resolved` where that is the
/// stub resolver.
const FILES: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];

/// Servers and search domains of this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Resolver {
    /// The configuration with the servers that containers can reach directly.
    pub(crate) dns: Dns,
    /// If containers can reach no server: the one that the host uses, on its loopback or over IPv6.
    pub(crate) host_only_server: Option<IpAddr>,
}

impl Resolver {
    /// Read again for each container, because networks change.
    pub(crate) fn of_this_machine() -> Self {
        let read = |file| std::fs::read_to_string(file).unwrap_or_default();
        let [first, second] = FILES.map(read);
        Self::choose(&first, &second)
    }

    /// The DNS servers that programs on this host use.
    pub(crate) fn servers_of_this_machine() -> Vec<IpAddr> {
        let mut servers = parse(&std::fs::read_to_string(FILES[0]).unwrap_or_default()).servers;
        if servers.is_empty() {
            servers.push(Ipv4Addr::LOCALHOST.into());
        }
        servers
    }

    fn choose(first: &str, second: &str) -> Self {
        let is_reachable = |server: &IpAddr| server.is_ipv4() && !server.is_loopback();
        let reachable = |mut dns: Dns| {
            dns.servers.retain(is_reachable);
            dns
        };
        let machine = parse(first);
        // Without a server, programs query 127.0.0.1 (resolv.conf(5)).
        let first_server = machine.servers.first().copied();
        let first_server = first_server.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST));
        let mut dns = reachable(machine);
        if dns.servers.is_empty() {
            dns.servers = reachable(parse(second)).servers;
        }
        let host_only_server = dns.servers.is_empty().then_some(first_server);
        Self {
            dns,
            host_only_server,
        }
    }
}

/// Parses resolv.conf(5). The last `search` or `domain` line wins.
fn parse(text: &str) -> Dns {
    let mut dns = Dns::default();
    for line in text.lines() {
        let mut words = line.split_whitespace();
        let keyword = words.next().unwrap_or_default();
        let words = words.map(str::to_owned);
        match keyword {
            "nameserver" => {
                // An interface name after `%` is meaningless in another namespace.
                dns.servers
                    .extend(words.take(1).filter_map(|word| word.parse::<IpAddr>().ok()));
            }
            "search" | "domain" => dns.search = words.collect(),
            "options" => dns.options.extend(words),
            _ => {}
        }
    }
    dns
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_servers_are_replaced_by_their_upstreams() {
        let first =
            "# systemd\nnameserver 127.0.0.53\noptions edns0 trust-ad\nsearch a.example b\n";
        let resolver = Resolver::choose(first, "nameserver 192.0.2.1\nnameserver 2001:db8::1\n");
        assert_eq!(resolver.host_only_server, None);
        assert_eq!(resolver.dns.servers, [IpAddr::from([192, 0, 2, 1])]);
        assert_eq!(resolver.dns.search, ["a.example", "b"]);
        assert_eq!(resolver.dns.options, ["edns0", "trust-ad"]);
    }

    #[test]
    fn a_host_only_server_is_proxied_by_the_host() {
        for (file, server) in [
            ("nameserver 127.0.0.1\nnonsense", "127.0.0.1"),
            ("nameserver 2001:db8::1", "2001:db8::1"),
            ("", "127.0.0.1"),
        ] {
            let resolver = Resolver::choose(file, "");
            assert_eq!(resolver.host_only_server, server.parse().ok());
            assert!(resolver.dns.servers.is_empty());
        }
        let resolver = Resolver::choose("nameserver fe80::1%eth0\nnameserver 192.0.2.1", "");
        assert_eq!(resolver.dns.servers.len(), 1);
        assert_eq!(resolver.host_only_server, None);
    }
}
