//! The errors of converting a pod to a task group.

use allotment_framework_sdk::IdError;

use super::PodDataSource;
use super::group::FILES_LEN_MAX;

/// Why a pod cannot be converted to tasks, or not yet.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PodConversionError {
    #[error("{kind:?} \"{name}\" not found; create it in the namespace {namespace}")]
    ObjectNotFound {
        kind: PodDataSource,
        namespace: String,
        name: String,
    },
    #[error("{kind:?} \"{name}\" has no key {key}; add it")]
    KeyNotFound {
        kind: PodDataSource,
        name: String,
        key: String,
    },
    #[error("the variable {name} is reserved for the agent; rename it")]
    ReservedVariable { name: String },
    #[error("the key {key} holds binary data; mount it as a file instead")]
    BinaryVariable { key: String },
    #[error("env.valueFrom.fileKeyRef is not supported; use a ConfigMap")]
    UnsupportedFileKeyRef,
    #[error("the fieldPath {path} is not supported; remove it")]
    UnsupportedFieldPath { path: String },
    #[error("resourceFieldRef names the container {name}, which the pod lacks")]
    UnknownContainer { name: String },
    #[error("host {host:?} is not supported; remove it, or use localhost")]
    UnsupportedProbeHost { host: String },
    #[error("port {name:?} is not among the container's ports; add it there")]
    UnknownPort { name: String },
    #[error("the subPath {sub_path:?} leaves the volume {volume}; use a relative path")]
    SubPathOutsideVolume { sub_path: String, volume: String },
    #[error("the service account token is not issued yet")]
    TokenNotIssued,
    #[error("PersistentVolumeClaim \"{name}\" not found; create it")]
    ClaimNotFound { name: String },
    #[error("PersistentVolumeClaim \"{name}\" is not bound")]
    ClaimNotBound { name: String },
    #[error(
        "the type of PersistentVolume \"{name}\" is not supported; use hostPath, local or the \
         StorageClass standard"
    )]
    UnsupportedVolumeType { name: String },
    #[error(
        "the pod's ConfigMap and Secret volumes hold {len} bytes, and the limit is \
         {FILES_LEN_MAX}; put the data into the image or a claim"
    )]
    FilesTooLarge { len: usize },
    #[error(transparent)]
    InvalidId(#[from] IdError),
}
