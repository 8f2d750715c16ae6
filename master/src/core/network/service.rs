//! One service: its virtual IP, names and ports, which outlast its tasks for a while.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use allotment_proto::allot;
use allotment_types::Timestamp;

use super::NetworkTaskKey;
use super::aliases::ServiceNameRank;
use super::durable::{PortClaim, ServiceClaim};
use super::labels::FrontendPort;

/// How long a service without tasks keeps its virtual IP. Proxies resolve a name once, at startup.
pub(super) const VIP_RETENTION: Duration = Duration::from_secs(24 * 3600);
/// How long an unused port of a `VIP_` label stays reserved for its team: longer than any restart
/// backoff.
const VIP_PORT_RETENTION: Duration = Duration::from_secs(3600);
/// How long an unused published port stays reserved for its framework. Every agent keeps it bound
/// meanwhile.
const PUBLISHED_PORT_RETENTION: Duration = Duration::from_secs(60);

/// The aliases and ports that one task requests from one service, or was granted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Membership {
    /// A DNS name, or the address of a literal virtual IP.
    pub(super) service: String,
    pub(super) aliases: Vec<String>,
    pub(super) ports: BTreeSet<FrontendPort>,
}

/// The task that joins a service.
#[derive(Debug, Clone, Copy)]
pub(super) struct JoiningTask<'a> {
    pub(super) key: &'a NetworkTaskKey,
    pub(super) domain: &'a str,
    pub(super) role: &'a str,
}

#[derive(Debug, Default)]
pub(super) struct NetworkServiceState {
    pub(super) claim: ServiceClaim,
    pub(super) members: BTreeSet<NetworkTaskKey>,
    /// The names that resolve to the service.
    pub(super) names: Vec<String>,
    pub(super) requested_names: BTreeMap<String, ServiceNameRank>,
    /// How many members request each alias.
    pub(super) alias_uses: BTreeMap<String, usize>,
    pub(super) port_uses: BTreeMap<FrontendPort, usize>,
    /// The claim as it was last written to the store.
    pub(super) saved: Option<ServiceClaim>,
    pub(super) expiry: Option<Timestamp>,
}

/// The team that a role belongs to: the first component of its path.
pub(super) fn team(role: &str) -> &str {
    role.split_once('/').map_or(role, |(team, _)| team)
}

impl NetworkServiceState {
    pub(super) fn add(&mut self, task: JoiningTask<'_>, membership: &Membership) {
        let claim = &mut self.claim;
        if claim.domain != task.domain || claim.role != task.role || claim.task_id.is_empty() {
            task.domain.clone_into(&mut claim.domain);
            task.role.clone_into(&mut claim.role);
            claim.task_id = task.key.1.to_string();
        }
        for alias in &membership.aliases {
            *self.alias_uses.entry(alias.clone()).or_default() += 1;
            if !claim.aliases.contains(alias) {
                claim.aliases.push(alias.clone());
            }
        }
        for frontend in &membership.ports {
            *self.port_uses.entry(*frontend).or_default() += 1;
            if claim.ports.iter().all(|port| port.frontend != *frontend) {
                claim.ports.push(PortClaim {
                    frontend: *frontend,
                    domain: task.domain.to_owned(),
                    team: team(task.role).to_owned(),
                    unused_since: None,
                });
            }
        }
        self.members.insert(task.key.clone());
    }

    /// Starts or stops the expiry timers of the service and its ports.
    pub(super) fn update_unused_since(&mut self, now: Timestamp, is_complete: bool) {
        let update = |since: &mut Option<u64>, is_used: bool| {
            let unused = since.or_else(|| is_complete.then(|| now.as_nanos()));
            *since = unused.filter(|_| !is_used);
        };
        let (claim, has_members) = (&mut self.claim, !self.members.is_empty());
        let is_used = has_members || claim.definition.is_some();
        update(&mut claim.unused_since, is_used);
        for port in &mut claim.ports {
            update(
                &mut port.unused_since,
                self.port_uses.contains_key(&port.frontend),
            );
        }
        if is_complete && is_used {
            claim
                .aliases
                .retain(|alias| self.alias_uses.contains_key(alias));
        }
    }

    pub(super) fn ranked_names(&self, name: &str) -> BTreeMap<String, ServiceNameRank> {
        let is_unused = self.claim.unused_since.is_some();
        let rank = |is_alias| ServiceNameRank {
            is_unused,
            is_alias,
        };
        let aliases = self
            .claim
            .aliases
            .iter()
            .chain(&self.claim.defined_aliases)
            .map(|alias| (alias.clone(), rank(true)));
        let primary_name = name
            .parse::<Ipv4Addr>()
            .is_err()
            .then(|| (name.to_owned(), rank(false)));
        aliases.chain(primary_name).collect()
    }

    pub(super) fn published(&self) -> impl Iterator<Item = FrontendPort> + '_ {
        let frontends = self.claim.ports.iter().map(|port| port.frontend);
        frontends.filter(|frontend| frontend.is_published)
    }

    pub(super) fn row(&self, name: &str) -> allot::NetworkService {
        allot::NetworkService {
            name: name.to_owned(),
            vip: self.claim.vip,
            names: self.names.clone(),
            published: self
                .published()
                .filter_map(|port| port.to_wire(None))
                .collect(),
        }
    }
}

/// The port number and protocol, which only one service may publish, whatever the address.
pub(super) const fn port_and_protocol(port: FrontendPort) -> (u32, bool) {
    (port.port, port.is_udp)
}

pub(super) fn expiry_after(since: Option<u64>, retention: Duration) -> Option<Timestamp> {
    since.map(|since| Timestamp::from_nanos(since) + retention)
}

pub(super) fn port_expiry(port: &PortClaim) -> Option<Timestamp> {
    let is_published = port.frontend.is_published;
    expiry_after(
        port.unused_since,
        if is_published {
            PUBLISHED_PORT_RETENTION
        } else {
            VIP_PORT_RETENTION
        },
    )
}

pub(super) fn decrement_uses<'a, K: Ord + 'a>(
    uses: &mut BTreeMap<K, usize>,
    keys: impl IntoIterator<Item = &'a K>,
) {
    for key in keys {
        match uses.get_mut(key) {
            Some(count) if *count > 1 => *count -= 1,
            Some(_) | None => drop(uses.remove(key)),
        }
    }
}
