//! The rows of a declared service in the endpoint table.
//!
//! Each of its endpoints has a row of its own, beside the task's, because a task can be ready in
//! one service and not in another. The ids start with a slash, which no task's row does.

use allotment_proto::allot::{
    DeclaredEndpoint, DeclaredPort, NetworkBackend, NetworkEndpoint, NetworkService, NetworkSrv,
};
use allotment_types::{FrameworkId, TaskId};

use super::super::super::tables::ClusterTables;
use super::super::MasterNetworkState;
use super::super::durable::DeclaredClaim;
use super::super::endpoint::{hash, valid_dns_name};
use super::super::labels::FrontendPort;
use super::super::member::{NetworkMember, NetworkMemberStage};
use super::super::table::MasterEndpointTable;
use super::check::{fixed_address, srv_name};
use super::service::published;

/// Why an endpoint gets no connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EndpointUnavailability {
    /// The endpoint has no row.
    Absent(&'static str),
    NotReady(&'static str),
}

/// Sets or removes the rows that do not depend on endpoints.
pub(super) fn set_service(
    table: &mut MasterEndpointTable,
    key: &str,
    claim: Option<&DeclaredClaim>,
) {
    let target = claim.and_then(|claim| claim.service.alias_of.as_deref());
    let normalize = |name: &str| name.trim_end_matches('.').to_ascii_lowercase();
    table.set_alias(key, target.map(normalize));
    let claim = claim.filter(|_| target.is_none());
    let service = claim.map(|claim| NetworkService {
        name: key.to_owned(),
        vip: claim.vip,
        names: vec![key.to_owned()],
        published: Vec::from_iter(claim.published.iter().filter_map(|p| p.to_wire(None))),
    });
    table.set_service(key, service);
    let id = format!("/{key}");
    table.set_endpoint(&id, claim.and_then(|claim| vip_row(&id, claim)));
}

/// The SRV records that lead to the virtual IP, as an endpoint on no agent.
fn vip_row(id: &str, claim: &DeclaredClaim) -> Option<NetworkEndpoint> {
    let (vip, key) = (claim.vip?, &claim.service.key);
    let records = claim.service.ports.iter().map(|port| NetworkSrv {
        names: srv_names(port, key),
        target: key.clone(),
        port: Some(port.port),
        host_port: None,
    });
    let srv = Vec::from_iter(records);
    (!srv.is_empty()).then(|| NetworkEndpoint {
        id: id.to_owned(),
        address: Some(vip),
        ready: Some(true),
        srv,
        ..NetworkEndpoint::default()
    })
}

/// As in CoreDNS, the service's own name has the SRV records of all its ports.
fn srv_names(port: &DeclaredPort, key: &str) -> Vec<String> {
    srv_name(port, key)
        .into_iter()
        .chain([key.to_owned()])
        .collect()
}

/// Builds the row of a declared endpoint. `member` is the endpoint's task, if it has one.
fn row(
    id: &str,
    (claim, endpoint): (&DeclaredClaim, &DeclaredEndpoint),
    member: Option<&NetworkMember>,
    is_ready: bool,
) -> NetworkEndpoint {
    let (service, key) = (&claim.service, &claim.service.key);
    let address = member.map_or_else(|| fixed_address(endpoint), |member| member.address);
    let mut row = NetworkEndpoint {
        id: id.to_owned(),
        agent_id: endpoint.agent_id.clone(),
        address: address.map(u32::from),
        ready: Some(is_ready),
        ..NetworkEndpoint::default()
    };
    let host = Some(endpoint.hostname()).filter(|host| !host.is_empty());
    let own_name = host.map(|host| format!("{host}.{key}"));
    let has_key = is_ready && service.vip.is_none();
    row.names.extend(has_key.then(|| key.clone()));
    row.names.extend(own_name.clone().filter(|_| is_ready));
    let target = own_name.or_else(|| {
        let dashed = address.map(|address| address.to_string().replace('.', "-"));
        let label = dashed.unwrap_or_else(|| format!("{:016x}", hash(id)));
        valid_dns_name(format!("{label}.{key}"))
    });
    let ports = service.ports.iter().zip(&endpoint.target_ports);
    for (port, &number) in ports.filter(|(_, number)| **number != 0) {
        let (container_port, host_port) = match address {
            Some(_) => (
                Some(number),
                member.and_then(|member| member.spec.host_port_for(number, port.is_udp())),
            ),
            None => (None, Some(number)),
        };
        let granted = published(port).filter(|port| claim.published.contains(port));
        let frontends = granted.chain([FrontendPort::on_vip(port.port, port.is_udp())]);
        let backends = frontends.filter_map(|frontend| {
            Some(NetworkBackend {
                frontend: frontend.to_wire(claim.vip)?,
                port: container_port,
                host_port,
            })
        });
        row.backends.extend(backends);
        if let (true, Some(target)) = (has_key, &target) {
            row.srv.push(NetworkSrv {
                names: srv_names(port, key),
                target: target.clone(),
                port: container_port,
                host_port: host_port.filter(|_| container_port.is_none()),
            });
        }
    }
    if let Some(target) = target.filter(|_| has_key && service.ports.is_empty()) {
        row.srv.push(NetworkSrv {
            names: vec![key.clone()],
            target,
            port: address.map(|_| 0),
            host_port: None,
        });
    }
    row
}

impl MasterNetworkState {
    /// An endpoint's task, and the reason why it gets no connections, if any.
    pub(super) fn declared_state(
        &self,
        cluster: ClusterTables<'_>,
        id: &FrameworkId,
        endpoint: &DeclaredEndpoint,
    ) -> (Option<&NetworkMember>, Option<EndpointUnavailability>) {
        let denied = EndpointUnavailability::NotReady("not ready according to its framework");
        let denied = (!endpoint.ready()).then_some(denied);
        let Some(task) = &endpoint.task_id else {
            return (None, denied);
        };
        let found = TaskId::parse(task)
            .ok()
            .and_then(|task| Some((cluster.task(id, &task)?, self.members.get(id, &task)?)));
        let found = found
            .filter(|(task, _)| task.holds_resources && task.agent.as_str() == endpoint.agent_id);
        let Some((task, member)) =
            found.filter(|(_, member)| member.stage != NetworkMemberStage::Ended)
        else {
            let reason = "its task has ended, is unreachable, or is not on this agent";
            return (None, Some(EndpointUnavailability::Absent(reason)));
        };
        let unavailability = if member.spec.has_own_network && member.address.is_none() {
            Some(EndpointUnavailability::Absent("waiting for its address"))
        } else if task.kill.is_some() || member.stage == NetworkMemberStage::Killing {
            Some(EndpointUnavailability::NotReady("being killed"))
        } else {
            denied
        };
        (Some(member), unavailability)
    }

    pub(super) fn refresh_declared_row(
        &mut self,
        cluster: ClusterTables<'_>,
        id: &FrameworkId,
        key: &str,
        index: usize,
    ) {
        let zone = self.declared.zones.get(id);
        let found = zone
            .and_then(|zone| zone.services.get(key))
            .and_then(|service| {
                let endpoint = service.claim.service.endpoints.get(index)?;
                Some((
                    &service.claim,
                    endpoint,
                    service.row_ids.get(index)?.clone(),
                ))
            });
        let Some((claim, endpoint, row_id)) = found else {
            return;
        };
        let new = match self.declared_state(cluster, id, endpoint) {
            (_, Some(EndpointUnavailability::Absent(_))) => None,
            (member, unavailability) => Some(row(
                &row_id,
                (claim, endpoint),
                member,
                unavailability.is_none(),
            )),
        };
        let task = endpoint.task_id.clone();
        self.set_declared_row(cluster, (id, task.as_deref()), &row_id, new);
    }

    /// If this withdraws a backend, a kill of its task waits until agents have applied that.
    pub(super) fn set_declared_row(
        &mut self,
        cluster: ClusterTables<'_>,
        (id, task): (&FrameworkId, Option<&str>),
        row_id: &str,
        new: Option<NetworkEndpoint>,
    ) {
        let serves = |row: &NetworkEndpoint| row.ready() && !row.backends.is_empty();
        if self.table.endpoint(row_id).is_some_and(serves)
            && !new.as_ref().is_some_and(serves)
            && let Some(task) = task.and_then(|task| TaskId::parse(task).ok())
            && let Some(member) = self.members.get_mut(id, &task)
        {
            member.withdrawal = Some(self.feed.withdrawal(cluster.now));
        }
        self.table.set_endpoint(row_id, new);
    }
}
