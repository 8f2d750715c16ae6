//! The objects that stand for the cluster's own services: DNS, the API servers and the metrics API.

use std::net::{IpAddr, Ipv4Addr};

use allotment_framework_sdk::proto::allot::Ipv4Range;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::Service;
use serde_json::{Value, json};

use super::key_of;

pub(crate) const METRICS_API: &str = "metrics.k8s.io/v1beta1";
/// The name by which the API server verifies the framework's certificate.
pub(crate) const METRICS_HOST: &str = "allot-metrics.kube-system.svc";
pub(crate) const NAMESPACE: &str = "kube-system";
/// The label by which NetworkPolicies select the pods of the cluster's DNS.
pub(crate) const DNS_LABEL: (&str, &str) = ("k8s-app", "kube-dns");
const MANAGED_BY: (&str, &str) = ("app.kubernetes.io/managed-by", "allotment");

/// The cluster IP of `kube-dns`. By convention it is the tenth.
pub(crate) const fn dns_address(range: Ipv4Range) -> Ipv4Addr {
    Ipv4Addr::from_bits(range.address.saturating_add(10))
}

/// The collection and content of the Service `kube-dns`.
pub(crate) fn dns_service(range: Ipv4Range) -> (String, Value) {
    let labels = json!({ DNS_LABEL.0: DNS_LABEL.1, MANAGED_BY.0: MANAGED_BY.1, "kubernetes.io/cluster-service": "true", "kubernetes.io/name": "DNS" });
    let ports = [("dns", "UDP"), ("dns-tcp", "TCP")]
        .map(|(name, protocol)| json!({ "name": name, "port": 53, "protocol": protocol }));
    let service = json!({
        "metadata": { "name": DNS_LABEL.1, "labels": labels },
        "spec": { "clusterIP": dns_address(range), "ports": ports },
    });
    (format!("/api/v1/namespaces/{NAMESPACE}/services"), service)
}

/// Whether a Service leads to the name server of each client's own agent. An administrator may
/// have installed another `kube-dns`.
pub(crate) fn is_dns_service(service: &Service) -> bool {
    let (namespace, name) = key_of(&service.metadata);
    let manager = service
        .metadata
        .labels
        .as_ref()
        .and_then(|it| it.get(MANAGED_BY.0));
    (namespace.as_str(), name.as_str()) == (NAMESPACE, DNS_LABEL.1)
        && manager.is_some_and(|it| it == MANAGED_BY.1)
}

/// The paths and content of the endpoints of the Service `kubernetes`.
pub(crate) fn api_server_endpoints(addresses: &[IpAddr], port: u16) -> [(String, Value); 2] {
    let ports = json!([{ "name": "https", "port": port, "protocol": "TCP" }]);
    let metadata = |label: &str, value: &str| {
        json!({
            "name": "kubernetes",
            "namespace": "default",
            "labels": { label: value },
        })
    };
    let endpoints = json!({
        "apiVersion": "v1",
        "kind": "Endpoints",
        "metadata": metadata("endpointslice.kubernetes.io/skip-mirror", "true"),
        "subsets": [{
            "addresses": Vec::from_iter(addresses.iter().map(|ip| json!({ "ip": ip }))),
            "ports": ports,
        }],
    });
    let endpoint = |ip| json!({ "addresses": [ip], "conditions": { "ready": true } });
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": metadata("kubernetes.io/service-name", "kubernetes"),
        "addressType": "IPv4",
        "endpoints": Vec::from_iter(addresses.iter().map(endpoint)),
        "ports": ports,
    });
    [
        (
            "/api/v1/namespaces/default/endpoints/kubernetes".to_owned(),
            endpoints,
        ),
        (
            "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes".to_owned(),
            slice,
        ),
    ]
}

/// The paths and content of the objects that lead each API server to the metrics API, at `port` of
/// its own host.
pub(crate) fn metrics_api(port: u16, authority: &str) -> [(String, Value); 4] {
    let rbac = "rbac.authorization.k8s.io/v1";
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {
            "name": "allot-metrics",
            "namespace": NAMESPACE,
            "labels": { MANAGED_BY.0: MANAGED_BY.1 },
        },
        "spec": { "type": "ExternalName", "externalName": "localhost" },
    });
    let api = json!({
        "apiVersion": "apiregistration.k8s.io/v1",
        "kind": "APIService",
        "metadata": { "name": "v1beta1.metrics.k8s.io" },
        "spec": {
            "group": "metrics.k8s.io",
            "version": "v1beta1",
            "groupPriorityMinimum": 100,
            "versionPriority": 100,
            "service": { "namespace": NAMESPACE, "name": "allot-metrics", "port": port },
            "caBundle": STANDARD.encode(authority),
        },
    });
    let role = |name: &str, labels: Value, resource: &str| {
        let role = json!({
            "apiVersion": rbac,
            "kind": "ClusterRole",
            "metadata": { "name": name, "labels": labels },
            "rules": [{
                "apiGroups": ["metrics.k8s.io"],
                "resources": [resource],
                "verbs": ["get", "list"],
            }],
        });
        (format!("/apis/{rbac}/clusterroles/{name}"), role)
    };
    [
        (
            format!("/api/v1/namespaces/{NAMESPACE}/services/allot-metrics"),
            service,
        ),
        (
            "/apis/apiregistration.k8s.io/v1/apiservices/v1beta1.metrics.k8s.io".to_owned(),
            api,
        ),
        role(
            "allot:pod-metrics",
            json!({ "rbac.authorization.k8s.io/aggregate-to-view": "true" }),
            "pods",
        ),
        role(super::access::NODE_METRICS, json!({}), "nodes"),
    ]
}
