//! The network as operators see it, with its problems.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use allotment_proto::allot::{
    self, NetworkAgentView, NetworkEndpointView, NetworkProblem, NetworkServiceView,
};
use allotment_types::Timestamp;

use super::super::agents::agent::MasterAgent;
use super::super::tables::ClusterTables;
use super::super::tasks::task::MasterTask;
use super::super::views::count;
use super::super::views::metrics::NetworkMetrics;
use super::MasterNetworkState;
use super::member::{NetworkMember, NotReadyReason};
use super::service::NetworkServiceState;
use super::tasks::plain_endpoints_max;
use super::{NetworkTaskKey, labels, range_from_wire};

impl MasterNetworkState {
    pub(in super::super) fn network_view(
        &self,
        cluster: ClusterTables<'_>,
        request: &allot::GetNetworkRequest,
    ) -> allot::NetworkView {
        let config = &self.config;
        let mut view = allot::NetworkView {
            vip_ranges: config.vip_ranges().map(|range| range.to_string()).collect(),
            tunnel_port: config.tunnel_port.into(),
            ..Default::default()
        };
        let query = request.service.as_deref().map(str::to_ascii_lowercase);
        let query = query.as_deref().map(|query| query.trim_end_matches('.'));
        let mut tasks_with_problems = match query {
            None => self.tasks_with_problems.iter().collect(),
            Some(_) => BTreeSet::new(),
        };
        for (name, service) in self.services.iter() {
            let mut rendered = self.service_view(cluster, name, service);
            if let Some(query) = query {
                if !matches_query(&rendered, query) {
                    continue;
                }
                let members = self.members(cluster, service);
                rendered.endpoints = members
                    .map(|member_ref| self.endpoint_view(cluster, service, member_ref))
                    .collect();
                tasks_with_problems.extend(&service.members);
            }
            view.problems.extend(self.service_problems(
                cluster,
                &rendered,
                service,
                query.is_some(),
            ));
            view.services.push(rendered);
        }
        view.problems
            .extend(self.task_problems(cluster, tasks_with_problems));
        self.add_declared(cluster, &mut view, query);
        if query.is_none() {
            view.agents = cluster
                .agents
                .values()
                .map(|agent| self.peer_view(agent))
                .collect();
            view.problems.splice(..0, self.cluster_problems(cluster));
        }
        view
    }

    pub(in super::super) fn network_metrics(&self, cluster: ClusterTables<'_>) -> NetworkMetrics {
        let used = || self.services.iter().filter(|(_, s)| !s.members.is_empty());
        let is_down = |service: &NetworkServiceState| {
            self.members(cluster, service)
                .all(|(_, task, member)| !may_serve(task, member))
        };
        NetworkMetrics {
            agents: count(self.feed.n_subscribers()).into(),
            endpoints: count(self.table.n_endpoints()).into(),
            services: count(used().count()).into(),
            services_unready: count(used().filter(|(_, s)| is_down(s)).count()).into(),
        }
    }

