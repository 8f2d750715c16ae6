//! The ingress' decisions, and the definitions that frameworks send for it (`allot/v1/routes.proto`).
//!
//! - This file: the call, and the status that frameworks get.
//! - `routes`: which routes are published. `claims`: the owners of hosts and ports.
//! - `nodes`: the settings, and the agents that serve. `stored`: the values in the store.
//!
//! Decisions are stored with the routes, so a new leader publishes the same ones without waiting for
//! any framework. See `docs/design/ingress.md`.

mod claims;
mod nodes;
mod routes;
pub(crate) mod stored;

use std::collections::{BTreeMap, BTreeSet};

use allotment_proto::mesos;
use allotment_proto::scheduler::event;
use allotment_routes::internal::timeout_entry;
use allotment_routes::internal::wire::{
    DefinitionStatus, DefinitionTraffic, IngressAddresses, IngressSettings, ServiceDefinition,
    ServiceDefinitions, definition_status, ingress_addresses,
};
use allotment_routes::route::ROUTES_MAX;
use allotment_routes::{MASTER_AGENT_ID, ROUTES_EXECUTOR_ID};
use allotment_types::{AgentId, FrameworkId, Timestamp};
use prost::Message as _;

use super::super::output::empty_event;
use super::super::registry::StoreNamespace;
use super::super::tables::ClusterTables;
use super::super::text::truncated;
use super::error::{FrameworkDomainError, ServiceDefinitionError};
use super::labels::{self, ServiceLabels};
use super::member::service_membership;
use super::services::DefinedService;
use super::{MasterNetworkState, NetworkAction, durable};
use claims::RouteClaims;
use stored::{StoredNode, StoredRoutes};

const KEY_LEN_MAX: usize = 768;
/// A complete status lists the problems of this many definitions.
const PROBLEMS_MAX: usize = 1000;

/// Why a definition has no effect.
#[derive(Debug, thiserror::Error)]
enum DefinitionError {
    #[error("its key is empty or longer than {KEY_LEN_MAX} bytes; shorten its name")]
    Key,
    #[error(
        "{name} cannot be a service's name or alias; use a shorter DNS name, and fewer aliases"
    )]
    Name { name: String },
    #[error(transparent)]
    Domain(#[from] FrameworkDomainError),
    #[error(transparent)]
    Claim(#[from] ServiceDefinitionError),
    #[error(
        "its routes are unchanged, because the new ones are {n_routes} with {len} bytes, and the \
         limits are {ROUTES_MAX} and {len_max}; define fewer"
    )]
    TooLarge {
        len: usize,
        len_max: usize,
        n_routes: usize,
    },
    #[error(
        "its routes are unchanged, because those of the cluster would exceed {len_max} bytes; \
         remove some"
    )]
    StoreFull { len_max: usize },
}

#[derive(Debug)]
pub(super) struct IngressState {
    settings: IngressSettings,
    nodes: BTreeMap<AgentId, StoredNode>,
    /// By `FRAMEWORK/KEY`.
    routes: BTreeMap<String, StoredRoutes>,
    /// The size of their definitions.
    n_bytes: usize,
    latest_declaration: u64,
    claims: RouteClaims,
    /// The definitions with a route that is not accepted.
    waiting: BTreeSet<String>,
    /// The frameworks that have sent definitions to this leader.
    followers: BTreeSet<FrameworkId>,
    unsent: BTreeMap<FrameworkId, DefinitionStatus>,
    have_addresses_changed: bool,
}

fn definition_id(framework: &FrameworkId, key: &str) -> String {
    format!("{framework}/{key}")
}

fn split_id(id: &str) -> Option<(FrameworkId, &str)> {
    let (framework, key) = id.split_once('/')?;
    Some((FrameworkId::parse(framework).ok()?, key))
}

/// The keys and values of one framework's definitions.
fn of_framework<'a, T>(
    by_id: &'a BTreeMap<String, T>,
    framework: &FrameworkId,
) -> impl Iterator<Item = (&'a str, &'a T)> + use<'a, T> {
    let prefix = definition_id(framework, "");
    let from_prefix = by_id.range(prefix.clone()..);
    from_prefix.map_while(move |(id, value)| Some((id.strip_prefix(&prefix)?, value)))
}

