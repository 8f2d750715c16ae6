//! Services whose names, virtual IPs and endpoints a framework declares
//! (`allot/v1/declared.proto`).
//!
//! - This file: the call, and which framework owns a zone and a range. `check`: validation.
//! - `service`: one service's virtual IP and ports. `rows`: its rows in the table.
//! - `view`: the views for operators and for the framework.
//!
//! A declaration is stored even where it conflicts with another, and takes effect when the conflict
//! ends. The grants are stored with it, so that a new leader reaches the same decisions.

mod check;
mod rows;
mod service;
mod view;

use std::collections::{BTreeMap, BTreeSet};

use allotment_proto::allot;
use allotment_types::{FrameworkId, Ranges, TaskId};
use ipnet::Ipv4Net;

use super::super::registry::StoreNamespace;
use super::super::tables::ClusterTables;
use super::MasterNetworkState;
use super::durable::{self, DeclaredClaim, ZoneClaim};
use super::error::ZoneDeclarationError;
use super::services::NetworkServiceRegistry;
use super::{NetworkTaskKey, overlap, range_from_wire, range_to_wire};
use service::DeclaredServiceState;

/// Declared services may publish these ports even if agents offer them. Kubernetes assigns them.
const NODE_PORTS: std::ops::RangeInclusive<u32> = 30000..=32767;

/// A zone keeps the problems of this many services.
const PROBLEMS_MAX: usize = 1000;

#[derive(Debug, Default)]
pub(super) struct Declarations {
    zones: BTreeMap<FrameworkId, Zone>,
    /// The size of all services in the store.
    n_bytes: usize,
    /// Whether a port or a virtual IP has been released.
    pub(super) has_released: bool,
}

/// The zone and services that one framework has declared.
#[derive(Debug, Default)]
struct Zone {
    claim: ZoneClaim,
    services: BTreeMap<String, DeclaredServiceState>,
    /// The service that has each virtual IP.
    vips: BTreeMap<u32, String>,
    /// The services and positions in which each task is an endpoint.
    by_task: BTreeMap<TaskId, BTreeSet<(String, usize)>>,
    /// The services that wait for a virtual IP or a port.
    waiting: BTreeSet<String>,
    /// Problems by service key. The key is empty for the zone and its range.
    problems: BTreeMap<String, Vec<String>>,
    /// Whether the current problems still have to be sent to the framework.
    needs_report: bool,
}

impl Zone {
    /// The range of its virtual IPs, if it was granted.
    fn range(&self) -> Option<Ipv4Net> {
        range_from_wire(&self.claim.range).filter(|_| self.claim.has_range)
    }

    fn set_problems(&mut self, key: &str, problems: Vec<String>) {
        let existing = self.problems.get(key);
        let is_full = existing.is_none() && self.problems.len() >= PROBLEMS_MAX && !key.is_empty();
        if is_full || existing.map_or(&[][..], Vec::as_slice) == problems {
            return;
        }
        self.needs_report = true;
        match problems.is_empty() {
            true => self.problems.remove(key),
            false => self.problems.insert(key.to_owned(), problems),
        };
    }
}

impl Declarations {
    /// Restores the stored grants. [`MasterNetworkState::recover_declarations`] then derives the
    /// rows.
    pub(super) fn load(stored: &StoreNamespace, ports: &mut NetworkServiceRegistry) -> Self {
        let mut declarations = Self::default();
        for (id, claim) in durable::load::<ZoneClaim>(stored) {
            let zone = Zone {
                claim,
                ..Zone::default()
            };
            declarations
                .zones
                .extend(FrameworkId::parse(id).ok().map(|id| (id, zone)));
        }
        for (name, claim) in durable::load::<DeclaredClaim>(stored) {
            let id = name.rsplit_once('/').map(|(id, _)| FrameworkId::parse(id));
            let Some(zone) = id.and_then(|id| declarations.zones.get_mut(&id.ok()?)) else {
                continue;
            };
            let key = claim.service.key.clone();
            zone.vips.extend(claim.vip.map(|vip| (vip, key.clone())));
            for port in &claim.published {
                ports.hold_declared(*port, &key);
            }
            let service = DeclaredServiceState::new(claim);
            declarations.n_bytes += service.size();
            zone.services.insert(key, service);
        }
        declarations
    }

