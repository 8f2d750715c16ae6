//! The agent's part of the cluster network: the master's endpoint table becomes routes, load
//! balancer rules and DNS answers.
//!
//! - `table`: the rows and the backends derived from them; pure. `journal`: its copy on disk.
//! - `install`: applies the table to the host, through `routes` and `published`.
//! - `dns`: the name server, with the zones of `names`. `probe`: checks the tunnel.
//! - `interest`: the endpoints that this host uses.
//! - `services`: a copy of the table for the ingress.

mod dns;
mod install;
mod interest;
mod journal;
mod names;
mod probe;
mod published;
mod routes;
mod services;
pub(crate) mod table;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, Weak};
use std::time::Duration;

use allotment_proto::allot::{NetworkReport, NetworkUpdate};
use allotment_proto::partial_table::Topic;
use futures_util::future::BoxFuture;
use tokio::sync::watch;

pub use dns::standby_main;
use install::{ClusterNetworkComponent, InstalledHostNetwork};
use interest::HostInterest;
pub use interest::{InterestChanges, set_whole_table_max};
use journal::EndpointJournal;
use probe::TunnelProber;
pub use services::{ChangedServices, ServiceEndpoints, ServiceInstance};
use table::{EndpointTableChanges, LocalEndpointTable, range, subnet};

use crate::error::KernelNetworkError;
use crate::kernel::{self, HostRoutes};
use crate::names::AgentNetworkNames;
use crate::networks::{NetworkManager, blocking, lock};
use crate::request::ClusterSettings;
use crate::store::NetworkStateStore;
use crate::subnet::Subnet;

/// How often peers are probed and failed steps are retried.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(2);
/// How long a container waits for the master to assign a subnet. An older master never does.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(2);

/// The DNS server and MTU for new containers.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ContainerNetworkDefaults {
    pub(crate) resolver: Option<Ipv4Addr>,
    pub(crate) mtu: Option<u32>,
}

/// The agent's cluster network state. Lock `installed` before `table`, and both before the agent's
/// assignments.
#[derive(Debug)]
pub(crate) struct ClusterNetworkState {
    settings: ClusterSettings,
    /// The subnet of an earlier agent, if this one could take it again.
    recorded: Option<Subnet>,
    installed: Mutex<InstalledHostNetwork>,
    table: RwLock<LocalEndpointTable>,
    pub(crate) interest: HostInterest,
    offer: Mutex<ContainerNetworkDefaults>,
    /// A framework has declared services.
    has_zones: AtomicBool,
    pub(crate) report: watch::Sender<NetworkReport>,
    /// `None` until the master has responded; then the subnet that it assigned, if any.
    assigned: watch::Sender<Option<Option<Subnet>>>,
}

impl ClusterNetworkState {
    /// Starts from the table that an earlier agent left during this boot. Blocks.
    pub(crate) fn open(settings: ClusterSettings, store: &NetworkStateStore, pool: Subnet) -> Self {
        let directory = store.directory();
        let table = journal::read(directory);
        let routes = HostRoutes::read(&AgentNetworkNames::of(directory)).unwrap_or_default();
        let routed = routes.foreign.iter().chain(&routes.other_agents);
        let routed = routed.filter(|route| route.length() >= pool.length() && route.overlaps(pool));
        let mut routed: Vec<Subnet> = routed
            .map(|route| Subnet::around(route.at(0), route.length().min(24)))
            .collect();
        routed.sort();
        routed.dedup();
        let is_free = |candidate: &Subnet| settings.is_root && candidate.is_free(pool, &routed);
        let recorded = store.subnet().filter(is_free);
        let report = NetworkReport {
            address: settings
                .address
                .filter(|candidate| !candidate.is_loopback())
                .map(u32::from),
            machine: kernel::instance().unwrap_or_default(),
            pool: settings.is_root.then(|| range(pool)),
            routed: routed.into_iter().map(range).collect(),
            ..NetworkReport::default()
        };
        Self {
            settings,
            recorded,
            installed: Mutex::new(InstalledHostNetwork::new(EndpointJournal::new(directory))),
            assigned: watch::Sender::new(assigned(&table)),
            has_zones: AtomicBool::new(!table.zones().is_empty()),
            interest: HostInterest::new(&table),
            table: RwLock::new(table),
            offer: Mutex::default(),
            report: watch::Sender::new(report),
        }
    }

    /// Whether the agent has a gateway even without containers. One on loopback needs it for
    /// declared services, whose clients may all be on the host's network.
    pub(crate) fn is_eager(&self) -> bool {
        let has_zones = self.has_zones.load(Ordering::Relaxed);
        self.settings.is_root && (self.settings.address.is_some() || has_zones)
    }

    /// The agent's tunnel endpoint address.
    fn address(&self) -> Option<Ipv4Addr> {
        self.settings
            .address
            .filter(|configured| !configured.is_loopback())
    }

    pub(crate) fn container_defaults(&self) -> ContainerNetworkDefaults {
        *lock(&self.offer)
    }

    /// The subnet that the master assigned.
    pub(crate) fn assigned(&self) -> Option<Subnet> {
        self.assigned.borrow().flatten()
    }

