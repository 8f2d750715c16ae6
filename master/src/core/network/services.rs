//! All services: which task may join one, and when its virtual IP and ports are released.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use allotment_types::Timestamp;

use super::super::registry::StoreNamespace;
use super::aliases::ServiceNameIndex;
use super::durable::{self, PendingNetworkWrites, PortClaim, ServiceClaim};
use super::error::{ServiceClaimError, ServiceDefinitionError};
use super::labels::FrontendPort;
use super::service::{
    JoiningTask, Membership, NetworkServiceState, VIP_RETENTION, decrement_uses, expiry_after,
    port_and_protocol, port_expiry, team,
};
use super::table::MasterEndpointTable;
use super::vips::VirtualIpAllocator;
use super::{NetworkConfig, NetworkDiagnostic, NetworkTaskKey};

/// These bound the registry and the table.
const SERVICES_MAX: usize = 65_536;
const ALIASES_MAX: usize = 128;
const PORTS_MAX: usize = 256;

#[derive(Debug)]
pub(super) struct NetworkServiceRegistry {
    by_name: BTreeMap<String, NetworkServiceState>,
    vips: VirtualIpAllocator,
    names: ServiceNameIndex,
    /// The service of each published port and protocol, whatever its address.
    publishers: BTreeMap<(u32, bool), String>,
    /// The declared service that holds each published port and protocol.
    declared: BTreeMap<(u32, bool), String>,
    /// The service of each definition, by `FRAMEWORK/KEY`.
    defined: BTreeMap<String, String>,
    expiries: BTreeSet<(Timestamp, String)>,
    dirty: BTreeSet<String>,
    /// All tasks are known, so a service without members really has none.
    is_complete: bool,
}

/// The definition that keeps a service in use.
#[derive(Debug)]
pub(super) struct DefinedService<'a> {
    /// `FRAMEWORK/KEY`.
    pub(super) id: String,
    pub(super) domain: &'a str,
    pub(super) role: &'a str,
}

#[derive(Debug, Default)]
pub(super) struct NetworkServiceChanges {
    /// Tasks whose service's names or virtual IP have changed.
    pub(super) outdated: Vec<NetworkTaskKey>,
    pub(super) has_released: bool,
}

impl NetworkServiceRegistry {
    pub(super) fn load(config: &NetworkConfig, stored: &StoreNamespace) -> Self {
        let mut services = Self {
            by_name: BTreeMap::new(),
            vips: VirtualIpAllocator::new(config),
            names: ServiceNameIndex::default(),
            publishers: BTreeMap::new(),
            declared: BTreeMap::new(),
            defined: BTreeMap::new(),
            expiries: BTreeSet::new(),
            dirty: BTreeSet::new(),
            is_complete: false,
        };
        for (name, mut claim) in durable::load::<ServiceClaim>(stored) {
            let saved = Some(claim.clone());
            // The ranges may have changed. Its next task then allocates another address.
            claim.vip = claim
                .vip
                .and_then(|vip| services.vips.assign(vip, name).ok());
            for port in claim.ports.iter().filter(|port| port.frontend.is_published) {
                services
                    .publishers
                    .insert(port_and_protocol(port.frontend), name.to_owned());
            }
            services
                .defined
                .extend(claim.definition.clone().map(|id| (id, name.to_owned())));
            let service = NetworkServiceState {
                claim,
                saved,
                ..NetworkServiceState::default()
            };
            services.by_name.insert(name.to_owned(), service);
            services.dirty.insert(name.to_owned());
        }
        services
    }

    pub(super) fn get(&self, name: &str) -> Option<&NetworkServiceState> {
        self.by_name.get(name)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&String, &NetworkServiceState)> {
        self.by_name.iter()
    }

    /// The service that publishes this port.
    pub(super) fn publisher(&self, port: FrontendPort) -> Option<&str> {
        self.publishers
            .get(&port_and_protocol(port))
            .map(String::as_str)
    }

