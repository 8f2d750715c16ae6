//! The proxy's configuration: applies the master's entries and the endpoint table. A change takes
//! time in proportion to the routes that it concerns.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, RwLock, Weak};

use allotment_network::{ChangedServices, ServiceEndpoints};
use allotment_proto::allot::NetworkUpdate;
use allotment_routes::internal::wire::node_entry::Value;
use allotment_routes::internal::wire::node_report::LogReply;
use allotment_routes::internal::wire::{
    LogQuery, NodeReport, NodeSettings, NodeUpdate, PublishedRoutes,
};
use allotment_security::Credentials;
use allotment_security::credentials::Material;

use crate::access_log::AccessLog;
use crate::backend::{Backend, BackendAddress};
use crate::balance::RouteMembers;
use crate::counters::ChangedCounters;
use crate::listeners::{Listeners, PortUse};
use crate::routing::{ActiveRoute, RequestPolicy, SharedState};
use crate::tls::CertificateStore;
use crate::{clock, read, write};

const WORKERS_MAX: usize = 16;
const PROBLEMS_MAX: usize = 16;

/// A running proxy. Dropping it closes its ports and connections.
#[derive(Debug)]
pub struct Proxy {
    shared: Arc<SharedState>,
    certificates: Arc<CertificateStore>,
    counters: Arc<ChangedCounters>,
    listeners: Listeners,
    n_workers: usize,
    settings: NodeSettings,
    entries: BTreeMap<String, Value>,
    /// The routes that this node serves, by the key of their entry.
    active: BTreeMap<String, Vec<Arc<ActiveRoute>>>,
    /// The keys of the entries with a route to each service.
    by_service: BTreeMap<String, BTreeSet<String>>,
    endpoints: ServiceEndpoints,
    /// By task and address, so that routes share connections, also across their changes.
    backends: BTreeMap<(String, BackendAddress), Weak<Backend>>,
    /// The entries that the current snapshot has not repeated yet.
    unconfirmed: BTreeSet<String>,
    /// It has had all entries once. Its ports are closed before that.
    is_complete: bool,
    revision: u64,
    changed_ports: BTreeSet<u16>,
}

impl Proxy {
    /// Starts its threads. The access log goes into `log_directory`.
    ///
    /// # Errors
    /// A thread cannot be started.
    pub fn start(log_directory: &Path) -> io::Result<Self> {
        let n_workers = std::thread::available_parallelism()?.get().min(WORKERS_MAX);
        let shared = Arc::new(SharedState {
            routing: RwLock::default(),
            log: AccessLog::start(log_directory, n_workers)?,
            cluster_trust: RwLock::new(Credentials::none()),
            n_unrouted: 0.into(),
            is_draining: false.into(),
        });
        let certificates = Arc::<CertificateStore>::default();
        let tls = certificates.acceptor().map_err(io::Error::other)?;
        Ok(Self {
            listeners: Listeners::start(Arc::clone(&shared), tls, n_workers)?,
            shared,
            certificates,
            counters: Arc::default(),
            n_workers,
            settings: NodeSettings::default(),
            entries: BTreeMap::new(),
            active: BTreeMap::new(),
            by_service: BTreeMap::new(),
            endpoints: ServiceEndpoints::default(),
            backends: BTreeMap::new(),
            unconfirmed: BTreeSet::new(),
            is_complete: false,
            revision: 0,
            changed_ports: BTreeSet::new(),
        })
    }

    /// Applies a change of the endpoint table. Later requests use it.
    pub fn apply_table(&mut self, update: NetworkUpdate) {
        let keys: BTreeSet<String> = match self.endpoints.apply(update) {
            ChangedServices::All => self.active.keys().cloned().collect(),
            ChangedServices::These(services) => {
                let users = services.iter().filter_map(|name| self.by_service.get(name));
                users.flatten().cloned().collect()
            }
        };
        for key in keys {
            for route in self.active.get(&key).cloned().unwrap_or_default() {
                self.refresh_members(&key, &route);
            }
        }
    }

    /// Applies an update of the master. Later requests use it.
    pub async fn apply(&mut self, update: NodeUpdate) {
        if update.is_first {
            self.unconfirmed = self.entries.keys().cloned().collect();
        }
        if let Some(settings) = update.settings {
            self.apply_settings(settings);
        }
        for entry in update.entries {
            self.unconfirmed.remove(&entry.key);
            self.set_entry(&entry.key, entry.value);
        }
        if update.is_last {
            for key in std::mem::take(&mut self.unconfirmed) {
                self.set_entry(&key, None);
            }
            self.is_complete = true;
            self.mark_all_ports();
        }
        if update.is_dismissed {
            self.shared.is_draining.store(true, Relaxed);
            self.mark_all_ports();
        }
        self.revision = update.revision;
        self.update_ports().await;
    }

