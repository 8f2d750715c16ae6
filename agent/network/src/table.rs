//! Keeps the nftables table consistent with the assignments, even if other programs change the
//! firewall.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use nix::errno::Errno;
use tracing::{info, warn};

use crate::books::{Books, Published};
use crate::kernel::{Netfilter, Rules, Watch};
use crate::networks::{Agent, blocking, lock};
use crate::ports::Served;
use crate::request::Protocol;
use crate::subnet::Subnet;

/// A change of the assignments that the table must reflect.
#[derive(Debug)]
pub(crate) enum Change {
    Whole,
    Published(Vec<Published>),
    Withdrawn(Vec<Published>),
}

/// The agent's table, and the warnings already logged about it.
#[derive(Debug, Default)]
pub(crate) struct Firewall {
    pub(crate) table: Netfilter,
    told: BTreeSet<String>,
    watched: Option<Served>,
    pub(crate) has_left: bool,
}

impl Firewall {
    /// Stops recreating the table.
    pub(crate) fn leave(&mut self) {
        self.watched = None;
        self.has_left = true;
    }

    /// Logs a warning once, because it would be the same for every container.
    fn tell(&mut self, what: String) {
        if !self.told.contains(&what) {
            warn!("{what}");
            self.told.insert(what);
        }
    }
}

impl Agent {
    /// Updates the table. Blocks. If nftables is missing or not permitted, the agent proxies all
    /// traffic itself.
    pub(crate) fn change_table(&self, subnet: Subnet, decide: impl FnOnce(&mut Books) -> Change) {
        let mut firewall = lock(&self.firewall);
        if firewall.has_left {
            return;
        }
        let change = decide(&mut lock(&self.books));
        let table = &mut firewall.table;
        let changed = match &change {
            Change::Published(ports) | Change::Withdrawn(ports) if ports.is_empty() => Ok(()),
            Change::Published(ports) => table.change(&self.names, &Rules::Publish(ports)),
            Change::Withdrawn(ports) => table.change(&self.names, &Rules::Withdraw(ports)),
            Change::Whole => Err(Errno::ENOENT),
        };
        // Another program may have flushed the firewall. In that case the table is recreated.
        let changed = changed.or_else(|_| {
            let published = lock(&self.books).published();
            table.change(&self.names, &Rules::Whole(subnet, &published))
        });
        if let Err(error) = changed {
            firewall.tell(format!(
                "the agent cannot use nftables ({}): containers can reach only this machine, and \
                 see the agent's address instead of their clients'",
                error.desc()
            ));
        }
        drop(firewall);
        self.forget_connections(&change);
    }

    /// Deletes conntrack entries that would otherwise outlive the change.
    fn forget_connections(&self, change: &Change) {
        let mut connections = lock(&self.connections);
        match change {
            Change::Whole => {}
            Change::Published(ports) => {
                let datagrams = ports
                    .iter()
                    .filter(|one| one.port.protocol == Protocol::Udp);
                for one in datagrams {
                    let _ = connections.forget_datagrams(one.port.host_port);
                }
            }
            Change::Withdrawn(ports) => {
                let addresses: BTreeSet<_> = ports.iter().map(|one| one.address).collect();
                for address in addresses {
                    let _ = connections.forget_answers(address);
                }
            }
        }
    }

    /// Repairs the table now, and whenever the firewall changes.
    pub(crate) async fn keep_table(self: &Arc<Self>, subnet: Subnet) {
        /// Debounces firewall changes, which come in bursts.
        const PAUSE: Duration = Duration::from_millis(100);
        let mend = move |agent: Arc<Self>| {
            blocking(move || {
                agent.mend_table(subnet);
                Ok(())
            })
        };
        let watching = Watch::new();
        let _ = mend(self.clone()).await;
        let agent = Arc::downgrade(self);
        let watched = tokio::spawn(async move {
            let Ok(watch) = watching else { return };
            while watch.changed().await.is_ok() {
                tokio::time::sleep(PAUSE).await;
                let Some(agent) = agent.upgrade() else { return };
                let _ = mend(agent).await;
            }
        });
        lock(&self.firewall).watched = Some(Served::new(watched));
    }

    fn mend_table(self: &Arc<Self>, subnet: Subnet) {
        self.mend_forwarding();
        if let Some(cluster) = &self.cluster {
            cluster.mend(self);
        }
        let is_there = lock(&self.firewall).table.is_there(&self.names);
        if is_there == Ok(false) {
            info!("the nftables rules for containers were removed; recreating them");
            self.change_table(subnet, |_| Change::Whole);
        }
        let mut firewall = lock(&self.firewall);
        if firewall.has_left {
            return;
        }
        // If nftables is unavailable, that has already been logged.
        for advice in firewall.table.pass_others(&self.names).unwrap_or_default() {
            firewall.tell(advice);
        }
    }
}