    fn find_member<'a>(
        &'a self,
        cluster: ClusterTables<'a>,
        key: &'a NetworkTaskKey,
    ) -> Option<NetworkMemberRef<'a>> {
        let task = cluster.task(&key.0, &key.1)?;
        Some((key, task, self.members.get(&key.0, &key.1)?))
    }

    fn members<'a>(
        &'a self,
        cluster: ClusterTables<'a>,
        service: &'a NetworkServiceState,
    ) -> impl Iterator<Item = NetworkMemberRef<'a>> {
        service
            .members
            .iter()
            .filter_map(move |key| self.find_member(cluster, key))
    }

    fn peer_view(&self, agent: &MasterAgent) -> NetworkAgentView {
        let row = self.table.peer(&agent.id);
        let subnet = row.and_then(|row| range_from_wire(row.subnet.as_ref()?));
        let table = match self.feed.is_current(&agent.id) {
            Some(true) => "current",
            Some(false) => "updating",
            None if agent.session().is_none() => "disconnected",
            None => "none",
        };
        NetworkAgentView {
            id: agent.id.to_string(),
            hostname: agent.hostname.to_string(),
            address: row.and_then(|row| row.address).map(format_ipv4),
            subnet: subnet
                .or_else(|| self.subnets.get(&agent.id)?.subnet())
                .map(|s| s.to_string()),
            has_tunnel: row.is_some_and(allot::NetworkPeer::has_tunnel),
            table: table.to_owned(),
        }
    }

    fn service_view(
        &self,
        cluster: ClusterTables<'_>,
        name: &str,
        service: &NetworkServiceState,
    ) -> NetworkServiceView {
        let claim = &service.claim;
        let ready = self
            .members(cluster, service)
            .filter(|(_, task, member)| member.readiness(task.kill.is_some()).is_ok());
        NetworkServiceView {
            name: name.to_owned(),
            names: service.names.clone(),
            vip: claim.vip.map(format_ipv4),
            published: service.published().map(|port| port.to_string()).collect(),
            framework: claim.domain.clone(),
            role: claim.role.clone(),
            backends_ready: count(ready.count()),
            backends: count(service.members.len()),
            unused_since: claim
                .unused_since
                .map(|at| Timestamp::from_nanos(at).as_secs_f64()),
            endpoints: Vec::new(),
            task_id: claim.task_id.clone(),
        }
    }

    fn endpoint_view(
        &self,
        cluster: ClusterTables<'_>,
        service: &NetworkServiceState,
        (key, task, member): NetworkMemberRef<'_>,
    ) -> NetworkEndpointView {
        let row = self.table.endpoint(&member.id);
        let is_own = |frontend: &allot::NetworkFrontend| match frontend.is_published() {
            true => service
                .published()
                .any(|port| port.to_wire(None).as_ref() == Some(frontend)),
            false => Some(frontend.address) == service.claim.vip,
        };
        let backends = row.iter().flat_map(|row| &row.backends);
        let readiness = member.readiness(task.kill.is_some());
        NetworkEndpointView {
            task_id: key.1.to_string(),
            role: task.grant.role.to_string(),
            owner: task.owner.as_deref().map(str::to_owned),
            agent_id: task.agent.to_string(),
            hostname: (cluster.agents.get(&task.agent))
                .map(|a| a.hostname.to_string())
                .unwrap_or_default(),
            address: member.address.map(|address| address.to_string()),
            ports: backends
                .filter(|b| is_own(&b.frontend))
                .map(format_route)
                .collect(),
            ready: readiness.is_ok(),
            reason: readiness.err().map(|cause| cause.as_str().to_owned()),
        }
    }

    fn service_problems(
        &self,
        cluster: ClusterTables<'_>,
        view: &NetworkServiceView,
        service: &NetworkServiceState,
        is_queried: bool,
    ) -> Vec<NetworkProblem> {
        let problem = |kind: &str, message| NetworkProblem {
            role: Some(view.role.clone()),
            task_id: Some(view.task_id.clone()),
            ..public_problem(kind, &view.name, message)
        };
        let clashes = service
            .published()
            .filter_map(|port| self.port_clash(cluster, port));
        let mut problems = Vec::from_iter(clashes.map(|clash| problem("port", clash.to_string())));
        if self
            .members(cluster, service)
            .any(|(_, task, member)| may_serve(task, member))
        {
            return problems;
        }
        let mut reasons = BTreeMap::new();
        for (key, task, member) in self.members(cluster, service) {
            if let Err(error) = member.readiness(task.kill.is_some()) {
                reasons.entry(error).or_insert((0_usize, &key.1)).0 += 1;
            }
        }
        let message = match (reasons.values().next_back(), service.claim.unused_since) {
            (Some((_, task)), _) => {
                let each = reasons
                    .iter()
                    .map(|(error, (n, _))| format!("{n} {}", error.as_str()));
                format!(
                    "no ready backends, so connections are refused ({}); see `allot why {task}`",
                    Vec::from_iter(each).join(", ")
                )
            }
            // The service was most likely removed on purpose, so it is listed as a problem only
            // when it is queried.
            (None, unused)
                if is_queried && (unused.is_some() || service.claim.definition.is_some()) =>
            {
                "no ready backends, so connections are refused (it has no tasks); start an \
                 instance, unless you removed the service"
                    .to_owned()
            }
            // The service was removed, or its agents have not re-registered yet.
            (None, _) => return problems,
        };
        problems.push(problem("backends", message));
        problems
    }

    /// The instances of an app have the same problems, so each is listed once per role.
    fn task_problems(
        &self,
        cluster: ClusterTables<'_>,
        keys: BTreeSet<&NetworkTaskKey>,
    ) -> Vec<NetworkProblem> {
        let (mut seen, mut problems) = (BTreeSet::new(), Vec::new());
        for (key, task, member) in keys
            .into_iter()
            .filter_map(|key| self.find_member(cluster, key))
        {
            for problem in &member.problems {
                if seen.insert((&task.grant.role, &task.name, &problem.message)) {
                    problems.push(NetworkProblem {
                        role: Some(task.grant.role.to_string()),
                        task_id: Some(key.1.to_string()),
                        ..public_problem(problem.kind, key.1.as_str(), problem.message.clone())
                    });
                }
            }
        }
        problems
    }

    fn cluster_problems(&self, cluster: ClusterTables<'_>) -> Vec<NetworkProblem> {
        let mut problems = Vec::new();
        for agent in cluster
            .agents
            .values()
            .filter(|agent| agent.is_allocatable())
        {
            let entry = self.subnets.get(&agent.id);
            let reported = entry.iter().flat_map(|entry| &entry.report.problems);
            let subnet = self.subnet_problem(cluster, &agent.id);
            problems
                .extend(subnet.map(|message| public_problem("subnet", &agent.hostname, message)));
            problems.extend(
                reported.map(|message| public_problem("agent", &agent.hostname, message.clone())),
            );
        }
        let failure = self.store_failure.clone();
        problems.extend(failure.map(|message| public_problem("vip", "cluster", message)));
        let limit = plain_endpoints_max(cluster.agents.len());
        if self.table.n_endpoints() >= limit {
            let message = format!(
                "the table has {limit} endpoints or more, so further tasks without ports get no \
                 names; add discovery info to those that need one"
            );
            problems.push(public_problem("domain", "cluster", message));
        }
        problems
    }
}

