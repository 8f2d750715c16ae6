//! Frameworks' domains. A domain belongs to the first principal that claims it, until that
//! principal's last framework of this name is removed.

use std::collections::{BTreeMap, BTreeSet};

use allotment_proto::mesos::FrameworkInfo;
use allotment_proto::network::dns_label;
use allotment_types::FrameworkId;

use super::super::registry::StoreNamespace;
use super::durable::{self, DomainClaim, PendingNetworkWrites};
use super::error::{FrameworkDomainError, PortClashError};
use super::labels::{FrontendPort, is_dns_name};
use super::table::MasterEndpointTable;

/// Labels below `mesos` that have a meaning of their own.
const RESERVED: [&str; 4] = ["", "leader", "master", "slave"];
/// How many frameworks of one name appear in its record.
const HOSTS_MAX: usize = 16;

/// The bundled frameworks, and how many ports each uses below the one in its URL. Other frameworks
/// are excluded: they could take any service's port by naming it in their URL.
const COMPONENTS: [(&str, u32); 6] = [
    ("batch", 0),
    ("functions", 0),
    ("kubernetes", 4),
    ("pools", 0),
    ("services", 0),
    ("spark", 0),
];

type Principal = Option<String>;

#[derive(Debug, Default)]
pub(super) struct Domains {
    frameworks: BTreeMap<FrameworkId, FrameworkDomainRequest>,
    domains: BTreeMap<String, Domain>,
    dirty: BTreeSet<String>,
    /// Frameworks whose domains may have changed.
    renamed: BTreeSet<FrameworkId>,
}

#[derive(Debug, PartialEq, Eq)]
struct FrameworkDomainRequest {
    principal: Principal,
    /// The requested domains, with the framework's primary domain first.
    domains: Vec<String>,
    host: Option<String>,
    port: Option<u32>,
}

#[derive(Debug, Default)]
struct Domain {
    owner: Principal,
    frameworks: BTreeMap<Principal, BTreeSet<FrameworkId>>,
    saved: Option<DomainClaim>,
}

impl FrameworkDomainRequest {
    fn new(info: &FrameworkInfo) -> Self {
        let framework_label = dns_label(&info.name);
        let alias = (framework_label == "services").then(|| "marathon".to_owned());
        let framework_label = Some(framework_label)
            .filter(|framework_label| !RESERVED.contains(&framework_label.as_str()));
        let hosts = [&info.hostname, &info.webui_url].into_iter().flatten();
        Self {
            principal: info.principal.clone(),
            domains: framework_label.into_iter().chain(alias).collect(),
            host: hosts.filter_map(|text| parse_host(text)).next(),
            port: (info.webui_url().rsplit_once(':'))
                .and_then(|(_, rest)| rest.split('/').next()?.parse().ok()),
        }
    }
}

/// The host name or IPv4 address in a URL, in `host:port`, or by itself.
pub(super) fn parse_host(text: &str) -> Option<String> {
    let rest = text.split_once("://").map_or(text, |(_, rest)| rest);
    let host = rest.split([':', '/']).next()?;
    is_dns_name(host).then(|| host.to_ascii_lowercase())
}

impl Domains {
    /// Why a port cannot be published, if a bundled framework listens on it.
    pub(super) fn component_clash(&self, port: FrontendPort) -> Option<PortClashError> {
        let is_user = |(name, n_below): &&(&str, u32)| {
            let domain = self.domains.get(*name);
            let ids = domain
                .and_then(|entry| entry.frameworks.get(&entry.owner))
                .into_iter()
                .flatten();
            let entries = ids.filter_map(|id| self.frameworks.get(id));
            let trusted = entries.filter(|entry| {
                entry
                    .principal
                    .as_deref()
                    .is_none_or(|entry| entry == *name)
            });
            // A privileged port in its URL is that of a proxy.
            let mut ports = trusted
                .filter_map(|entry| entry.port)
                .filter(|component_port| *component_port >= 1024);
            ports.any(|component_port| {
                (component_port - n_below..=component_port).contains(&port.port)
            })
        };
        let (name, _) = COMPONENTS
            .iter()
            .find(is_user)
            .filter(|_| port.is_published && !port.is_udp)?;
        Some(PortClashError::Component { port, name })
    }

    pub(super) fn load(stored: &StoreNamespace) -> Self {
        let mut domains = Self::default();
        for (name, claim) in durable::load::<DomainClaim>(stored) {
            let domain = Domain {
                owner: claim.principal.clone(),
                frameworks: BTreeMap::new(),
                saved: Some(claim),
            };
            domains.domains.insert(name.to_owned(), domain);
            domains.dirty.insert(name.to_owned());
        }
        domains
    }

