//! IP forwarding: enabled for containers, and for nothing else.
//!
//! A host that already forwards is left alone. Otherwise the agent installs a
//! [`ForwardingGuardChange`] first, and keeps a record of it, because a firewall reload can remove
//! the table. The last agent to remove its links disables forwarding again. All functions block.

use std::io;
use std::net::{IpAddr, Ipv4Addr};

use tracing::warn;

use crate::assignments::NetworkProvider;
use crate::cni::Attachment;
use crate::kernel::{self, ForwardingGuardChange};
use crate::networks::{NetworkManager, lock};

impl NetworkManager {
    /// Lets the host forward the packets of all current containers.
    pub(crate) fn forward(&self) {
        if let Err(error) = self.try_forward() {
            warn!(%error, "cannot set up IP forwarding: containers may reach only this host");
        }
    }

    fn try_forward(&self) -> io::Result<()> {
        let _host_lock = kernel::lock_host();
        let mut firewall = lock(&self.firewall);
        let is_on = kernel::is_forwarding()?;
        let is_ours = !is_on || self.enabled_forwarding() || firewall.table.has_guard() == Ok(true);
        if !is_ours || firewall.has_left {
            return Ok(());
        }
        let cni_addresses: Vec<Ipv4Addr> = lock(&self.assignments)
            .records()
            .flat_map(|(_, record)| match &record.by {
                NetworkProvider::Plugins(attachment) => addresses(attachment),
                NetworkProvider::Agent(_) => Vec::new(),
            })
            .collect();
        // Recorded first: after a kill, the next agent removes only a guard that it has a record of.
        let was_recorded = self.enabled_forwarding();
        self.store.write_forwarding(Some(&kernel::instance()?))?;
        if let Err(error) = firewall
            .table
            .change_guard(&ForwardingGuardChange::Install(&cni_addresses))
        {
            if !was_recorded {
                self.store.write_forwarding(None)?;
            }
            return Err(error.into());
        }
        if !is_on {
            kernel::set_forwarding(true)?;
        }
        Ok(())
    }

    /// Restores the guard after a firewall reload.
    pub(crate) fn repair_forwarding(&self) {
        if self.enabled_forwarding() && lock(&self.firewall).table.has_guard() == Ok(false) {
            self.forward();
        }
    }

    /// Stops forwarding for a CNI container that has exited.
    pub(crate) fn stop_forwarding_for(&self, attachment: &Attachment) {
        for address in addresses(attachment) {
            // Fails if there is no guard.
            let _ = lock(&self.firewall)
                .table
                .change_guard(&ForwardingGuardChange::Withdraw(address));
        }
    }

    /// Disables forwarding after this agent's links were removed, unless another agent still has
    /// links.
    pub(crate) fn stop_forwarding(&self) -> io::Result<()> {
        let _host_lock = kernel::lock_host();
        let mut firewall = lock(&self.firewall);
        if !self.enabled_forwarding() || kernel::has_agent_links()? {
            return Ok(());
        }
        kernel::set_forwarding(false)?;
        // A firewall reload may have removed it.
        let _ = firewall.table.change_guard(&ForwardingGuardChange::Remove);
        self.store.write_forwarding(None)
    }

    /// Whether forwarding is on because of this agent or another one of this host.
    fn enabled_forwarding(&self) -> bool {
        let recorded = self.store.forwarding();
        recorded.is_some_and(|recorded| kernel::instance().is_ok_and(|now| now == recorded))
    }
}

fn addresses(attachment: &Attachment) -> Vec<Ipv4Addr> {
    let all = attachment.addresses().into_iter();
    all.filter_map(|address| match address {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    })
    .collect()
}
