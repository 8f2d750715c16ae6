//! Recovery after an earlier agent stopped at any point, and cleanup when the agent leaves
//! permanently.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tracing::warn;

use crate::assignments::{ContainerNetworkRecord, NetworkProvider};
use crate::error::{ContainerNetworkError, HostPortError};
use crate::kernel::{self, NftTableChange};
use crate::networks::{NetworkManager, blocking, lock};
use crate::ports::BoundPort;
use crate::request::HostPortMapping;
use crate::subnet::Subnet;
use crate::table::PortRulesChange;

impl NetworkManager {
    /// Recovers the networks. The assignments hold the containers that still run, and `dead` those
    /// that exited meanwhile. `has_tasks` includes tasks on the host's network.
    pub(crate) async fn resume(
        self: &Arc<Self>,
        dead: BTreeMap<String, ContainerNetworkRecord>,
        has_tasks: bool,
    ) {
        let live: Vec<(String, ContainerNetworkRecord)> = {
            let assignments = lock(&self.assignments);
            let records = assignments.records();
            records
                .map(|(name, record)| (name.clone(), record.clone()))
                .collect()
        };
        let keeps_gateway = !live.is_empty() || self.serves_cluster(has_tasks);
        let wanted = self.wanted_links(&live, keeps_gateway);
        let agent = self.clone();
        let removed = blocking(move || agent.remove_leftovers(&wanted));
        if let Err(error) = removed.await {
            warn!(why = %error, "cannot remove the network interfaces of a previous agent run");
        }
        for (container, record) in dead {
            match record.by {
                NetworkProvider::Agent(_) => self.store.remove(&container),
                NetworkProvider::Plugins(attachment) => {
                    tokio::spawn(self.clone().clean_up(container, attachment));
                }
            }
        }
        if let Some(subnet) = self.store.subnet().filter(|_| keeps_gateway) {
            self.recover_live_containers(subnet, live).await;
        } else {
            self.with_cluster(|cluster, agent| cluster.activate(agent, None))
                .await;
        }
    }

    /// Whether an earlier agent's gateway is needed without containers. It is removed if the agent
    /// should have another subnet.
    fn serves_cluster(&self, has_tasks: bool) -> bool {
        let (Some(cluster), Some(local_subnet)) = (&self.cluster, self.store.subnet()) else {
            return false;
        };
        let is_right = self.settings.pool.contains(local_subnet.at(0))
            && cluster
                .assigned()
                .is_none_or(|assigned| assigned == local_subnet);
        (cluster.is_eager() || has_tasks) && is_right && kernel::has_link(self.names.agent())
    }

    /// Cleans up as the next agent would if no container were running.
    pub(crate) async fn leave(self: &Arc<Self>) {
        let names: Vec<String> = {
            let assignments = lock(&self.assignments);
            assignments
                .records()
                .map(|(name, _)| name.clone())
                .collect()
        };
        for name in names {
            self.detach(&name).await;
        }
        lock(&self.spares).clear();
        self.with_cluster(|cluster, _| cluster.leave()).await;
        lock(&self.firewall).leave();
        let agent = self.clone();
        let removed = blocking(move || agent.remove_leftovers(&BTreeSet::new()));
        if let Err(error) = removed.await {
            warn!(why = %error, "cannot remove the agent's network interfaces");
        }
    }

    fn wanted_links(
        &self,
        live: &[(String, ContainerNetworkRecord)],
        keeps_gateway: bool,
    ) -> BTreeSet<String> {
        let tunnel = self.cluster.as_ref().map(|_| self.names.tunnel());
        let agent_links = tunnel.into_iter().chain([self.names.agent().to_owned()]);
        let agent_links = agent_links.filter(|_| keeps_gateway);
        let links = live.iter().filter_map(|(_, record)| match record.by {
            NetworkProvider::Agent(address) => Some(self.names.link(address)),
            NetworkProvider::Plugins(_) => None,
        });
        agent_links.chain(links).collect()
    }

    fn remove_leftovers(&self, wanted: &BTreeSet<String>) -> Result<(), ContainerNetworkError> {
        if wanted.is_empty() && self.store.subnet().is_some() {
            // Usually the table does not exist.
            let mut firewall = lock(&self.firewall);
            let _ = firewall.table.change(&self.names, &NftTableChange::None);
            let _ = firewall.table.restore_other_firewalls(&self.names);
        }
        if !wanted.is_empty() && self.cluster.is_none() {
            // The earlier agent may have taken part in the cluster network.
            let _ = lock(&self.firewall)
                .table
                .change(&self.names, &NftTableChange::NoBalancer);
        }
        let mut links = kernel::links(&self.names)?;
        links.retain(|link| !wanted.contains(link));
        kernel::remove_links(&links)?;
        if wanted.is_empty()
            && let Err(error) = self.stop_forwarding()
        {
            warn!(%error, "cannot disable IP forwarding again");
        }
        Ok(())
    }

    /// Recovers running containers. Their links and rules outlived the agent, but its sockets did
    /// not.
    async fn recover_live_containers(
        self: &Arc<Self>,
        subnet: Subnet,
        live: Vec<(String, ContainerNetworkRecord)>,
    ) {
        let agent = self.clone();
        let held = blocking(move || {
            let held = kernel::hold_subnet(&agent.names, subnet);
            agent.forward();
            agent.change_table(subnet, |_| PortRulesChange::Recreate);
            if let Some(cluster) = &agent.cluster {
                cluster.activate(&agent, Some(subnet));
            }
            Ok(held?)
        });
        if let Err(error) = held.await {
            warn!(why = %error, "containers may have lost outbound connectivity");
        }
        let _ = self.range.set(subnet);
        self.maintain_table(subnet).await;
        for (container, record) in live {
            let Some(address) = record.address() else {
                continue;
            };
            for port in record.ports {
                match bind_again(port).await {
                    Ok(bound) => self.serve(&container, [(port, bound)], address),
                    Err(error) => {
                        warn!(%container, why = %error, "cannot forward a published port from 127.0.0.1 to the container");
                    }
                }
            }
        }
        self.resolver(subnet).await;
    }
}

/// An agent that was just killed may still hold its sockets.
async fn bind_again(port: HostPortMapping) -> Result<BoundPort, HostPortError> {
    const TRIES: usize = 10;
    const PAUSE: Duration = Duration::from_millis(20);
    for _ in 1..TRIES {
        if let Ok(bound) = BoundPort::publish(port) {
            return Ok(bound);
        }
        tokio::time::sleep(PAUSE).await;
    }
    BoundPort::publish(port)
}
