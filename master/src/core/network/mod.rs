//! The cluster network: derives the endpoint table from all tasks, and keeps agents' copies
//! current.
//!
//! - `labels`, `spec`: a task's network configuration. `member`: its state. `endpoint`: its row.
//! - `tasks`: the handlers that keep members current. `admission`: launch validation.
//! - `domains`: which principal owns a framework's names.
//! - `service`, `services`, `aliases`, `vips`: virtual IPs, names and ports, with their owners.
//! - `declared`: services whose names, virtual IPs and endpoints a framework chooses itself.
//! - `ingress`: names and routes that frameworks define, and the agents that serve those routes.
//! - `subnets`: agents' reports and subnets. `peers`: the handlers for agents.
//! - `table`: the rows and their changes. `feed`: batches and delayed kills.
//! - `subscribers`: the agents that get them. `partial`: the endpoints that each of those uses.
//! - `durable`: the format in the store. `view`: the operator's view, and problems.
//!
//! `MasterNetworkState` reads agents, frameworks and tasks through `ClusterTables`, and queues
//! a `NetworkAction` for everything that must happen outside it.
//!
//! Handlers only mark what they changed, and `MasterCore::apply_network_changes` derives the rest
//! at the end of each step. See `docs/design/service-network.md`.
//!
//! Terms:
//!
//! - *Endpoint table*: the rows from which agents answer DNS queries and forward connections.
//! - *Peer*: an agent in that table. *Member*: a task that the network tracks.
//! - *Endpoint*: the row with a task's names and backends.
//! - *Frontend*: an address and port that clients connect to. *Backend*: a task's port behind one.
//! - *Published port*: a frontend that is open on every agent.
//! - *Plain task*: one with only a name, and no ports, discovery info, health check, service labels
//!   or network of its own.
//! - *Domain*: a framework's name as a DNS label. Its tasks get their names below it.
//! - *Zone*: the DNS suffix of the services that one framework declares.
//! - *Claim*: the stored record of a subnet, domain, zone, virtual IP or port, and of its holder.
//! - *Withdrawal*: the removal of a task as a backend. A kill waits until agents have applied it.
//! - The table is *complete* once no agent of the registry is still awaited after a failover.

mod admission;
mod aliases;
mod declared;
mod domains;
mod durable;
mod endpoint;
pub(super) mod error;
mod feed;
pub(crate) mod ingress;
mod labels;
mod member;
mod partial;
mod peers;
mod service;
mod services;
mod spec;
mod subnets;
mod subscribers;
mod table;
mod tasks;
#[cfg(test)]
mod tests;
mod view;
mod vips;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::Ipv4Addr;
use std::sync::Arc;

use allotment_proto::{allot, scheduler};
use allotment_types::{AgentId, FrameworkId, TaskId, Timestamp};
use ipnet::Ipv4Net;

use super::agents::agent::AgentState;
use super::io::{ConnId, MasterRequestError};
use super::output::SharedNetworkUpdate;
use super::registry::StoreNamespace;
use super::tables::ClusterTables;
use super::timers::MasterTimer;
use declared::Declarations;
use domains::Domains;
pub use durable::NAMESPACE;
use durable::PendingNetworkWrites;
pub(crate) use durable::StoredNetworkValue;
use feed::NetworkTableFeed;
use ingress::IngressState;
pub(super) use labels::value as label_value;
use member::MemberTable;
use services::NetworkServiceRegistry;
use subnets::Subnets;
use table::MasterEndpointTable;
use tasks::PlainTaskQueue;

/// The settings of the cluster network. They should be equal on all masters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkConfig {
    /// The range from which virtual IPs are allocated.
    pub vip_range: Ipv4Net,
    /// Further ranges in which a `VIP_` label may name an address.
    pub literal_vip_ranges: Vec<Ipv4Net>,
    /// The UDP port of the VXLAN tunnel between agents.
    pub tunnel_port: u16,
}

impl Default for NetworkConfig {
    fn default() -> Self {
        Self {
            vip_range: Ipv4Net::new_assert(Ipv4Addr::new(10, 214, 0, 0), 16),
            literal_vip_ranges: Vec::new(),
            tunnel_port: 4789,
        }
    }
}

impl NetworkConfig {
    /// Every range that may hold a virtual IP.
    pub fn vip_ranges(&self) -> impl Iterator<Item = Ipv4Net> + '_ {
        std::iter::once(self.vip_range).chain(self.literal_vip_ranges.iter().copied())
    }
}

