//! Parses the method, path, query and body of a REST request into a [`ServicesRequest`].
//!
//! Pure, so that any path can be tested without HTTP. The quirks of Marathon's clients are
//! tolerated: doubled and trailing slashes, booleans in any case, bodies without a content type,
//! and unknown query parameters.

mod groups;
mod pods;
mod query;

use std::collections::BTreeSet;

use allotment_types::text::percent_decode;
use serde_json::{Map, Value};

use crate::core::id::AppId;
use crate::core::json::{self, kind};
use crate::core::response::{ServicesResponse, ValidationProblems};
pub use groups::GroupRequest;
pub use pods::PodRequest;
pub use query::{Embed, GroupEmbed, RestQuery};

/// A parsed REST request.
#[derive(Debug, Clone, PartialEq)]
pub enum ServicesRequest {
    /// `GET /v2/apps`
    ListApps {
        /// A substring of the command line.
        cmd: Option<String>,
        /// A substring of the id.
        id: Option<String>,
        /// A label selector.
        label: Option<String>,
        /// The data to embed in the definitions.
        embed: Embed,
    },
    /// `GET /v2/apps/{group}/*`
    GroupApps {
        /// The group's path.
        group: String,
        /// The data to embed in the definitions.
        embed: Embed,
    },
    /// `POST /v2/apps`
    CreateApp {
        /// The definition.
        body: Value,
        /// Proceed even if a deployment locks the apps.
        force: bool,
    },
    /// `PUT` or `PATCH /v2/apps`
    PutApps {
        /// Definitions.
        body: Value,
        /// Proceed even if a deployment locks the apps.
        force: bool,
        /// Keep the fields that are not given.
        partial: bool,
        /// Unknown apps are an error.
        must_exist: bool,
    },
    /// `GET /v2/apps/{id}`
    GetApp {
        /// The app's id.
        id: String,
        /// The data to embed in addition to the default.
        embed: Embed,
    },
    /// `PUT` or `PATCH /v2/apps/{id}`
    PutApp {
        /// The app's id.
        id: String,
        /// The definition.
        body: Value,
        /// Proceed even if a deployment locks the apps.
        force: bool,
        /// Keep the fields that are not given.
        partial: bool,
        /// An unknown app is an error.
        must_exist: bool,
    },
    /// `DELETE /v2/apps/{id}`
    DeleteApp {
        /// The app's id.
        id: String,
        /// Proceed even if a deployment locks the apps.
        force: bool,
    },
    /// `POST /v2/apps/{id}/restart`
    Restart {
        /// The app's id.
        id: String,
        /// Proceed even if a deployment locks the apps.
        force: bool,
    },
    /// `POST /v2/apps/{id}/promote`
    Promote {
        /// The id of the app or pod.
        id: String,
    },
    /// `GET /v2/apps/{id}/tasks`
    AppTasks {
        /// An app, or a group with `/*`.
        id: String,
    },
    /// `DELETE /v2/apps/{id}/tasks`
    KillAppTasks {
        /// The app's id.
        id: String,
        /// Kill only the tasks on this host.
        host: Option<String>,
        /// The kill options.
        options: KillOptions,
    },
    /// `DELETE /v2/apps/{id}/tasks/{task}`
    KillTask {
        /// The app's id.
        id: String,
        /// The task or instance id.
        task: String,
        /// The kill options.
        options: KillOptions,
    },
    /// `GET /v2/apps/{id}/versions`
    Versions {
        /// The app's id.
        id: String,
    },
    /// `GET /v2/apps/{id}/versions/{version}`
    GetVersion {
        /// The app's id.
        id: String,
        /// The version.
        version: String,
    },
    /// `GET /v2/apps/{id}/why`
    Why {
        /// The app's id.
        id: String,
    },
    /// `GET /v2/why`: the apps that are waiting, failing or unhealthy.
    Attention,
    /// `GET /v2/tasks`
    Tasks {
        /// `running` or `staging`. All tasks if empty.
        status: BTreeSet<String>,
    },
    /// `POST /v2/tasks/delete`
    DeleteTasks {
        /// The task or instance ids.
        ids: Vec<String>,
        /// The kill options.
        options: KillOptions,
    },
    /// `GET /v2/deployments`
    Deployments,
    /// `DELETE /v2/deployments/{id}`
    CancelDeployment {
        /// The deployment's id.
        id: String,
        /// Cancel without rolling back.
        force: bool,
    },
    /// `GET /v2/queue`
    Queue {
        /// Include each agent's latest unused offer.
        unused_offers: bool,
    },
    /// `DELETE /v2/queue/{id}/delay`
    ResetDelay {
        /// The app's id.
        id: String,
    },
    /// A request below `/v2/groups`.
    Group(GroupRequest),
    /// A request below `/v2/pods`.
    Pod {
        /// The pod's id, or `/` for all pods.
        id: String,
        /// The operation.
        operation: PodRequest,
    },
    /// A change with `dryRun`, which only reports what it would do.
    DryRun {
        /// The change.
        request: Box<ServicesRequest>,
        /// Report the changes in addition to the deployment's steps.
        changes: bool,
    },
    /// A change on a secured cluster.
    Authenticated {
        /// The change.
        request: Box<ServicesRequest>,
        /// The authenticated caller.
        caller: allotment_framework_sdk::security::Caller,
    },
}