impl IngressState {
    pub(super) fn load(stored: &StoreNamespace) -> Self {
        let settings = durable::load::<IngressSettings>(stored).next();
        let nodes = durable::load::<StoredNode>(stored);
        let mut state = Self {
            settings: settings.map_or_else(IngressSettings::initial, |(_, settings)| settings),
            nodes: nodes
                .filter_map(|(id, node)| Some((id.parse().ok()?, node)))
                .collect(),
            routes: BTreeMap::new(),
            n_bytes: 0,
            latest_declaration: 0,
            claims: RouteClaims::load(stored),
            waiting: BTreeSet::new(),
            followers: BTreeSet::new(),
            unsent: BTreeMap::new(),
            have_addresses_changed: false,
        };
        for (id, stored) in durable::load::<StoredRoutes>(stored) {
            for (route, claimant) in routes::claimants(id, &stored) {
                state.latest_declaration = state.latest_declaration.max(claimant.declared_at);
                state.claims.add(route, &claimant);
            }
            state.n_bytes += stored.definition.encoded_len();
            state
                .waiting
                .extend((!stored.problems.is_empty()).then(|| id.to_owned()));
            state.routes.insert(id.to_owned(), stored);
        }
        state
    }

    pub(super) fn next_expiry(&self) -> Option<Timestamp> {
        self.claims.next_expiry()
    }

    fn has_main_port(&self, port: u32) -> bool {
        let settings = &self.settings;
        settings.is_enabled() && [settings.http_port, settings.https_port].contains(&port)
    }

    /// Whether nodes may listen on a TCP port.
    pub(super) fn uses_port(&self, port: u32) -> bool {
        self.has_main_port(port) || self.settings.is_enabled() && self.claims.has_port(port)
    }

    fn report_problems(&mut self, framework: &FrameworkId, key: &str, messages: Vec<String>) {
        let problems = definition_status::Problems {
            key: key.to_owned(),
            messages,
        };
        self.unsent
            .entry(framework.clone())
            .or_default()
            .problems
            .push(problems);
    }

    fn addresses(&self) -> IngressAddresses {
        let node = |node: &StoredNode| ingress_addresses::Node {
            address: node.address.clone(),
            groups: node.groups.clone(),
        };
        IngressAddresses {
            http_port: self.settings.http_port,
            https_port: self.settings.https_port,
            functions_domain: self.settings.functions_domain.clone(),
            nodes: self.nodes.values().map(node).collect(),
        }
    }
}

impl MasterNetworkState {
    /// Handles a framework's MESSAGE with definitions. An empty one asks for the complete status.
    pub(in crate::internal::core) fn on_definitions(
        &mut self,
        cluster: ClusterTables<'_>,
        framework: &FrameworkId,
        data: &[u8],
    ) -> Result<(), prost::DecodeError> {
        let message = timeout_entry::incoming(ServiceDefinitions::decode(data)?);
        let ingress = &mut self.ingress;
        if ingress.followers.insert(framework.clone()) || data.is_empty() {
            let routes = of_framework(&ingress.routes, framework);
            let failing = routes
                .filter(|(_, stored)| !stored.problems.is_empty())
                .take(PROBLEMS_MAX);
            let problems = failing.map(|(key, stored)| definition_status::Problems {
                key: key.to_owned(),
                messages: stored.messages(),
            });
            let status = DefinitionStatus {
                is_complete: true,
                problems: problems.collect(),
                addresses: Some(ingress.addresses()),
                traffic: Vec::new(),
            };
            ingress.unsent.insert(framework.clone(), status);
        }
        let mut removed = message.removed;
        if let Some(only) = message.only {
            let only = BTreeSet::from_iter(only.keys);
            removed.extend(
                self.defined_keys(framework)
                    .into_iter()
                    .filter(|key| !only.contains(key)),
            );
        }
        for key in removed {
            self.remove_definition(cluster, framework, &key);
        }
        for definition in message.definitions {
            let key = definition.key.clone();
            if let Err(error) = self.define(cluster, framework, definition) {
                self.ingress
                    .report_problems(framework, &key, vec![error.to_string()]);
            }
        }
        Ok(())
    }

    fn define(
        &mut self,
        cluster: ClusterTables<'_>,
        framework: &FrameworkId,
        mut definition: ServiceDefinition,
    ) -> Result<(), DefinitionError> {
        let key = definition.key.clone();
        if !(1..=KEY_LEN_MAX).contains(&key.len()) {
            return Err(DefinitionError::Key);
        }
        let names = ServiceLabels {
            name: std::mem::take(&mut definition.name),
            aliases: std::mem::take(&mut definition.aliases),
            published: Vec::new(),
        };
        let named = self.define_names(
            definition_id(framework, &key),
            framework,
            &names,
            &definition.role,
        );
        let is_needed = !definition.routes.is_empty() || !definition.warnings.is_empty();
        self.set_routes(cluster, framework, &key, is_needed.then_some(definition))?;
        named
    }

