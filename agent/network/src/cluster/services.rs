//! A copy of the endpoint table for the ingress, which asks for the instances of a service. Pure.

use std::collections::BTreeSet;
use std::net::SocketAddrV4;

use allotment_proto::allot::{NetworkEndpoint, NetworkUpdate};

use super::names::TASKS;
use super::table::{EndpointTableChanges, LocalEndpointTable};

/// The endpoint table, by service.
#[derive(Debug, Default)]
pub struct ServiceEndpoints(LocalEndpointTable);

/// The services whose instances an update may have changed.
#[derive(Debug, PartialEq, Eq)]
pub enum ChangedServices {
    All,
    These(BTreeSet<String>),
}

/// A ready instance.
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServiceInstance<'a> {
    pub task: &'a str,
    pub agent: &'a str,
    /// `None` if this host cannot reach the port.
    pub address: Option<SocketAddrV4>,
}

impl ServiceEndpoints {
    pub fn apply(&mut self, update: NetworkUpdate) -> ChangedServices {
        let new = update.endpoints.iter();
        let ids = new
            .clone()
            .map(|row| &row.id)
            .chain(&update.removed_endpoints);
        let old = ids.filter_map(|id| self.0.endpoints.get(id));
        let rows = update.services.iter().map(|service| service.name.as_str());
        let names = old.chain(new).flat_map(services_of).chain(rows);
        let changed = names.map(str::to_owned).collect();
        let is_sweeping = update.reset() || update.complete() || update.settings.is_some();
        let has_peers = !update.peers.is_empty() || !update.removed_peers.is_empty();
        self.0.apply(update, &mut EndpointTableChanges::default());
        match is_sweeping || has_peers {
            true => ChangedServices::All,
            false => ChangedServices::These(changed),
        }
    }

    /// The ready instances that have the port. `port_of` gives each task's port as on the service's
    /// virtual IP, or else as the task listens on it.
    pub fn ready_instances(
        &self,
        service: &str,
        port_of: &dyn Fn(&str) -> u32,
    ) -> Vec<ServiceInstance<'_>> {
        let table = &self.0;
        let vip = table.services.get(service).and_then(|row| row.vip);
        let labelled = table.by_name.keys(&format!("{TASKS}{service}"));
        let labelled = labelled.filter_map(|id| table.endpoints.get(id));
        let labelled = labelled.filter(|row| !row.id.starts_with('/'));
        // `0` follows `/` in ASCII.
        let declared = table
            .endpoints
            .range(format!("/{service}/")..format!("/{service}0"));
        let rows = labelled.chain(declared.map(|(_, row)| row));
        let instances = rows.filter(|row| row.ready()).filter_map(|row| {
            let is_declared = row.id.starts_with('/');
            let task = row.id.split('/').nth(if is_declared { 3 } else { 1 })?;
            let port = port_of(task);
            let on_vip = row.backends.iter().find(|backend| {
                let frontend = &backend.frontend;
                (Some(frontend.address), frontend.port) == (vip, port) && !frontend.is_udp()
            });
            let (port, host_port) = match (on_vip, row.address) {
                (Some(backend), _) => (backend.port, backend.host_port),
                (None, _) if port == 0 || is_declared && vip.is_some() => return None,
                (None, Some(_)) => {
                    let mut records = row.srv.iter().filter(|srv| srv.port == Some(port));
                    (Some(port), records.find_map(|srv| srv.host_port))
                }
                (None, None) => (None, Some(port)),
            };
            Some(ServiceInstance {
                task,
                agent: &row.agent_id,
                address: table.socket(row, port, host_port),
            })
        });
        instances.collect()
    }
}

/// The services that a row is an instance of.
fn services_of(row: &NetworkEndpoint) -> impl Iterator<Item = &str> {
    let declared = row.id.strip_prefix('/').and_then(|id| id.split('/').next());
    let labelled = row.names.iter().filter_map(|name| name.strip_prefix(TASKS));
    labelled.chain(declared)
}
