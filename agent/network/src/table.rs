//! Keeps the nftables table consistent with the assignments, even if other programs change the
//! firewall.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use nix::errno::Errno;
use tracing::{info, warn};

use crate::assignments::{NetworkAssignments, PublishedHostPort};
use crate::kernel::{Netfilter, NftTableChange, NftablesWatch};
use crate::networks::{NetworkManager, blocking, lock};
use crate::ports::AbortOnDropTask;
use crate::request::Protocol;
use crate::subnet::Subnet;

/// A change of the assignments that the table must reflect.
#[derive(Debug)]
pub(crate) enum PortRulesChange {
    Recreate,
    Published(Vec<PublishedHostPort>),
    Withdrawn(Vec<PublishedHostPort>),
}

/// The agent's table, and the warnings already logged about it.
#[derive(Debug, Default)]
pub(crate) struct Firewall {
    pub(crate) table: Netfilter,
    logged_warnings: BTreeSet<String>,
    watched: Option<AbortOnDropTask>,
    pub(crate) has_left: bool,
}

impl Firewall {
    /// Stops recreating the table.
    pub(crate) fn leave(&mut self) {
        self.watched = None;
        self.has_left = true;
    }

    /// Logs a warning once, because it would be the same for every container.
    fn warn_once(&mut self, message: String) {
        if !self.logged_warnings.contains(&message) {
            warn!("{message}");
            self.logged_warnings.insert(message);
        }
    }
}

impl NetworkManager {
    /// Updates the table. Blocks. If nftables is missing or not permitted, the agent proxies all
    /// traffic itself.
    pub(crate) fn change_table(
        &self,
        subnet: Subnet,
        decide: impl FnOnce(&mut NetworkAssignments) -> PortRulesChange,
    ) {
        let mut firewall = lock(&self.firewall);
        if firewall.has_left {
            return;
        }
        let change = decide(&mut lock(&self.assignments));
        let table = &mut firewall.table;
        let changed = match &change {
            PortRulesChange::Published(ports) | PortRulesChange::Withdrawn(ports)
                if ports.is_empty() =>
            {
                Ok(())
            }
            PortRulesChange::Published(ports) => {
                table.change(&self.names, &NftTableChange::Publish(ports))
            }
            PortRulesChange::Withdrawn(ports) => {
                table.change(&self.names, &NftTableChange::Withdraw(ports))
            }
            PortRulesChange::Recreate => Err(Errno::ENOENT),
        };
        // Another program may have flushed the firewall. In that case the table is recreated.
        let changed = changed.or_else(|_| {
            let published = lock(&self.assignments).published();
            table.change(&self.names, &NftTableChange::Recreate(subnet, &published))
        });
        if let Err(error) = changed {
            firewall.warn_once(format!(
                "the agent cannot use nftables ({}): containers can reach only this machine, and \
                 see the agent's address instead of their clients'",
                error.desc()
            ));
        }
        drop(firewall);
        self.forget_connections(&change);
    }

    /// Deletes conntrack entries that would otherwise outlive the change.
    fn forget_connections(&self, change: &PortRulesChange) {
        let mut connections = lock(&self.connections);
        match change {
            PortRulesChange::Recreate => {}
            PortRulesChange::Published(ports) => {
                let datagrams = ports
                    .iter()
                    .filter(|one| one.port.protocol == Protocol::Udp);
                for one in datagrams {
                    let _ = connections.forget_datagrams(one.port.host_port);
                }
            }
            PortRulesChange::Withdrawn(ports) => {
                let addresses: BTreeSet<_> = ports.iter().map(|one| one.address).collect();
                for address in addresses {
                    let _ = connections.forget_answers(address);
                }
            }
        }
    }

    /// Repairs the table now, and whenever the firewall changes.
    pub(crate) async fn maintain_table(self: &Arc<Self>, subnet: Subnet) {
        /// Debounces firewall changes, which come in bursts.
        const PAUSE: Duration = Duration::from_millis(100);
        let repair = move |agent: Arc<Self>| {
            blocking(move || {
                agent.repair_table(subnet);
                Ok(())
            })
        };
        let watching = NftablesWatch::new();
        let _ = repair(self.clone()).await;
        let agent = Arc::downgrade(self);
        let watched = tokio::spawn(async move {
            let Ok(watch) = watching else { return };
            while watch.changed().await.is_ok() {
                tokio::time::sleep(PAUSE).await;
                let Some(agent) = agent.upgrade() else { return };
                let _ = repair(agent).await;
            }
        });
        lock(&self.firewall).watched = Some(AbortOnDropTask::new(watched));
    }

    fn repair_table(self: &Arc<Self>, subnet: Subnet) {
        self.repair_forwarding();
        if let Some(cluster) = &self.cluster {
            cluster.repair(self);
        }
        let is_there = lock(&self.firewall).table.has_agent_table(&self.names);
        if is_there == Ok(false) {
            info!("the nftables rules for containers were removed; recreating them");
            self.change_table(subnet, |_| PortRulesChange::Recreate);
        }
        let mut firewall = lock(&self.firewall);
        if firewall.has_left {
            return;
        }
        // If nftables is unavailable, that has already been logged.
        for advice in firewall
            .table
            .open_other_firewalls(&self.names)
            .unwrap_or_default()
        {
            firewall.warn_once(advice);
        }
    }
}