/// Options for killing tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct KillOptions {
    /// Lower the number of instances.
    pub scale: bool,
    /// Forget the instances, so that new ones replace them.
    pub wipe: bool,
    /// Proceed even if a deployment locks the apps.
    pub force: bool,
}

impl ServicesRequest {
    /// Whether the request changes state.
    pub fn is_write(&self) -> bool {
        match self {
            Self::CreateApp { .. }
            | Self::PutApps { .. }
            | Self::PutApp { .. }
            | Self::DeleteApp { .. }
            | Self::Restart { .. }
            | Self::Promote { .. }
            | Self::KillAppTasks { .. }
            | Self::KillTask { .. }
            | Self::DeleteTasks { .. }
            | Self::CancelDeployment { .. }
            | Self::ResetDelay { .. } => true,
            Self::Pod { operation, .. } => operation.is_write(),
            Self::Group(request) => request.is_write(),
            Self::DryRun { request, .. } | Self::Authenticated { request, .. } => {
                request.is_write()
            }
            Self::ListApps { .. }
            | Self::GroupApps { .. }
            | Self::GetApp { .. }
            | Self::AppTasks { .. }
            | Self::Versions { .. }
            | Self::GetVersion { .. }
            | Self::Why { .. }
            | Self::Tasks { .. }
            | Self::Deployments
            | Self::Attention
            | Self::Queue { .. } => false,
        }
    }
}

/// Parses a request below `/v2`.
///
/// # Errors
/// The response for an invalid path, method, query or body.
pub fn parse_request(
    method: &str,
    path: &str,
    query: &str,
    body: &[u8],
) -> Result<ServicesRequest, ServicesResponse> {
    let request = parse_route(method, path, query, body)?;
    let query = RestQuery::parse(query);
    let is_group_request = matches!(request, ServicesRequest::Group(_));
    let changes_apps = matches!(
        request,
        ServicesRequest::CreateApp { .. }
            | ServicesRequest::PutApp { .. }
            | ServicesRequest::PutApps { .. }
            | ServicesRequest::DeleteApp { .. }
            | ServicesRequest::Restart { .. }
    ) || matches!(&request, ServicesRequest::Pod { operation, .. } if operation.deploys());
    if !(is_group_request && request.is_write() || changes_apps) || !query.flag("dryRun", false)? {
        return Ok(request);
    }
    // Marathon supports dry runs for groups, and responds with the steps only.
    let changes = !is_group_request || query.all("embed").any(|part| part == "changes");
    let request = Box::new(request);
    Ok(ServicesRequest::DryRun { request, changes })
}

