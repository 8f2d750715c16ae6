//! An agent as a Node.

use std::collections::BTreeMap;
use std::net::IpAddr;

use allotment_framework_sdk::{AgentId, AttributeValue, Offer, ResourceName, Resources, Timestamp};
use allotment_proto::internal::platform::{self, Platform};
use serde_json::{Value, json};

use super::resources::GPU;

/// The label of a Node, and annotation of a PersistentVolume, that holds the agent's id.
pub(crate) const AGENT: &str = "allot/agent";
/// An agent has addresses for 253 containers.
const PODS_MAX: u32 = 250;

/// The facts about a node that its pods need.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct NodeFacts {
    pub(crate) name: String,
    pub(crate) address: IpAddr,
    pub(crate) capacity: Resources,
    /// Its agent has `groups::can_be_controlled`.
    pub(crate) is_controlled: bool,
}

/// Whether an agent can run pods. Without root, its containers would lack Services and DNS.
pub(crate) fn is_capable(agent: &Offer) -> bool {
    let is_root = agent.attributes.iter().any(|it| {
        it.name == "isolation"
            && matches!(&it.value, AttributeValue::Text(all) if crate::plane::has_root(all))
    });
    is_root && allotment_framework_sdk::groups::are_supported(agent)
}

fn is_label_text(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric();
    text.len() <= 63
        && text.starts_with(is_plain)
        && text.ends_with(is_plain)
        && text.chars().all(|c| is_plain(c) || "-_.".contains(c))
}

/// The `number`th name for an agent on this host, counting from 1.
pub(crate) fn name(hostname: &str, number: usize) -> String {
    let labels = hostname.split('.').map(|label| {
        let label = label
            .to_lowercase()
            .replace(|c: char| !c.is_ascii_alphanumeric(), "-");
        label.trim_matches('-').to_owned()
    });
    let joined = labels
        .filter(|label| !label.is_empty())
        .collect::<Vec<_>>()
        .join(".");
    let stem = match format!("{joined:.57}").trim_end_matches(['-', '.']) {
        "" => "node".to_owned(),
        stem => stem.to_owned(),
    };
    match number {
        1 => stem,
        _ => format!("{stem}-{number}"),
    }
}

/// The host in an agent's URL.
pub(crate) fn host(url: &str) -> &str {
    let address = url.split_once("://").map_or(url, |(_, address)| address);
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_matches(['[', ']'])
}

/// The value of the label [`AGENT`].
pub(crate) fn agent_label(agent: &AgentId) -> String {
    match is_label_text(agent.as_str()) {
        true => agent.to_string(),
        false => format!("{:x}", super::fingerprint(&agent.as_str())),
    }
}

fn architecture(agent: &Offer) -> &str {
    let platform = Platform::parse(agent.text_attribute(platform::ATTRIBUTE));
    match platform.arch.unwrap_or(std::env::consts::ARCH) {
        "x86_64" | "X86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// The well-known labels, and the attributes that are valid as labels.
pub(crate) fn labels(name: &str, agent: &Offer) -> BTreeMap<String, String> {
    let attributes = agent.attributes.iter().filter_map(|attribute| {
        let value = match &attribute.value {
            AttributeValue::Text(text) => text.clone(),
            AttributeValue::Scalar(number) => number.to_string(),
            AttributeValue::Ranges(_) | AttributeValue::Set(_) => return None,
        };
        is_label_text(&attribute.name).then(|| (attribute.name.clone(), value))
    });
    let domain = agent.domain.as_ref();
    let known = [
        ("kubernetes.io/hostname", name),
        ("kubernetes.io/os", "linux"),
        ("kubernetes.io/arch", architecture(agent)),
        (
            "topology.kubernetes.io/region",
            domain.map_or("", |it| &it.region),
        ),
        (
            "topology.kubernetes.io/zone",
            domain.map_or("", |it| &it.zone),
        ),
    ];
    let [_, os, arch, region, zone] = known.map(|(_, value)| value);
    // The kubelet still sets these former names.
    let former = [
        ("beta.kubernetes.io/os", os),
        ("beta.kubernetes.io/arch", arch),
        ("failure-domain.beta.kubernetes.io/region", region),
        ("failure-domain.beta.kubernetes.io/zone", zone),
    ];
    let known = known
        .into_iter()
        .chain(former)
        .map(|(key, value)| (key.to_owned(), value.to_owned()));
    let id = [(AGENT.to_owned(), agent_label(&agent.agent))];
    let all = attributes.chain(known).chain(id);
    all.filter(|(_, value)| is_label_text(value)).collect()
}

/// The Node without its status.
pub(crate) fn object(facts: &NodeFacts, agent: &Offer, has_control_plane: bool) -> Value {
    let mut labels = labels(&facts.name, agent);
    labels.extend(has_control_plane.then(|| {
        (
            "node-role.kubernetes.io/control-plane".to_owned(),
            String::new(),
        )
    }));
    json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {
            "name": facts.name,
            "labels": labels,
            "annotations": { AGENT: agent.agent.as_str() },
        },
    })
}

/// The Node's status. The API server reaches all nodes at `port` of its own host.
pub(crate) fn status(facts: &NodeFacts, agent: &Offer, port: u16, now: Timestamp) -> Value {
    let total = &facts.capacity;
    let capacity = json!({
        "cpu": format!("{}m", total.cpus().thousandths()),
        "memory": format!("{}Mi", total.mem().whole()),
        "ephemeral-storage": format!("{}Mi", total.disk().whole()),
        GPU: total.scalar(&ResourceName::GPUS).whole().to_string(),
        "pods": PODS_MAX.to_string(),
    });
    json!({ "status": {
        "capacity": capacity,
        "allocatable": capacity,
        "addresses": [
            { "type": "InternalIP", "address": facts.address },
            { "type": "Hostname", "address": facts.name },
            { "type": "InternalDNS", "address": "localhost" },
        ],
        "daemonEndpoints": { "kubeletEndpoint": { "Port": port } },
        "nodeInfo": {
            "operatingSystem": "linux",
            "architecture": architecture(agent),
            "kubeletVersion": format!("{}-allot", crate::plane::VERSION),
            "containerRuntimeVersion": concat!("allot://", env!("CARGO_PKG_VERSION")),
        },
        "conditions": [ready("True", "AgentActive", "the agent takes tasks", now)],
    }})
}

/// The path and content of a node's heartbeat. It is deleted with the Node of this uid.
pub(crate) fn lease(name: &str, uid: &str, now: Timestamp) -> (String, Value) {
    let lease = json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {
            "name": name,
            "ownerReferences": [{ "apiVersion": "v1", "kind": "Node", "name": name, "uid": uid }],
        },
        "spec": {
            "holderIdentity": name,
            "leaseDurationSeconds": 40,
            "renewTime": now.utc().replace('Z', ".000000Z"),
        },
    });
    (
        format!("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{name}"),
        lease,
    )
}

/// The status of a node whose agent takes no tasks.
pub(crate) fn inactive(now: Timestamp) -> Value {
    let message = "the agent is disconnected, deactivated or draining; see `allot node list`";
    json!({ "status": { "conditions": [ready("False", "AgentInactive", message, now)] } })
}

fn ready(status: &str, reason: &str, message: &str, now: Timestamp) -> Value {
    json!({
        "type": "Ready",
        "status": status,
        "reason": reason,
        "message": message,
        "lastHeartbeatTime": now.utc(),
        "lastTransitionTime": now.utc(),
    })
}
