use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use allotment_framework_sdk::groups::Firewall;
use allotment_framework_sdk::proto::allot::firewall::Rules;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use serde_json::{Value, json};

use super::policy::{FirewallBuilder, Labels, PeerCandidates};

fn pod(app: &str, port: u16) -> Pod {
    let container = json!({ "name": "c", "ports": [{ "name": "http", "containerPort": port }] });
    let pod = json!({ "metadata": { "uid": app, "labels": { "app": app } }, "spec": { "containers": [container] } });
    serde_json::from_value(pod).unwrap()
}

/// The firewall of the pod `web` (10.0.0.1) in `eng`. `db` (10.0.0.2) is in `eng` too, and another
/// `db` (10.0.0.3) in `ops`.
fn firewall(specs: &[Value]) -> (Firewall, Vec<String>) {
    let pods = [pod("web", 80), pod("db", 81), pod("db", 82)];
    let at = |n: u8| (&pods[usize::from(n) - 1], Ipv4Addr::new(10, 0, 0, n));
    let namespaces = ["eng", "ops", "kube-system"].map(|it| {
        (
            it.to_owned(),
            Labels::from([("name".to_owned(), it.to_owned())]),
        )
    });
    let candidates = PeerCandidates {
        namespaces: &namespaces.into(),
        pods: BTreeMap::from([("eng", vec![at(1), at(2)]), ("ops", vec![at(3)])]),
        dns: Ipv4Addr::new(10, 215, 0, 10),
    };
    let policy = |spec| {
        serde_json::from_value(json!({ "metadata": { "namespace": "eng" }, "spec": spec })).unwrap()
    };
    let policies: Vec<NetworkPolicy> = specs.iter().map(policy).collect();
    let resolved: Vec<_> = policies.iter().map(|it| candidates.resolve(it)).collect();
    let mut builder = FirewallBuilder::default();
    builder.add(&pods[0], &resolved);
    builder.finish()
}

/// One line for each rule, and `dns` if that is allowed.
fn lines(firewall: &Firewall, rules: &Rules) -> Vec<String> {
    let lines = rules.allow.iter().map(|rule| {
        let peers = rule.peers.map(|it| &firewall.peers[it as usize]);
        let addresses = peers
            .iter()
            .flat_map(|it| &it.addresses)
            .map(|it| Ipv4Addr::from_bits(*it).to_string());
        let ranges = peers.iter().flat_map(|it| &it.ranges).map(|it| {
            format!(
                "{}-{}",
                Ipv4Addr::from_bits(it.first),
                Ipv4Addr::from_bits(it.last)
            )
        });
        let ports = rule
            .ports
            .iter()
            .map(|it| format!("{}:{}-{}", it.protocol, it.first, it.last));
        Vec::from_iter(
            peers
                .is_none()
                .then(|| "all".to_owned())
                .into_iter()
                .chain(addresses)
                .chain(ranges)
                .chain(ports),
        )
        .join(" ")
    });
    lines
        .chain(rules.allows_dns().then(|| "dns".to_owned()))
        .collect()
}

#[test]
fn ingress_rules_select_peers_and_ports() {
    let (db, ops) = (
        json!({ "matchLabels": { "app": "db" } }),
        json!({ "matchLabels": { "name": "ops" } }),
    );
    let block = json!({ "cidr": "0.0.0.0/0", "except": ["0.0.0.0/8", "10.0.0.0/8", "10.1.0.0/16", "255.0.0.0/8"] });
    for (rules, expected) in [
        (json!([]), &[][..]),
        (json!([{}]), &["all"]),
        (json!([{ "from": [{ "podSelector": db }] }]), &["10.0.0.2"]),
        (
            json!([{ "from": [{ "podSelector": db, "namespaceSelector": {} }] }]),
            &["10.0.0.2 10.0.0.3"],
        ),
        (
            json!([{ "from": [{ "podSelector": {} }, { "namespaceSelector": ops }] }]),
            &["10.0.0.1 10.0.0.2 10.0.0.3"],
        ),
        (
            json!([{ "from": [{ "ipBlock": block }] }]),
            &["1.0.0.0-9.255.255.255 11.0.0.0-254.255.255.255"],
        ),
        (
            json!([{ "from": [{ "ipBlock": { "cidr": "::/0" } }] }]),
            &[""],
        ),
        (
            json!([{ "ports": [{ "port": "http" }, { "protocol": "UDP" }, { "port": 7, "endPort": 9 }] }]),
            &["all 6:80-80 17:0-65535 6:7-9"],
        ),
        (
            json!([{ "ports": [{ "port": "http", "protocol": "UDP" }] }]),
            &[],
        ),
    ] {
        let (firewall, _) = firewall(&[json!({ "policyTypes": ["Ingress"], "ingress": rules })]);
        let group = &firewall.groups[0];
        assert_eq!(
            lines(&firewall, group.incoming.as_ref().unwrap()),
            expected,
            "{rules}"
        );
        assert_eq!(group.outgoing, None);
    }
}

#[test]
fn egress_rules_resolve_named_ports_at_each_peer_and_allow_dns() {
    let dns = json!({ "podSelector": { "matchLabels": { "k8s-app": "kube-dns" } } });
    let system = json!({ "namespaceSelector": { "matchLabels": { "name": "kube-system" } } });
    let databases =
        json!({ "namespaceSelector": {}, "podSelector": { "matchLabels": { "app": "db" } } });
    for (rule, expected) in [
        (
            json!({ "to": [databases], "ports": [{ "port": "http" }] }),
            &["10.0.0.2 6:81-81", "10.0.0.3 6:82-82"][..],
        ),
        (
            json!({ "ports": [{ "port": 53, "protocol": "UDP" }] }),
            &["all 17:53-53", "dns"],
        ),
        (json!({ "ports": [{ "port": 443 }] }), &["all 6:443-443"]),
        (json!({ "to": [system] }), &["", "dns"]),
        // Without a namespace selector, it means the policy's own namespace.
        (json!({ "to": [dns] }), &[""]),
    ] {
        let (firewall, _) = firewall(&[json!({ "policyTypes": ["Egress"], "egress": [rule] })]);
        assert_eq!(
            lines(&firewall, firewall.groups[0].outgoing.as_ref().unwrap()),
            expected,
            "{rule}"
        );
    }
}

#[test]
fn policies_add_up_and_leave_other_pods_open() {
    let other = json!({ "podSelector": { "matchLabels": { "app": "db" } }, "policyTypes": ["Ingress", "Egress"] });
    assert!(firewall(std::slice::from_ref(&other)).0.groups.is_empty());
    let port =
        |port| json!({ "policyTypes": ["Ingress"], "ingress": [{ "ports": [{ "port": port }] }] });
    let (firewall, _) = firewall(&[port(1), other, port(2)]);
    assert_eq!(
        lines(&firewall, firewall.groups[0].incoming.as_ref().unwrap()),
        ["all 6:1-1", "all 6:2-2"]
    );
}

#[test]
fn a_pod_with_too_many_rules_is_cut_off_instead_of_open() {
    let ports: Vec<_> = (1..=20_001).map(|port| json!({ "port": port })).collect();
    let (firewall, cut_off) =
        firewall(&[json!({ "policyTypes": ["Ingress"], "ingress": [{ "ports": ports }] })]);
    assert_eq!(cut_off, ["web"]);
    assert_eq!(firewall.groups[0].incoming, Some(Rules::default()));
}