fn parse_route(
    method: &str,
    path: &str,
    query: &str,
    body: &[u8],
) -> Result<ServicesRequest, ServicesResponse> {
    let no_route = || {
        let truncated: String = path.chars().take(200).collect();
        ServicesResponse::error(
            404,
            format!("route {truncated} not found; see docs/reference/apps.md for the API routes"),
        )
    };
    let decoded = percent_decode(path).ok_or_else(no_route)?;
    let parts: Vec<&str> = decoded.split('/').filter(|part| !part.is_empty()).collect();
    let query = RestQuery::parse(query);
    let force = || query.flag("force", false);
    let not_allowed = || {
        ServicesResponse::error(
            405,
            format!("method {method} is not allowed for {path}; see docs/reference/apps.md"),
        )
    };
    let (area, rest) = match parts.as_slice() {
        ["v2", area, rest @ ..] => (*area, rest),
        _ => return Err(no_route()),
    };
    match (area, rest, method) {
        ("apps", [], "GET") => Ok(ServicesRequest::ListApps {
            cmd: query.get("cmd"),
            id: query.get("id"),
            label: query.get("label"),
            embed: query.embed(),
        }),
        ("apps", [], "POST") => Ok(ServicesRequest::CreateApp {
            body: json::read(body)?,
            force: force()?,
        }),
        ("apps", [], "PUT" | "PATCH") => Ok(ServicesRequest::PutApps {
            body: json::read(body)?,
            force: force()?,
            partial: method == "PATCH" || query.flag("partialUpdate", true)?,
            must_exist: method == "PATCH",
        }),
        ("apps", [], _) => Err(not_allowed()),
        ("apps", rest, _) => parse_app_request(method, rest, &query, body)?.ok_or_else(not_allowed),
        ("tasks", [], "GET") => Ok(ServicesRequest::Tasks {
            status: query
                .all("status")
                .chain(query.all("status[]"))
                .map(str::to_owned)
                .collect(),
        }),
        ("tasks", ["delete"], "POST") => Ok(ServicesRequest::DeleteTasks {
            ids: parse_task_ids(&json::read(body)?)?,
            options: query.kill_options()?,
        }),
        ("why", [], "GET") => Ok(ServicesRequest::Attention),
        ("deployments", [], "GET") => Ok(ServicesRequest::Deployments),
        ("deployments", [id], "DELETE") => Ok(ServicesRequest::CancelDeployment {
            id: (*id).to_owned(),
            force: force()?,
        }),
        ("queue", [], "GET") => Ok(ServicesRequest::Queue {
            unused_offers: query.all("embed").any(|part| part == "lastUnusedOffers"),
        }),
        ("queue", [app @ .., "delay"], "DELETE") if !app.is_empty() => {
            Ok(ServicesRequest::ResetDelay { id: path_of(app) })
        }
        ("tasks" | "deployments" | "queue" | "why", [], _)
        | ("tasks", ["delete"], _)
        | ("deployments", [_], _) => Err(not_allowed()),
        ("groups", rest, _) => groups::parse_group_request(method, rest, &query, body)?
            .map(ServicesRequest::Group)
            .ok_or_else(not_allowed),
        ("pods", rest, _) => {
            pods::parse_pod_request(method, rest, &query, body)?.ok_or_else(not_allowed)
        }
        ("events" | "plugins", [], _) => Err(not_allowed()),
        ("plugins", ..) => Err(ServicesResponse::error(
            404,
            "No plugin with this pluginId: plugins are not supported",
        )),
        ("artifacts" | "eventSubscriptions", ..) => Err(ServicesResponse::error(
            404,
            format!("/v2/{area} was removed in Marathon 1.5; use fetch and /v2/events"),
        )),
        _ => Err(no_route()),
    }
}