    /// The zones that agents answer for.
    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        let claims = self.zones.values().map(|zone| &zone.claim);
        claims.filter(|c| c.has_name).map(|claim| &claim.name)
    }

    /// The zone that a framework has been granted.
    pub(super) fn zone_of(&self, id: &FrameworkId) -> Option<&str> {
        let claim = &self.zones.get(id)?.claim;
        claim.has_name.then_some(&claim.name)
    }

    pub(super) fn ranges(&self) -> impl Iterator<Item = Ipv4Net> {
        self.zones.values().filter_map(Zone::range)
    }

    /// Whether a task is an endpoint of a service.
    pub(super) fn has_task(&self, id: &FrameworkId, task: &TaskId) -> bool {
        let zone = self.zones.get(id);
        zone.is_some_and(|zone| zone.by_task.contains_key(task))
    }
}

impl MasterNetworkState {
    /// Handles `Call.declaration`: sets the framework's zone, and adds, replaces or removes its
    /// services. Only a malformed zone or range rejects the call.
    pub(in crate::internal::core) fn on_declaration(
        &mut self,
        cluster: ClusterTables<'_>,
        id: &FrameworkId,
        declaration: allot::ServiceDeclaration,
    ) -> Result<(), ZoneDeclarationError> {
        let name = check::zone(&declaration.zone)?;
        let range = range_to_wire(check::range(&declaration.vip_range)?);
        let zones = &self.declared.zones;
        if zones.get(id).is_some_and(|zone| zone.claim.name != name) {
            self.remove_zone(cluster, id);
        }
        let zone = self.declared.zones.entry(id.clone()).or_default();
        let requested = ZoneClaim {
            name: name.to_owned(),
            range,
            has_name: zone.claim.has_name,
            has_range: zone.claim.has_range && zone.claim.range == range,
        };
        let mut removed = declaration.removed;
        let only = declaration.only.map(|only| BTreeSet::from_iter(only.keys));
        let is_kept = |key: &String| only.as_ref().is_none_or(|only| only.contains(key));
        if only.is_some() {
            let keys = zone.services.keys().chain(zone.problems.keys());
            removed.extend(keys.filter(|key| !is_kept(key)).cloned());
        }
        for key in removed.iter().filter(|key| !key.is_empty()) {
            self.set_declared(cluster, id, key, None);
        }
        if self.grant_zone(cluster, id, requested) {
            self.review_zones(cluster);
        }
        for service in declaration.services {
            if is_kept(&service.key) {
                self.declare(cluster, id, service);
            }
        }
        Ok(())
    }

    /// The ports that offers must leave out, because declared services publish them.
    pub(in crate::internal::core) fn withheld_ports(&self) -> Ranges {
        let ports = self.services.declared_ports(NODE_PORTS);
        Ranges::new(ports.map(|port| (port.into(), port.into())))
    }

    /// Makes the stored declarations take effect. An older leader may have removed frameworks.
    pub(super) fn recover_declarations(&mut self, cluster: ClusterTables<'_>) {
        self.announce_zones();
        for id in Vec::from_iter(self.declared.zones.keys().cloned()) {
            self.review_framework_zone(cluster, &id);
            self.reapply_services(cluster, &id, |zone| zone.services.keys().cloned().collect());
        }
        self.review_zones(cluster);
    }

    /// Removes the zone of a removed framework. For any other framework with a zone, schedules a
    /// report of its problems.
    pub(in crate::internal::core) fn review_framework_zone(
        &mut self,
        cluster: ClusterTables<'_>,
        id: &FrameworkId,
    ) {
        if cluster.frameworks.get(id).is_none_or(|f| f.is_removed()) {
            self.remove_zone(cluster, id);
        } else if let Some(zone) = self.declared.zones.get_mut(id) {
            zone.needs_report = true;
        }
    }

    /// Updates the declared endpoints of a task whose state or address may have changed.
    pub(super) fn refresh_declared(
        &mut self,
        cluster: ClusterTables<'_>,
        (id, task): &NetworkTaskKey,
    ) {
        let zone = self.declared.zones.get(id);
        let endpoint_refs = zone.and_then(|zone| zone.by_task.get(task)).cloned();
        for (key, index) in endpoint_refs.into_iter().flatten() {
            self.refresh_declared_row(cluster, id, &key, index);
        }
    }