type NetworkTaskKey = (FrameworkId, TaskId);

/// A network problem to report to the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
struct NetworkDiagnostic {
    /// As in `NetworkProblem.kind`.
    kind: &'static str,
    /// The cause, a semicolon, and the fix.
    message: String,
}

impl NetworkDiagnostic {
    const fn new(kind: &'static str, message: String) -> Self {
        Self { kind, message }
    }
}

/// A decision of the network, for its caller to carry out.
#[derive(Debug)]
pub(super) enum NetworkAction {
    /// Send a part of the endpoint table to an agent, with its settings if it needs them.
    SendUpdate(
        ConnId,
        Arc<SharedNetworkUpdate>,
        Option<Box<allot::NetworkSettings>>,
    ),
    /// Send a framework the problems of its declared services, or the status of its definitions.
    SendProblems(ConnId, Box<scheduler::Event>),
    /// Publish a cluster event of the kind [`PROBLEM_EVENT`].
    PublishProblem {
        agent: Option<AgentId>,
        task: Option<NetworkTaskKey>,
        message: String,
    },
    /// Send the kill that waited for the withdrawal of this task.
    SendKill(FrameworkId, TaskId),
    SetTimer(Timestamp, MasterTimer),
    CancelTimer(Timestamp, MasterTimer),
}

/// The endpoint table, and the state from which it is derived.
#[derive(Debug)]
pub(super) struct MasterNetworkState {
    config: NetworkConfig,
    /// The TCP port of the masters, which no service may publish.
    master_port: u32,
    members: MemberTable,
    /// Decisions that the caller has not collected yet, oldest first.
    actions: VecDeque<NetworkAction>,
    domains: Domains,
    services: NetworkServiceRegistry,
    declared: Declarations,
    ingress: IngressState,
    subnets: Subnets,
    table: MasterEndpointTable,
    feed: NetworkTableFeed,
    plain_task_queue: PlainTaskQueue,
    /// Agents of the registry whose tasks this leader does not know yet.
    awaited_agents: BTreeSet<AgentId>,
    /// Frameworks' readiness decisions about tasks on such agents.
    early_readiness: BTreeMap<NetworkTaskKey, bool>,
    /// Tasks with problems. They retry when a port or virtual IP is released.
    tasks_with_problems: BTreeSet<NetworkTaskKey>,
    writes: PendingNetworkWrites,
    /// Why the last commit failed.
    store_failure: Option<String>,
}

impl MasterNetworkState {
    pub(super) fn new(config: &NetworkConfig, master_port: u32, stored: &StoreNamespace) -> Self {
        let mut services = NetworkServiceRegistry::load(config, stored);
        Self {
            config: config.clone(),
            master_port,
            members: MemberTable::default(),
            actions: VecDeque::new(),
            domains: Domains::load(stored),
            declared: Declarations::load(stored, &mut services),
            ingress: IngressState::load(stored),
            services,
            subnets: Subnets::load(config, stored),
            table: MasterEndpointTable::default(),
            feed: NetworkTableFeed::default(),
            plain_task_queue: PlainTaskQueue::default(),
            awaited_agents: BTreeSet::new(),
            early_readiness: BTreeMap::new(),
            tasks_with_problems: BTreeSet::new(),
            writes: PendingNetworkWrites::default(),
            store_failure: None,
        }
    }

    /// The oldest decision that is not carried out yet. Drain these after every call.
    pub(super) fn poll_action(&mut self) -> Option<NetworkAction> {
        self.actions.pop_front()
    }

    /// When `MasterCore::run_due_network_work` next has work.
    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        let due = [
            self.feed.next_flush(&self.table),
            self.feed.next_kill(),
            self.plain_task_queue.next_run(),
            self.services.next_expiry(),
            self.ingress.next_expiry(),
        ];
        due.into_iter().flatten().min()
    }
}

impl MasterNetworkState {
    /// Builds the table from the registry, once frameworks and agents are recovered.
    pub(super) fn recover_network(
        &mut self,
        cluster: ClusterTables<'_>,
        master_hostname: Option<&str>,
    ) {
        for agent in cluster.agents.values() {
            if matches!(agent.state, AgentState::Recovering { .. }) {
                self.awaited_agents.insert(agent.id.clone());
            } else {
                self.table.remove_peer(&agent.id);
            }
        }
        if self.awaited_agents.is_empty() {
            self.table.mark_complete();
            self.services.on_complete();
        }
        // An older leader may have removed agents, and left their subnets.
        self.subnets.retain(|id| cluster.agents.contains_key(id));
        let frameworks = cluster.frameworks.values();
        self.domains.recover(frameworks.map(|f| (&f.id, &f.info)));
        let host = master_hostname.into_iter().map(str::to_owned);
        self.table
            .set_record("leader.mesos", host.clone().collect());
        self.table.set_record("master.mesos", host.collect());
        self.recover_declarations(cluster);
        self.recover_ingress(cluster);
    }