type NetworkMemberRef<'a> = (&'a NetworkTaskKey, &'a MasterTask, &'a NetworkMember);

fn may_serve(task: &MasterTask, member: &NetworkMember) -> bool {
    matches!(
        member.readiness(task.kill.is_some()),
        Ok(()) | Err(NotReadyReason::Unknown)
    )
}

fn public_problem(kind: &str, subject: &str, message: String) -> NetworkProblem {
    NetworkProblem {
        kind: kind.to_owned(),
        subject: subject.to_owned(),
        message,
        role: None,
        task_id: None,
    }
}

pub(super) fn matches_query(service: &NetworkServiceView, query: &str) -> bool {
    let mut names = service.names.iter().chain([&service.name]);
    let is_start = |rest: &str| rest.is_empty() || rest.starts_with('.');
    service.vip.as_deref() == Some(query)
        || names.any(|name| name.strip_prefix(query).is_some_and(is_start))
}

pub(super) fn format_ipv4(address: u32) -> String {
    Ipv4Addr::from(address).to_string()
}

pub(super) fn format_route(backend: &allot::NetworkBackend) -> String {
    let frontend = &backend.frontend;
    let to = match (backend.port, backend.host_port) {
        (Some(port), _) => port.to_string(),
        (None, Some(port)) => format!("host port {port}"),
        (None, None) => return "all".to_owned(),
    };
    format!(
        "{}/{} -> {to}",
        frontend.port,
        labels::protocol(frontend.is_udp())
    )
}
