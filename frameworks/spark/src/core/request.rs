//! The request types, and their parsing from the method, path and body of Kubernetes' routes.

use std::collections::BTreeMap;
use std::fmt::Display;

use allotment_framework_sdk::Role;
use allotment_framework_sdk::types::role::RoleError;
use serde_json::{Value, json};

use super::manifest::{self, NewMap, NewPod, SparkManifestError, SparkNameError};
use super::selector::SparkSelector;

/// The maximum body size: half of the store's limit for one value.
pub const BODY_LEN_MAX: usize = 512 * 1024;
/// The default namespace.
pub const DEFAULT_NAMESPACE: &str = "default";

/// A request to the framework.
#[derive(Debug, Clone)]
pub enum SparkRequest {
    /// A request from Spark.
    Spark(SparkRequestScope, SparkAction),
    /// All applications, without their pods.
    List,
    /// One application, by its id.
    Show(String),
    /// End an application.
    Remove(String),
}

/// The namespace and caller of a request from Spark.
#[derive(Debug, Clone)]
pub struct SparkRequestScope {
    /// The namespace in the path.
    pub namespace: String,
    /// The role that the namespace maps to.
    pub role: Role,
    /// The caller, on a secured cluster.
    pub caller: Option<String>,
}

/// An operation that Spark requests. The strings are object names.
#[derive(Debug, Clone)]
pub enum SparkAction {
    CreatePod(Box<NewPod>),
    GetPod(String),
    LabelPod(String, BTreeMap<String, Option<String>>),
    DeletePod(String),
    ListPods(SparkSelector),
    WatchPods(SparkSelector),
    DeletePods(SparkSelector),
    PutMap(NewMap),
    DeleteMaps(SparkSelector),
    /// A fixed response for services, network policies and claims. Tasks use their machine's
    /// network and disk, so there is nothing to create, list or delete.
    NoOp(Value),
}

/// An HTTP status and a body.
#[derive(Debug, Clone, PartialEq)]
pub struct SparkResponse {
    pub status: u16,
    pub body: Value,
}

impl SparkResponse {
    /// A successful response.
    pub fn ok(body: Value) -> Self {
        Self { status: 200, body }
    }

    /// An error response in Kubernetes' format, whose message Spark prints.
    pub fn error(status: u16, message: impl Into<String>) -> Self {
        let body = json!({"apiVersion": "v1", "kind": "Status", "status": "Failure", "code": status, "message": message.into()});
        Self { status, body }
    }
}

pub(super) fn success() -> Value {
    json!({"apiVersion": "v1", "kind": "Status", "status": "Success"})
}

/// Why a namespace and a role cannot be mapped to each other.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SparkNamespaceError {
    /// The namespace is not a valid name.
    #[error(transparent)]
    Name(#[from] SparkNameError),
    /// The namespace does not map to a valid role.
    #[error(transparent)]
    Role(#[from] RoleError),
    /// The role's namespace would map back to another role.
    #[error(
        "Spark cannot use the role {role} as a namespace: `default` means the framework's own \
         role, and `--` means `/`"
    )]
    AmbiguousRole {
        /// The role.
        role: Role,
    },
}

/// The namespace for a role: `eng--web` for `eng/web`.
///
/// # Errors
/// Fails if no namespace can represent the role.
pub fn namespace_of(role: &Role) -> Result<String, SparkNamespaceError> {
    let namespace = manifest::name("the role", &role.as_str().replace('/', "--"))?;
    if namespace == DEFAULT_NAMESPACE || namespace.replace("--", "/") != role.as_str() {
        return Err(SparkNamespaceError::AmbiguousRole { role: role.clone() });
    }
    Ok(namespace)
}

impl SparkRequestScope {
    /// The scope of a namespace. The default namespace maps to `default_role`.
    ///
    /// # Errors
    /// Fails if the namespace maps to no valid role.
    pub fn of(namespace: &str, default_role: &Role) -> Result<Self, SparkNamespaceError> {
        let namespace = manifest::name("spark.kubernetes.namespace", namespace)?;
        let role = match namespace.as_str() {
            DEFAULT_NAMESPACE => default_role.clone(),
            other => Role::parse(&other.replace("--", "/"))?,
        };
        Ok(Self {
            namespace,
            role,
            caller: None,
        })
    }
}