    /// Whether any service, declared or not, publishes this port.
    pub(super) fn is_published(&self, port: FrontendPort) -> bool {
        self.publisher(port).is_some() || self.declared.contains_key(&port_and_protocol(port))
    }

    pub(super) const fn defined(&self) -> &BTreeMap<String, String> {
        &self.defined
    }

    /// Gives a service its names and its virtual IP, with or without tasks.
    pub(super) fn define(
        &mut self,
        definition: DefinedService<'_>,
        requested: Membership,
    ) -> Result<(), ServiceDefinitionError> {
        let name = &requested.service;
        if self.defined.get(&definition.id) != Some(name) {
            self.undefine(&definition.id);
        }
        self.check_limits(&requested)?;
        let vip = match self.by_name.get(name).and_then(|service| service.claim.vip) {
            Some(vip) => vip,
            None => self.vips.allocate(name)?,
        };
        let service = self.by_name.entry(name.clone()).or_default();
        let claim = &mut service.claim;
        if let Some(previous) = claim.definition.replace(definition.id.clone()) {
            self.defined.remove(&previous);
        }
        if service.members.is_empty()
            && (claim.domain != definition.domain || claim.role != definition.role)
        {
            (claim.domain, claim.role) = (definition.domain.to_owned(), definition.role.to_owned());
            claim.task_id.clear();
        }
        (claim.vip, claim.defined_aliases) = (Some(vip), requested.aliases);
        self.defined.insert(definition.id, name.clone());
        self.dirty.insert(requested.service);
        Ok(())
    }

    /// From now on, a definition's service is kept like one that only tasks have named.
    pub(super) fn undefine(&mut self, id: &str) {
        if let Some(name) = self.defined.remove(id)
            && let Some(service) = self.by_name.get_mut(&name)
        {
            service.claim.definition = None;
            service.claim.defined_aliases.clear();
            self.dirty.insert(name);
        }
    }

    /// Whether a service of a framework's domain may publish a port.
    pub(super) fn may_publish(
        &self,
        port: FrontendPort,
        name: &str,
        domain: &str,
    ) -> Result<(), ServiceClaimError> {
        if let Some(holder) = self.declared.get(&port_and_protocol(port)) {
            return Err(ServiceClaimError::PortDeclared {
                port,
                holder: holder.to_owned(),
            });
        }
        let holder = self.publisher(port).filter(|holder| *holder != name);
        let Some((holder, service)) = holder.and_then(|holder| self.by_name.get_key_value(holder))
        else {
            return Ok(());
        };
        let mut claims = (service.claim.ports.iter()).filter(|claim| {
            claim.frontend.is_published
                && port_and_protocol(claim.frontend) == port_and_protocol(port)
        });
        let is_unused = claims.all(|claim| {
            !service.port_uses.contains_key(&claim.frontend)
                && (self.is_complete || claim.unused_since.is_some())
        });
        let owner = &service.claim.domain;
        let fix = match is_unused {
            true if owner == domain => return Ok(()),
            true => "wait a minute until it is released",
            false => "remove it from that service",
        };
        Err(ServiceClaimError::PortPublished {
            port,
            holder: holder.to_owned(),
            owner: owner.to_owned(),
            fix,
        })
    }

