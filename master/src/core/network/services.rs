//! All services: which task may join one, and when its virtual IP and ports are released.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use allotment_types::Timestamp;

use super::super::registry::Namespace;
use super::aliases::Names;
use super::durable::{self, PortClaim, ServiceClaim, Writes};
use super::error::ServiceClaimError;
use super::labels::Frontend;
use super::service::{
    Applicant, Membership, Service, VIP_KEPT, after, count_down, port_expiry, slot, team,
};
use super::table::Table;
use super::vips::Vips;
use super::{NetworkConfig, Problem, TaskKey};

/// These bound the registry and the table.
const SERVICES_MAX: usize = 65_536;
const ALIASES_MAX: usize = 128;
const PORTS_MAX: usize = 256;

#[derive(Debug)]
pub(super) struct Services {
    all: BTreeMap<String, Service>,
    vips: Vips,
    names: Names,
    /// The service of each published port and protocol, whatever its address.
    publishers: BTreeMap<(u32, bool), String>,
    /// The same for declared services.
    declared: BTreeMap<(u32, bool), String>,
    expiries: BTreeSet<(Timestamp, String)>,
    touched: BTreeSet<String>,
    /// All tasks are known, so a service without members really has none.
    is_complete: bool,
}

#[derive(Debug, Default)]
pub(super) struct Settled {
    /// Tasks whose service's names or virtual IP have changed.
    pub(super) outdated: Vec<TaskKey>,
    pub(super) has_released: bool,
}

impl Services {
    pub(super) fn load(config: &NetworkConfig, stored: &Namespace) -> Self {
        let mut services = Self {
            all: BTreeMap::new(),
            vips: Vips::new(config),
            names: Names::default(),
            publishers: BTreeMap::new(),
            declared: BTreeMap::new(),
            expiries: BTreeSet::new(),
            touched: BTreeSet::new(),
            is_complete: false,
        };
        for (name, mut claim) in durable::load::<ServiceClaim>(stored) {
            let saved = Some(claim.clone());
            // The ranges may have changed. Its next task then allocates another address.
            claim.vip = claim.vip.and_then(|vip| services.vips.take(vip, name).ok());
            for port in claim.ports.iter().filter(|port| port.frontend.is_published) {
                services
                    .publishers
                    .insert(slot(port.frontend), name.to_owned());
            }
            let service = Service {
                claim,
                saved,
                ..Service::default()
            };
            services.all.insert(name.to_owned(), service);
            services.touched.insert(name.to_owned());
        }
        services
    }

    pub(super) fn get(&self, name: &str) -> Option<&Service> {
        self.all.get(name)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&String, &Service)> {
        self.all.iter()
    }

    /// The service that publishes this port.
    pub(super) fn publisher(&self, port: Frontend) -> Option<&str> {
        self.publishers.get(&slot(port)).map(String::as_str)
    }

    /// Whether a service of a framework's domain may publish a port.
    pub(super) fn may_publish(
        &self,
        port: Frontend,
        name: &str,
        domain: &str,
    ) -> Result<(), ServiceClaimError> {
        if let Some(holder) = self.declared.get(&slot(port)) {
            return Err(ServiceClaimError::PortDeclared {
                port,
                holder: holder.to_owned(),
            });
        }
        let holder = self.publisher(port).filter(|holder| *holder != name);
        let Some((holder, service)) = holder.and_then(|holder| self.all.get_key_value(holder))
        else {
            return Ok(());
        };
        let mut claims = (service.claim.ports.iter())
            .filter(|claim| claim.frontend.is_published && slot(claim.frontend) == slot(port));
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
        task: Applicant<'_>,
        mut asked: Membership,
        problems: &mut Vec<Problem>,
    ) -> Option<Membership> {
        let name = asked.service.clone();
        let needs_port = !asked.ports.is_empty() && !asked.ports.iter().any(|p| p.is_published);
        asked.ports.retain(|port| {
            let checked = self.may_serve(*port, &name, task);
            checked
                .map_err(|why| problems.push(Problem::new("port", why.to_string())))
                .is_ok()
        });
        if needs_port && asked.ports.is_empty() {
            return None;
        }
        if let Err(why) = self.check_limits(&asked) {
            problems.push(Problem::new("label", why.to_string()));
            return None;
        }
        let mut vip = self.all.get(&name).and_then(|service| service.claim.vip);
        if vip.is_none() {
            let literal = name.parse::<Ipv4Addr>().ok();
            let taken = match literal {
                Some(address) => self.vips.take(address.into(), &name),
                None => self.vips.allocate(&name),
            };
            vip = taken
                .map_err(|why| problems.push(Problem::new("vip", why.to_string())))
                .ok();
            if vip.is_none() && literal.is_some() {
                return None;
            }
        }
        for port in asked.ports.iter().filter(|port| port.is_published) {
            self.take_published(*port, &name);
        }
        let service = self.all.entry(name.clone()).or_default();
        service.claim.vip = vip;
        service.add(task, &asked);
        self.touched.insert(name);
        Some(asked)
    }

