//! The firewalls that frameworks set for their task groups (`Firewall` in `group_control.proto`).
//!
//! They are stored in one file, so that the next agent can repair and change the table. A reboot
//! ends their groups, so the file is not synced.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::Path;

use allotment_files::internal::{FileMode, replace_unsynced};
use allotment_proto::allot::Firewall;
use allotment_proto::groups::FIREWALL_RULES_MAX as RULES_MAX;
use prost::Message;
use tracing::warn;

use crate::assignments::NetworkProvider;
use crate::error::KernelNetworkError;
use crate::kernel::{GroupFirewallTable, Netfilter};
use crate::networks::{NetworkManager, lock};

const FILE: &str = "firewalls";

/// The most set elements of one framework on one agent.
const ADDRESSES_MAX: usize = 500_000;

/// Why a framework's firewall is rejected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FirewallError {
    #[error("a rule names the peers {index}, which the firewall lacks")]
    UnknownPeers { index: u32 },
    #[error(
        "protocol {protocol} has no ports {first} to {last}; use TCP, UDP or SCTP, up to 65535"
    )]
    Ports {
        protocol: u32,
        first: u32,
        last: u32,
    },
    #[error(
        "the firewall needs {n_rules} rules and {n_addresses} addresses on one agent, and the \
         limits are {RULES_MAX} and {ADDRESSES_MAX}; use fewer ports or address ranges"
    )]
    TooLarge { n_rules: usize, n_addresses: usize },
}

/// Validates a firewall.
///
/// # Errors
/// [`FirewallError`].
pub fn check_firewall(firewall: &Firewall) -> Result<(), FirewallError> {
    let lists = firewall
        .groups
        .iter()
        .flat_map(|it| it.incoming.iter().chain(&it.outgoing));
    let n_rules = firewall.n_rules();
    for rule in lists.flat_map(|list| &list.allow) {
        if let Some(index) = rule.peers.filter(|it| *it as usize >= firewall.peers.len()) {
            return Err(FirewallError::UnknownPeers { index });
        }
        for ports in &rule.ports {
            let (protocol, first, last) = (ports.protocol, ports.first, ports.last);
            if ![6, 17, 132].contains(&protocol) || first > last || last > u16::MAX.into() {
                return Err(FirewallError::Ports {
                    protocol,
                    first,
                    last,
                });
            }
        }
    }
    let n_addresses = firewall.peers.iter().map(|it| it.addresses.len()).sum();
    if n_rules > RULES_MAX || n_addresses > ADDRESSES_MAX {
        return Err(FirewallError::TooLarge {
            n_rules,
            n_addresses,
        });
    }
    Ok(())
}

/// By framework id. Each group's `executor_id` is the name of its network.
#[derive(Clone, PartialEq, Message)]
struct StoredFirewalls {
    #[prost(btree_map = "string, message", tag = "1")]
    by_framework: BTreeMap<String, Firewall>,
}

/// What frameworks have requested.
#[derive(Debug)]
pub(crate) struct RequestedFirewalls(StoredFirewalls);

/// What the kernel has. Lock it before the cluster's table, the requests and the assignments.
#[derive(Debug, Default)]
pub(crate) struct InstalledFirewalls {
    /// `None` if the table must be replaced.
    table: Option<GroupFirewallTable>,
    netfilter: Netfilter,
}

impl RequestedFirewalls {
    /// Reads those of an earlier agent, for the groups that still run. Blocks.
    pub(crate) fn read(directory: &Path, live: &BTreeSet<String>) -> Self {
        let bytes = std::fs::read(directory.join(FILE)).unwrap_or_default();
        let mut stored = StoredFirewalls::decode(&*bytes).unwrap_or_default();
        stored.by_framework.retain(|_, firewall| {
            firewall
                .groups
                .retain(|group| live.contains(&group.executor_id));
            !firewall.groups.is_empty()
        });
        Self(stored)
    }

    pub(crate) fn set(&mut self, framework: &str, firewall: Firewall) {
        match firewall.groups.is_empty() {
            true => self.0.by_framework.remove(framework),
            false => self.0.by_framework.insert(framework.to_owned(), firewall),
        };
    }

    pub(crate) fn names(&self, container: &str) -> bool {
        let mut groups = self.0.by_framework.values().flat_map(|it| &it.groups);
        groups.any(|group| group.executor_id == container)
    }

    /// Forgets a network that is gone. Returns whether it had a firewall.
    pub(crate) fn remove(&mut self, container: &str) -> bool {
        let is_named = self.names(container);
        self.0.by_framework.retain(|_, firewall| {
            firewall
                .groups
                .retain(|group| group.executor_id != container);
            !firewall.groups.is_empty()
        });
        is_named
    }
}

impl NetworkManager {
    /// Makes the table match the requests and the containers' addresses. Blocks.
    pub(crate) fn install_firewalls(&self) -> Result<(), KernelNetworkError> {
        let installed = &mut *lock(&self.installed_firewalls);
        let requested = lock(&self.requested_firewalls).0.clone();
        let file = self.store.directory().join(FILE);
        if requested.by_framework.is_empty() && !file.exists() && installed.table.is_none() {
            return Ok(());
        }
        let wanted = self.firewall_table(&requested);
        if installed.table.as_ref() == Some(&wanted) {
            return Ok(());
        }
        // First, so that the next agent removes a table that it no longer needs.
        if let Err(error) = replace_unsynced(&file, &requested.encode_to_vec(), FileMode::Umask) {
            warn!(file = %file.display(), %error, "cannot save the groups' firewalls");
        }
        installed.table = None;
        let replaced = installed.netfilter.protect_groups(&self.names, &wanted);
        replaced.map_err(|error| KernelNetworkError::Call {
            action: "install the firewall of a task group with nftables",
            error,
        })?;
        if requested.by_framework.is_empty() {
            let _ = std::fs::remove_file(file);
        } else {
            installed.table = Some(wanted);
        }
        Ok(())
    }

    /// Retries a failure, and restores a table that the host's firewall has removed. Blocks.
    pub(crate) fn repair_firewalls(&self) -> Result<(), KernelNetworkError> {
        {
            let InstalledFirewalls { table, netfilter } = &mut *lock(&self.installed_firewalls);
            if table.as_ref().is_some_and(|it| {
                it.is_empty() || netfilter.has_group_firewall(&self.names) != Ok(false)
            }) {
                return Ok(());
            }
            *table = None;
        }
        self.install_firewalls()
    }

    fn firewall_table(&self, requested: &StoredFirewalls) -> GroupFirewallTable {
        let gateways = self
            .cluster
            .as_ref()
            .map(|it| it.gateways())
            .unwrap_or_default();
        let assignments = lock(&self.assignments);
        let address_of = |name: &str| -> Option<Ipv4Addr> {
            match assignments.get(name)?.by {
                NetworkProvider::Agent(address) => Some(address),
                NetworkProvider::Plugins(_) => None,
            }
        };
        GroupFirewallTable::new(requested.by_framework.values(), address_of, &gateways)
    }
}