    /// Retries the waiting services after a release.
    pub(super) fn retry_declared(&mut self, cluster: ClusterTables<'_>) {
        for id in Vec::from_iter(self.declared.zones.keys().cloned()) {
            self.reapply_services(cluster, &id, |zone| zone.waiting.iter().cloned().collect());
        }
    }

    fn reapply_services(
        &mut self,
        cluster: ClusterTables<'_>,
        id: &FrameworkId,
        keys: fn(&Zone) -> Vec<String>,
    ) {
        let zone = self.declared.zones.get(id);
        for key in zone.map(keys).unwrap_or_default() {
            let zone = self.declared.zones.get(id);
            let service = zone.and_then(|zone| zone.services.get(&key));
            let service = service.map(|service| service.claim.service.clone());
            self.set_declared(cluster, id, &key, service);
        }
    }

    fn remove_zone(&mut self, cluster: ClusterTables<'_>, id: &FrameworkId) {
        let Some(zone) = self.declared.zones.get(id) else {
            return;
        };
        for key in Vec::from_iter(zone.services.keys().cloned()) {
            self.set_declared(cluster, id, &key, None);
        }
        self.declared.zones.remove(id);
        self.writes.put::<ZoneClaim>(id.as_str(), None);
        self.announce_zones();
        self.review_zones(cluster);
    }

    /// Grants the zones and ranges that are free now.
    fn review_zones(&mut self, cluster: ClusterTables<'_>) {
        let zones = self.declared.zones.iter();
        for (id, claim) in Vec::from_iter(zones.map(|(id, zone)| (id.clone(), zone.claim.clone())))
        {
            self.grant_zone(cluster, &id, claim);
        }
    }

    /// Grants a framework the available parts of `requested`. Returns whether its claim has
    /// changed.
    fn grant_zone(
        &mut self,
        cluster: ClusterTables<'_>,
        id: &FrameworkId,
        mut requested: ZoneClaim,
    ) -> bool {
        let conflict = self.zone_conflict(id, &requested);
        requested.has_name = conflict.is_none();
        let conflict = conflict.or_else(|| self.range_conflict(id, &requested));
        requested.has_range = conflict.is_none();
        let Some(zone) = self.declared.zones.get_mut(id) else {
            return false;
        };
        zone.set_problems("", Vec::from_iter(conflict));
        if zone.claim == requested {
            return false;
        }
        self.writes.put(id.as_str(), Some(&requested));
        zone.claim = requested;
        zone.needs_report = true;
        self.announce_zones();
        self.reapply_services(cluster, id, |zone| zone.services.keys().cloned().collect());
        self.retry_routes(cluster);
        true
    }

    fn zone_conflict(&self, id: &FrameworkId, requested: &ZoneClaim) -> Option<String> {
        let zones = self.declared.zones.iter();
        let mut granted_zones = zones.filter(|(other, zone)| *other != id && zone.claim.has_name);
        let (owner, zone) = granted_zones
            .find(|(_, zone)| check::zones_overlap(&zone.claim.name, &requested.name))?;
        Some(format!(
            "the zone {} overlaps the zone {} of framework {owner}, so none of its services \
             exists; choose another zone, or run `allot framework rm {owner}`",
            requested.name, zone.claim.name
        ))
    }

    fn range_conflict(&self, id: &FrameworkId, requested: &ZoneClaim) -> Option<String> {
        let range = range_from_wire(&requested.range)?;
        let others = self.declared.zones.iter();
        let declared = others.filter_map(|(other, zone)| zone.range().filter(|_| other != id));
        let vips = self.config.vip_ranges().chain(declared);
        // Agents get no subnet in a range that was granted.
        let subnets = self.subnets.all().filter(|_| !requested.has_range);
        let mut used = (vips.map(|used| (used, "the virtual IP range")))
            .chain(subnets.map(|used| (used, "an agent's subnet")));
        let (used, description) = used.find(|(used, _)| overlap(*used, range))?;
        Some(format!(
            "the range {range} overlaps {description} {used}, so its services have no virtual IPs; \
             choose another range"
        ))
    }

    /// Propagates a change of zones or ranges to subnet allocation and to the agents' settings.
    fn announce_zones(&mut self) {
        let ranges = self.config.vip_ranges();
        self.subnets
            .set_vip_ranges(ranges.chain(self.declared.ranges()).collect());
        self.feed.reconfigure_all();
    }
}
