//! The errors of admitting pods, and of finding their containers and their agents' addresses.

use allotment_framework_sdk::types::role::RoleError;

use crate::spec::{PodConversionError, access};

/// Why a pod cannot be launched now.
#[derive(Debug, thiserror::Error)]
pub(super) enum PodAdmissionError {
    #[error(transparent)]
    Role(#[from] NamespaceRoleError),
    /// The first error that `spec::support` found.
    #[error("{finding}")]
    Unsupported { finding: String },
    /// The pod waits to be launched again. `message` describes the agent's report.
    #[error("{message}")]
    LaunchFailed { message: String },
    #[error("node {node} has no agent that takes tasks; see `allot node list`")]
    NoAgent { node: String },
    #[error(
        "the data of PersistentVolume {volume} is on another node, agent {agent}; create the pod \
         again without a nodeName, or run `allot volume move`"
    )]
    VolumeOnOtherAgent { volume: String, agent: String },
    #[error("agent {agent} or the masters are too old for ephemeral containers; upgrade them")]
    OutdatedAgent { agent: String },
    #[error("the pod is not launched, so there is nothing to debug yet")]
    NothingToJoin,
    #[error(transparent)]
    Token(#[from] ServiceAccountTokenError),
    #[error(transparent)]
    Conversion(#[from] PodConversionError),
}

/// A namespace's annotation does not name a valid role.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the annotation {} of the namespace {namespace} is invalid: {error}",
    access::ROLE
)]
pub(crate) struct NamespaceRoleError {
    pub(super) namespace: String,
    pub(super) error: RoleError,
}

/// Why the API server issued no token for a pod.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum ServiceAccountTokenError {
    #[error("cannot get a service account token: {message}")]
    RequestFailed { message: String },
    #[error("cannot get a service account token: the response has no token")]
    MissingToken,
}

/// Why a container's logs and streams are unavailable.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ContainerLookupError {
    #[error("pod {pod} is not known to its node yet")]
    UnknownPod { pod: String },
    #[error("pod {pod} has no container {container}")]
    UnknownContainer { pod: String, container: String },
    #[error("container {container:?} in pod {pod:?} is waiting to start: {reason}")]
    NotStarted {
        pod: String,
        container: String,
        reason: String,
    },
    #[error("no container of pod {pod} is running")]
    NothingRuns { pod: String },
    #[error("the node of pod {pod} is gone")]
    NodeGone { pod: String },
}

/// Why an agent's host has no address.
#[derive(Debug, thiserror::Error)]
pub enum AgentAddressError {
    #[error(transparent)]
    Lookup(#[from] std::io::Error),
    #[error("it has no IPv4 address")]
    NoIpv4Address,
}