    /// The recorded subnet, until the master has denied it. Reporting it lets the agent keep it.
    fn wanted(&self) -> Option<Subnet> {
        let assigned = *self.assigned.borrow();
        self.recorded
            .filter(|local_subnet| assigned.is_none_or(|assigned| assigned == Some(*local_subnet)))
    }

    /// Waits for the master's assignment, up to a timeout, if subnets must differ between hosts.
    pub(crate) async fn await_assignment(&self) {
        if self.address().is_some() {
            let mut assigned = self.assigned.subscribe();
            let answered = assigned.wait_for(Option::is_some);
            let is_late = tokio::time::timeout(ASSIGNMENT_TIMEOUT, answered)
                .await
                .is_err();
            // Later containers do not wait again.
            self.assigned
                .send_if_modified(|assigned| is_late && assigned.get_or_insert(None).is_none());
        }
    }

    fn table(&self) -> RwLockReadGuard<'_, LocalEndpointTable> {
        self.table.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// The address of each agent's host, with that of its gateway.
    pub(crate) fn gateways(&self) -> Vec<(Ipv4Addr, Ipv4Addr)> {
        let table = self.table();
        let peers = table.peers.values();
        let gateways = peers
            .filter_map(|peer| Some((peer.address?.into(), subnet(peer.subnet.as_ref()?).at(1))));
        gateways.collect()
    }

    /// Restores the firewalls of task groups, and reports a failure. Blocks.
    fn repair_firewalls(&self, agent: &NetworkManager) {
        let problem = agent
            .repair_firewalls()
            .err()
            .map(|error| error.to_string());
        lock(&self.installed).set_problem(ClusterNetworkComponent::GroupFirewall, problem);
    }

    pub(crate) fn snapshot(&self) -> Vec<NetworkUpdate> {
        self.table().snapshot().into()
    }

    /// The agent's id, and whether the table has the record that `name_of` derives from it.
    pub(crate) fn own_record(&self, name_of: fn(&str) -> String) -> Option<(String, bool)> {
        let table = self.table();
        let id = &table.settings.as_ref()?.agent_id;
        Some((id.clone(), table.records.contains_key(&name_of(id))))
    }

    /// Applies updates of the master. Blocks.
    fn apply(&self, agent: &Arc<NetworkManager>, updates: Vec<NetworkUpdate>) {
        let host = &mut *lock(&self.installed);
        let encoded = journal::encode(&updates);
        let mut touched = EndpointTableChanges::default();
        let mut table = self.table.write().unwrap_or_else(PoisonError::into_inner);
        for update in updates {
            touched.has_peers |= update.settings.is_some();
            table.apply(update, &mut touched);
        }
        drop(table);
        let table = self.table();
        self.assigned.send_replace(assigned(&table));
        let has_zones = !table.zones().is_empty();
        self.has_zones.store(has_zones, Ordering::Relaxed);
        self.install(agent, host, &table, &touched);
        self.interest.on_installed(&table);
        self.record(host, &encoded, &table);
    }

    /// The table is kept on disk only while something on this host depends on it.
    fn record(&self, host: &mut InstalledHostNetwork, encoded: &[u8], table: &LocalEndpointTable) {
        if host.has_left || host.subnet.is_none() && host.listeners.is_empty() {
            return host.journal.remove();
        }
        let failed = host.journal.append(encoded, table).err();
        let problem = failed.map(|error| {
            format!("cannot save the endpoint table: {error}; check the work directory's disk")
        });
        host.set_problem(ClusterNetworkComponent::Journal, problem);
    }

    /// Installs the whole table, with rules and routes if the agent has a gateway. Blocks.
    pub(crate) fn activate(&self, agent: &Arc<NetworkManager>, local_subnet: Option<Subnet>) {
        let (host, table) = (&mut *lock(&self.installed), self.table());
        host.subnet = local_subnet;
        host.set_problem(ClusterNetworkComponent::Subnet, None);
        let touched = EndpointTableChanges {
            frontends: table.all_frontends(),
            has_peers: true,
            ..EndpointTableChanges::default()
        };
        host.listeners.update(&table, touched.frontends.iter());
        if host.listeners.refused().next().is_some() {
            // An agent that was just killed may still hold its sockets.
            std::thread::sleep(Duration::from_millis(100));
        }
        self.install(agent, host, &table, &touched);
        self.record(host, &[], &table);
    }

    /// Applies a change of the agent's closed containers. Blocks.
    pub(crate) fn close(&self, agent: &NetworkManager) -> Result<(), KernelNetworkError> {
        let (host, table) = (&mut *lock(&self.installed), self.table());
        if host.has_left {
            return Ok(());
        }
        install::close(agent, host, &table, &EndpointTableChanges::default()).map_err(|error| {
            KernelNetworkError::Call {
                action: "close the container to other teams with nftables",
                error,
            }
        })
    }

