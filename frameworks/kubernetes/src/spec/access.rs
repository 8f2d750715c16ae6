//! Roles and permissions in Kubernetes' terms, and the objects that every cluster starts with.

use allotment_framework_sdk::Role;
use allotment_framework_sdk::security::{Caller, Object, Right};
use serde_json::{Value, json};

use super::volumes::PROVISIONER;

/// The annotation of a Namespace that names its role. The default is the namespace's name.
pub(crate) const ROLE: &str = "allot/role";
const MEMBERS: &str = "allot:members";
const RBAC: &str = "rbac.authorization.k8s.io";
/// The ClusterRole that lets every member read the usage of nodes.
pub(super) const NODE_METRICS: &str = "allot:node-metrics";

fn group(role: &str) -> String {
    format!("allot:run:{role}")
}

/// The caller's groups. Cluster-wide `run` can read the control plane's keys, so it is an
/// administrator's permission here.
pub(crate) fn groups(caller: &Caller) -> Vec<String> {
    if caller.can(Right::Run, Object::Cluster) {
        return vec!["system:masters".to_owned()];
    }
    let mut groups: Vec<String> = caller.roles().map(group).collect();
    groups.extend((!groups.is_empty()).then(|| MEMBERS.to_owned()));
    groups
}

/// The controllers' service accounts are in `kube-system`, so no team gets such a namespace.
pub(crate) fn is_system(namespace: &str) -> bool {
    namespace.starts_with("kube-")
}

/// The name of a role's own namespace, if it can have one.
pub(crate) fn namespace_of(role: &str) -> Option<String> {
    let name = role.replace('/', "--");
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_valid = name.len() <= 63
        && name.starts_with(is_plain)
        && name.ends_with(is_plain)
        && name.chars().all(|c| is_plain(c) || c == '-');
    (is_valid && !is_system(&name)).then_some(name)
}

pub(crate) fn namespace(name: &str, role: &str) -> Value {
    json!({ "metadata": { "name": name, "annotations": { ROLE: role } } })
}

/// The path and content of the RoleBinding that lets a role's members administer a namespace.
pub(crate) fn binding(namespace: &str, role: &Role) -> (String, Value) {
    let subjects = role.path().map(|role| subject(&group(role.as_str())));
    let binding = json!({
        "apiVersion": format!("{RBAC}/v1"),
        "kind": "RoleBinding",
        "metadata": { "name": MEMBERS, "namespace": namespace },
        "roleRef": { "apiGroup": RBAC, "kind": "ClusterRole", "name": "admin" },
        "subjects": subjects.collect::<Vec<_>>(),
    });
    (
        format!("/apis/{RBAC}/v1/namespaces/{namespace}/rolebindings/{MEMBERS}"),
        binding,
    )
}

fn subject(group: &str) -> Value {
    json!({ "apiGroup": RBAC, "kind": "Group", "name": group })
}

/// The paths of the objects with which earlier versions warned that NetworkPolicy has no effect.
pub(crate) fn obsolete() -> [String; 2] {
    [
        "validatingadmissionpolicybindings",
        "validatingadmissionpolicies",
    ]
    .map(|kind| format!("/apis/admissionregistration.k8s.io/v1/{kind}/allot-network-policy"))
}

/// The collections and objects that are created if they are missing.
pub(crate) fn built_in() -> [(String, Value); 5] {
    let named = |name: &str| json!({ "name": name });
    let class = json!({
        "metadata": {
            "name": "standard",
            "annotations": { "storageclass.kubernetes.io/is-default-class": "true" },
        },
        "provisioner": PROVISIONER,
        "volumeBindingMode": "WaitForFirstConsumer",
    });
    let reader = json!({
        "metadata": named(MEMBERS),
        "rules": [{
            "apiGroups": ["", "storage.k8s.io"],
            "resources": ["nodes", "namespaces", "storageclasses"],
            "verbs": ["get", "list", "watch"],
        }],
    });
    // Upstream's roles lack this, but it gives no more than creating a pod does.
    let debugger = json!({
        "metadata": {
            "name": "allot:debug",
            "labels": { "rbac.authorization.k8s.io/aggregate-to-edit": "true" },
        },
        "rules": [{
            "apiGroups": [""],
            "resources": ["pods/ephemeralcontainers"],
            "verbs": ["get", "patch", "update"],
        }],
    });
    let readers = |role: &str| {
        let binding = json!({
            "metadata": named(role),
            "roleRef": { "apiGroup": RBAC, "kind": "ClusterRole", "name": role },
            "subjects": [subject(MEMBERS)],
        });
        (format!("/apis/{RBAC}/v1/clusterrolebindings"), binding)
    };
    [
        ("/apis/storage.k8s.io/v1/storageclasses".to_owned(), class),
        (format!("/apis/{RBAC}/v1/clusterroles"), reader),
        (format!("/apis/{RBAC}/v1/clusterroles"), debugger),
        readers(MEMBERS),
        readers(NODE_METRICS),
    ]
}