    fn apply_settings(&mut self, settings: NodeSettings) {
        let policy = RequestPolicy::new(&settings.ingress.clone().unwrap_or_default());
        write(&self.shared.routing).policy = Arc::new(policy);
        let previous = std::mem::replace(&mut self.settings, settings);
        if previous.cluster_roots != self.settings.cluster_roots {
            let roots = self
                .settings
                .cluster_roots
                .iter()
                .map(|der| der.to_vec().into());
            let material = Material {
                roots: roots.collect(),
                ..Material::default()
            };
            let trust = Some(material).filter(|material| !material.roots.is_empty());
            let trust = trust.and_then(|material| Credentials::new(material).ok());
            *write(&self.shared.cluster_trust) = trust.unwrap_or_else(Credentials::none);
        }
        if previous.groups != self.settings.groups {
            for (key, value) in self.entries.clone() {
                if let Value::Routes(routes) = value {
                    self.set_routes(&key, &routes);
                }
            }
        }
        self.mark_all_ports();
    }

    fn set_entry(&mut self, key: &str, value: Option<Value>) {
        if self.entries.get(key) == value.as_ref() {
            return;
        }
        let previous = match &value {
            Some(value) => self.entries.insert(key.to_owned(), value.clone()),
            None => self.entries.remove(key),
        };
        let is_present = value.is_some();
        match value.or(previous) {
            Some(Value::Routes(routes)) if is_present => self.set_routes(key, &routes),
            Some(Value::Routes(_)) => self.set_routes(key, &PublishedRoutes::default()),
            Some(Value::Certificate(served)) => {
                self.certificates
                    .set_certificate(key, is_present.then_some(&served.pem));
            }
            Some(Value::HostCertificate(it)) => {
                self.certificates
                    .set_host(&it.host, is_present.then_some(&it.certificate));
            }
            Some(Value::Challenge(it)) => {
                let challenges = &mut write(&self.shared.routing).challenges;
                match is_present {
                    true => challenges.insert(it.token, it.key_authorization),
                    false => challenges.remove(&it.token),
                };
            }
            None => {}
        }
    }

    /// Replaces an entry's routes in one step, once the new ones have their backends.
    fn set_routes(&mut self, key: &str, owner: &PublishedRoutes) {
        let canary_id = owner.canary.as_ref().map_or(0, |canary| canary.id);
        let mut routes = Vec::new();
        for spec in &owner.routes {
            if self.settings.groups.contains(&spec.group) {
                let counters = self.counters.new_counters(key, spec.name(), canary_id);
                let route = Arc::new(ActiveRoute::new(owner, spec.clone(), counters));
                self.refresh_members(key, &route);
                routes.push(route);
            }
        }
        let previous = self.active.remove(key).unwrap_or_default();
        let own_port = |route: &ActiveRoute| {
            u16::try_from(route.spec.listen_port)
                .ok()
                .filter(|it| *it != 0)
        };
        let mut routing = write(&self.shared.routing);
        for route in &previous {
            match own_port(route) {
                None => routing.by_host.remove(key, &route.spec),
                // Another entry may have taken the port already.
                Some(port)
                    if routing
                        .by_port
                        .get(&port)
                        .is_some_and(|it| Arc::ptr_eq(it, route)) =>
                {
                    routing.by_port.remove(&port);
                }
                Some(_) => {}
            }
            if let Some(keys) = self.by_service.get_mut(&route.spec.service)
                && keys.remove(key)
                && keys.is_empty()
            {
                self.by_service.remove(&route.spec.service);
            }
        }
        for route in &routes {
            match own_port(route) {
                None => routing
                    .by_host
                    .insert(key, &owner.team, &route.spec, Arc::clone(route)),
                Some(port) => drop(routing.by_port.insert(port, Arc::clone(route))),
            }
            let keys = self
                .by_service
                .entry(route.spec.service.clone())
                .or_default();
            keys.insert(key.to_owned());
        }
        drop(routing);
        self.changed_ports
            .extend(previous.iter().chain(&routes).filter_map(|it| own_port(it)));
        if !routes.is_empty() {
            self.active.insert(key.to_owned(), routes);
        }
    }