    /// Adds the frameworks of the registry. Without a stored owner, a primary domain takes
    /// precedence over an alias.
    pub(super) fn recover<'a>(
        &mut self,
        frameworks: impl Iterator<Item = (&'a FrameworkId, &'a FrameworkInfo)>,
    ) {
        let mut frameworks: Vec<_> = frameworks.collect();
        frameworks.sort_by_cached_key(|(_, info)| FrameworkDomainRequest::new(info).domains.len());
        for (id, info) in frameworks {
            self.set(id, Some(info));
        }
    }

    /// Adds, changes or removes a framework.
    pub(super) fn set(&mut self, id: &FrameworkId, info: Option<&FrameworkInfo>) {
        let new = info.map(FrameworkDomainRequest::new);
        if self.frameworks.get(id) == new.as_ref() {
            return;
        }
        let owned = Vec::from_iter(self.owned_by(id).into_iter().map(str::to_owned));
        if let Some(old) = self.frameworks.remove(id) {
            for name in old.domains {
                let domain = self.domains.get_mut(&name);
                if let Some(ids) = domain.and_then(|d| d.frameworks.get_mut(&old.principal)) {
                    ids.remove(id);
                }
                self.dirty.insert(name);
            }
        }
        let Some(new) = new else {
            return;
        };
        for name in &new.domains {
            // A framework gets a principal when its cluster is secured, and keeps its domain.
            let becomes_owner = owned.contains(name) || !self.domains.contains_key(name);
            let domain = self.domains.entry(name.clone()).or_default();
            if becomes_owner && domain.owner != new.principal {
                let losers = domain.frameworks.get(&domain.owner).into_iter().flatten();
                self.renamed.extend(losers.cloned());
                domain.owner.clone_from(&new.principal);
                let winners = domain.frameworks.get(&domain.owner).into_iter().flatten();
                self.renamed.extend(winners.cloned());
            }
            let ids = domain.frameworks.entry(new.principal.clone()).or_default();
            ids.insert(id.clone());
            self.dirty.insert(name.clone());
        }
        self.renamed.insert(id.clone());
        self.frameworks.insert(id.clone(), new);
    }

    /// The domains in which a framework's tasks get names.
    pub(super) fn owned_by(&self, id: &FrameworkId) -> Vec<&str> {
        let Some(entry) = self.frameworks.get(id) else {
            return Vec::new();
        };
        let is_owned =
            |name: &&str| (self.domains.get(*name)).is_some_and(|d| d.owner == entry.principal);
        entry
            .domains
            .iter()
            .map(String::as_str)
            .filter(is_owned)
            .collect()
    }

    /// A framework's primary domain, or the reason why it has none.
    pub(super) fn primary_domain(&self, id: &FrameworkId) -> Result<&str, FrameworkDomainError> {
        let entry = self.frameworks.get(id);
        let Some((entry, name)) = entry.and_then(|e| Some((e, e.domains.first()?))) else {
            return Err(FrameworkDomainError::UnusableFrameworkName);
        };
        match self
            .domains
            .get(name)
            .filter(|d| d.owner != entry.principal)
        {
            None => Ok(name),
            Some(domain) => Err(FrameworkDomainError::Taken {
                name: name.to_owned(),
                owner: (domain.owner.as_ref())
                    .map_or_else(|| "no principal".to_owned(), |p| format!("principal {p}")),
            }),
        }
    }

    /// Updates owners and records, and returns the frameworks whose tasks need new names.
    pub(super) fn apply_changes(
        &mut self,
        table: &mut MasterEndpointTable,
        writes: &mut PendingNetworkWrites,
    ) -> BTreeSet<FrameworkId> {
        while let Some(name) = self.dirty.pop_first() {
            let Some(domain) = self.domains.get_mut(&name) else {
                continue;
            };
            domain.frameworks.retain(|_, ids| !ids.is_empty());
            if !domain.frameworks.contains_key(&domain.owner)
                && let Some((next_owner, ids)) = domain.frameworks.first_key_value()
            {
                domain.owner.clone_from(next_owner);
                self.renamed.extend(ids.iter().cloned());
            }
            // An uncontested domain needs no stored claim: its owner follows from the registry's
            // frameworks.
            let claim = (domain.frameworks.len() > 1).then(|| DomainClaim {
                principal: domain.owner.clone(),
            });
            if claim != domain.saved {
                writes.put(&name, claim.as_ref());
                domain.saved = claim;
            }
            let ids = domain.frameworks.get(&domain.owner).into_iter().flatten();
            let hosts =
                (ids.take(HOSTS_MAX)).filter_map(|id| self.frameworks.get(id)?.host.clone());
            table.set_record(
                &format!("{name}.mesos"),
                Vec::from_iter(BTreeSet::from_iter(hosts)),
            );
            if domain.frameworks.is_empty() {
                self.domains.remove(&name);
            }
        }
        std::mem::take(&mut self.renamed)
    }
}
