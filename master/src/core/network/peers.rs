//! Agents as peers: their reports, their rows, and their subscriptions to the table.

use std::net::Ipv4Addr;
use std::time::Duration;

use allotment_proto::allot;
use allotment_types::AgentId;

use super::super::agents::agent::{AgentState, MasterAgent};
use super::super::io::ConnId;
use super::super::tables::ClusterTables;
use super::super::timers::MasterTimer;
use super::MasterNetworkState;
use super::subnets::{SubnetFault, Subnets};
use super::{NetworkAction, range_to_wire};

/// How long a report of an earlier session stays valid. An agent repeats it right after registering,
/// unless it has been downgraded or has left the network.
const REPORT_WAIT: Duration = Duration::from_secs(60);

/// The addresses of an agent: from its report, and from its URL.
pub(super) fn addresses(agent: &MasterAgent, subnets: &Subnets) -> [Option<Ipv4Addr>; 2] {
    let reported = subnets
        .get(&agent.id)
        .and_then(|entry| entry.report.address);
    let in_url = (agent.wire_url.as_ref()).and_then(|url| url.address.ip.as_ref()?.parse().ok());
    [reported.map(Ipv4Addr::from), in_url]
}

impl MasterNetworkState {
    /// An agent has registered, and its tasks are known. Its last report stays in its row, so that
    /// other agents keep their routes to it.
    pub(in super::super) fn add_peer(
        &mut self,
        cluster: ClusterTables<'_>,
        conn: ConnId,
        id: &AgentId,
    ) {
        self.refresh_peer(cluster, id);
        self.stop_awaiting(cluster, id);
        if self.subnets.get(id).is_some() {
            let at = cluster.now + REPORT_WAIT;
            self.actions.push_back(NetworkAction::SetTimer(
                at,
                MasterTimer::NetworkReport(conn),
            ));
        }
    }

    /// An agent's session has ended.
    pub(in super::super) fn unsubscribe_peer(&mut self, cluster: ClusterTables<'_>, id: &AgentId) {
        self.feed.unsubscribe(id);
        self.table.watch(self.feed.n_subscribers() > 0);
        self.send_due_kills(cluster);
    }

    /// Withdraws an unreachable agent. It keeps its subnet, because its containers may still be
    /// running.
    pub(in super::super) fn withdraw_peer(&mut self, cluster: ClusterTables<'_>, id: &AgentId) {
        self.unsubscribe_peer(cluster, id);
        self.table.remove_peer(id);
        self.stop_awaiting(cluster, id);
        self.review_node(cluster, id);
    }

    /// An agent has left the registry.
    pub(in super::super) fn forget_peer(&mut self, cluster: ClusterTables<'_>, id: &AgentId) {
        self.withdraw_peer(cluster, id);
        self.subnets.remove(id);
    }

    fn stop_awaiting(&mut self, cluster: ClusterTables<'_>, id: &AgentId) {
        if self.awaited_agents.remove(id) && self.awaited_agents.is_empty() {
            self.table.mark_complete();
            self.services.on_complete();
            if cluster.agents.values().all(MasterAgent::is_allocatable) {
                self.early_readiness.clear();
            }
        }
    }

    /// Records an agent's report, publishes its new problems, and subscribes it to the table.
    pub(in super::super) fn on_network_report(
        &mut self,
        cluster: ClusterTables<'_>,
        conn: ConnId,
        id: &AgentId,
        report: allot::NetworkReport,
    ) {
        let problems = |this: &Self| {
            let entry = this.subnets.get(id);
            entry
                .map(|entry| entry.report.problems.clone())
                .unwrap_or_default()
        };
        let known_problems = problems(self);
        self.subnets.on_report(id, report);
        for problem in problems(self)
            .iter()
            .filter(|problem| !known_problems.contains(problem))
        {
            self.announce_agent_problem(cluster, id, problem);
        }
        if !self.feed.subscribers.add(id, conn) {
            return;
        }
        if let Some(AgentState::Registered { since, .. }) = cluster.agents.get(id).map(|a| a.state)
        {
            let at = since + REPORT_WAIT;
            self.actions.push_back(NetworkAction::CancelTimer(
                at,
                MasterTimer::NetworkReport(conn),
            ));
        }
        if !self.table.is_watched() {
            self.add_plain_tasks(cluster);
            self.table.watch(true);
        }
        self.review_table_kind(cluster, id);
    }