    fn may_serve(
        &self,
        port: Frontend,
        name: &str,
        task: Applicant<'_>,
    ) -> Result<(), ServiceClaimError> {
        if port.is_published {
            return self.may_publish(port, name, task.domain);
        }
        let mut claims = self.all.get(name).into_iter().flat_map(|s| &s.claim.ports);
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

    fn check_limits(&self, asked: &Membership) -> Result<(), ServiceClaimError> {
        let name = &asked.service;
        let Some(Service { claim, .. }) = self.all.get(name) else {
            if self.all.len() < SERVICES_MAX {
                return Ok(());
            }
            return Err(ServiceClaimError::TooManyServices {
                name: name.to_owned(),
                limit: SERVICES_MAX,
            });
        };
        let aliases = asked
            .aliases
            .iter()
            .filter(|alias| !claim.aliases.contains(alias));
        let ports =
            (asked.ports.iter()).filter(|port| claim.ports.iter().all(|c| c.frontend != **port));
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
    fn take_published(&mut self, port: Frontend, name: &str) {
        let previous = self.publishers.insert(slot(port), name.to_owned());
        if let Some(previous) = previous.filter(|previous| previous != name)
            && let Some(service) = self.all.get_mut(&previous)
        {
            (service.claim.ports).retain(|claim| slot(claim.frontend) != slot(port));
            self.touched.insert(previous);
        }
    }

    /// Gives a port to a declared service, after [`Self::may_publish`].
    pub(super) fn hold_declared(&mut self, port: Frontend, key: &str) {
        self.take_published(port, key);
        self.publishers.remove(&slot(port));
        self.declared.insert(slot(port), key.to_owned());
    }

    pub(super) fn release_declared(&mut self, port: Frontend) {
        self.declared.remove(&slot(port));
    }

    pub(super) fn leave(&mut self, key: &TaskKey, membership: Membership) {
        if let Some(service) = self.all.get_mut(&membership.service) {
            service.members.remove(key);
            count_down(&mut service.alias_uses, &membership.aliases);
            count_down(&mut service.port_uses, &membership.ports);
            self.touched.insert(membership.service);
        }
    }

    pub(super) fn on_complete(&mut self) {
        self.is_complete = true;
        self.touched.extend(self.all.keys().cloned());
    }

    pub(super) fn next_expiry(&self) -> Option<Timestamp> {
        self.expiries.first().map(|(at, _)| *at)
    }

    pub(super) fn expire(&mut self, now: Timestamp) {
        while self.next_expiry().is_some_and(|at| at <= now) {
            self.touched
                .extend(self.expiries.pop_first().map(|(_, name)| name));
        }
    }

    pub(super) fn is_unsettled(&self) -> bool {
        !self.touched.is_empty()
    }

    /// Releases expired ports and services, and writes the changed services to the table and the
    /// store.
    pub(super) fn settle(
        &mut self,
        now: Timestamp,
        table: &mut Table,
        writes: &mut Writes,
    ) -> Settled {
        let mut settled = Settled::default();
        while let Some(name) = self.touched.pop_first() {
            let Some(service) = self.all.get_mut(&name) else {
                continue;
            };
            if let Some(at) = service.expiry.take() {
                self.expiries.remove(&(at, name.clone()));
            }
            service.note_use(now, self.is_complete);
            let ports = &mut service.claim.ports;
            let is_over = |port: &mut PortClaim| port_expiry(port).is_some_and(|at| at <= now);
            for port in Vec::from_iter(ports.extract_if(.., is_over)) {
                settled.has_released = true;
                let port = port.frontend;
                if port.is_published && !ports.iter().any(|c| slot(c.frontend) == slot(port)) {
                    self.publishers.remove(&slot(port));
                }
            }
            let end = after(service.claim.unused_since, VIP_KEPT);
            let is_over = end.is_some_and(|at| at <= now) && ports.is_empty();
            let wanted = if is_over {
                BTreeMap::new()
            } else {
                service.wants(&name)
            };
            if wanted != service.wanted {
                self.touched
                    .extend(self.names.replace(&name, &service.wanted, &wanted));
                service.wanted = wanted;
            }
            if is_over {
                if let Some(vip) = service.claim.vip {
                    self.vips.release(vip);
                }
                settled.has_released = true;
                table.set_service(&name, None);
                writes.put::<ServiceClaim>(&name, None);
                self.all.remove(&name);
                continue;
            }
            let port_expiries = service.claim.ports.iter().filter_map(port_expiry);
            service.expiry = port_expiries.chain(end.filter(|at| *at > now)).min();
            self.expiries
                .extend(service.expiry.map(|at| (at, name.clone())));
            service.names = self.names.won(&service.wanted);
            if table.set_service(&name, Some(service.row(&name))) {
                settled.outdated.extend(service.members.iter().cloned());
            }
            if service.saved.as_ref() != Some(&service.claim) {
                writes.put(&name, Some(&service.claim));
                service.saved = Some(service.claim.clone());
            }
        }
        settled
    }
}