fn path_of(parts: &[&str]) -> String {
    format!("/{}", parts.join("/"))
}

/// Parses requests below `/v2/apps/…`. Returns `None` if the path does not allow the method.
fn parse_app_request(
    method: &str,
    rest: &[&str],
    query: &RestQuery,
    body: &[u8],
) -> Result<Option<ServicesRequest>, ServicesResponse> {
    let force = || query.flag("force", false);
    Ok(Some(match (method, rest) {
        ("GET", [app @ .., "tasks"]) if !app.is_empty() => {
            ServicesRequest::AppTasks { id: path_of(app) }
        }
        ("DELETE", [app @ .., "tasks"]) if !app.is_empty() => ServicesRequest::KillAppTasks {
            id: path_of(app),
            host: query.get("host"),
            options: query.kill_options()?,
        },
        ("DELETE", [app @ .., "tasks", task]) if !app.is_empty() => ServicesRequest::KillTask {
            id: path_of(app),
            task: (*task).to_owned(),
            options: query.kill_options()?,
        },
        ("GET", [app @ .., "versions"]) if !app.is_empty() => {
            ServicesRequest::Versions { id: path_of(app) }
        }
        ("GET", [app @ .., "versions", version]) if !app.is_empty() => {
            ServicesRequest::GetVersion {
                id: path_of(app),
                version: (*version).to_owned(),
            }
        }
        ("GET", [app @ .., "why"]) if !app.is_empty() => ServicesRequest::Why { id: path_of(app) },
        ("POST", [app @ .., "promote"]) if !app.is_empty() => {
            ServicesRequest::Promote { id: path_of(app) }
        }
        ("POST", [app @ .., "restart"]) if !app.is_empty() => ServicesRequest::Restart {
            id: path_of(app),
            force: force()?,
        },
        (_, [app @ .., "tasks" | "versions" | "restart"]) if !app.is_empty() => return Ok(None),
        ("GET", [group @ .., "*"]) => ServicesRequest::GroupApps {
            group: path_of(group),
            embed: query.embed(),
        },
        ("GET", app) => ServicesRequest::GetApp {
            id: path_of(app),
            embed: query.embed(),
        },
        ("PUT" | "PATCH", app) => ServicesRequest::PutApp {
            id: path_of(app),
            body: json::read(body)?,
            force: force()?,
            partial: method == "PATCH" || query.flag("partialUpdate", true)?,
            must_exist: method == "PATCH",
        },
        // Marathon's default here is true: deleting an app overrides any deployment that is
        // changing it.
        ("DELETE", app) => ServicesRequest::DeleteApp {
            id: path_of(app),
            force: query.flag("force", true)?,
        },
        _ => return Ok(None),
    }))
}

fn parse_task_ids(body: &Value) -> Result<Vec<String>, ServicesResponse> {
    let mut problems = ValidationProblems::default();
    let ids = json::JsonFieldReader::new("", body, &mut problems).and_then(|mut fields| {
        let ids = fields.texts("ids", &mut problems);
        fields.finish(&mut problems);
        ids
    });
    if !problems.is_empty() {
        return Err(problems.into_response());
    }
    let ids = ids.unwrap_or_default();
    let is_foreign = |id: &&String| {
        crate::core::id::InstanceId::parse_task_id(id).is_none()
            && crate::core::id::InstanceId::parse(id).is_none()
    };
    match ids.iter().find(is_foreign) {
        Some(id) => {
            let truncated: String = id.chars().take(100).collect();
            Err(ServicesResponse::error(
                400,
                format!("{truncated:?} is not a valid task id of this framework"),
            ))
        }
        None => Ok(ids),
    }
}

/// The app id in a path. A malformed id gives 404.
pub(in crate::core) fn app_id(text: &str) -> Result<AppId, ServicesResponse> {
    AppId::parse(text).map_err(|_| ServicesResponse::no_app(text))
}

