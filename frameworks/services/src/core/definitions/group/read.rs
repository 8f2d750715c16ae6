//! Parses a user's JSON into the desired state of a group.
//!
//! As in Marathon, a given list replaces the existing one, and an omitted list keeps it.

use std::collections::BTreeMap;

use allotment_types::Role;
use serde_json::{Map, Value};

use crate::core::answer::{Answer, Problems, Warning};
use crate::core::app::App;
use crate::core::id::{AppId, AppPathError, GroupId, resolve};
use crate::core::json::Fields;
use crate::core::parse;

pub(super) const TOP_LEVEL_ONLY: &str = "enforceRole can only be set for top-level groups";

/// Parses an app or a pod.
type Reader = fn(&Value, Option<&AppId>, &Role) -> Result<(App, Vec<Warning>), Answer>;

/// The fields that a request sets for one group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Given {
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
pub(super) struct Update {
    pub(super) groups: BTreeMap<GroupId, Given>,
    /// The apps, each with its path in the request body.
    pub(super) apps: BTreeMap<AppId, (String, App)>,
    pub(super) warnings: Vec<Warning>,
}

impl Update {
    /// Whether an unlisted app below the changed group is kept. A pod is deleted only with its
    /// group, because Marathon's lists do not contain pods.
    pub(super) fn keeps(&self, app: &App) -> bool {
        let group = &app.id.group();
        let mut around = group.and_above();
        let nearest = around.find_map(|id| Some((self.groups.get(&id)?, id)));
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
pub(super) fn read(body: &Value, id: &GroupId, role: &Role) -> Result<Update, Answer> {
    let (mut update, mut problems) = (Update::default(), Problems::default());
    read_group(body, id, "", role, &mut update, &mut problems)?;
    if !problems.is_empty() {
        return Err(problems.answer());
    }
    update.warnings.extend(problems.into_warnings());
    Ok(update)
}

fn read_group(
    value: &Value,
    id: &GroupId,
    at: &str,
    role: &Role,
    update: &mut Update,
    p: &mut Problems,
) -> Result<(), Answer> {
    let Some(mut f) = Fields::of(at, value, p) else {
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
        p.rule(f.at("enforceRole"), TOP_LEVEL_ONLY);
    }
    let given = f.texts("dependencies", p);
    let dependencies = given.map(|given| {
        let read = |(i, text): (usize, &String)| {
            dependency(id.as_str(), text)
                .map_err(|said| p.rule(format!("{at}/dependencies({i})"), said.to_string()))
                .ok()
        };
        given.iter().enumerate().filter_map(read).collect()
    });
    let (apps, groups) = (f.list("apps", p), f.list("groups", p));
    let here = Given {
        dependencies,
        has_apps: apps.is_some(),
        enforce_role,
        closed: f.flag("closed", p),
        has_groups: groups.is_some(),
    };
    if update.groups.insert(id.clone(), here).is_some() {
        p.rule(
            format!("{at}/id"),
            format!("the group {id} is listed twice"),
        );
    }
    let lists = [
        ("apps", apps, parse::app as Reader),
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
                    p.rule(format!("{at}/id"), format!("{name} is listed twice"));
                }
            }
            Err(refusal) => refusal.problems_at(&at, p)?,
        }
    }
    for (i, value) in groups.into_iter().flatten().enumerate() {
        let at = format!("{at}/groups({i})");
        match child(value, id) {
            Ok(child) => read_group(value, &child, &at, role, update, p)?,
            Err(said) => p.rule(format!("{at}/id"), said),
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
        Err(stranger(id.as_str(), group))
    }
}

fn stranger(id: &str, group: &GroupId) -> String {
    format!("identifier {id} is not child of {group}; use a relative path, without a leading slash")
}

fn read_app(
    value: &Value,
    group: &GroupId,
    role: &Role,
    reader: Reader,
) -> Result<(App, Vec<Warning>), Answer> {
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
        return Err(Answer::invalid("/id", stranger(&path, group)));
    }
    let mut fields: Map<String, Value> = fields.clone();
    fields.insert("id".to_owned(), Value::String(path));
    reader(&Value::Object(fields), None, role)
}
