//! Detaching a container from its network.

use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use tracing::warn;

use crate::assignments::{NetworkAssignments, NetworkProvider};
use crate::cni::Attachment;
use crate::kernel;
use crate::networks::{NetworkManager, blocking, lock};
use crate::table::PortRulesChange;

impl NetworkManager {
    /// Detaches a container, and keeps its network namespace for the next one if it can be reused.
    pub(crate) async fn recycle(self: &Arc<Self>, container: &str) {
        const SPARE_AGING_INTERVAL: Duration = Duration::from_secs(30);
        let by = lock(&self.assignments)
            .get(container)
            .map(|record| record.by.clone());
        let Some(NetworkProvider::Agent(address)) = by else {
            return self.detach(container).await;
        };
        let namespace = lock(&self.namespaces).remove(container);
        let quiet = match namespace {
            Some(namespace) => kernel::if_reusable(namespace).await,
            None => None,
        };
        // Keep the namespace before the address is released to other containers.
        let needs_aging_task = quiet.is_some_and(|quiet| lock(&self.spares).keep(address, quiet));
        self.detach(container).await;
        if needs_aging_task {
            let agent = Arc::downgrade(self);
            tokio::spawn(async move {
                loop {
                    tokio::time::sleep(SPARE_AGING_INTERVAL).await;
                    match agent.upgrade() {
                        Some(agent) if lock(&agent.spares).age() => {}
                        _ => return,
                    }
                }
            });
        }
    }

    /// Releases all network resources of a container.
    pub(crate) async fn detach(self: &Arc<Self>, container: &str) {
        let Some(record) = lock(&self.assignments).get(container).cloned() else {
            return;
        };
        if !record.ports.is_empty() {
            self.withdraw(container).await;
        }
        let served = lock(&self.proxies).remove(container);
        for served in served.into_iter().flatten() {
            served.stop().await;
        }
        match record.by {
            NetworkProvider::Agent(_) => {
                lock(&self.namespaces).remove(container);
                self.store.remove(container);
            }
            NetworkProvider::Plugins(attachment) => {
                self.clone()
                    .clean_up(container.to_owned(), attachment)
                    .await
            }
        }
        if lock(&self.requested_firewalls).remove(container) {
            // Before its address is reused. The upkeep repeats a failure.
            let agent = self.clone();
            let _ = blocking(move || Ok(agent.install_firewalls()?)).await;
        }
        lock(&self.assignments).release(container);
        if record.scope.closed_for.is_some() {
            // If it fails, the next change of the table removes the rule.
            self.with_cluster(|cluster, agent| cluster.close(agent))
                .await;
        }
        self.released.notify_waiters();
    }

    /// Stops forwarding a container's ports.
    async fn withdraw(self: &Arc<Self>, container: &str) {
        let Some(subnet) = self.range.get().copied() else {
            return;
        };
        let (agent, container) = (self.clone(), container.to_owned());
        let withdraw = move || {
            let close = |assignments: &mut NetworkAssignments| {
                PortRulesChange::Withdrawn(assignments.withdraw_ports(&container))
            };
            agent.change_table(subnet, close);
            Ok(())
        };
        let _ = blocking(withdraw).await;
    }

    /// Has the CNI plugins remove the container's network. Returns after the first attempt, and
    /// retries in the background.
    pub(crate) async fn clean_up(self: Arc<Self>, container: String, attachment: Box<Attachment>) {
        const PAUSE: Duration = Duration::from_secs(10);
        const TRIES: u32 = 6;
        let namespace = lock(&self.namespaces).remove(&container);
        let (agent, exited) = (self.clone(), attachment.clone());
        let withdraw = move || {
            agent.stop_forwarding_for(&exited);
            Ok(())
        };
        let _ = blocking(withdraw).await;
        let plugin_dirs = self.settings.cni_plugin_dirs.clone();
        let try_once = async move |agent: &Self| {
            let namespace = namespace.as_ref().map(AsFd::as_fd);
            let removed = attachment.remove(&container, namespace, &plugin_dirs).await;
            match &removed {
                Ok(()) => agent.store.remove(&container),
                Err(error) => {
                    warn!(%container, why = %error, "CNI plugins have not removed the container's network yet")
                }
            }
            removed.is_ok()
        };
        if try_once(&self).await {
            return;
        }
        tokio::spawn(async move {
            for n in 0..TRIES {
                tokio::time::sleep(PAUSE * 2_u32.pow(n)).await;
                if try_once(&self).await {
                    return;
                }
            }
            // The record is still on disk, so the next agent retries.
        });
    }
}