fn bad_request(error: impl Display) -> SparkResponse {
    SparkResponse::error(400, error.to_string())
}

/// Parses a request to Kubernetes' API.
///
/// # Errors
/// Returns the error response.
pub fn read(
    (method, path): (&str, &str),
    query: &BTreeMap<String, String>,
    body: &[u8],
    default_role: &Role,
) -> Result<(SparkRequestScope, SparkAction), SparkResponse> {
    let unknown = || {
        SparkResponse::error(
            404,
            format!(
                "{method} {path:.200} is not supported: this server implements only \
                 /v1/applications and the parts of the Kubernetes API that Spark needs"
            ),
        )
    };
    let invalid = |error: SparkManifestError| SparkResponse::error(422, error.to_string());
    let rest = [
        "/api/v1/namespaces/",
        "/apis/networking.k8s.io/v1/namespaces/",
    ]
    .iter()
    .find_map(|root| path.strip_prefix(root));
    let parts: Vec<&str> = rest.ok_or_else(unknown)?.split('/').collect();
    let (namespace, kind, name) = match parts[..] {
        [namespace, kind] => (namespace, kind, None),
        [namespace, kind, name] => (
            namespace,
            kind,
            Some(manifest::name("the name", name).map_err(bad_request)?),
        ),
        _ => return Err(unknown()),
    };
    let scope = SparkRequestScope::of(namespace, default_role).map_err(bad_request)?;
    let parameter = |name: &str| query.get(name).map_or("", String::as_str);
    if !parameter("dryRun").is_empty() {
        return Err(bad_request("dryRun is not supported"));
    }
    let selector = match &name {
        Some(name) => SparkSelector::parse("", &format!("metadata.name={name}")),
        None => SparkSelector::parse(parameter("labelSelector"), parameter("fieldSelector")),
    };
    let selector = selector.map_err(bad_request)?;
    let sent = || {
        serde_json::from_slice::<Value>(body)
            .map_err(|error| bad_request(format!("the body is not valid JSON: {error}")))
    };
    let action = match (method, kind, name) {
        ("POST", "pods", None) => {
            SparkAction::CreatePod(Box::new(NewPod::read(&sent()?).map_err(invalid)?))
        }
        ("GET", "pods", _) if ["true", "1"].contains(&parameter("watch")) => {
            SparkAction::WatchPods(selector)
        }
        ("GET", "pods", None) => SparkAction::ListPods(selector),
        ("GET", "pods", Some(name)) => SparkAction::GetPod(name),
        ("PATCH", "pods", Some(name)) => {
            SparkAction::LabelPod(name, manifest::relabelling(&sent()?).map_err(invalid)?)
        }
        ("DELETE", "pods", None) => SparkAction::DeletePods(selector),
        ("DELETE", "pods", Some(name)) => SparkAction::DeletePod(name),
        ("POST" | "PUT" | "PATCH", "configmaps", _) => {
            SparkAction::PutMap(NewMap::read(&sent()?).map_err(invalid)?)
        }
        ("DELETE", "configmaps", _) => SparkAction::DeleteMaps(selector),
        ("POST" | "PUT" | "PATCH", "services" | "networkpolicies", _) => SparkAction::NoOp(sent()?),
        ("POST" | "PUT" | "PATCH", "secrets" | "persistentvolumeclaims", _) => {
            return Err(SparkResponse::error(
                422,
                format!("{kind} are not supported; use files on the agents"),
            ));
        }
        ("GET", "services" | "persistentvolumeclaims", None) => {
            SparkAction::NoOp(json!({"apiVersion": "v1", "metadata": {}, "items": []}))
        }
        ("DELETE", "services" | "networkpolicies" | "persistentvolumeclaims", _) => {
            SparkAction::NoOp(success())
        }
        _ => return Err(unknown()),
    };
    Ok((scope, action))
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    SparkAction as Action, SparkRequest as Request, SparkRequestScope as Scope,
    SparkResponse as Answer,
};
