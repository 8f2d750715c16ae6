//! Parses a user's JSON into the desired state of a group.
//!
//! As in Marathon, a given list replaces the existing one, and an omitted list keeps it.

use std::collections::BTreeMap;

use allotment_types::Role;
use serde_json::{Map, Value};

use crate::core::app::AppDefinition;
use crate::core::id::{AppId, AppPathError, GroupId, resolve};
use crate::core::json::JsonFieldReader;
use crate::core::parse;
use crate::core::response::{ServicesResponse, ValidationProblems, Warning};

pub(super) const TOP_LEVEL_ONLY: &str = "enforceRole can only be set for top-level groups";

/// Parses an app or a pod.
type DefinitionParser =
    fn(&Value, Option<&AppId>, &Role) -> Result<(AppDefinition, Vec<Warning>), ServicesResponse>;

/// The fields that a request sets for one group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct GroupUpdateFields {
    pub(super) dependencies: Option<Vec<String>>,
    /// `apps` was given, so the group's unlisted apps are deleted.
    pub(super) has_apps: bool,
    /// `groups` was given, so unlisted subgroups are deleted.
    pub(super) has_groups: bool,
    pub(super) enforce_role: Option<bool>,
    pub(super) closed: Option<bool>,
}

/// The desired state of a group and its subgroups.
#[derive(Debug, Default)]
pub(super) struct GroupUpdate {
    pub(super) groups: BTreeMap<GroupId, GroupUpdateFields>,
    /// The apps, each with its path in the request body.
    pub(super) apps: BTreeMap<AppId, (String, AppDefinition)>,
    pub(super) warnings: Vec<Warning>,
}

impl GroupUpdate {
    /// Whether an unlisted app below the changed group is kept. A pod is deleted only with its
    /// group, because Marathon's lists do not contain pods.
    pub(super) fn keeps(&self, app: &AppDefinition) -> bool {
        let group = &app.id.group();
        let mut ancestors = group.ancestors();
        let nearest = ancestors.find_map(|id| Some((self.groups.get(&id)?, id)));
        nearest.is_none_or(|(given, id)| {
            if id == *group {
                !given.has_apps || app.pod.is_some()
            } else {
                !given.has_groups
            }
        })
    }
}

/// Parses the desired state of the group `id`.
///
/// # Errors
/// 422 with every problem and its path.
pub(super) fn read(
    body: &Value,
    id: &GroupId,
    role: &Role,
) -> Result<GroupUpdate, ServicesResponse> {
    let (mut update, mut problems) = (GroupUpdate::default(), ValidationProblems::default());
    read_group(body, id, "", role, &mut update, &mut problems)?;
    if !problems.is_empty() {
        return Err(problems.into_response());
    }
    update.warnings.extend(problems.into_warnings());
    Ok(update)
}

fn read_group(
    value: &Value,
    id: &GroupId,
    at: &str,
    role: &Role,
    update: &mut GroupUpdate,
    p: &mut ValidationProblems,
) -> Result<(), ServicesResponse> {
    let Some(mut f) = JsonFieldReader::of(at, value, p) else {
        return Ok(());
    };
    f.any("id");
    // Here `version` only comes from a response that was sent back. A rollback request has no other
    // fields.
    f.any("version");

    f.unsupported(
        "scaleBy",
        |_| false,
        "is allowed only on the group being updated, not on its subgroups",
        p,
    );
    let enforce_role = f.flag("enforceRole", p);
    if enforce_role == Some(true) && id.group() != Some(GroupId::root()) {
        p.rule_error(f.at("enforceRole"), TOP_LEVEL_ONLY);
    }
    let given = f.texts("dependencies", p);
    let dependencies = given.map(|given| {
        let read = |(i, text): (usize, &String)| {
            dependency(id.as_str(), text)
                .map_err(|message| {
                    p.rule_error(format!("{at}/dependencies({i})"), message.to_string())
                })
                .ok()
        };
        given.iter().enumerate().filter_map(read).collect()
    });
    let (apps, groups) = (f.list("apps", p), f.list("groups", p));
    let here = GroupUpdateFields {
        dependencies,
        has_apps: apps.is_some(),
        enforce_role,
        closed: f.flag("closed", p),
        has_groups: groups.is_some(),
    };
    if update.groups.insert(id.clone(), here).is_some() {
        p.rule_error(
            format!("{at}/id"),
            format!("the group {id} is listed twice"),
        );
    }
    let lists = [
        ("apps", apps, parse::app as DefinitionParser),
        ("pods", f.list("pods", p), parse::pod),
    ];
    let members = lists.into_iter().flat_map(|(key, list, reader)| {
        let each = list.into_iter().flatten().enumerate();
        each.map(move |(i, value)| (format!("{at}/{key}({i})"), value, reader))
    });
    for (at, value, reader) in members {
        match read_app(value, id, role, reader) {
            Ok((app, warnings)) => {
                update
                    .warnings
                    .extend(warnings.into_iter().map(|warning| Warning {
                        path: format!("{at}{}", warning.path),
                        ..warning
                    }));
                let name = app.id.clone();
                if update
                    .apps
                    .insert(name.clone(), (at.clone(), app))
                    .is_some()
                {
                    p.rule_error(format!("{at}/id"), format!("{name} is listed twice"));
                }
            }
            Err(refusal) => refusal.problems_at(&at, p)?,
        }
    }
    for (i, value) in groups.into_iter().flatten().enumerate() {
        let at = format!("{at}/groups({i})");
        match child(value, id) {
            Ok(child) => read_group(value, &child, &at, role, update, p)?,
            Err(message) => p.rule_error(format!("{at}/id"), message),
        }
    }
    f.finish(p);
    Ok(())
}

/// Resolves the path of a dependency.
pub(in crate::core) fn dependency(base: &str, text: &str) -> Result<String, AppPathError> {
    let path = resolve(base, text);
    GroupId::parse(&path).map(|id| id.as_str().to_owned())
}

fn child(value: &Value, group: &GroupId) -> Result<GroupId, String> {
    let Some(text) = value.get("id").and_then(Value::as_str) else {
        return Err("is undefined; set the group's id to a path such as shop".to_owned());
    };
    let id = GroupId::parse(&resolve(group.as_str(), text)).map_err(|error| error.to_string())?;
    if id.is_below(group.as_str()) {
        Ok(id)
    } else {
        Err(not_a_child_message(id.as_str(), group))
    }
}

fn not_a_child_message(id: &str, group: &GroupId) -> String {
    format!("identifier {id} is not child of {group}; use a relative path, without a leading slash")
}

fn read_app(
    value: &Value,
    group: &GroupId,
    role: &Role,
    reader: DefinitionParser,
) -> Result<(AppDefinition, Vec<Warning>), ServicesResponse> {
    // Responses contain a pod's status, with the definition inside it.
    let value = value
        .get("spec")
        .filter(|spec| spec.get("containers").is_some())
        .unwrap_or(value);
    let text = value.get("id").and_then(Value::as_str);
    let (Some(text), Value::Object(fields)) = (text, value) else {
        return reader(value, None, role);
    };
    let path = resolve(group.as_str(), text);
    if GroupId::parse(&path).is_ok_and(|id| id != GroupId::root() && !id.is_below(group.as_str())) {
        return Err(ServicesResponse::invalid(
            "/id",
            not_a_child_message(&path, group),
        ));
    }
    let mut fields: Map<String, Value> = fields.clone();
    fields.insert("id".to_owned(), Value::String(path));
    reader(&Value::Object(fields), None, role)
}
