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
        nearest.is_none_or(|(submitted, id)| {
            if id == *group {
                !submitted.has_apps || app.pod.is_some()
            } else {
                !submitted.has_groups
            }
        })
    }
}

/// Parses the desired state of the group `id`.
///
/// # Errors
/// 422 with every problem and its path.
pub(super) fn parse_group_update(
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
    json_path: &str,
    role: &Role,
    update: &mut GroupUpdate,
    problems: &mut ValidationProblems,
) -> Result<(), ServicesResponse> {
    let Some(mut fields) = JsonFieldReader::new(json_path, value, problems) else {
        return Ok(());
    };
    fields.value("id");
    // Here `version` only comes from a response that was sent back. A rollback request has no other
    // fields.
    fields.value("version");

    fields.reject_unsupported(
        "scaleBy",
        |_| false,
        "is allowed only on the group being updated, not on its subgroups",
        problems,
    );
    let enforce_role = fields.flag("enforceRole", problems);
    if enforce_role == Some(true) && id.group() != Some(GroupId::root()) {
        problems.rule_error(fields.field_path("enforceRole"), TOP_LEVEL_ONLY);
    }
    let dependency_paths = fields.texts("dependencies", problems);
    let dependencies = dependency_paths.map(|dependency_paths| {
        let read = |(i, text): (usize, &String)| {
            dependency(id.as_str(), text)
                .map_err(|message| {
                    problems.rule_error(
                        format!("{json_path}/dependencies({i})"),
                        message.to_string(),
                    )
                })
                .ok()
        };
        dependency_paths
            .iter()
            .enumerate()
            .filter_map(read)
            .collect()
    });
    let (apps, groups) = (
        fields.list("apps", problems),
        fields.list("groups", problems),
    );
    let group_fields = GroupUpdateFields {
        dependencies,
        has_apps: apps.is_some(),
        enforce_role,
        closed: fields.flag("closed", problems),
        has_groups: groups.is_some(),
    };
    if update.groups.insert(id.clone(), group_fields).is_some() {
        problems.rule_error(
            format!("{json_path}/id"),
            format!("the group {id} is listed twice"),
        );
    }
    let lists = [
        ("apps", apps, parse::app as DefinitionParser),
        ("pods", fields.list("pods", problems), parse::pod),
    ];
    let members = lists.into_iter().flat_map(|(key, list, reader)| {
        let each = list.into_iter().flatten().enumerate();
        each.map(move |(i, value)| (format!("{json_path}/{key}({i})"), value, reader))
    });
    for (json_path, value, reader) in members {
        match read_app(value, id, role, reader) {
            Ok((app, warnings)) => {
                update
                    .warnings
                    .extend(warnings.into_iter().map(|warning| Warning {
                        path: format!("{json_path}{}", warning.path),
                        ..warning
                    }));
                let name = app.id.clone();
                if update
                    .apps
                    .insert(name.clone(), (json_path.clone(), app))
                    .is_some()
                {
                    problems
                        .rule_error(format!("{json_path}/id"), format!("{name} is listed twice"));
                }
            }
            Err(refusal) => refusal.collect_problems(&json_path, problems)?,
        }
    }
    for (i, value) in groups.into_iter().flatten().enumerate() {
        let json_path = format!("{json_path}/groups({i})");
        match child_group_id(value, id) {
            Ok(child) => read_group(value, &child, &json_path, role, update, problems)?,
            Err(message) => problems.rule_error(format!("{json_path}/id"), message),
        }
    }
    fields.finish(problems);
    Ok(())
}

/// Resolves the path of a dependency.
pub(in crate::core) fn dependency(base: &str, text: &str) -> Result<String, AppPathError> {
    let path = resolve(base, text);
    GroupId::parse(&path).map(|id| id.as_str().to_owned())
}

fn child_group_id(value: &Value, group: &GroupId) -> Result<GroupId, String> {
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
