//! Declared services and their problems, for operators and for their frameworks.

use allotment_proto::allot::{
    self, DeclaredEndpoint, NetworkEndpointView, NetworkProblem, NetworkServiceView, NetworkView,
    service_problems,
};
use allotment_proto::network::dns_label;
use allotment_types::{AgentId, FrameworkId, TaskId};

use super::super::super::offers::offers_event;
use super::super::super::tables::ClusterTables;
use super::super::super::tasks::task::MasterTask;
use super::super::super::views::count;
use super::super::MasterNetworkState;
use super::super::NetworkAction;
use super::super::view::{format_ipv4, format_route, matches_query};
use super::PROBLEMS_MAX;
use super::rows::EndpointUnavailability;
use super::service::DeclaredServiceState;

impl MasterNetworkState {
    /// Sends each framework all of its problems, if they have changed.
    pub(in crate::internal::core) fn report_declared(&mut self, cluster: ClusterTables<'_>) {
        for (id, zone) in &mut self.declared.zones {
            if !std::mem::take(&mut zone.needs_report) {
                continue;
            }
            let Some(conn) = cluster.frameworks.get(id).and_then(|f| f.conn()) else {
                continue;
            };
            let problems = zone.problems.iter().flat_map(|(key, messages)| {
                messages.iter().map(|message| service_problems::Problem {
                    key: key.clone(),
                    message: message.clone(),
                })
            });
            let problems = problems.take(PROBLEMS_MAX).collect();
            let plan = allot::PlanUpdate {
                service_problems: Some(allot::ServiceProblems { problems }),
                ..Default::default()
            };
            let event = offers_event(Vec::new(), Some(Box::new(plan)));
            self.actions
                .push_back(NetworkAction::SendProblems(conn, Box::new(event)));
        }
    }

    /// Adds all declared services to the view, or only those that match the query, with their
    /// endpoints.
    pub(in super::super) fn add_declared(
        &self,
        cluster: ClusterTables<'_>,
        view: &mut NetworkView,
        query: Option<&str>,
    ) {
        let ranges = self.declared.ranges();
        view.vip_ranges.extend(ranges.map(|r| r.to_string()));
        for (id, zone) in &self.declared.zones {
            let first = view.services.len();
            for service in zone.services.values().filter(|_| zone.claim.has_name) {
                let mut rendered = self.declared_view(cluster, id, service);
                if query.is_some_and(|query| !matches_query(&rendered, query)) {
                    continue;
                }
                if query.is_some() {
                    let rows = service.claim.service.endpoints.iter().zip(&service.row_ids);
                    let rows = rows.map(|(endpoint, row)| {
                        self.declared_endpoint_view(cluster, id, endpoint, row)
                    });
                    rendered.endpoints = rows.collect();
                }
                view.services.push(rendered);
            }
            // They are in the order of their keys.
            let rendered = view.services.get(first..).unwrap_or_default();
            for (key, messages) in &zone.problems {
                let found = rendered.binary_search_by(|service| service.name.cmp(key));
                let service = found.ok().and_then(|index| rendered.get(index));
                if service.is_none() && query.is_some() {
                    continue;
                }
                let subject = if key.is_empty() {
                    &zone.claim.name
                } else {
                    key
                };
                view.problems
                    .extend(messages.iter().map(|message| NetworkProblem {
                        kind: "declared".to_owned(),
                        subject: subject.clone(),
                        message: message.clone(),
                        role: Some(service.map(|s| s.role.clone()).unwrap_or_default()),
                        task_id: service.map(|service| service.task_id.clone()),
                    }));
            }
        }
    }

    fn endpoint_task<'a>(
        cluster: ClusterTables<'a>,
        id: &FrameworkId,
        endpoint: &DeclaredEndpoint,
    ) -> Option<&'a MasterTask> {
        let task = TaskId::parse(endpoint.task_id.as_ref()?).ok()?;
        cluster.task(id, &task)
    }

    /// A service has the role of its first task. Without tasks, only cluster-wide viewers see it.
    fn declared_view(
        &self,
        cluster: ClusterTables<'_>,
        id: &FrameworkId,
        service: &DeclaredServiceState,
    ) -> NetworkServiceView {
        let claim = &service.claim;
        let endpoints = claim.service.endpoints.iter();
        let ready = (endpoints.clone())
            .filter(|endpoint| self.declared_state(cluster, id, endpoint).1.is_none());
        let first = (endpoints.clone())
            .find_map(|endpoint| Some((endpoint, Self::endpoint_task(cluster, id, endpoint)?)));
        let framework = cluster.frameworks.get(id);
        NetworkServiceView {
            name: claim.service.key.clone(),
            names: vec![claim.service.key.clone()],
            vip: claim.vip.map(format_ipv4),
            published: claim.published.iter().map(ToString::to_string).collect(),
            framework: (framework.map(|f| dns_label(&f.info.name))).unwrap_or_default(),
            role: (first.map(|(_, task)| task.grant.role.to_string())).unwrap_or_default(),
            backends_ready: count(ready.count()),
            backends: count(endpoints.len()),
            unused_since: None,
            endpoints: Vec::new(),
            task_id: (first.map(|(endpoint, _)| endpoint.task_id().to_owned())).unwrap_or_default(),
        }
    }

    fn declared_endpoint_view(
        &self,
        cluster: ClusterTables<'_>,
        id: &FrameworkId,
        endpoint: &DeclaredEndpoint,
        row_id: &str,
    ) -> NetworkEndpointView {
        let (member, withheld) = self.declared_state(cluster, id, endpoint);
        let task = Self::endpoint_task(cluster, id, endpoint);
        let agent = AgentId::parse(&endpoint.agent_id).ok();
        let agent = agent.and_then(|agent| cluster.agents.get(&agent));
        let row = self.table.endpoint(row_id);
        NetworkEndpointView {
            task_id: endpoint.task_id().to_owned(),
            role: (task.map(|task| task.grant.role.to_string())).unwrap_or_default(),
            owner: task.and_then(|task| task.owner.as_deref().map(str::to_owned)),
            agent_id: endpoint.agent_id.clone(),
            hostname: (agent.map(|agent| agent.hostname.to_string())).unwrap_or_default(),
            address: (member.and_then(|member| member.address))
                .or_else(|| super::check::fixed_address(endpoint))
                .map(|address| address.to_string()),
            ports: row
                .iter()
                .flat_map(|row| &row.backends)
                .map(format_route)
                .collect(),
            ready: withheld.is_none(),
            reason: withheld.map(
                |(EndpointUnavailability::Absent(cause)
                 | EndpointUnavailability::NotReady(cause))| { cause.to_owned() },
            ),
        }
    }
}
