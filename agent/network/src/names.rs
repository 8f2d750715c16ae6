//! The names of an agent's links and rules, chosen so that several agents on one host do not
//! interfere.

use std::net::Ipv4Addr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The prefix of all agents' link names.
pub(crate) const LINK_PREFIX: &str = "allot";

/// The link and table names of one agent, derived from its directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AgentNetworkNames(String);

impl AgentNetworkNames {
    /// The path must be canonical, or a restarted agent would not recognize its own names.
    pub(crate) fn of(directory: &Path) -> Self {
        // A link's name has at most 15 bytes, and the last four are for the container.
        let mut rest = crc32fast::hash(directory.as_os_str().as_bytes());
        let mut name = LINK_PREFIX.to_owned();
        for _ in 0..6 {
            name.extend(char::from_digit(rest % 36, 36));
            rest /= 36;
        }
        Self(name)
    }

    /// The link that has the gateway's address, and the nftables table.
    pub(crate) fn agent(&self) -> &str {
        &self.0
    }

    /// The prefix of the links of this agent's containers.
    pub(crate) fn links(&self) -> String {
        format!("{}-", self.0)
    }

    /// The host's end of the link to the container with this address.
    pub(crate) fn link(&self, address: Ipv4Addr) -> String {
        format!("{}{}", self.links(), address.octets()[3])
    }

    /// The VXLAN device. Rules for the links of containers apply to it too.
    pub(crate) fn tunnel(&self) -> String {
        format!("{}v", self.links())
    }

    /// The nftables table of the load balancer.
    pub(crate) fn balancer(&self) -> String {
        format!("{}-lb", self.0)
    }

    /// The nftables table of closed containers.
    pub(crate) fn closed(&self) -> String {
        format!("{}-closed", self.0)
    }

    /// The nftables table of task groups' firewalls.
    pub(crate) fn group_firewall(&self) -> String {
        format!("{}-groups", self.0)
    }

    /// Whether a link leads to a container of this agent.
    pub(crate) fn is_container(&self, link: &str) -> bool {
        link.starts_with(&self.links())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_differ_by_directory_and_fit_a_link_name() {
        let names =
            ["/a", "/b", "/var/lib/allot/agent"].map(|f| AgentNetworkNames::of(Path::new(f)));
        assert!(names[0] != names[1] && names[1] != names[2]);
        for names in names {
            let link = names.link(Ipv4Addr::new(10, 213, 7, 254));
            assert!(link.len() <= 15 && names.is_container(&link), "{link}");
            assert!(!names.is_container(names.agent()));
        }
    }
}
