//! Checks of a stack's contents, and of the caller's permission to apply them.
//!
//! A team's members can write its stored state directly. So nothing in that state is trusted to
//! stay within the team, least of all when an administrator acts on it.

use allotment_framework_sdk::Role;
use allotment_framework_sdk::security::{Caller, Object, Right, teams};
use allotment_functions::internal::definition;
use allotment_functions::runtimes;
use allotment_services::core::id::AppId;

use super::live::LiveResources;
use super::plan::{StackGoal, StackGoalSource};
use crate::resource::parse_app;
use crate::{Resource, StackName, StackResourceKind};

fn is_below(path: &str, above: &str) -> bool {
    path.strip_prefix(above)
        .is_some_and(|rest| rest.starts_with('/'))
}

/// Why a team's stack cannot have this resource.
pub(super) fn outside(stack: &StackName, resource: &Resource) -> Option<String> {
    let (
        team,
        Resource {
            kind, name, spec, ..
        },
    ) = (stack.team()?, resource);
    let is_inside = match kind {
        StackResourceKind::Team | StackResourceKind::Quota | StackResourceKind::Pool => {
            return Some(format!(
                "a {kind} needs an administrator, who must apply the stack under a name without a team"
            ));
        }
        StackResourceKind::App => {
            AppId::parse(name).is_ok_and(|id| id.as_str() == name)
                && spec["id"] == **name
                && is_below(name, &format!("/{team}"))
        }
        StackResourceKind::Function => {
            let role = spec["role"]
                .as_str()
                .filter(|role| Role::parse(role).is_ok());
            definition::check_name(name).is_ok()
                && role.is_some_and(|role| role == team || is_below(role, team))
        }
        StackResourceKind::Job | StackResourceKind::Schedule => is_below(name, &stack.to_string()),
        StackResourceKind::Bucket => true,
    };
    (!is_inside).then(|| format!("the {kind} {name} is outside team {team}: apps must be below /{team}, and functions in its role"))
}

/// The action of a stored definition, if any, that needs permissions its team may not have.
fn privilege(team: &str, resource: &Resource) -> Option<String> {
    if resource.kind == StackResourceKind::Function {
        let mut triggers = resource.spec["triggers"].as_array().into_iter().flatten();
        return triggers
            .any(|it| it["type"] == "directory")
            .then(|| "watches a directory".to_owned());
    }
    let Ok((app, _)) = parse_app(&resource.spec) else {
        return Some("is invalid".to_owned());
    };
    let parameters = app
        .container
        .iter()
        .filter_map(|it| it.docker.as_ref())
        .flat_map(|it| &it.parameters);
    let named = parameters
        .filter(|it| matches!(&*it.key, "user" | "u"))
        .map(|it| &it.value);
    if let Some(user) = app
        .user
        .iter()
        .chain(named)
        .find(|user| **user != teams::account(team))
    {
        return Some(format!("runs as the Unix user {user}"));
    }
    let is_own = |path: &&str| is_below(path.trim_start_matches('/'), team) && !path.contains("..");
    resource
        .secret_sources()
        .find(|path| !is_own(path))
        .map(|path| format!("reads the secret {path}"))
}

/// Why the caller cannot create or change this resource.
pub(super) fn obstacle(
    stack: &StackName,
    goal: &StackGoal,
    caller: &Caller,
    live: &LiveResources,
    resource: &Resource,
) -> Option<String> {
    let Resource {
        kind, name, spec, ..
    } = resource;
    let denied = match kind {
        StackResourceKind::App => caller.may(Right::Run, Object::App(name)).err(),
        StackResourceKind::Function => spec["role"]
            .as_str()
            .and_then(|role| caller.may(Right::Run, Object::Role(role)).err()),
        _ => None,
    };
    let runtime = spec["runtime"]
        .as_str()
        .filter(|it| *kind == StackResourceKind::Function && !it.is_empty());
    let runtime = runtime.filter(|it| !runtimes::is_built_in(it) && !live.runtimes.contains(*it));
    let restored = stack.team().filter(|_| {
        matches!(goal.source, StackGoalSource::Revision(_))
            && matches!(kind, StackResourceKind::App | StackResourceKind::Function)
            && caller.is_limited()
            && caller.can(Right::Run, Object::Cluster)
    });
    denied
        .map(|reason| reason.to_string())
        .or_else(|| runtime.map(|it| format!("the runtime {it} is not built in; an operator can add it with `allot functions --runtime {it}=image:IMAGE`")))
        .or_else(|| {
            let privilege_use = privilege(restored?, resource)?;
            Some(format!("the stored {kind} {name} {privilege_use}, and the team can edit its revisions; let a member roll back, or apply a template that you have read"))
        })
}