    fn define_names(
        &mut self,
        id: String,
        framework: &FrameworkId,
        names: &ServiceLabels,
        role: &str,
    ) -> Result<(), DefinitionError> {
        if names.name.is_empty() {
            self.services.undefine(&id);
            return Ok(());
        }
        if let Some(name) = labels::first_invalid_name(names) {
            return Err(DefinitionError::Name {
                name: truncated(name),
            });
        }
        let domain = self.domains.primary_domain(framework)?;
        let requested = service_membership(names, domain)?;
        Ok(self
            .services
            .define(DefinedService { id, domain, role }, requested)?)
    }

    fn defined_keys(&self, framework: &FrameworkId) -> BTreeSet<String> {
        let named = of_framework(self.services.defined(), framework).map(|(key, _)| key);
        let routed = of_framework(&self.ingress.routes, framework).map(|(key, _)| key);
        named.chain(routed).map(str::to_owned).collect()
    }

    fn remove_definition(
        &mut self,
        cluster: ClusterTables<'_>,
        framework: &FrameworkId,
        key: &str,
    ) {
        self.services.undefine(&definition_id(framework, key));
        // A removal exceeds no limit.
        let _ = self.set_routes(cluster, framework, key, None);
    }

    /// Removes the definitions of a framework if it has been removed.
    pub(super) fn review_definitions(
        &mut self,
        cluster: ClusterTables<'_>,
        framework: &FrameworkId,
    ) {
        if cluster
            .frameworks
            .get(framework)
            .is_none_or(|it| it.is_removed())
        {
            for key in self.defined_keys(framework) {
                self.remove_definition(cluster, framework, &key);
            }
            self.ingress.followers.remove(framework);
        }
    }

    /// An older leader may have removed frameworks and agents, and left their values.
    pub(super) fn recover_ingress(&mut self, cluster: ClusterTables<'_>) {
        let ids = self
            .services
            .defined()
            .keys()
            .chain(self.ingress.routes.keys());
        for framework in BTreeSet::from_iter(ids.filter_map(|id| Some(split_id(id)?.0))) {
            self.review_definitions(cluster, &framework);
        }
        self.review_nodes(cluster);
    }

    /// Releases the hosts whose retention has ended.
    pub(super) fn expire_hosts(&mut self, cluster: ClusterTables<'_>) {
        if self.ingress.claims.expire(cluster.now, &mut self.writes) {
            self.retry_routes(cluster);
        }
    }

    /// Decides again about the routes that are not accepted.
    pub(super) fn retry_routes(&mut self, cluster: ClusterTables<'_>) {
        self.review_all(cluster, self.ingress.waiting.iter().cloned().collect());
    }

    /// Passes on request counts, each with the id of its definition as the key.
    pub(in crate::internal::core) fn on_ingress_traffic(
        &mut self,
        traffic: Vec<DefinitionTraffic>,
    ) {
        for counts in traffic {
            if let Some((framework, key)) = split_id(&counts.key) {
                let counts = DefinitionTraffic {
                    key: key.to_owned(),
                    ..counts
                };
                self.ingress
                    .unsent
                    .entry(framework)
                    .or_default()
                    .traffic
                    .push(counts);
            }
        }
    }

    /// Sends frameworks the changes of their status.
    pub(in crate::internal::core) fn report_definitions(&mut self, cluster: ClusterTables<'_>) {
        let ingress = &mut self.ingress;
        if std::mem::take(&mut ingress.have_addresses_changed) {
            let addresses = ingress.addresses();
            for framework in &ingress.followers {
                ingress
                    .unsent
                    .entry(framework.clone())
                    .or_default()
                    .addresses = Some(addresses.clone());
            }
        }
        while let Some((framework, status)) = ingress.unsent.pop_first() {
            let conn = cluster.frameworks.get(&framework).and_then(|it| it.conn());
            let Some(conn) = conn.filter(|_| ingress.followers.contains(&framework)) else {
                continue;
            };
            let mut message = empty_event(event::Type::Message);
            message.message = Some(Box::new(event::Message {
                agent_id: mesos::AgentId {
                    value: MASTER_AGENT_ID.to_owned(),
                },
                executor_id: mesos::ExecutorId {
                    value: ROUTES_EXECUTOR_ID.to_owned(),
                },
                data: status.encode_to_vec().into(),
            }));
            self.actions
                .push_back(NetworkAction::SendProblems(conn, Box::new(message)));
        }
    }
}