/// The objects of a body that must be an array of objects.
pub(in crate::core) fn objects(body: &Value) -> Result<Vec<&Map<String, Value>>, ServicesResponse> {
    let mut problems = ValidationProblems::default();
    let items = match body {
        Value::Array(items) => items.as_slice(),
        other => {
            problems.type_error(
                "/",
                format!("expected an array of apps, got {}", kind(other)),
            );
            return Err(problems.into_response());
        }
    };
    let mut maps = Vec::new();
    for (i, item) in items.iter().enumerate() {
        match item {
            Value::Object(map) => maps.push(map),
            other => problems.type_error(
                format!("/({i})"),
                format!("expected an object, got {}", kind(other)),
            ),
        }
    }
    if problems.is_empty() {
        Ok(maps)
    } else {
        Err(problems.into_response())
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    KillOptions as KillHow, RestQuery as Query, ServicesRequest as Request, parse_request as read,
};

#[cfg(test)]
mod tests {
    use super::*;

    fn get(path: &str, query: &str) -> Result<ServicesRequest, ServicesResponse> {
        parse_request("GET", path, query, b"")
    }

    #[test]
    fn slashes_may_be_doubled_and_trail() {
        let plain = get("/v2/apps/shop/web", "").unwrap();
        assert_eq!(get("/v2/apps//shop/web/", "").unwrap(), plain);
        assert_eq!(get("//v2//apps//shop%2Fweb", "").unwrap(), plain);
        assert!(
            matches!(get("/v2/apps/", "embed=apps.tasks"), Ok(ServicesRequest::ListApps { embed, .. }) if embed.tasks)
        );
    }

    #[test]
    fn booleans_are_read_in_any_case() {
        let kill = |query: &str| parse_request("DELETE", "/v2/apps/a/tasks", query, b"");
        let options = |query: &str| match kill(query) {
            Ok(ServicesRequest::KillAppTasks { options, .. }) => options,
            other => panic!("{other:?}"),
        };
        assert!(options("scale=True&wipe=False").scale);
        assert!(options("wipe=TRUE").wipe);
        assert_eq!(kill("scale=true&wipe=true").unwrap_err().status, 400);
        assert_eq!(kill("scale=maybe").unwrap_err().status, 400);
    }

    #[test]
    fn an_unknown_route_is_404_and_a_wrong_method_405() {
        for path in [
            "/",
            "/v1/apps",
            "/v2",
            "/v2/nothing",
            "/v2/plugins/none",
            "/v2/apps/%zz",
            "/v2/%",
        ] {
            assert_eq!(get(path, "").unwrap_err().status, 404, "{path}");
        }
        for (method, path) in [
            ("DELETE", "/v2/apps"),
            ("PUT", "/v2/queue"),
            ("POST", "/v2/apps/a"),
            ("PUT", "/v2/apps/a/tasks"),
        ] {
            assert_eq!(
                parse_request(method, path, "", b"{}").unwrap_err().status,
                405,
                "{method} {path}"
            );
        }
    }

    #[test]
    fn deleting_an_app_overrides_locks_unless_told_otherwise() {
        let force = |query: &str| match parse_request("DELETE", "/v2/apps/a", query, b"") {
            Ok(ServicesRequest::DeleteApp { force, .. }) => force,
            other => panic!("{other:?}"),
        };
        assert!(force(""));
        assert!(!force("force=False"));
    }

    #[test]
    fn foreign_task_ids_are_rejected() {
        let body = br#"{"ids":["x y"]}"#;
        assert_eq!(
            parse_request("POST", "/v2/tasks/delete", "", body)
                .unwrap_err()
                .status,
            400
        );
        let body = br#"{"ids":[1]}"#;
        assert_eq!(
            parse_request("POST", "/v2/tasks/delete", "", body)
                .unwrap_err()
                .status,
            422
        );
    }
}
