//! Access control: which caller may do what to which apps, and what it sees of them.
//!
//! A permission for a path applies to all apps below it. A caller that may only view an app does
//! not see its environment, which may contain secrets.

use allotment_framework_sdk::security::{Caller, Object, Right};
use serde_json::Value;

use crate::core::ServicesRequest;
use crate::core::events::MarathonEvent;
use crate::core::id::{AppId, GroupId, resolve};
use crate::core::request::{GroupRequest, PodRequest};
use crate::core::response::ServicesResponse;

/// The apps that a request names, if it names any.
enum RequestedApps {
    /// These apps, each by its full path.
    Paths(Vec<String>),
    /// No specific app. The response is filtered instead.
    Unspecified,
    /// The apps must be looked up in the state, because the request names tasks or a deployment.
    InState,
}

fn path(id: &str) -> String {
    match AppId::parse(id) {
        Ok(id) => id.as_str().to_owned(),
        // The parser rejects this id later, if the caller is authorized for the root.
        Err(_) if id.split('/').any(|part| part.starts_with('.')) => "/".to_owned(),
        Err(_) => format!("/{}", id.trim_start_matches('/')),
    }
}

fn id_in(definition: &Value) -> Option<String> {
    definition.get("id")?.as_str().map(path)
}

fn requested_apps(request: &ServicesRequest) -> RequestedApps {
    let one = |id: &String| RequestedApps::Paths(vec![path(id)]);
    match request {
        ServicesRequest::CreateApp { body, .. } => {
            RequestedApps::Paths(id_in(body).into_iter().collect())
        }
        ServicesRequest::PutApps { body, .. } => {
            let all = body.as_array().into_iter().flatten();
            RequestedApps::Paths(all.filter_map(id_in).collect())
        }
        ServicesRequest::Pod {
            operation: PodRequest::List | PodRequest::Statuses,
            ..
        } => RequestedApps::Unspecified,
        ServicesRequest::Pod { id, .. }
        | ServicesRequest::GetApp { id, .. }
        | ServicesRequest::PutApp { id, .. }
        | ServicesRequest::DeleteApp { id, .. }
        | ServicesRequest::Restart { id, .. }
        | ServicesRequest::Promote { id }
        | ServicesRequest::KillAppTasks { id, .. }
        | ServicesRequest::KillTask { id, .. }
        | ServicesRequest::Versions { id }
        | ServicesRequest::GetVersion { id, .. }
        | ServicesRequest::Why { id }
        | ServicesRequest::ResetDelay { id } => one(id),
        // A change of a group affects only what is below it.
        ServicesRequest::Group(
            GroupRequest::Create { id, body, .. } | GroupRequest::Put { id, body, .. },
        ) => {
            let body_id = body.get("id").and_then(Value::as_str).unwrap_or_default();
            let group = GroupId::parse(&resolve(id, body_id));
            RequestedApps::Paths(vec![
                group
                    .unwrap_or_else(|_| GroupId::root())
                    .as_str()
                    .to_owned(),
            ])
        }
        ServicesRequest::Group(
            GroupRequest::Delete { id, .. } | GroupRequest::Patch { id, .. },
        ) => {
            let group = GroupId::parse(id).unwrap_or_else(|_| GroupId::root());
            RequestedApps::Paths(vec![group.as_str().to_owned()])
        }
        ServicesRequest::Group(_) => RequestedApps::Unspecified,
        ServicesRequest::DryRun { request, .. }
        | ServicesRequest::Authenticated { request, .. } => requested_apps(request),
        ServicesRequest::DeleteTasks { .. } | ServicesRequest::CancelDeployment { .. } => {
            RequestedApps::InState
        }
        ServicesRequest::ListApps { .. }
        | ServicesRequest::GroupApps { .. }
        | ServicesRequest::AppTasks { .. }
        | ServicesRequest::Tasks { .. }
        | ServicesRequest::Deployments
        | ServicesRequest::Queue { .. }
        | ServicesRequest::Attention => RequestedApps::Unspecified,
    }
}

/// The definitions in a request: groups, apps, pods and their containers.
fn definitions(request: &ServicesRequest) -> Vec<&Value> {
    match request {
        ServicesRequest::CreateApp { body, .. }
        | ServicesRequest::PutApp { body, .. }
        | ServicesRequest::PutApps { body, .. }
        | ServicesRequest::Pod {
            operation: PodRequest::Put { body, .. },
            ..
        }
        | ServicesRequest::Group(
            GroupRequest::Create { body, .. }
            | GroupRequest::Put { body, .. }
            | GroupRequest::Patch { body, .. },
        ) => with_nested_definitions(body),
        ServicesRequest::DryRun { request, .. } => definitions(request),
        _ => Vec::new(),
    }
}

