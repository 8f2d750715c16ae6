//! A Service and its EndpointSlices as a declared service.

use std::net::Ipv4Addr;

use allotment_framework_sdk::proto::allot::{DeclaredEndpoint, DeclaredPort, DeclaredService};
use allotment_framework_sdk::{AgentId, TaskId};
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use k8s_openapi::api::discovery::v1::EndpointSlice;

use super::{NamespacedName, ZONE, list, text};

pub(crate) fn dns_name((namespace, name): &NamespacedName) -> String {
    format!("{name}.{namespace}.svc.{ZONE}")
}

/// The inverse of [`dns_name`].
pub(crate) fn key_of_name(name: &str) -> Option<NamespacedName> {
    let mut labels = name.split('.').map(str::to_owned);
    let name = labels.next()?;
    Some((labels.next()?, name))
}

pub(super) fn cluster_ip(spec: &ServiceSpec) -> Option<Ipv4Addr> {
    text(&spec.cluster_ip).parse().ok()
}

/// Whether the Service's own ports are published. Source ranges cannot be enforced, so a Service
/// that has some gets no external address.
pub(crate) fn is_balanced(spec: &ServiceSpec) -> bool {
    let is_open = list(&spec.load_balancer_source_ranges)
        .iter()
        .all(|it| it.trim() == "0.0.0.0/0");
    text(&spec.type_) == "LoadBalancer" && spec.load_balancer_class.is_none() && is_open
}

/// Converts a Service. `task_of` finds the running pod with a uid. Also returns a warning for each
/// field that has no effect.
pub(crate) fn declare<'a>(
    key: &NamespacedName,
    service: &Service,
    slices: impl Iterator<Item = &'a EndpointSlice>,
    task_of: impl Fn(&str) -> Option<(AgentId, TaskId)>,
) -> (DeclaredService, Vec<String>) {
    let mut declared = DeclaredService {
        key: dns_name(key),
        ..Default::default()
    };
    let Some(spec) = &service.spec else {
        return (declared, Vec::new());
    };
    if text(&spec.type_) == "ExternalName" {
        declared.alias_of = Some(text(&spec.external_name).trim_end_matches('.').to_owned());
        return (declared, Vec::new());
    }
    declared.vip = cluster_ip(spec).map(Ipv4Addr::to_bits);
    for port in list(&spec.ports)
        .iter()
        .filter(|port| text(&port.protocol) != "SCTP")
    {
        let balanced_port = is_balanced(spec).then_some(port.port);
        let published = port
            .node_port
            .filter(|it| *it > 0 && Some(*it) != balanced_port)
            .into_iter()
            .chain(balanced_port);
        declared.ports.push(DeclaredPort {
            name: port.name.clone().filter(|name| !name.is_empty()),
            port: port.port.unsigned_abs(),
            is_udp: Some(text(&port.protocol) == "UDP"),
            published: published.map(i32::unsigned_abs).collect(),
        });
    }
    let mut has_foreign_endpoints = false;
    for slice in slices {
        let target = |port: &DeclaredPort| {
            let found = list(&slice.ports)
                .iter()
                .find(|it| text(&it.name) == port.name());
            found.and_then(|it| it.port).map_or(0, i32::unsigned_abs)
        };
        let target_ports: Vec<u32> = declared.ports.iter().map(target).collect();
        for endpoint in &slice.endpoints {
            let pod = endpoint
                .target_ref
                .as_ref()
                .filter(|it| text(&it.kind) == "Pod" && text(&it.namespace) == key.0);
            let found = match pod.and_then(|it| it.uid.as_deref()) {
                Some(uid) => {
                    task_of(uid).map(|(agent, task)| (agent.to_string(), Some(task.to_string())))
                }
                // An address takes the place of the agent.
                None => {
                    let address = endpoint
                        .addresses
                        .first()
                        .filter(|it| it.parse::<Ipv4Addr>().is_ok());
                    has_foreign_endpoints |= address.is_none();
                    address.map(|address| (address.clone(), None))
                }
            };
            let Some((agent_id, task_id)) = found else {
                continue;
            };
            declared.endpoints.push(DeclaredEndpoint {
                agent_id,
                task_id,
                ready: Some(endpoint.conditions.as_ref().and_then(|it| it.ready) != Some(false)),
                hostname: endpoint.hostname.clone(),
                target_ports: target_ports.clone(),
            });
        }
    }
    // A pod can be in two slices while they are rebalanced.
    declared
        .endpoints
        .sort_by(|a, b| (&a.task_id, &a.agent_id).cmp(&(&b.task_id, &b.agent_id)));
    declared.endpoints.dedup_by(|a, b| {
        a.task_id == b.task_id && a.agent_id == b.agent_id && a.target_ports == b.target_ports
    });
    (declared, warnings(spec, has_foreign_endpoints))
}

fn warnings(spec: &ServiceSpec, has_foreign_endpoints: bool) -> Vec<String> {
    let is_restricted = text(&spec.type_) == "LoadBalancer"
        && spec.load_balancer_class.is_none()
        && !is_balanced(spec);
    let fields = [
        (
            "spec.sessionAffinity",
            text(&spec.session_affinity) == "ClientIP",
        ),
        (
            "spec.externalTrafficPolicy",
            text(&spec.external_traffic_policy) == "Local",
        ),
        (
            "spec.internalTrafficPolicy",
            text(&spec.internal_traffic_policy) == "Local",
        ),
        (
            "spec.trafficDistribution",
            spec.traffic_distribution.is_some(),
        ),
        ("spec.externalIPs", !list(&spec.external_ips).is_empty()),
        (
            "spec.loadBalancerIP",
            !text(&spec.load_balancer_ip).is_empty(),
        ),
        ("spec.loadBalancerSourceRanges", is_restricted),
        (
            "spec.ports.protocol SCTP",
            list(&spec.ports)
                .iter()
                .any(|it| text(&it.protocol) == "SCTP"),
        ),
        (
            "an endpoint that is not an IPv4 address",
            has_foreign_endpoints,
        ),
    ];
    let set = fields.into_iter().filter(|(_, is_set)| *is_set);
    set.map(|(field, _)| format!("{field} is not supported, and has no effect"))
        .collect()
}
