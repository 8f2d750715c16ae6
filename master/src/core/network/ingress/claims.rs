//! Which team owns a host name, and which of several equal routes is published.
//!
//! A host belongs to the team that the operator has assigned it to, or else to the first team with a
//! route for it, or else to the team of its wildcard.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_routes::internal::table::path_key;
use allotment_routes::internal::wire::{IngressSettings, PathMatch, Route};
use allotment_routes::route::wildcard_of;
use allotment_types::Timestamp;

use super::super::super::registry::StoreNamespace;
use super::super::durable::{self, PendingNetworkWrites};
use super::super::service::expiry_after;
use super::stored::HostClaim;

/// How long a host without routes stays with its team, so that a redeployment cannot lose it.
pub(super) const HOST_RETENTION: Duration = Duration::from_secs(3600);

/// The requests that only one route can have.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum RouteSlot {
    Port(u32),
    Path {
        host: String,
        group: String,
        path: String,
        is_exact: bool,
        is_https: bool,
    },
}

/// A route that wants a slot. The order decides.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Claimant {
    pub(super) declared_at: u64,
    /// `FRAMEWORK/KEY`.
    pub(super) id: String,
    pub(super) team: String,
}

#[derive(Debug, Default)]
pub(super) struct RouteClaims {
    slots: BTreeMap<RouteSlot, BTreeSet<Claimant>>,
    hosts: BTreeMap<String, HostClaim>,
    /// The number of routes, by host and team.
    n_routes: BTreeMap<(String, String), usize>,
    expiries: BTreeSet<(Timestamp, String)>,
}

fn slots(route: &Route) -> Vec<RouteSlot> {
    if route.listen_port != 0 {
        return vec![RouteSlot::Port(route.listen_port)];
    }
    let schemes = [(false, route.serves_http), (true, route.serves_https)];
    let served = schemes.into_iter().filter(|(_, is_served)| *is_served);
    let slot = |(is_https, _)| RouteSlot::Path {
        host: route.host.clone(),
        group: route.group.clone(),
        path: path_key(route).to_owned(),
        is_exact: route.path_match() == PathMatch::Exact,
        is_https,
    };
    served.map(slot).collect()
}

/// Whether two routes compete for the same requests.
pub(super) fn overlap(a: &Route, b: &Route) -> bool {
    (a.listen_port, &a.host) == (b.listen_port, &b.host)
        && slots(a).iter().any(|slot| slots(b).contains(slot))
}

impl RouteClaims {
    pub(super) fn load(stored: &StoreNamespace) -> Self {
        let mut claims = Self::default();
        for (host, claim) in durable::load::<HostClaim>(stored) {
            let expiry = expiry_after(claim.unused_since, HOST_RETENTION);
            claims
                .expiries
                .extend(expiry.map(|at| (at, host.to_owned())));
            claims.hosts.insert(host.to_owned(), claim);
        }
        claims
    }

    pub(super) fn add(&mut self, route: &Route, claimant: &Claimant) {
        for slot in slots(route) {
            self.slots.entry(slot).or_default().insert(claimant.clone());
        }
        *self
            .n_routes
            .entry((route.host.clone(), claimant.team.clone()))
            .or_default() += 1;
    }

    /// Returns the ids of the route's competitors.
    pub(super) fn remove(&mut self, route: &Route, claimant: &Claimant) -> Vec<String> {
        let mut others = Vec::new();
        for slot in slots(route) {
            if let Some(claimants) = self.slots.get_mut(&slot) {
                claimants.remove(claimant);
                others.extend(claimants.iter().map(|other| other.id.clone()));
                if claimants.is_empty() {
                    self.slots.remove(&slot);
                }
            }
        }
        let key = (route.host.clone(), claimant.team.clone());
        super::super::service::decrement_uses(&mut self.n_routes, [&key]);
        others
    }

    pub(super) fn has_port(&self, port: u32) -> bool {
        self.slots.contains_key(&RouteSlot::Port(port))
    }

    /// The earlier route of another definition that has this one's requests. A port has one
    /// holder, whatever the team.
    pub(super) fn holder(&self, route: &Route, claimant: &Claimant) -> Option<&Claimant> {
        let competes = |other: &&Claimant| route.listen_port != 0 || other.team == claimant.team;
        let firsts = slots(route)
            .into_iter()
            .filter_map(|slot| self.slots.get(&slot)?.iter().find(competes));
        firsts.into_iter().find(|first| first.id != claimant.id)
    }

    /// The team that owns a host.
    pub(super) fn owner<'a>(
        &'a self,
        host: &str,
        settings: &'a IngressSettings,
    ) -> Option<&'a str> {
        let claim = || {
            self.hosts
                .get(host)
                .or_else(|| self.hosts.get(&wildcard_of(host)?))
        };
        settings
            .assigned_team(host)
            .or_else(|| claim().map(|claim| claim.team.as_str()))
    }

    /// Records that the owner has a route for a host.
    pub(super) fn claim(&mut self, host: &str, team: &str, writes: &mut PendingNetworkWrites) {
        let claim = HostClaim {
            team: team.to_owned(),
            unused_since: None,
        };
        self.set(host, Some(claim), writes);
    }

    /// Starts the retention of a host whose owner has no route for it any more.
    pub(super) fn review(&mut self, now: Timestamp, host: &str, writes: &mut PendingNetworkWrites) {
        if let Some(claim) = self
            .hosts
            .get(host)
            .filter(|claim| claim.unused_since.is_none())
            && !self
                .n_routes
                .contains_key(&(host.to_owned(), claim.team.clone()))
        {
            let unused = HostClaim {
                unused_since: Some(now.as_nanos()),
                ..claim.clone()
            };
            self.set(host, Some(unused), writes);
        }
    }

    /// The team that has routes for a host.
    pub(super) fn user(&self, host: &str) -> Option<&str> {
        let claim = self
            .hosts
            .get(host)
            .filter(|claim| claim.unused_since.is_none());
        claim.map(|claim| claim.team.as_str())
    }

    pub(super) fn release(&mut self, host: &str, writes: &mut PendingNetworkWrites) {
        self.set(host, None, writes);
    }

    pub(super) fn next_expiry(&self) -> Option<Timestamp> {
        self.expiries.first().map(|(at, _)| *at)
    }

    /// Returns whether a host was released.
    pub(super) fn expire(&mut self, now: Timestamp, writes: &mut PendingNetworkWrites) -> bool {
        let due = self.expiries.iter().take_while(|(at, _)| *at <= now);
        let due = Vec::from_iter(due.map(|(_, host)| host.clone()));
        due.iter().for_each(|host| self.release(host, writes));
        !due.is_empty()
    }

    fn set(&mut self, host: &str, claim: Option<HostClaim>, writes: &mut PendingNetworkWrites) {
        if self.hosts.get(host) == claim.as_ref() {
            return;
        }
        writes.put(host, claim.as_ref());
        let expiry = |claim: &HostClaim| {
            Some((
                expiry_after(claim.unused_since, HOST_RETENTION)?,
                host.to_owned(),
            ))
        };
        if let Some(previous) = self.hosts.remove(host).as_ref().and_then(expiry) {
            self.expiries.remove(&previous);
        }
        self.expiries.extend(claim.as_ref().and_then(expiry));
        self.hosts
            .extend(claim.map(|claim| (host.to_owned(), claim)));
    }
}