    /// Changes the endpoints that an agent follows.
    pub(in super::super) fn on_network_interest(
        &mut self,
        cluster: ClusterTables<'_>,
        id: &AgentId,
        interest: &allot::NetworkInterest,
    ) {
        self.feed.subscribers.on_interest(id, interest);
        self.review_table_kind(cluster, id);
    }

    fn review_table_kind(&mut self, cluster: ClusterTables<'_>, id: &AgentId) {
        if !self.is_ingress_node(id) {
            self.feed.try_partial(id, cluster.agents.len(), &self.table);
        }
    }

    pub(in super::super) fn n_partial_tables(&self) -> usize {
        self.feed.subscribers.partial.len()
    }

    pub(in super::super) fn on_network_report_overdue(&mut self, id: &AgentId) {
        if self.feed.is_current(id).is_none() {
            self.subnets.remove(id);
        }
    }

    pub(super) fn apply_peer_changes(&mut self, cluster: ClusterTables<'_>) {
        while let Some(change) = self.subnets.apply_next_change(&mut self.writes) {
            let id = change.agent;
            self.refresh_peer(cluster, &id);
            if change.has_new_subnet {
                self.feed.reconfigure(&id);
            }
            if let Some(problem) = self
                .subnet_problem(cluster, &id)
                .filter(|_| change.has_fault_changed)
            {
                self.announce_agent_problem(cluster, &id, &problem);
            }
        }
    }

    fn refresh_peer(&mut self, cluster: ClusterTables<'_>, id: &AgentId) {
        // A row replaces the agent's stale endpoints, so it must wait until its tasks are known.
        let Some(agent) = cluster
            .agents
            .get(id)
            .filter(|agent| agent.is_allocatable())
        else {
            return;
        };
        let entry = self.subnets.get(id);
        let [reported, in_url] = addresses(agent, &self.subnets);
        let row = allot::NetworkPeer {
            agent_id: id.to_string(),
            address: reported.or(in_url).map(u32::from),
            machine: entry.map(|entry| entry.report.machine.clone()),
            subnet: entry.and_then(|entry| entry.subnet()).map(range_to_wire),
            has_tunnel: entry.and_then(|entry| entry.report.has_tunnel),
        };
        self.table.set_peer(row);
        self.review_node(cluster, id);
    }

    pub(super) fn subnet_problem(
        &self,
        cluster: ClusterTables<'_>,
        id: &AgentId,
    ) -> Option<String> {
        Some(match self.subnets.get(id)?.fault.as_ref()? {
            SubnetFault::Exhausted { pool } => format!(
                "its address pool {pool} is exhausted: no /24 is free for its containers; start \
                 it with a larger --network-pool, or remove unused agents with `allot node rm`"
            ),
            SubnetFault::Overlap { subnet, with } => format!(
                "its subnet {subnet} overlaps that of agent {} ({with}), so other agents cannot \
                 reach its containers; drain and restart it to move it to a free subnet, or \
                 remove the other agent if it is gone",
                cluster.agents.get(with).map_or("", |agent| &agent.hostname)
            ),
            SubnetFault::InVipRange { subnet, range } => format!(
                "its subnet {subnet} overlaps the virtual IP range {range}; change the masters' \
                 range, or the agent's --network-pool"
            ),
        })
    }

    fn announce_agent_problem(&mut self, cluster: ClusterTables<'_>, id: &AgentId, problem: &str) {
        let hostname = cluster.agents.get(id).map_or("", |agent| &agent.hostname);
        let message = format!("agent {hostname}: {problem}");
        self.actions.push_back(NetworkAction::PublishProblem {
            agent: Some(id.clone()),
            task: None,
            message,
        });
    }
}
