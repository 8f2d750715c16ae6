//! A task's row in the endpoint table: its names, SRV records and backends.

use allotment_proto::allot::{NetworkBackend, NetworkEndpoint, NetworkSrv};
pub(super) use allotment_proto::partial_table::stable_hash as hash;

use super::super::tasks::task::MasterTask;
use super::labels::{self, FrontendPort, NAME_LEN_MAX, TASKS};
use super::member::{NetworkMember, NotReadyReason, vip_service};
use super::service::{Membership, team};
use super::services::NetworkServiceRegistry;
use super::spec::TaskNetworkPort;

/// Leaves room for the hash in a DNS label.
const TARGET_STEM_MAX: usize = 40;

/// Builds a task's row. `domains` are the DNS domains that its framework owns.
pub(super) fn row(
    task: &MasterTask,
    member: &NetworkMember,
    domains: &[&str],
    services: &NetworkServiceRegistry,
) -> NetworkEndpoint {
    let mut row = NetworkEndpoint {
        id: member.id.clone(),
        agent_id: task.agent.to_string(),
        address: member.address.map(u32::from),
        team: Some(team(task.grant.role.as_str()).to_owned()),
        ready: match member.readiness(task.kill.is_some()) {
            Ok(()) => Some(true),
            Err(NotReadyReason::Unknown) => None,
            Err(_) => Some(false),
        },
        ..Default::default()
    };
    let mut bases = Vec::new();
    for domain in domains {
        for stem in &member.spec.stems {
            row.names
                .extend(valid_dns_name(format!("{stem}.{domain}.mesos")));
            row.agent_names
                .extend(valid_dns_name(format!("{stem}.{domain}.slave.mesos")));
            bases.push((stem.as_str(), *domain));
        }
    }
    for port in &member.spec.ports {
        add_srv(&mut row, port, &bases);
    }
    for membership in member.memberships.iter().flatten() {
        let Some(service) = services.get(&membership.service) else {
            continue;
        };
        let labelled = member.spec.service.as_ref();
        let routes = if labelled.is_some_and(|labels| labels.name == membership.service) {
            row.names
                .extend(service.names.iter().map(|name| format!("{TASKS}{name}")));
            service_routes(member, membership)
        } else {
            vip_routes(
                member,
                membership,
                domains.first().copied().unwrap_or_default(),
            )
        };
        for (frontend, container_port, host_port) in routes {
            let port = container_port.filter(|_| member.address.is_some());
            let is_reachable = frontend.port == 0 || port.or(host_port).is_some();
            if let Some(frontend) = frontend.to_wire(service.claim.vip).filter(|_| is_reachable)
                && row
                    .backends
                    .iter()
                    .all(|backend| backend.frontend != frontend)
            {
                row.backends.push(NetworkBackend {
                    frontend,
                    port,
                    host_port,
                });
            }
        }
    }
    row
}

/// A frontend, the port on the container's address, and the port on the agent's.
type Route = (FrontendPort, Option<u32>, Option<u32>);

/// The routes from the virtual IP and the published ports of the task's own service.
fn service_routes(member: &NetworkMember, membership: &Membership) -> Vec<Route> {
    let spec = &member.spec;
    let mut routes = Vec::new();
    if member.address.is_some() {
        routes.push((FrontendPort::on_vip(0, false), None, None));
    }
    for port in &spec.ports {
        let number = port.declared.or(port.container).or(port.host);
        let is_forwarded = member.address.is_some() && number == port.container;
        if let Some(number) = number.filter(|_| !is_forwarded) {
            routes.push((
                FrontendPort::on_vip(number, port.is_udp),
                port.container,
                port.host,
            ));
        }
    }
    let published = spec.service.iter().flat_map(|labels| &labels.published);
    for publish in published.filter(|publish| membership.ports.contains(&publish.frontend)) {
        let (frontend, target) = (publish.frontend, publish.target);
        routes.push(if spec.has_own_network {
            (
                frontend,
                Some(target),
                spec.host_port_for(target, frontend.is_udp),
            )
        } else {
            let find_port = |number_of: fn(&TaskNetworkPort) -> Option<u32>| {
                let mut ports = spec.ports.iter();
                ports.find(|port| number_of(port) == Some(target) && port.is_udp == frontend.is_udp)
            };
            let port = find_port(|port| port.host).or_else(|| find_port(|port| port.declared));
            (frontend, None, port.map_or(Some(target), |port| port.host))
        });
    }
    routes
}

/// The routes from the `VIP_` labels that name this service.
fn vip_routes(member: &NetworkMember, membership: &Membership, domain: &str) -> Vec<Route> {
    let mut routes = Vec::new();
    for port in &member.spec.ports {
        for (vip, number) in &port.vips {
            let frontend = FrontendPort::on_vip(*number, port.is_udp);
            if membership.ports.contains(&frontend)
                && vip_service(vip, domain) == membership.service
            {
                routes.push((frontend, port.container, port.host));
            }
        }
    }
    routes
}

/// Adds the SRV records of one port to a row. `bases` has each pair of a stem (a DNS form of the
/// task's name) and a domain.
fn add_srv(row: &mut NetworkEndpoint, port: &TaskNetworkPort, bases: &[(&str, &str)]) {
    let Some((stem, domain)) = bases.first() else {
        return;
    };
    let protocol = labels::protocol(port.is_udp);
    let names = |zone: &str| {
        let mut names = Vec::new();
        for (stem, domain) in bases {
            let name = format!("_{stem}._{protocol}.{domain}.{zone}");
            let named = port.name.as_ref().map(|port| format!("_{port}.{name}"));
            names.extend(
                std::iter::once(name)
                    .chain(named)
                    .filter_map(valid_dns_name),
            );
        }
        names
    };
    // A target has one address, so ports that are reached in different ways need different ones.
    let label = format!("{stem:.TARGET_STEM_MAX$}-{:016x}", hash(&row.id));
    let mut on_agent = names("slave.mesos");
    match port.container.filter(|_| row.address.is_some()) {
        None => on_agent.extend(names("mesos")),
        Some(container_port) => {
            let suffix = if port.host.is_some() { "" } else { "-c" };
            row.srv.push(NetworkSrv {
                names: names("mesos"),
                target: format!("{label}{suffix}.{domain}.mesos"),
                port: Some(container_port),
                host_port: port.host,
            });
        }
    }
    if port.host.is_some() {
        row.srv.push(NetworkSrv {
            names: on_agent,
            target: format!("{label}.{domain}.slave.mesos"),
            port: None,
            host_port: port.host,
        });
    }
}

/// The name, unless it is too long for DNS.
pub(super) fn valid_dns_name(name: String) -> Option<String> {
    (name.len() <= NAME_LEN_MAX && labels::is_dns_name(&name)).then_some(name)
}
