//! Requests below `/v2/groups`.

use serde_json::{Value, json};

use super::path_of;
use super::query::{Embed, GroupEmbed, RestQuery};
use crate::core::json;
use crate::core::response::ServicesResponse;

/// A request for a group, which is named by its path.
#[derive(Debug, Clone, PartialEq)]
pub enum GroupRequest {
    /// `GET /v2/groups/{id}`
    Show {
        /// The group's path.
        id: String,
        /// The data to embed.
        embed: GroupEmbed,
    },
    /// `GET /v2/groups/{id}/apps`
    Apps {
        /// The group's path.
        id: String,
        /// The data to embed in the definitions.
        embed: Embed,
    },
    /// `GET /v2/groups/{id}/versions`
    Versions {
        /// The group's path.
        id: String,
    },
    /// `GET /v2/groups/{id}/versions/{version}`
    GetVersion {
        /// The group's path.
        id: String,
        /// The version.
        version: String,
    },
    /// `POST /v2/groups/{id}`
    Create {
        /// The base path for the body's id.
        id: String,
        /// The group's definition.
        body: Value,
        /// Proceed even if a deployment locks the apps.
        force: bool,
    },
    /// `PUT /v2/groups/{id}`
    Put {
        /// The base path for the body's id.
        id: String,
        /// The group's new definition.
        body: Value,
        /// Proceed even if a deployment locks the apps.
        force: bool,
    },
    /// `PATCH /v2/groups/{id}`
    Patch {
        /// The group's path.
        id: String,
        /// Whether the group enforces its role, and whether it is closed.
        body: Value,
        /// Proceed even if a deployment locks the apps.
        force: bool,
    },
    /// `DELETE /v2/groups/{id}`
    Delete {
        /// The group's path.
        id: String,
        /// Proceed even if a deployment locks the apps.
        force: bool,
    },
}

impl GroupRequest {
    /// Whether the request changes state.
    pub fn is_write(&self) -> bool {
        match self {
            Self::Create { .. } | Self::Put { .. } | Self::Delete { .. } | Self::Patch { .. } => {
                true
            }
            Self::Show { .. }
            | Self::Apps { .. }
            | Self::Versions { .. }
            | Self::GetVersion { .. } => false,
        }
    }
}

/// Returns `None` if the path does not allow the method.
pub(super) fn parse_group_request(
    method: &str,
    rest: &[&str],
    query: &RestQuery,
    body: &[u8],
) -> Result<Option<GroupRequest>, ServicesResponse> {
    let force = || query.flag("force", false);
    Ok(Some(match (method, rest) {
        ("GET", [group @ .., "apps"]) => GroupRequest::Apps {
            id: path_of(group),
            embed: query.embed(),
        },
        ("GET", [group @ .., "versions"]) => GroupRequest::Versions { id: path_of(group) },
        ("GET", [group @ .., "versions", version]) => GroupRequest::GetVersion {
            id: path_of(group),
            version: (*version).to_owned(),
        },
        ("GET", group) => GroupRequest::Show {
            id: path_of(group),
            embed: query.group_embed(),
        },
        ("POST", group) => GroupRequest::Create {
            id: path_of(group),
            body: json::read(body)?,
            force: force()?,
        },
        // Old clients roll back this way. Newer ones put the version in the body.
        ("PUT", [group @ .., "versions", version]) => GroupRequest::Put {
            id: path_of(group),
            body: json!({ "version": version }),
            force: force()?,
        },
        ("PUT", group) => GroupRequest::Put {
            id: path_of(group),
            body: json::read(body)?,
            force: force()?,
        },
        ("PATCH", group) => GroupRequest::Patch {
            id: path_of(group),
            body: json::read(body)?,
            force: force()?,
        },
        ("DELETE", group) => GroupRequest::Delete {
            id: path_of(group),
            force: force()?,
        },
        _ => return Ok(None),
    }))
}
