//! The `hosts`, `hostname` and `resolv.conf` of a container.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use allotment_images::run_options::HOST_GATEWAY;
use allotment_network::Dns;

use crate::spec::ContainerLaunch;
use crate::spec::confinement::{ContainerVolume, MountSource};
use crate::spec::network::ContainerNetworkSpec;

const RESOLV_CONF: &str = "/etc/resolv.conf";

const STANDARD_HOSTS: &str = "127.0.0.1\tlocalhost\n\
                              ::1\tlocalhost ip6-localhost ip6-loopback\n\
                              fe00::0\tip6-localnet\n\
                              ff00::0\tip6-mcastprefix\n\
                              ff02::1\tip6-allnodes\n\
                              ff02::2\tip6-allrouters\n";

/// Files that a container finds in `/etc`.
pub(super) struct EtcFiles {
    pub(super) hostname: String,
    /// The name and contents of each.
    pub(super) texts: [(&'static str, String); 3],
}

impl EtcFiles {
    /// `addresses` and `dns` are those of the container's own network, if it has one. Blocks.
    pub(super) fn generate(
        hostname: Option<&str>,
        network: &ContainerNetworkSpec,
        (addresses, gateway): (Option<&[IpAddr]>, Option<IpAddr>),
        dns: Option<Dns>,
    ) -> Self {
        let read_host_file = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let hostname = match hostname {
            Some(name) => name.to_owned(),
            None => (nix::unistd::gethostname()
                .unwrap_or_default()
                .to_string_lossy())
            .into_owned(),
        };
        let mut hosts = match addresses {
            None => read_host_file("/etc/hosts"),
            Some(addresses) => {
                container_hosts_file(&hostname, network.domainname.as_deref(), addresses)
            }
        };
        if !hosts.ends_with('\n') {
            hosts.push('\n');
        }
        let gateway = gateway
            .unwrap_or_else(|| Ipv4Addr::LOCALHOST.into())
            .to_string();
        for (name, address) in &network.hosts {
            let address = if address == HOST_GATEWAY {
                &gateway
            } else {
                address
            };
            hosts.push_str(&format!("{address}\t{name}\n"));
        }
        let resolv = match dns.filter(|dns| *dns != Dns::default()) {
            None => read_host_file(RESOLV_CONF),
            Some(dns) => format_resolv_conf(&dns),
        };
        Self {
            texts: [
                ("hosts", hosts),
                ("hostname", format!("{hostname}\n")),
                (
                    "resolv.conf",
                    override_resolv_conf(&resolv, &requested_dns(network, &resolv)),
                ),
            ],
            hostname,
        }
    }
}

/// Whether the host's `resolv.conf` can be covered for a task without an image. Blocks.
pub(super) fn can_cover_resolv_conf(launch: &ContainerLaunch) -> bool {
    let mut volumes = launch.confinement.volumes.iter();
    !volumes.any(|volume| Path::new(RESOLV_CONF).starts_with(&volume.container_path))
        && Path::new(RESOLV_CONF).is_file()
}

/// A `resolv.conf` for a task without an image.
pub(super) fn resolv_conf_volume(dns: &Dns) -> ContainerVolume {
    ContainerVolume {
        container_path: RESOLV_CONF.to_owned(),
        read_only: true,
        populate: false,
        source: Some(MountSource::Secret(format_resolv_conf(dns).into_bytes())),
    }
}

/// The DNS settings that replace lines of `resolv`, the file that the container would otherwise
/// have.
fn requested_dns(network: &ContainerNetworkSpec, resolv: &str) -> Dns {
    let mut requested = network.dns.clone();
    let has_domains = requested.search.iter().any(|domain| domain != ".");
    if network.keeps_search && has_domains && requested.servers.is_empty() {
        let lines = resolv.lines().map(str::split_whitespace);
        let mut searches = lines.filter_map(|mut words| {
            matches!(words.next(), Some("search" | "domain")).then_some(words)
        });
        for domain in searches.next_back().into_iter().flatten() {
            let mut known = requested.search.iter().chain(&network.scope.search);
            if !known.any(|known| known == domain) {
                requested.search.push(domain.to_owned());
            }
        }
    }
    requested
}

fn container_hosts_file(hostname: &str, domain: Option<&str>, addresses: &[IpAddr]) -> String {
    let names = match (domain, hostname.split_once('.')) {
        (Some(domain), _) => format!("{hostname}.{domain} {hostname}"),
        (None, Some((short, _))) => format!("{hostname} {short}"),
        (None, None) => hostname.to_owned(),
    };
    let container_lines = addresses
        .iter()
        .map(|address| format!("{address}\t{names}\n"));
    STANDARD_HOSTS.to_owned() + &container_lines.collect::<String>()
}

fn format_resolv_conf(dns: &Dns) -> String {
    let servers = dns.servers.iter();
    let mut text: String = servers
        .map(|server| format!("nameserver {server}\n"))
        .collect();
    // The domain `.` means no domain.
    let search = dns.search.iter().filter(|domain| *domain != ".");
    let search: Vec<String> = search.cloned().collect();
    for (word, values) in [("search", &search), ("options", &dns.options)] {
        if !values.is_empty() {
            text.push_str(&format!("{word} {}\n", values.join(" ")));
        }
    }
    text
}

/// Servers, search domains and options each replace only their own lines of a `resolv.conf`.
fn override_resolv_conf(text: &str, requested: &Dns) -> String {
    let is_kept = |line: &&str| match line.split_whitespace().next() {
        Some("nameserver") => requested.servers.is_empty(),
        Some("search" | "domain") => requested.search.is_empty(),
        Some("options") => requested.options.is_empty(),
        _ => true,
    };
    let retained_lines = text.lines().filter(is_kept).map(|line| format!("{line}\n"));
    retained_lines.collect::<String>() + &format_resolv_conf(requested)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_domains_alone_keep_the_name_servers() {
        let host = "nameserver 192.0.2.1\ndomain old\noptions ndots:2";
        let search = |domain: &str| Dns {
            search: vec![domain.to_owned()],
            ..Dns::default()
        };
        let kept = "nameserver 192.0.2.1\noptions ndots:2\n";
        assert_eq!(
            override_resolv_conf(host, &search("new")),
            format!("{kept}search new\n")
        );
        assert_eq!(override_resolv_conf(host, &search(".")), kept);
    }

    #[test]
    fn a_task_of_a_group_searches_its_own_domains_and_then_the_hosts() {
        let mut network = ContainerNetworkSpec {
            keeps_search: true,
            ..ContainerNetworkSpec::default()
        };
        network.dns.search = vec!["svc.zone".to_owned(), "b".to_owned()];
        network.scope.search = vec!["f.allot".to_owned()];
        let usual = "nameserver 10.213.0.1\nsearch f.allot a b\n";
        assert_eq!(
            requested_dns(&network, usual).search,
            ["svc.zone", "b", "a"]
        );
        network.dns.servers = vec![[192, 0, 2, 1].into()];
        assert_eq!(requested_dns(&network, usual).search, ["svc.zone", "b"]);
    }
}