fn with_nested_definitions(value: &Value) -> Vec<&Value> {
    if let Value::Array(all) = value {
        return all.iter().flat_map(with_nested_definitions).collect();
    }
    let inner = ["groups", "apps", "pods", "spec", "containers"]
        .into_iter()
        .filter_map(|key| value.get(key));
    inner
        .flat_map(with_nested_definitions)
        .chain([value])
        .collect()
}

/// The object of a request for the audit log, if it names any.
pub(super) fn object(request: &ServicesRequest) -> Option<String> {
    match (requested_apps(request), request) {
        (RequestedApps::Paths(paths), _) => Some(format!("app {}", paths.join(", "))),
        (_, ServicesRequest::DeleteTasks { ids, .. }) => Some(format!("task {}", ids.join(", "))),
        (_, ServicesRequest::CancelDeployment { id, .. }) => Some(format!("deployment {id}")),
        _ => None,
    }
}

/// Checks the roles that a request chooses. Any role except the framework's `framework_role`
/// requires the permission to run in it, and so does setting whether a group enforces its role.
///
/// # Errors
/// The response that denies access.
pub(super) fn check_roles(
    caller: &Caller,
    request: &ServicesRequest,
    framework_role: &str,
) -> Result<(), ServicesResponse> {
    if !caller.is_limited() {
        return Ok(());
    }
    let paths = match requested_apps(request) {
        RequestedApps::Paths(paths) => paths,
        RequestedApps::Unspecified | RequestedApps::InState => Vec::new(),
    };
    let top = paths
        .first()
        .and_then(|path| path.split('/').nth(1))
        .filter(|name| !name.is_empty());
    for definition in definitions(request) {
        let role = definition["role"]
            .as_str()
            .filter(|role| *role != framework_role && *role != "*")
            .map(Object::Role);
        let enforced = definition["enforceRole"]
            .is_boolean()
            .then(|| top.map_or(Object::Cluster, Object::Role));
        for object in role.into_iter().chain(enforced) {
            caller
                .may(Right::Run, object)
                .map_err(|error| denial(caller, &error.to_string()))?;
        }
    }
    Ok(())
}

/// The apps and pods of a deployment.
fn affected(deployment: &Value) -> impl Iterator<Item = &str> {
    let lists = ["affectedApps", "affectedPods"].map(|key| deployment[key].as_array());
    lists
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(Value::as_str)
}

/// The result of an authorization check that did not deny the request.
pub(super) enum AuthorizationStep {
    /// The request is allowed.
    Allowed,
    /// The request is allowed if the caller may run the apps that the response to this other
    /// request names. See [`check_with_state`].
    NeedsLookup(ServicesRequest),
}

/// Checks whether the caller may make this request.
///
/// # Errors
/// The response that denies access.
pub(super) fn check(
    caller: &Caller,
    request: &ServicesRequest,
) -> Result<AuthorizationStep, ServicesResponse> {
    if !caller.is_limited() {
        return Ok(AuthorizationStep::Allowed);
    }
    let right = if request.is_write() {
        Right::Run
    } else {
        Right::View
    };
    match requested_apps(request) {
        RequestedApps::Paths(apps) => {
            for app in &apps {
                check_app(caller, right, app)?;
            }
        }
        RequestedApps::Unspecified => {
            let may = caller.may(right, Object::Something);
            may.map_err(|error| denial(caller, &error.to_string()))?;
        }
        RequestedApps::InState if caller.can(right, Object::Cluster) => {}
        RequestedApps::InState => {
            return Ok(AuthorizationStep::NeedsLookup(match request {
                ServicesRequest::CancelDeployment { .. } => ServicesRequest::Deployments,
                _ => ServicesRequest::Tasks {
                    status: std::collections::BTreeSet::new(),
                },
            }));
        }
    }
    Ok(AuthorizationStep::Allowed)
}