    /// Adds a task to a service. Returns the granted membership, and records a problem for each
    /// part that was denied.
    pub(super) fn join(
        &mut self,
        task: JoiningTask<'_>,
        mut requested: Membership,
        problems: &mut Vec<NetworkDiagnostic>,
    ) -> Option<Membership> {
        let name = requested.service.clone();
        let needs_port =
            !requested.ports.is_empty() && !requested.ports.iter().any(|p| p.is_published);
        requested.ports.retain(|port| {
            let checked = self.may_serve(*port, &name, task);
            checked
                .map_err(|error| problems.push(NetworkDiagnostic::new("port", error.to_string())))
                .is_ok()
        });
        if needs_port && requested.ports.is_empty() {
            return None;
        }
        if let Err(error) = self.check_limits(&requested) {
            problems.push(NetworkDiagnostic::new("label", error.to_string()));
            return None;
        }
        let mut vip = self
            .by_name
            .get(&name)
            .and_then(|service| service.claim.vip);
        if vip.is_none() {
            let literal = name.parse::<Ipv4Addr>().ok();
            let assigned = match literal {
                Some(address) => self.vips.assign(address.into(), &name),
                None => self.vips.allocate(&name),
            };
            vip = assigned
                .map_err(|error| problems.push(NetworkDiagnostic::new("vip", error.to_string())))
                .ok();
            if vip.is_none() && literal.is_some() {
                return None;
            }
        }
        for port in requested.ports.iter().filter(|port| port.is_published) {
            self.take_published(*port, &name);
        }
        let service = self.by_name.entry(name.clone()).or_default();
        service.claim.vip = vip;
        service.add(task, &requested);
        self.dirty.insert(name);
        Some(requested)
    }

    fn may_serve(
        &self,
        port: FrontendPort,
        name: &str,
        task: JoiningTask<'_>,
    ) -> Result<(), ServiceClaimError> {
        if port.is_published {
            return self.may_publish(port, name, task.domain);
        }
        let mut claims = self
            .by_name
            .get(name)
            .into_iter()
            .flat_map(|s| &s.claim.ports);
        match claims.find(|claim| claim.frontend == port) {
            Some(claim) if claim.domain != task.domain || claim.team != team(task.role) => {
                Err(ServiceClaimError::PortOfOtherTeam {
                    port,
                    name: name.to_owned(),
                    team: claim.team.clone(),
                    domain: claim.domain.clone(),
                })
            }
            Some(_) | None => Ok(()),
        }
    }

    fn check_limits(&self, requested: &Membership) -> Result<(), ServiceClaimError> {
        let name = &requested.service;
        let Some(NetworkServiceState { claim, .. }) = self.by_name.get(name) else {
            if self.by_name.len() < SERVICES_MAX {
                return Ok(());
            }
            return Err(ServiceClaimError::TooManyServices {
                name: name.to_owned(),
                limit: SERVICES_MAX,
            });
        };
        let aliases = requested
            .aliases
            .iter()
            .filter(|alias| !claim.aliases.contains(alias));
        let ports = (requested.ports.iter())
            .filter(|port| claim.ports.iter().all(|c| c.frontend != **port));
        if claim.aliases.len() + aliases.count() > ALIASES_MAX
            || claim.ports.len() + ports.count() > PORTS_MAX
        {
            return Err(ServiceClaimError::TooManyAliasesOrPorts {
                name: name.to_owned(),
                alias_limit: ALIASES_MAX,
                port_limit: PORTS_MAX,
            });
        }
        Ok(())
    }

    /// Moves a port to a service, after [`Self::may_publish`].
    fn take_published(&mut self, port: FrontendPort, name: &str) {
        let previous = self
            .publishers
            .insert(port_and_protocol(port), name.to_owned());
        if let Some(previous) = previous.filter(|previous| previous != name)
            && let Some(service) = self.by_name.get_mut(&previous)
        {
            (service.claim.ports)
                .retain(|claim| port_and_protocol(claim.frontend) != port_and_protocol(port));
            self.dirty.insert(previous);
        }
    }

    /// Gives a port to a declared service, after [`Self::may_publish`].
    pub(super) fn hold_declared(&mut self, port: FrontendPort, key: &str) {
        self.take_published(port, key);
        self.publishers.remove(&port_and_protocol(port));
        self.declared
            .insert(port_and_protocol(port), key.to_owned());
    }