    /// Restores what a change of the host's firewall has removed. Blocks.
    pub(crate) fn repair(&self, agent: &Arc<NetworkManager>) {
        self.repair_firewalls(agent);
        let (host, table) = (&mut *lock(&self.installed), self.table());
        host.inspect(agent);
        self.install(agent, host, &table, &EndpointTableChanges::default());
    }

    /// Retries failed steps. Blocks.
    fn retry(&self, agent: &Arc<NetworkManager>) {
        self.repair_firewalls(agent);
        let (host, table) = (&mut *lock(&self.installed), self.table());
        let has_lost_tunnel =
            host.routing.tunnel.is_some() && !kernel::has_link(&agent.names.tunnel());
        let touched = EndpointTableChanges {
            frontends: host.listeners.refused().collect(),
            has_peers: has_lost_tunnel || !host.routing.problems.is_empty(),
            ..EndpointTableChanges::default()
        };
        self.install(agent, host, &table, &touched);
    }

    /// Stops serving permanently. The caller removes the links and tables. Blocks.
    pub(crate) fn leave(&self) {
        let host = &mut *lock(&self.installed);
        host.has_left = true;
        host.listeners = published::Listeners::default();
        host.journal.remove();
        if let Some(dns) = host.dns.take() {
            dns.standby.stop();
        }
    }
}

fn assigned(table: &LocalEndpointTable) -> Option<Option<Subnet>> {
    let settings = table.settings.as_ref()?;
    Some(settings.subnet.as_ref().map(subnet))
}

impl dns::DnsDataSource for Weak<NetworkManager> {
    fn with_table(&self, read: &mut dyn FnMut(&LocalEndpointTable)) {
        if let Some(cluster) = self
            .upgrade()
            .as_ref()
            .and_then(|manager| manager.cluster.as_ref())
        {
            read(&cluster.table());
        }
    }

    fn fetch(&self, topics: Vec<Topic>) -> Option<BoxFuture<'static, bool>> {
        Some(Box::pin(
            self.upgrade()?.cluster.as_ref()?.interest.fetch(topics),
        ))
    }

    fn search_of(&self, client: IpAddr) -> Vec<String> {
        let search = |agent: Arc<NetworkManager>| lock(&agent.assignments).search_of(client);
        self.upgrade().map(search).unwrap_or_default()
    }
}

impl NetworkManager {
    /// Runs blocking `work` on the cluster network, if the agent takes part in it.
    pub(crate) async fn with_cluster<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&ClusterNetworkState, &Arc<Self>) -> T + Send + 'static,
    ) -> Option<T> {
        self.cluster.as_ref()?;
        let agent = self.clone();
        let work = move || {
            Ok(agent
                .cluster
                .as_ref()
                .map(|cluster_state| work(cluster_state, &agent)))
        };
        blocking(work).await.ok().flatten()
    }

    /// Applies updates of the master.
    pub(crate) async fn follow(self: &Arc<Self>, updates: Vec<NetworkUpdate>) {
        let has_peers = updates
            .iter()
            .any(|it| !it.peers.is_empty() || !it.removed_peers.is_empty());
        let apply = move |cluster: &ClusterNetworkState, agent: &Arc<Self>| {
            cluster.apply(agent, updates);
            // The upkeep repeats and reports a failure.
            let _ = has_peers.then(|| agent.install_firewalls());
        };
        self.with_cluster(apply).await;
        self.join().await;
    }

    /// Creates the gateway if the agent needs one even without containers.
    pub(crate) async fn join(self: &Arc<Self>) {
        let is_due = |cluster_state: &ClusterNetworkState| {
            cluster_state.is_eager() && cluster_state.assigned().is_some()
        };
        if self.range.initialized() || !self.cluster.as_ref().is_some_and(is_due) {
            return;
        }
        if let Err(problem) = self.range().await {
            let note = move |cluster: &ClusterNetworkState, _: &Arc<Self>| {
                let host = &mut *lock(&cluster.installed);
                host.set_problem(ClusterNetworkComponent::Subnet, Some(problem.to_string()));
                cluster.report(host);
            };
            self.with_cluster(note).await;
        }
    }

    /// Probes the tunnel and retries what has failed, until the agent is dropped.
    pub(crate) async fn upkeep(agent: Weak<Self>) {
        let mut prober = TunnelProber::default();
        loop {
            tokio::time::sleep(UPKEEP_INTERVAL).await;
            let Some(strong) = agent.upgrade() else {
                return;
            };
            let retry = |cluster: &ClusterNetworkState, agent: &Arc<Self>| {
                cluster.retry(agent);
                let routing = &lock(&cluster.installed).routing;
                Some((routing.tunnel?, routing.peers.clone()))
            };
            let Some((tunnel, peers)) = strong.with_cluster(retry).await.flatten() else {
                continue;
            };
            drop(strong);
            let problems = prober.round(tunnel, &peers).await;
            let Some(strong) = agent.upgrade() else {
                return;
            };
            let note = |cluster: &ClusterNetworkState, _: &Arc<Self>| {
                let host = &mut *lock(&cluster.installed);
                host.tunnel_problems = problems;
                cluster.report(host);
            };
            strong.with_cluster(note).await;
        }
    }
}
