//! Where a definition differs from what the cluster has, without what servers fill in.

use std::collections::BTreeSet;

use allotment_services::core::STATUS_FIELD;
use allotment_services::core::options::IMAGE_PORT;
use serde::Serialize;
use serde_json::{Value, json};

use crate::placeholder::{self, Placeholder, PlaceholderValues};
use crate::resource::parse_app;
use crate::{Resource, StackResourceKind};

/// The fields whose live values may be passwords.
const PRIVATE: [&str; 4] = ["env", "environment", "options", "agent_flags"];

/// One value that differs. Neither side has a secret.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct StackValueChange {
    /// Such as `container.docker.image`.
    pub path: String,
    /// The current value in the cluster.
    pub from: Value,
    /// The value after the change.
    pub to: Value,
}

/// With all defaults, and in one spelling. Only apps are stored as they were written.
pub(super) fn normal(kind: StackResourceKind, spec: &Value) -> Value {
    match kind {
        StackResourceKind::App => {
            parse_app(spec).map_or_else(|_| spec.clone(), |(app, _)| json!(app))
        }
        _ => spec.clone(),
    }
}

/// A definition in normal form, with the live values of what it leaves to the server.
pub(super) fn aligned(resource: &Resource, live: &Value) -> Value {
    let mut spec = normal(resource.kind, &resource.spec);
    let open = match resource.kind {
        StackResourceKind::App | StackResourceKind::Function => "role",
        StackResourceKind::Team => "members",
        _ => return spec,
    };
    if let Some(map) = spec
        .as_object_mut()
        .filter(|map| map.get(open).is_none_or(|it| it.is_null() || it == "*"))
    {
        map.insert(open.to_owned(), live[open].clone());
    }
    // The framework chooses the count, unless the app is suspended.
    let has_managed_count = resource.kind == StackResourceKind::App
        && parse_app(&spec).is_ok_and(|(app, _)| app.has_managed_count());
    if has_managed_count && spec["instances"] != 0 && live["instances"] != 0 {
        spec["instances"] = live["instances"].clone();
    }
    // The framework adds these.
    if let Some(port) = live["labels"].get(IMAGE_PORT) {
        spec["labels"][IMAGE_PORT] = port.clone();
    }
    if let Some(status) = live.get(STATUS_FIELD) {
        spec[STATUS_FIELD] = status.clone();
    }
    for (list, key) in [
        ("/portDefinitions", "port"),
        ("/container/portMappings", "servicePort"),
    ] {
        let assigned = live.pointer(list).unwrap_or(&Value::Null);
        let ports = spec
            .pointer_mut(list)
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten();
        for (at, port) in ports
            .enumerate()
            .filter(|(at, port)| port[key] == 0 && assigned[*at][key].is_u64())
        {
            port[key] = assigned[at][key].clone();
        }
    }
    spec
}

/// The changes from `live` to `wanted`. `applied` is what the stack last sent.
pub(super) fn changes(
    live: &Value,
    applied: &Value,
    wanted: &Value,
    values: &PlaceholderValues,
) -> Vec<StackValueChange> {
    let mut found = Vec::new();
    compare("", [live, applied, wanted], values, &mut found);
    found
}

fn is_same(live: &Value, spec: &Value, values: &PlaceholderValues) -> bool {
    live == spec || (spec.is_string() && *live == values.resolve(spec))
}

fn compare(
    path: &str,
    all: [&Value; 3],
    values: &PlaceholderValues,
    found: &mut Vec<StackValueChange>,
) {
    let [live, applied, wanted] = all;
    if is_same(live, wanted, values) {
        return;
    }
    match (live, wanted) {
        (Value::Object(map), Value::Object(_) | Value::Null) => {
            let keys: BTreeSet<_> = map
                .keys()
                .chain(wanted.as_object().into_iter().flat_map(|it| it.keys()))
                .collect();
            for key in keys {
                let path = if path.is_empty() {
                    key.clone()
                } else {
                    format!("{path}.{key}")
                };
                compare(&path, all.map(|it| &it[key]), values, found);
            }
        }
        (Value::Array(items), Value::Array(_) | Value::Null) => {
            for at in 0..items.len().max(wanted.as_array().map_or(0, Vec::len)) {
                compare(
                    &format!("{path}[{at}]"),
                    all.map(|it| &it[at]),
                    values,
                    found,
                );
            }
        }
        _ => {
            let mut placeholders = [applied, wanted].into_iter().flat_map(placeholder::all);
            let is_private = placeholders.any(|it| matches!(it, Placeholder::Secret(_)))
                || PRIVATE.contains(&path.split(['.', '[']).next().unwrap_or_default());
            let from = match live {
                _ if live.is_null() => Value::Null,
                _ if is_same(live, applied, values) => values.show_all(applied),
                Value::String(text) if !is_private => values.scrub(text).into(),
                Value::Bool(_) | Value::Number(_) if !is_private => live.clone(),
                _ => "(hidden)".into(),
            };
            found.push(StackValueChange {
                path: path.to_owned(),
                from,
                to: values.show_all(wanted),
            });
        }
    }
}

/// The paths and sizes of an app's persistent volumes.
fn volumes(app: &Value) -> impl Iterator<Item = (&Value, &Value)> {
    let all = app["container"]["volumes"].as_array().into_iter().flatten();
    all.filter_map(|it| Some((&it["containerPath"], it.get("persistent")?)))
}

/// The paths of the volumes that deleting an app would destroy, also ones that it no longer mounts.
pub(super) fn volume_names(live: &Value) -> String {
    let kept = live[STATUS_FIELD]["keptVolumes"]
        .as_array()
        .into_iter()
        .flatten();
    let paths = volumes(live).map(|(path, _)| path).chain(kept);
    Vec::from_iter(paths.filter_map(Value::as_str)).join(", ")
}

/// Whether only a new app can have the `wanted` volumes. One that is left out is kept, unless the user
/// has asked for its deletion.
pub(super) fn needs_new_volumes(live: &Value, wanted: &Value, deletes_dropped: bool) -> bool {
    volumes(live).any(|(path, size)| {
        let same = volumes(wanted).find(|(other, _)| *other == path);
        same.map_or(deletes_dropped, |(_, other)| other != size)
    })
}

/// The claims and external volumes that a resource must release before another can use them.
pub(super) fn claims(resource: &Resource) -> Vec<String> {
    let volumes = resource.spec["container"]["volumes"]
        .as_array()
        .into_iter()
        .flatten();
    let external = volumes.filter_map(|it| Some(it.get("external")?["name"].to_string()));
    external.chain(resource.claims()).collect()
}
