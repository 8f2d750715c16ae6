//! One declared service: its grants and its stored state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use allotment_proto::allot::{DeclaredPort, DeclaredService};
use allotment_types::{FrameworkId, TaskId};
use prost::Message;

use super::super::super::tables::ClusterTables;
use super::super::super::text::truncated;
use super::super::MasterNetworkState;
use super::super::durable::DeclaredClaim;
use super::super::labels::{FrontendPort, NAME_LEN_MAX};
use super::{NODE_PORTS, Zone, check, rows};
use crate::internal::core::network::error::{DeclaredServiceError, PortClashError};

/// The maximum number of services of one framework.
const SERVICES_MAX: usize = 20_000;
/// The maximum size of all frameworks' services. The rest of the store's namespace is for subnets
/// and other services.
const BYTES_MAX: usize = 40 << 20;
/// The bytes counted for a service's store key and its grants.
const OVERHEAD: usize = 512;

#[derive(Debug)]
pub(super) struct DeclaredServiceState {
    pub(super) claim: DeclaredClaim,
    /// The id of each endpoint's row. Empty while it has no rows.
    pub(super) row_ids: Vec<String>,
}

impl DeclaredServiceState {
    pub(super) const fn new(claim: DeclaredClaim) -> Self {
        Self {
            claim,
            row_ids: Vec::new(),
        }
    }

    pub(super) fn size(&self) -> usize {
        self.claim.service.encoded_len() + OVERHEAD
    }

    /// Its endpoints' tasks, each with its position.
    pub(super) fn tasks(&self) -> impl Iterator<Item = (usize, TaskId)> {
        let endpoints = self.claim.service.endpoints.iter().enumerate();
        endpoints.filter_map(|(index, endpoint)| {
            Some((index, TaskId::parse(endpoint.task_id.as_ref()?).ok()?))
        })
    }

    /// Assigns row ids. An id stays the same when other endpoints are added or removed.
    fn assign_row_ids(&mut self) {
        let service = &self.claim.service;
        let mut counts = BTreeMap::new();
        for endpoint in &service.endpoints {
            let (agent, task) = (&endpoint.agent_id, endpoint.task_id());
            let count: &mut usize = counts.entry((agent, task)).or_default();
            *count += 1;
            (self.row_ids).push(format!("/{}/{agent}/{task}/{count}", service.key));
        }
    }
}

/// The published ports, open on every agent, that forward to a port.
pub(super) fn published(port: &DeclaredPort) -> impl Iterator<Item = FrontendPort> {
    port.published.iter().map(|number| FrontendPort {
        is_published: true,
        ..FrontendPort::on_vip(*number, port.is_udp())
    })
}

impl MasterNetworkState {
    /// Replaces the service that has the same key. An invalid service only removes the old one.
    pub(super) fn declare(
        &mut self,
        cluster: ClusterTables<'_>,
        id: &FrameworkId,
        service: DeclaredService,
    ) {
        let declarations = &self.declared;
        let Some(zone) = declarations.zones.get(id) else {
            return;
        };
        let key = match service.key.len() {
            1..=NAME_LEN_MAX => service.key.clone(),
            _ => format!("{:?}", truncated(&service.key)),
        };
        let old = zone.services.get(&key);
        if old.is_some_and(|old| old.claim.service == service) && !zone.waiting.contains(&key) {
            return;
        }
        let n_bytes = declarations.n_bytes - old.map_or(0, DeclaredServiceState::size);
        let checked = check::service(&service, &zone.claim.name).and_then(|()| {
            if old.is_none() && zone.services.len() >= SERVICES_MAX {
                return Err(DeclaredServiceError::TooManyServices {
                    limit: SERVICES_MAX,
                });
            }
            if n_bytes + service.encoded_len() + OVERHEAD > BYTES_MAX {
                return Err(DeclaredServiceError::ClusterFull { limit: BYTES_MAX });
            }
            Ok(())
        });
        let Err(error) = checked else {
            return self.set_declared(cluster, id, &key, Some(service));
        };
        if old.is_some() {
            self.set_declared(cluster, id, &key, None);
        }
        if let Some(zone) = self.declared.zones.get_mut(id) {
            zone.set_problems(&key, vec![error.to_string()]);
        }
    }

