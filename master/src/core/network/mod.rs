//! The cluster network: derives the endpoint table from all tasks, and keeps agents' copies current.
//!
//! - `labels`, `spec`: what a task asks for. `member`: its state. `endpoint`: its row.
//! - `tasks`: the handlers that keep members current. `admission`: the check of a launch.
//! - `domains`: which principal owns a framework's names.
//! - `service`, `services`, `aliases`, `vips`: virtual IPs, names and ports, with their owners.
//! - `declared`: services whose names, virtual IPs and endpoints a framework chooses itself.
//! - `subnets`: agents' reports and subnets. `peers`: the handlers for agents.
//! - `table`: the rows and their changes. `feed`: subscribers, batches and delayed kills.
//! - `durable`: the format in the store. `view`: the operator's view, and problems.
//!
//! Handlers only mark what they changed, and `Core::settle_network` derives the rest at the end of
//! each step. See `docs/design/service-network.md`.

mod admission;
mod aliases;
mod declared;
mod domains;
mod durable;
mod endpoint;
mod feed;
mod labels;
mod member;
mod peers;
mod service;
mod services;
mod spec;
mod subnets;
mod table;
mod tasks;
mod view;
mod vips;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use allotment_proto::allot;
use allotment_types::{AgentId, FrameworkId, TaskId, Timestamp};
use ipnet::Ipv4Net;

use super::Core;
use super::agents::agent::AgentState;
use super::out::About;
use super::registry::Namespace;
use declared::Declarations;
use domains::Domains;
pub use durable::NAMESPACE;
use durable::Writes;
use feed::Feed;
pub(super) use labels::value as label_value;
pub(super) use member::Member;
use services::Services;
use subnets::Subnets;
use table::Table;
use tasks::SlowLane;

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

type TaskKey = (FrameworkId, TaskId);

/// Something that does not work.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Problem {
    /// As in `NetworkProblem.kind`.
    kind: &'static str,
    /// The cause, a semicolon, and the fix.
    message: String,
}

impl Problem {
    const fn new(kind: &'static str, message: String) -> Self {
        Self { kind, message }
    }
}

#[derive(Debug)]
pub(super) struct Network {
    domains: Domains,
    services: Services,
    declared: Declarations,
    subnets: Subnets,
    table: Table,
    feed: Feed,
    slow_lane: SlowLane,
    /// Agents of the registry whose tasks this leader does not know yet.
    awaited: BTreeSet<AgentId>,
    /// Frameworks' readiness decisions about tasks on such agents.
    early_verdicts: BTreeMap<TaskKey, bool>,
    /// Tasks with problems. They ask again when a port or virtual IP is released.
    troubled: BTreeSet<TaskKey>,
    writes: Writes,
    /// Why the last commit failed.
    store_failure: Option<String>,
}

impl Network {
    pub(super) fn new(config: &NetworkConfig, stored: &Namespace) -> Self {
        let mut services = Services::load(config, stored);
        Self {
            domains: Domains::load(stored),
            declared: Declarations::load(stored, &mut services),
            services,
            subnets: Subnets::load(config, stored),
            table: Table::default(),
            feed: Feed::default(),
            slow_lane: SlowLane::default(),
            awaited: BTreeSet::new(),
            early_verdicts: BTreeMap::new(),
            troubled: BTreeSet::new(),
            writes: Writes::default(),
            store_failure: None,
        }
    }

    /// When [`Core::on_network_time`] next has work.
    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        let due = [
            self.feed.next_flush(&self.table),
            self.feed.next_kill(),
            self.slow_lane.next_run(),
            self.services.next_expiry(),
        ];
        due.into_iter().flatten().min()
    }
}

impl Core {
    /// Builds the table from the registry, once frameworks and agents are recovered.
    pub(super) fn recover_network(&mut self) {
        let network = &mut self.network;
        for agent in self.agents.values() {
            if matches!(agent.state, AgentState::Recovering { .. }) {
                network.awaited.insert(agent.id.clone());
            } else {
                network.table.remove_peer(&agent.id);
            }
        }
        if network.awaited.is_empty() {
            network.table.complete();
            network.services.on_complete();
        }
        // An older leader may have removed agents, and left their subnets.
        network.subnets.retain(|id| self.agents.contains_key(id));
        let frameworks = self.frameworks.values();
        network
            .domains
            .recover(frameworks.map(|f| (&f.id, &f.info)));
        let host = self.config.info.hostname.iter().cloned();
        network
            .table
            .set_record("leader.mesos", host.clone().collect());
        network.table.set_record("master.mesos", host.collect());
        self.recover_declarations();
        self.settle_network();
    }

    /// `addresses` has the `host:port` of each master.
    pub(super) fn on_masters(&mut self, addresses: &[String]) {
        let hosts = addresses.iter().filter_map(|at| domains::host_of(at));
        let hosts = Vec::from_iter(BTreeSet::from_iter(hosts));
        self.network.table.set_record("master.mesos", hosts);
    }

    /// A framework has subscribed, changed or ended.
    pub(super) fn note_framework_names(&mut self, id: &FrameworkId) {
        let info = self.frameworks.get(id).map(|framework| &framework.info);
        self.network.domains.set(id, info);
        self.review_declarer(id);
    }

    pub(super) fn on_network_time(&mut self) {
        self.run_slow_lane();
        self.network.services.expire(self.out.now);
        self.settle_network();
        self.flush_network();
        self.send_due_kills();
    }

    /// Derives what follows from the changes of this step, and persists it.
    pub(super) fn settle_network(&mut self) {
        let network = &mut self.network;
        let renamed = (network.domains).settle(&mut network.table, &mut network.writes);
        for id in renamed {
            let tasks = self.frameworks.get(&id).into_iter().flat_map(|f| &f.tasks);
            let members = tasks.filter(|(_, task)| task.member.is_some());
            for task in Vec::from_iter(members.map(|(task, _)| task.clone())) {
                self.rejoin(&id, &task);
            }
        }
        if std::mem::take(&mut self.network.declared.has_released) {
            self.retry_after_release();
        }
        // Tasks that ask again can change services, but release nothing: this ends in two rounds.
        while self.network.services.is_unsettled() {
            let network = &mut self.network;
            let settled =
                (network.services).settle(self.out.now, &mut network.table, &mut network.writes);
            for (framework, task) in settled.outdated {
                self.refresh_endpoint(&framework, &task);
            }
            if settled.has_released {
                self.retry_after_release();
            }
        }
        self.settle_peers();
        self.commit_network();
        self.report_declared();
    }

    /// A port or a virtual IP has become free.
    fn retry_after_release(&mut self) {
        self.retry_declared();
        for (framework, task) in self.network.troubled.clone() {
            self.rejoin(&framework, &task);
        }
    }

    fn commit_network(&mut self) {
        while let Some(operations) = self.network.writes.take_batch() {
            let commit = allot::StoreCommitRequest {
                namespace: NAMESPACE.to_owned(),
                operations,
            };
            let Err(refusal) = self.on_store_commit(commit) else {
                continue;
            };
            let message = format!(
                "virtual IPs and subnets may change at the next failover, because the registry \
                 rejected them ({refusal}); remove services, and restart the leading master"
            );
            if self
                .network
                .store_failure
                .replace(message.clone())
                .is_none()
            {
                self.out.publish(PROBLEM_EVENT, About::default(), message);
            }
        }
    }
}

/// The kind of the cluster event that announces a [`Problem`].
const PROBLEM_EVENT: &str = "network-problem";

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