    fn refresh_members(&mut self, key: &str, route: &ActiveRoute) {
        let (spec, n_workers) = (&route.spec, self.n_workers);
        let canaries = match self.entries.get(key) {
            Some(Value::Routes(PublishedRoutes {
                canary: Some(canary),
                ..
            })) => &canary.tasks[..],
            _ => &[],
        };
        let canaries = BTreeSet::from_iter(canaries.iter().map(String::as_str));
        let mut backend_for = |task: &str, agent: &str, address: BackendAddress| {
            let known = self
                .backends
                .entry((task.to_owned(), address.clone()))
                .or_default();
            let backend = known
                .upgrade()
                .unwrap_or_else(|| Backend::new(address, task, agent, n_workers));
            *known = Arc::downgrade(&backend);
            backend
        };
        let mut members = RouteMembers::default();
        if !spec.framework_address.is_empty() {
            let address = BackendAddress::Framework(spec.framework_address.clone());
            members.backends.push(backend_for("", "", address));
        }
        let port_of = |task: &str| spec.task_ports.get(task).copied().unwrap_or(spec.port);
        let (mut on_trial, mut seen) = (Vec::new(), BTreeSet::new());
        for instance in self.endpoints.ready_instances(&spec.service, &port_of) {
            match instance.address {
                None => members.n_unreachable += 1,
                // The containers of a pod share one address.
                Some(address) if !seen.insert(address) => {}
                Some(address) => {
                    let backend =
                        backend_for(instance.task, instance.agent, BackendAddress::Task(address));
                    match canaries.contains(instance.task) {
                        true => on_trial.push(backend),
                        false => members.backends.push(backend),
                    }
                }
            }
        }
        members.n_stable = members.backends.len();
        members.backends.append(&mut on_trial);
        route.balancer.set_members(members);
    }

    fn main_ports(&self) -> impl Iterator<Item = (u16, PortUse)> + use<> {
        let ports = self
            .settings
            .ingress
            .as_ref()
            .map(|it| (it.http_port, it.https_port));
        let (http, https) = ports.unwrap_or_default();
        let ports = [(http, PortUse::Http), (https, PortUse::Https)].into_iter();
        ports.filter_map(|(port, usage)| Some((port.try_into().ok().filter(|it| *it != 0)?, usage)))
    }

    fn mark_all_ports(&mut self) {
        self.changed_ports.extend(self.listeners.ports());
        self.changed_ports
            .extend(self.main_ports().map(|(port, _)| port));
        self.changed_ports
            .extend(read(&self.shared.routing).by_port.keys());
    }

    /// Opens and closes the ports that have changed.
    async fn update_ports(&mut self) {
        let is_open = self.is_complete && !self.is_draining();
        let address = self
            .settings
            .ingress
            .as_ref()
            .and_then(|it| it.listen_address.parse().ok());
        for port in std::mem::take(&mut self.changed_ports) {
            let main = self
                .main_ports()
                .find(|(main, _)| *main == port)
                .map(|(_, usage)| usage);
            let has_route = read(&self.shared.routing).by_port.contains_key(&port);
            let usage = main.or_else(|| has_route.then_some(PortUse::OneRoute));
            self.listeners
                .set(port, usage.filter(|_| is_open), address)
                .await;
        }
    }

    pub(crate) fn has_failed_ports(&self) -> bool {
        !self.listeners.failed.is_empty()
    }

    pub(crate) async fn retry_ports(&mut self) {
        self.changed_ports.extend(self.listeners.failed.keys());
        self.update_ports().await;
    }

    pub(crate) fn close_idle_connections(&mut self) {
        let now = clock::now();
        self.backends
            .retain(|_, backend| backend.upgrade().map(|it| it.close_idle(now)).is_some());
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.shared.is_draining.load(Relaxed)
    }

    pub(crate) fn n_connections(&self) -> usize {
        self.listeners.n_connections()
    }

    /// Its state, and its traffic since the previous report.
    pub fn report(&self) -> NodeReport {
        let failed = &self.listeners.failed;
        let full = self.listeners.is_full().then(|| {
            "it has as many connections as it allows, so new clients wait; add ingress nodes"
                .to_owned()
        });
        let problems = failed.values().take(PROBLEMS_MAX).cloned();
        NodeReport {
            applied_revision: self.revision,
            is_serving: self.is_complete
                && self
                    .main_ports()
                    .all(|(port, _)| !failed.contains_key(&port)),
            problems: problems
                .chain(self.shared.log.problem())
                .chain(full)
                .collect(),
            connections: self.n_connections() as u64,
            traffic: self.counters.take(),
            unrouted_requests: self.shared.n_unrouted.swap(0, Relaxed),
            dropped_log_lines: self.shared.log.take_n_dropped(),
            ..NodeReport::default()
        }
    }

    /// A function that answers a query from the access log. It blocks.
    pub fn log_reader(&self, query: LogQuery) -> impl FnOnce() -> LogReply + Send + use<> {
        let owner = |key: &String| match self.entries.get(key)? {
            Value::Routes(routes) => Some((routes.team.clone(), routes.name.clone())),
            Value::Certificate(_) | Value::HostCertificate(_) | Value::Challenge(_) => None,
        };
        let only = query
            .only
            .map(|only| BTreeSet::from_iter(only.keys.iter().filter_map(owner)));
        let log = self.shared.log.clone();
        move || LogReply {
            id: query.id,
            lines: log.tail(&query.request.unwrap_or_default(), only.as_ref()),
        }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.log.flush();
    }
}