    /// Sets or removes a valid service. It keeps its earlier grants, and is granted the requested
    /// addresses and ports that are free.
    pub(super) fn set_declared(
        &mut self,
        cluster: ClusterTables<'_>,
        id: &FrameworkId,
        key: &str,
        new: Option<DeclaredService>,
    ) {
        let Some(zone) = self.declared.zones.get(id) else {
            return;
        };
        let has_name = zone.claim.has_name;
        let mut problems = Vec::new();
        let new = new.map(|service| {
            let mut new = DeclaredServiceState::new(self.grant_service(
                cluster,
                id,
                zone,
                service,
                &mut problems,
            ));
            if has_name {
                new.assign_row_ids();
            }
            new
        });
        let Some(zone) = self.declared.zones.get_mut(id) else {
            return;
        };
        match problems.is_empty() {
            true => zone.waiting.remove(key),
            false => zone.waiting.insert(key.to_owned()),
        };
        zone.set_problems(key, problems);
        let old = zone.services.remove(key);
        let [old_claim, new_claim] =
            [&old, &new].map(|service| service.as_ref().map(|state| &state.claim));
        if old_claim.is_none() && new_claim.is_none() {
            return;
        }
        if old_claim != new_claim {
            self.writes.put(&format!("{id}/{key}"), new_claim);
        }
        if let Some(old) = &old {
            zone.unindex(old);
            self.declared.n_bytes -= old.size();
            let (vip, ports) =
                new_claim.map_or((None, &[][..]), |new| (new.vip, &new.published[..]));
            let mut has_released = old.claim.vip.is_some() && old.claim.vip != vip;
            for port in old.claim.published.iter().filter(|p| !ports.contains(p)) {
                self.services.release_declared(*port);
                has_released = true;
            }
            self.declared.has_released |= has_released;
        }
        if let Some(new) = &new {
            zone.index(new);
            self.declared.n_bytes += new.size();
            for port in &new.claim.published {
                self.services.hold_declared(*port, key);
            }
        }
        // Without the zone, the rows of this key are another framework's.
        if has_name {
            rows::set_service(&mut self.table, key, new_claim);
        }
        let retained = BTreeSet::from_iter(new.iter().flat_map(|new| &new.row_ids));
        let mut gone = Vec::new();
        if let Some(old) = &old {
            let rows = old.row_ids.iter().zip(&old.claim.service.endpoints);
            gone.extend(rows.filter(|(row, _)| !retained.contains(row)));
        }
        let n_rows = retained.len();
        let tasks = Vec::from_iter(new.iter().flat_map(DeclaredServiceState::tasks));
        zone.services.extend(new.map(|new| (key.to_owned(), new)));
        for (row, endpoint) in gone {
            self.set_declared_row(cluster, (id, endpoint.task_id.as_deref()), row, None);
        }
        for (_, task) in tasks {
            self.require_member(cluster, &(id.clone(), task));
        }
        for index in 0..n_rows {
            self.refresh_declared_row(cluster, id, key, index);
        }
    }

    /// The virtual IP and ports that a service can be granted now. Records a problem for each that
    /// it cannot.
    fn grant_service(
        &self,
        cluster: ClusterTables<'_>,
        id: &FrameworkId,
        zone: &Zone,
        service: DeclaredService,
        problems: &mut Vec<String>,
    ) -> DeclaredClaim {
        let key = &service.key;
        let vip = service.vip.zip(zone.range()).and_then(|(vip, range)| {
            let address = Ipv4Addr::from(vip);
            let reason = match zone.vips.get(&vip).filter(|holder| *holder != key) {
                _ if !range.contains(&address) => format!("is outside the range {range}"),
                Some(holder) => format!("belongs to service {holder}"),
                None => return Some(vip),
            };
            problems.push(format!(
                "virtual IP {address} {reason}; choose another address"
            ));
            None
        });
        let held_ports = zone.services.get(key).map(|old| &old.claim.published);
        let domain = self.domains.primary_domain(id).unwrap_or_default();
        let mut is_granted = |port: &FrontendPort| {
            // An agent that joins later must not take a port from a running service.
            if held_ports.is_some_and(|held_ports| held_ports.contains(port)) {
                return true;
            }
            let conflict = self.services.may_publish(*port, key, domain).err();
            let clash = || match self.port_clash(cluster, *port)? {
                // Offers leave it out from now on.
                PortClashError::Offered { .. } if NODE_PORTS.contains(&port.port) => None,
                clash => Some(clash.to_string()),
            };
            let reason = conflict.map(|error| error.to_string()).or_else(clash);
            reason.map(|reason| problems.push(reason)).is_none()
        };
        let ports = service.ports.iter().flat_map(published);
        let ports = ports.filter(|port| zone.claim.has_name && is_granted(port));
        DeclaredClaim {
            vip,
            published: ports.collect(),
            service,
        }
    }
}

impl Zone {
    fn index(&mut self, service: &DeclaredServiceState) {
        let key = &service.claim.service.key;
        self.vips
            .extend(service.claim.vip.map(|vip| (vip, key.clone())));
        for (index, task) in service.tasks() {
            let endpoint_refs = self.by_task.entry(task).or_default();
            endpoint_refs.insert((key.clone(), index));
        }
    }

    fn unindex(&mut self, service: &DeclaredServiceState) {
        if let Some(vip) = service.claim.vip {
            self.vips.remove(&vip);
        }
        for (index, task) in service.tasks() {
            if let Some(endpoint_refs) = self.by_task.get_mut(&task) {
                endpoint_refs.remove(&(service.claim.service.key.clone(), index));
                if endpoint_refs.is_empty() {
                    self.by_task.remove(&task);
                }
            }
        }
    }
}
