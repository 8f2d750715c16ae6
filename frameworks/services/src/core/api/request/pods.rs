//! Requests below `/v2/pods`, where `::` ends a pod's path.

use serde_json::Value;

use super::{KillOptions, RestQuery, ServicesRequest, path_of};
use crate::core::json;
use crate::core::response::ServicesResponse;

/// A request for one pod or for all pods.
#[derive(Debug, Clone, PartialEq)]
pub enum PodRequest {
    /// `GET /v2/pods`
    List,
    /// `GET /v2/pods/::status`
    Statuses,
    /// `GET /v2/pods/{id}`
    Show,
    /// `GET /v2/pods/{id}::status`
    Status,
    /// `GET /v2/pods/{id}::versions`
    Versions,
    /// `GET /v2/pods/{id}::versions/{version}`
    GetVersion(String),
    /// `POST /v2/pods`, `PUT /v2/pods/{id}`
    Put {
        /// The whole definition.
        body: Value,
        /// An existing pod is an error.
        is_new: bool,
        /// Proceed even if a deployment locks the pod.
        force: bool,
    },
    /// `DELETE /v2/pods/{id}`
    Delete {
        /// Proceed even if a deployment locks the pod.
        force: bool,
    },
    /// `POST /v2/pods/{id}::restart`, which Marathon does not have.
    Restart {
        /// Proceed even if a deployment locks the pod.
        force: bool,
    },
    /// `DELETE /v2/pods/{id}::instances/{instance}`
    KillOne(String, KillOptions),
    /// `DELETE /v2/pods/{id}::instances`
    Kill(Vec<String>, KillOptions),
}

impl PodRequest {
    /// Whether the request starts a deployment.
    pub fn deploys(&self) -> bool {
        matches!(
            self,
            Self::Put { .. } | Self::Delete { .. } | Self::Restart { .. }
        )
    }

    /// Whether the request changes state.
    pub fn is_write(&self) -> bool {
        self.deploys() || matches!(self, Self::KillOne(..) | Self::Kill(..))
    }
}

/// Returns `None` if the path does not allow the method.
pub(super) fn parse_pod_request(
    method: &str,
    rest: &[&str],
    query: &RestQuery,
    body: &[u8],
) -> Result<Option<ServicesRequest>, ServicesResponse> {
    let path = path_of(rest);
    let (id, after) = path.split_once("::").unwrap_or((&path, ""));
    let after: Vec<&str> = after.split_terminator('/').collect();
    let (mut id, is_all) = (id.to_owned(), id == "/");
    let force = query.flag("force", false)?;
    let operation = match (method, is_all, after.as_slice()) {
        ("GET" | "HEAD", true, []) => PodRequest::List,
        ("GET", true, ["status"]) => PodRequest::Statuses,
        ("POST", true, []) | ("PUT", false, []) => {
            let body = json::read(body)?;
            if is_all {
                id = body["id"].as_str().unwrap_or("/").to_owned();
            }
            PodRequest::Put {
                body,
                is_new: is_all,
                force,
            }
        }
        ("GET", false, []) => PodRequest::Show,
        ("GET", false, ["status"]) => PodRequest::Status,
        ("GET", false, ["versions"]) => PodRequest::Versions,
        ("GET", false, ["versions", version]) => PodRequest::GetVersion((*version).to_owned()),
        ("DELETE", false, []) => PodRequest::Delete { force },
        ("POST", false, ["restart"]) => PodRequest::Restart { force },
        ("DELETE", false, ["instances", instance]) => {
            PodRequest::KillOne((*instance).to_owned(), query.kill_options()?)
        }
        ("DELETE", false, ["instances"]) => {
            let ids = serde_json::from_value(json::read(body)?);
            let ids = ids
                .map_err(|_| ServicesResponse::invalid("/", "expected an array of instance ids"))?;
            PodRequest::Kill(ids, query.kill_options()?)
        }
        _ => return Ok(None),
    };
    Ok(Some(ServicesRequest::Pod { id, operation }))
}