    pub(super) fn declared_ports(
        &self,
        within: std::ops::RangeInclusive<u32>,
    ) -> impl Iterator<Item = u32> {
        let keys = (*within.start(), false)..=(*within.end(), true);
        self.declared.range(keys).map(|((port, _), _)| *port)
    }

    pub(super) fn release_declared(&mut self, port: FrontendPort) {
        self.declared.remove(&port_and_protocol(port));
    }

    pub(super) fn leave(&mut self, key: &NetworkTaskKey, membership: Membership) {
        if let Some(service) = self.by_name.get_mut(&membership.service) {
            service.members.remove(key);
            decrement_uses(&mut service.alias_uses, &membership.aliases);
            decrement_uses(&mut service.port_uses, &membership.ports);
            self.dirty.insert(membership.service);
        }
    }

    /// Records that all tasks are known, so that services without tasks can start to expire.
    pub(super) fn on_complete(&mut self) {
        self.is_complete = true;
        self.dirty.extend(self.by_name.keys().cloned());
    }

    pub(super) fn next_expiry(&self) -> Option<Timestamp> {
        self.expiries.first().map(|(at, _)| *at)
    }

    pub(super) fn expire(&mut self, now: Timestamp) {
        while self.next_expiry().is_some_and(|at| at <= now) {
            self.dirty
                .extend(self.expiries.pop_first().map(|(_, name)| name));
        }
    }

    pub(super) fn has_pending_changes(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Releases expired ports and services, and writes the changed services to the table and the
    /// store.
    pub(super) fn apply_changes(
        &mut self,
        now: Timestamp,
        table: &mut MasterEndpointTable,
        writes: &mut PendingNetworkWrites,
    ) -> NetworkServiceChanges {
        let mut changes = NetworkServiceChanges::default();
        while let Some(name) = self.dirty.pop_first() {
            let Some(service) = self.by_name.get_mut(&name) else {
                continue;
            };
            if let Some(at) = service.expiry.take() {
                self.expiries.remove(&(at, name.clone()));
            }
            service.update_unused_since(now, self.is_complete);
            let ports = &mut service.claim.ports;
            let is_expired = |port: &mut PortClaim| port_expiry(port).is_some_and(|at| at <= now);
            for port in Vec::from_iter(ports.extract_if(.., is_expired)) {
                changes.has_released = true;
                let port = port.frontend;
                if port.is_published
                    && !ports
                        .iter()
                        .any(|c| port_and_protocol(c.frontend) == port_and_protocol(port))
                {
                    self.publishers.remove(&port_and_protocol(port));
                }
            }
            let end = expiry_after(service.claim.unused_since, VIP_RETENTION);
            let is_expired = end.is_some_and(|at| at <= now) && ports.is_empty();
            let requested_names = if is_expired {
                BTreeMap::new()
            } else {
                service.ranked_names(&name)
            };
            if requested_names != service.requested_names {
                self.dirty.extend(self.names.replace(
                    &name,
                    &service.requested_names,
                    &requested_names,
                ));
                service.requested_names = requested_names;
            }
            if is_expired {
                if let Some(vip) = service.claim.vip {
                    self.vips.release(vip);
                }
                changes.has_released = true;
                table.set_service(&name, None);
                writes.put::<ServiceClaim>(&name, None);
                self.by_name.remove(&name);
                continue;
            }
            let port_expiries = service.claim.ports.iter().filter_map(port_expiry);
            service.expiry = port_expiries.chain(end.filter(|at| *at > now)).min();
            self.expiries
                .extend(service.expiry.map(|at| (at, name.clone())));
            service.names = self.names.granted(&service.requested_names);
            if table.set_service(&name, Some(service.row(&name))) {
                changes.outdated.extend(service.members.iter().cloned());
            }
            if service.saved.as_ref() != Some(&service.claim) {
                writes.put(&name, Some(&service.claim));
                service.saved = Some(service.claim.clone());
            }
        }
        changes
    }
}
