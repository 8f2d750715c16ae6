//! The route through which `allot volume` finds and changes the owners of persistent volumes.
//!
//! `GET` returns [`VolumeClaims`]. `POST` takes a [`VolumeRequest`], and needs the permission
//! `administer`. The command copies and deletes the data itself.

use serde::{Deserialize, Serialize};

use crate::security::{Caller, Object, Right};

/// The route's path.
pub const PATH: &str = "/v1/volumes";

/// The volumes that a framework needs, in the roles that the caller may view.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VolumeClaims {
    /// The start of the ids that the framework gives out. Such a volume without a claim is an orphan.
    pub id_prefix: String,
    /// Includes the volumes of agents that are gone.
    pub claims: Vec<VolumeClaim>,
}

impl VolumeClaims {
    /// Creates the response to `GET`.
    pub const fn new(id_prefix: String, claims: Vec<VolumeClaim>) -> Self {
        Self { id_prefix, claims }
    }

    /// Keeps the claims in the roles that `caller` may view.
    #[must_use]
    pub fn visible_to(mut self, caller: &Caller) -> Self {
        self.claims
            .retain(|claim| caller.can(Right::View, Object::Role(&claim.role)));
        self
    }
}

/// One volume that a framework needs.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VolumeClaim {
    /// The volume's id.
    pub id: String,
    /// The only agent on which the framework uses it.
    pub agent: String,
    /// The role that it is reserved for.
    pub role: String,
    /// The name that users know, such as an app's id.
    pub owner: String,
    /// Volumes with the same instance are moved and abandoned together.
    pub instance: String,
    /// The path that it was created with. A named volume has its name here once a task has written to it.
    pub container_path: String,
    /// Its size.
    pub size_mib: f64,
    /// Whether several tasks can hold it.
    pub is_shared: bool,
}

/// A change to all volumes of an instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VolumeRequest {
    /// As in [`VolumeClaim::instance`].
    pub instance: String,
    /// The agent that has the data from now on. `None` abandons the data.
    #[serde(deserialize_with = "Option::deserialize")]
    pub agent: Option<String>,
    /// Only checks whether the change is possible.
    #[serde(default)]
    pub dry_run: bool,
}

impl VolumeRequest {
    /// Creates the body of a `POST`.
    pub const fn new(instance: String, agent: Option<String>, dry_run: bool) -> Self {
        Self {
            instance,
            agent,
            dry_run,
        }
    }
}

/// The reason why a framework rejects a [`VolumeRequest`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum VolumeError {
    /// It has no such instance.
    #[error("{0:.200} has no persistent volumes; see `allot volume list`")]
    NotFound(String),
    /// This task may be writing to the volumes.
    #[error(
        "{0} may still use the volume; scale its owner to 0 or drain its node, or run `allot node rm` if the node is lost"
    )]
    InUse(String),
    /// This owner could not run on the new agent.
    #[error(
        "{0} cannot run on that node; choose an active node that satisfies its constraints, and move or import its named volumes and host paths first"
    )]
    Unsuitable(String),
}

impl From<VolumeError> for super::Failure {
    fn from(error: VolumeError) -> Self {
        let status = match error {
            VolumeError::NotFound(_) => http::StatusCode::NOT_FOUND,
            VolumeError::InUse(_) | VolumeError::Unsuitable(_) => http::StatusCode::CONFLICT,
        };
        Self::new(status, error.to_string())
    }
}