    /// Sets the DNS record `master.mesos`. `addresses` has the `host:port` of each master.
    pub(super) fn on_masters(&mut self, addresses: &[String]) {
        let hosts = addresses
            .iter()
            .filter_map(|address| domains::parse_host(address));
        let hosts = Vec::from_iter(BTreeSet::from_iter(hosts));
        self.table.set_record("master.mesos", hosts);
    }

    /// Updates the domains and the zone of a framework that has subscribed, changed or ended.
    pub(super) fn note_framework_names(&mut self, cluster: ClusterTables<'_>, id: &FrameworkId) {
        let info = cluster.frameworks.get(id).map(|framework| &framework.info);
        self.domains.set(id, info);
        self.review_framework_zone(cluster, id);
        self.review_definitions(cluster, id);
    }

    /// Names the plain tasks that are due, and releases expired services.
    pub(super) fn run_due_network_work(&mut self, cluster: ClusterTables<'_>) {
        self.run_plain_task_queue(cluster);
        self.services.expire(cluster.now);
        self.expire_hosts(cluster);
    }

    /// Updates the table after changes. [`Self::take_commit`] then returns the writes to persist.
    pub(super) fn apply_network_changes(&mut self, cluster: ClusterTables<'_>) {
        let renamed = self
            .domains
            .apply_changes(&mut self.table, &mut self.writes);
        for id in renamed {
            for task in Vec::from_iter(self.members.framework_tasks(&id).cloned()) {
                self.rejoin(cluster, &id, &task);
            }
        }
        if std::mem::take(&mut self.declared.has_released) {
            self.retry_after_release(cluster);
        }
        // Tasks that retry can change services but release nothing, so this loop ends within two
        // rounds.
        while self.services.has_pending_changes() {
            let changes =
                self.services
                    .apply_changes(cluster.now, &mut self.table, &mut self.writes);
            for (framework, task) in changes.outdated {
                self.refresh_endpoint(cluster, &framework, &task);
            }
            if changes.has_released {
                self.retry_after_release(cluster);
            }
        }
        self.apply_peer_changes(cluster);
    }

    /// Retries declarations and tasks with problems after a port or virtual IP is released.
    fn retry_after_release(&mut self, cluster: ClusterTables<'_>) {
        self.retry_declared(cluster);
        self.retry_routes(cluster);
        for (framework, task) in self.tasks_with_problems.clone() {
            self.rejoin(cluster, &framework, &task);
        }
    }

    /// The next batch of writes for the store.
    pub(super) fn take_commit(&mut self) -> Option<allot::StoreCommitRequest> {
        let operations = self.writes.take_batch()?;
        Some(allot::StoreCommitRequest {
            namespace: NAMESPACE.to_owned(),
            operations,
        })
    }

    /// The store rejected a batch. Only the first failure is announced.
    pub(super) fn on_commit_refused(&mut self, refusal: &MasterRequestError) {
        let message = format!(
            "virtual IPs and subnets may change at the next failover, because the registry \
             rejected them ({refusal}); remove services, and restart the leading master"
        );
        if self.store_failure.replace(message.clone()).is_none() {
            self.actions.push_back(NetworkAction::PublishProblem {
                agent: None,
                task: None,
                message,
            });
        }
    }
}

/// The kind of the cluster event that announces a [`NetworkDiagnostic`].
pub(super) const PROBLEM_EVENT: &str = "network-problem";

fn range_to_wire(range: Ipv4Net) -> allot::Ipv4Range {
    allot::Ipv4Range {
        address: range.network().into(),
        prefix_length: range.prefix_len().into(),
    }
}

fn range_from_wire(range: &allot::Ipv4Range) -> Option<Ipv4Net> {
    let length = u8::try_from(range.prefix_length).ok()?;
    Some(Ipv4Net::new(range.address.into(), length).ok()?.trunc())
}

fn overlap(a: Ipv4Net, b: Ipv4Net) -> bool {
    a.contains(&b) || b.contains(&a)
}