/// Checks whether the caller may make a request whose apps had to be looked up. `state` is the
/// response to that lookup.
///
/// # Errors
/// The response that denies access.
pub(super) fn check_with_state(
    caller: &Caller,
    request: &ServicesRequest,
    state: &ServicesResponse,
) -> Result<(), ServicesResponse> {
    let Some(state) = &state.body else {
        return Ok(());
    };
    let text = |value: &Value, name: &str| value[name].as_str().map(ToOwned::to_owned);
    let apps: Vec<String> = match request {
        ServicesRequest::CancelDeployment { id, .. } => {
            let mut all = state.as_array().into_iter().flatten();
            let found = all.find(|deployment| deployment["id"].as_str() == Some(id));
            found
                .into_iter()
                .flat_map(affected)
                .map(ToOwned::to_owned)
                .collect()
        }
        ServicesRequest::DeleteTasks { ids, .. } => {
            let all = state["tasks"].as_array().into_iter().flatten();
            let selected = all.filter(|task| {
                let id = task["id"].as_str().unwrap_or_default();
                ids.iter().any(|requested_id| {
                    id == requested_id || id.starts_with(&format!("{requested_id}."))
                })
            });
            selected.filter_map(|task| text(task, "appId")).collect()
        }
        _ => Vec::new(),
    };
    apps.iter()
        .try_for_each(|app| check_app(caller, Right::Run, app))
}

fn check_app(caller: &Caller, right: Right, app: &str) -> Result<(), ServicesResponse> {
    let may = caller.may(right, Object::App(app));
    may.map_err(|error| denial(caller, &error.to_string()))
}

/// The response that denies access. An anonymous caller gets 401, so that the client prompts for
/// credentials.
pub(super) fn denial(caller: &Caller, reason: &str) -> ServicesResponse {
    ServicesResponse::error(if caller.name().is_some() { 403 } else { 401 }, reason)
}

/// Filters a response to what the caller may see.
pub(super) fn filter_response(caller: &Caller, mut answer: ServicesResponse) -> ServicesResponse {
    if caller.is_limited()
        && !caller.can(Right::Run, Object::Cluster)
        && let Some(body) = &mut answer.body
    {
        redact(caller, body);
    }
    answer
}

/// How much of an event a caller may see.
pub(super) enum EventVisibility {
    Hidden,
    Whole,
    /// Only this JSON body.
    Filtered(String),
}

/// An event as the caller may see it.
pub(super) fn event_visibility(caller: &Caller, event: &MarathonEvent) -> EventVisibility {
    if !caller.is_limited() || caller.can(Right::Run, Object::Cluster) {
        return EventVisibility::Whole;
    }
    let sees = |app: &AppId| caller.can(Right::View, Object::App(app.as_str()));
    if !event.apps.is_empty() && !event.apps.iter().any(sees) {
        return EventVisibility::Hidden;
    }
    let mut body = event.body.clone();
    redact(caller, &mut body);
    EventVisibility::Filtered(body.to_string())
}

/// The app that a part of a response is about.
fn app_of_part(part: &Value) -> Option<&str> {
    let id = part["appId"]
        .as_str()
        .or_else(|| part["app"]["id"].as_str())
        .or_else(|| part["pod"]["id"].as_str());
    id.or_else(|| part["id"].as_str().filter(|id| id.starts_with('/')))
}

fn is_visible(caller: &Caller, part: &Value) -> bool {
    let sees = |app: &str| caller.can(Right::View, Object::App(app));
    if part["affectedApps"].is_array() {
        return affected(part).any(sees);
    }
    // A group is visible if it contains anything that the caller may see.
    let inner = ["apps", "pods", "groups"]
        .into_iter()
        .filter_map(|key| part[key].as_array());
    app_of_part(part).is_none_or(sees) || inner.flatten().any(|inner| is_visible(caller, inner))
}

