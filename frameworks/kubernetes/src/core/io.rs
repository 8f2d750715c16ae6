//! The core's settings, inputs and effects.

use std::collections::BTreeSet;
use std::net::IpAddr;

use allotment_framework_sdk::groups::Progress;
use allotment_framework_sdk::proto::allot::Ipv4Range;
use allotment_framework_sdk::runtime::RequestId;
use allotment_framework_sdk::{AgentId, Call, Extras, TaskId};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, NetworkPolicy};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use super::error::AgentAddressError;
use super::outbox::ApiWriteSlot;
use super::pod::PodUid;
use crate::spec::{Data, NamespacedName};

#[derive(Debug, Clone)]
pub struct KubernetesSettings {
    /// The agents and the port of the API servers.
    pub api_servers: (Vec<AgentId>, u16),
    /// The port at which the API server reaches the nodes.
    pub node_port: u16,
    pub service_range: Ipv4Range,
    /// Pods run as their teams' accounts, and not as the framework's user.
    pub is_secured: bool,
    /// The CA of the framework's certificate, if the API servers can call its metrics API.
    pub metrics_authority: Option<String>,
}

/// A call of kube-scheduler.
#[derive(Debug)]
pub enum ExtenderRequest {
    /// Which of these nodes have room for the pod with this uid?
    Filter { uid: PodUid, nodes: Vec<String> },
    /// Bind it to this node.
    Bind { uid: PodUid, node: String },
}

#[derive(Debug, PartialEq, Eq)]
pub enum ExtenderResponse {
    Nodes(Vec<String>),
    Bound,
    /// No, for this reason. The scheduler waits for a change.
    Refused(String),
    /// The scheduler tries again by itself.
    Retry(String),
}

/// The kinds that are watched.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WatchedKind {
    Pods,
    Nodes,
    Namespaces,
    ConfigMaps,
    Secrets,
    Services,
    Slices,
    Claims,
    Volumes,
    Classes,
    Budgets,
    Ingresses,
    Policies,
}

impl WatchedKind {
    pub(super) const COUNT: usize = Self::Policies as usize + 1;
}

/// The fields of a StorageClass that provisioning depends on.
#[derive(Debug)]
pub struct StorageClassSettings {
    pub(crate) provisioner: String,
    pub(crate) reclaim_policy: String,
}

/// An object's new content, or `None` after its deletion.
#[derive(Debug)]
pub enum KubernetesObjectChange {
    Pod(Option<Box<Pod>>),
    Node(Option<Box<ObjectMeta>>),
    Namespace(Option<Box<ObjectMeta>>),
    ConfigMap(Option<Data>),
    Secret(Option<Data>),
    Service(Option<Box<Service>>),
    Slice(Option<Box<EndpointSlice>>),
    Claim(Option<Box<PersistentVolumeClaim>>),
    Volume(Option<Box<PersistentVolume>>),
    /// The provisioner and reclaim policy of a StorageClass.
    Class(Option<StorageClassSettings>),
    Budget(Option<Box<PodDisruptionBudget>>),
    Ingress(Option<Box<Ingress>>),
    Policy(Option<Box<NetworkPolicy>>),
}

#[derive(Debug)]
pub enum KubernetesNotice {
    Changed(NamespacedName, KubernetesObjectChange),
    /// Whether the watch is up to date.
    Watching(WatchedKind, bool),
    /// Directly precedes the task's update.
    Progress(TaskId, Box<Progress>),
    /// The response's body.
    Written(ApiWriteSlot, Result<String, ApiWriteFailure>),
    Resolved {
        agent: AgentId,
        address: Result<IpAddr, AgentAddressError>,
    },
    /// The result of checking one of several API servers.
    ApiServer {
        agent: AgentId,
        is_ready: bool,
    },
    /// All agents in the cluster, or `None` if no master answered.
    Agents(Option<BTreeSet<String>>),
}

/// A write that the API server rejected, or did not answer.
#[derive(Debug, Clone)]
pub struct ApiWriteFailure {
    /// The HTTP status; 503 without a response.
    pub code: u16,
    pub message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApiWriteVerb {
    Create,
    /// A strategic merge patch.
    Patch,
    /// Server-side apply.
    Apply,
    Delete,
}

/// A request to the API server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiServerWrite {
    pub verb: ApiWriteVerb,
    pub path: String,
    pub body: String,
}

impl ApiServerWrite {
    pub(crate) fn new(verb: ApiWriteVerb, path: impl Into<String>, body: &Value) -> Self {
        Self {
            verb,
            path: path.into(),
            body: body.to_string(),
        }
    }
}

#[derive(Debug)]
pub enum KubernetesEffect {
    Call(Call, Extras),
    Respond(RequestId, ExtenderResponse),
    Write(ApiWriteSlot, ApiServerWrite),
    /// Look up the address of this agent's host.
    Resolve {
        agent: AgentId,
        host: String,
    },
    ListAgents,
}