/// Removes the apps that the caller may not view, and the environments of those that it may not
/// run.
fn redact(caller: &Caller, value: &mut Value) {
    match value {
        Value::Array(parts) => {
            parts.retain(|part| is_visible(caller, part));
            parts.iter_mut().for_each(|part| redact(caller, part));
        }
        Value::Object(fields) => {
            let app = fields.get("id").and_then(Value::as_str);
            let runs = app.is_some_and(|app| caller.can(Right::Run, Object::App(app)));
            if !runs && let Some(Value::Object(environment)) = fields.get_mut("env") {
                environment.clear();
            }
            if !runs && fields.contains_key("containers") {
                fields.remove("environment");
                let containers = fields.get_mut("containers").and_then(Value::as_array_mut);
                for container in containers
                    .into_iter()
                    .flatten()
                    .filter_map(Value::as_object_mut)
                {
                    container.remove("environment");
                }
            }
            fields.values_mut().for_each(|field| redact(caller, field));
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::core::request::parse_request;

    fn alice(rights: &str) -> Caller {
        let rights = rights.split(' ').map(|right| right.parse().unwrap());
        Caller::new(
            allotment_framework_sdk::security::PrincipalKind::User,
            "alice",
            rights.collect(),
        )
    }

    fn status(caller: &Caller, method: &str, path: &str, body: Value) -> u16 {
        let request = parse_request(method, path, "", body.to_string().as_bytes()).unwrap();
        let checked = check(caller, &request).and_then(|_| check_roles(caller, &request, "*"));
        checked.map_or_else(|refused| refused.status, |()| 200)
    }

    #[test]
    fn pods_and_roles_require_their_permissions() {
        let caller = alice("run:/web view:/db");
        assert_eq!(
            status(&caller, "POST", "/v2/pods", json!({"id": "web/p"})),
            200
        );
        for (method, path, body) in [
            ("POST", "/v2/pods", json!({"id": "/db/p"})),
            ("GET", "/v2/pods/other::status", json!({})),
            ("DELETE", "/v2/pods/db/p::instances", json!([])),
            ("POST", "/v2/apps", json!({"id": "/web/a", "role": "web"})),
            ("PATCH", "/v2/groups/web", json!({"enforceRole": true})),
        ] {
            assert_eq!(status(&caller, method, path, body), 403, "{method} {path}");
        }
        let pod = |id| {
            let own = json!({ "KEY": format!("key of {id}") });
            json!({"pod": {"id": id, "environment": own, "containers": [{"environment": own}]}})
        };
        let all = ServicesResponse::named("queue", ["/web/p", "/db/p", "/other"].map(pod));
        let seen = filter_response(&caller, all).body.unwrap().to_string();
        assert!(
            seen.contains("key of /web/p") && seen.contains("/db/p"),
            "{seen}"
        );
        assert!(
            !seen.contains("key of /db") && !seen.contains("/other"),
            "{seen}"
        );
    }

    #[test]
    fn a_permission_applies_below_its_path_in_any_spelling() {
        let alice = alice("run:/web view:/db");
        let none = || json!({});
        assert_eq!(status(&alice, "DELETE", "/v2/apps//web/", none()), 200);
        assert_eq!(
            status(
                &alice,
                "POST",
                "/v2/apps",
                json!({"id": "web/a", "cmd": "x"})
            ),
            200
        );
        assert_eq!(status(&alice, "GET", "/v2/apps/db", none()), 200);
        for (method, path, body) in [
            ("DELETE", "/v2/apps/web2", none()),
            ("DELETE", "/v2/apps/db", none()),
            ("DELETE", "/v2/apps/web/..", none()),
            ("DELETE", "/v2/apps/web/%2e%2e/db", none()),
            ("PUT", "/v2/apps", json!([{"id": "/web"}, {"id": "/other"}])),
        ] {
            assert_eq!(status(&alice, method, path, body), 403, "{method} {path}");
        }
        let nobody = Caller::anonymous(Vec::new());
        assert_eq!(status(&nobody, "GET", "/v2/apps", none()), 401);
        assert_eq!(
            status(&Caller::anybody(), "DELETE", "/v2/apps/db", none()),
            200
        );
    }

    #[test]
    fn lists_are_filtered_and_hide_environments_without_run_permission() {
        let all = json!({"apps": [
            {"id": "/web", "env": {"KEY": "1"}},
            {"id": "/db", "env": {"PASSWORD": "secret"}},
            {"id": "/other", "env": {}},
        ]});
        let shown = filter_response(&alice("run:/web view:/db"), ServicesResponse::ok(all))
            .body
            .unwrap();
        assert_eq!(
            shown,
            json!({"apps": [
                {"id": "/web", "env": {"KEY": "1"}},
                {"id": "/db", "env": {}},
            ]})
        );
    }

    #[test]
    fn tasks_and_deployments_are_authorized_by_their_app() {
        let alice = alice("run:/web");
        let id = |app: &str| format!("{app}.instance-c6b2d4ec-5b5f-4b5a-9d3f-1f7d1a2b3c4d._app.1");
        let tasks = ServicesResponse::ok(json!({"tasks": [
            {"id": id("web"), "appId": "/web"},
            {"id": id("db"), "appId": "/db"},
        ]}));
        let kill = |id: &str| {
            let request = parse_request(
                "POST",
                "/v2/tasks/delete",
                "",
                json!({"ids": [id]}).to_string().as_bytes(),
            );
            check_with_state(&alice, &request.unwrap(), &tasks).is_ok()
        };
        assert!(kill(&id("web")) && !kill(&id("db")));
    }
}
