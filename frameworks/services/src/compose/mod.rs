//! Converts a Compose file into a group of apps. What it knows of the cluster is an argument.
//!
//! Every key is converted or named in a note. `ComposeMapping` enforces this: it reports the keys
//! that nothing has read.
//!
//! - `variables`, `dotenv`: interpolation, `.env` and `env_file`.
//! - `fields`: typed access to a mapping.
//! - `error`: why a file cannot be imported.
//! - `service`: one service as an app.
//! - `command`, `deploy`, `options`, `names`, `network`, `mounts`, `resources`, `health`: the parts of a
//!   service.
//! - `volumes`: named and anonymous volumes. `binds`: relative bind mounts that no agent allows.
//!   `devices`: a volume's `driver_opts`. `hosts`: the agents that have the data.
//! - `defaults`: what a missing key means. `hazards`: replacements that could not start.
//! - `templates`: Swarm's templates.
//!
//! A *note* is a warning for the user about a difference from Docker Compose.

mod binds;
mod command;
mod defaults;
mod deploy;
mod devices;
mod dotenv;
pub(crate) mod error;
mod fields;
mod hazards;
mod health;
mod hosts;
mod mounts;
mod names;
mod network;
mod options;
mod resources;
mod service;
mod templates;
#[cfg(test)]
mod tests;
mod variables;
pub(crate) mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use allotment_types::text;
use serde_json::{Value, json};
use serde_yaml_ng::Value as Yaml;

use crate::core::json::BODY_LEN_MAX;
use error::ClusterImportError;
use fields::{ComposeMapping, ComposeWarnings};
use variables::ComposeVariables;

pub use crate::core::storage::GroupStorage;
pub use error::{
    ComposeError, ComposeSourceError, EnvEntryError, EnvFileError, InterpolationError,
};

/// The result of a conversion.
#[derive(Debug)]
pub struct Imported {
    pub group: Value,
    /// The values that the apps expect in the cluster's secret store, by path.
    pub secrets: BTreeMap<String, Vec<u8>>,
    /// Warnings about differences from Docker Compose.
    pub notes: BTreeSet<String>,
}

/// The context in which a file is converted.
#[derive(Debug)]
pub struct ComposeContext<'a> {
    /// The file's directory, which has `.env` and is the base of relative paths.
    pub directory: &'a Path,
    /// The caller's environment. It overrides `.env`.
    pub variables: BTreeMap<String, String>,
    /// Overrides the group's name.
    pub name: Option<&'a str>,
}

/// The state that the services of a file share.
struct Project<'a> {
    directory: &'a Path,
    variables: ComposeVariables,
    /// The names of the services that are imported.
    services: BTreeSet<String>,
    /// The networks that the file declares, and whether each is internal.
    networks: BTreeMap<String, bool>,
    storage: mounts::ComposeStorage,
    /// Its name as Compose writes it, and the id of its group.
    name: String,
    group: String,
    /// The data that the group already has.
    present: &'a GroupStorage,
    dialect: defaults::Dialect,
}

/// Converts a Compose file.
///
/// # Errors
/// The file is invalid or cannot be converted. The error names the key, if there is one.
pub fn import(bytes: &[u8], context: &ComposeContext<'_>) -> Result<Imported, ComposeError> {
    import_into(bytes, context, &GroupStorage::default())
}

/// Converts a Compose file for a cluster, so that the data of its group stays in use.
///
/// # Errors
/// As [`import`], and if the result would endanger that data.
pub fn import_into(
    bytes: &[u8],
    context: &ComposeContext<'_>,
    present: &GroupStorage,
) -> Result<Imported, ComposeError> {
    convert(bytes, context, present).map_err(|error| match error {
        ClusterImportError::File(error) => error,
        ClusterImportError::DataUnavailable {
            service, data, fix, ..
        } => ComposeError::InvalidValue {
            key: format!("services.{service}.volumes"),
            value: Box::new(data.into()),
            expected: format!("data that an agent has: {fix}"),
        },
    })
}

pub(crate) fn convert(
    bytes: &[u8],
    context: &ComposeContext<'_>,
    present: &GroupStorage,
) -> Result<Imported, ClusterImportError> {
    let notes = ComposeWarnings::default();
    let mut file = parse(bytes)?;
    let mut variables = dotenv::project_variables(context.directory, &context.variables, &notes)
        .map_err(ComposeError::from)?;
    let name = project_name(file["name"].take(), context, &variables, &notes)?;
    variables.insert("COMPOSE_PROJECT_NAME".to_owned(), name.clone());
    variables::interpolate_value(&mut file, "", &variables, &notes)?;
    let dialect = defaults::Dialect::of(&file, &notes);
    let mut top = ComposeMapping::new(String::new(), file, &notes)?;
    // Compose ignores it too.
    top.take("version");
    if top.take("include").is_some() {
        top.note("include", service::RESOLVE_FIRST);
    }
    let services = enabled(top.named("services")?, &variables)?;
    let group = match context.name {
        Some(requested_group) => format!("/{}", requested_group.trim_matches('/')),
        None => format!("/{}", label(&name)),
    };
    let project = Project {
        directory: context.directory,
        services: services.keys().cloned().collect(),
        networks: network::declared(&mut top, &name)?,
        storage: mounts::ComposeStorage::declared(&mut top, &group, &name, present)?,
        variables,
        name,
        group,
        present,
        dialect,
    };
    drop(top);
    let mut apps: BTreeMap<String, service::ComposeService> = BTreeMap::new();
    for (name, fields) in services {
        let service = service::read(&name, fields, &project)?;
        if let Some(other) = apps.insert(label(&name), service) {
            return Err(ComposeError::DuplicateApp {
                service: name.clone(),
                other: other.name,
                app: label(&name),
            }
            .into());
        }
    }
    for step in Vec::from_iter(apps.values().flat_map(|it| it.awaited_steps.clone())) {
        apps.entry(step).and_modify(|it| {
            it.runs_at_each_import |= !it.is_step();
            it.make_step();
        });
    }
    names::link(&mut apps, &notes);
    let mut apps: Vec<service::ComposeService> = apps.into_values().collect();
    binds::attach(&mut apps, &project, &notes)?;
    volumes::attach(&mut apps, &project, &notes)?;
    volumes::check_renamed(&apps, &project, &notes)?;
    defaults::note_overlaps(&apps, &project, &notes);
    for app in &mut apps {
        defaults::apply(app, &project, &notes);
        hazards::check(app, &project)?;
        templates::expand(app, &project, &notes);
    }
    hosts::place(&mut apps, &project, &notes)?;
    let secrets = apps.iter().flat_map(|app| app.secrets.clone()).collect();
    let apps: Vec<Value> = apps
        .into_iter()
        .map(service::ComposeService::into_app)
        .collect();
    Ok(Imported {
        group: json!({ "id": project.group, "apps": apps }),
        secrets,
        notes: notes.take(),
    })
}

fn parse(bytes: &[u8]) -> Result<Value, ComposeError> {
    if bytes.len() > BODY_LEN_MAX {
        return Err(ComposeError::FileTooLarge { len: bytes.len() });
    }
    let text = text::decode(bytes)?;
    let mut yaml: Yaml = serde_yaml_ng::from_str(&text)?;
    merge(&mut yaml)?;
    match serde_json::to_value(yaml) {
        Ok(file) if file["services"].is_object() => Ok(file),
        _ => Err(ComposeError::NoServices),
    }
}

/// Applies `<<` from the inside out, because `apply_merge` alone skips a `<<` in a merged mapping.
fn merge(yaml: &mut Yaml) -> Result<(), serde_yaml_ng::Error> {
    match yaml {
        Yaml::Mapping(all) => all.values_mut().try_for_each(merge)?,
        Yaml::Sequence(all) => all.iter_mut().try_for_each(merge)?,
        _ => {}
    }
    yaml.apply_merge()
}

/// The project's name as Compose writes it: lower-case letters, digits, `_` and `-`.
fn project_name(
    mut in_file: Value,
    context: &ComposeContext<'_>,
    variables: &ComposeVariables,
    notes: &ComposeWarnings,
) -> Result<String, ComposeError> {
    variables::interpolate_value(&mut in_file, "name", variables, notes)?;
    let directory = context
        .directory
        .file_name()
        .map(|name| name.to_string_lossy());
    let candidates = [
        context.name,
        variables.get("COMPOSE_PROJECT_NAME").map(String::as_str),
        in_file.as_str(),
        directory.as_deref(),
    ];
    let mut candidates = candidates.into_iter().flatten();
    let name = candidates.find(|name| !label(name).is_empty());
    let parts: Vec<String> = name.unwrap_or("compose").split('_').map(label).collect();
    Ok(parts.join("_").trim_matches('_').to_owned())
}

/// The services without a profile, and those of the profiles in `COMPOSE_PROFILES`.
fn enabled<'a>(
    services: BTreeMap<String, ComposeMapping<'a>>,
    variables: &ComposeVariables,
) -> Result<BTreeMap<String, ComposeMapping<'a>>, ComposeError> {
    let active = variables.get("COMPOSE_PROFILES").map_or("", String::as_str);
    let is_active = |profile: &String| {
        let mut active = active.split(',').map(str::trim);
        active.any(|name| name == profile || name == "*")
    };
    let mut enabled = BTreeMap::new();
    for (name, mut fields) in services {
        let profiles = fields.texts("profiles")?;
        if profiles.is_empty() || profiles.iter().any(is_active) {
            enabled.insert(name, fields);
        } else {
            let message = "is not in COMPOSE_PROFILES, so the service is not imported";
            fields.note("profiles", message);
            fields.discard();
        }
    }
    Ok(enabled)
}

/// Rejects a group that exceeds the request limit. Anchors can make a small file that large.
pub fn check_len(group: &Value) -> Result<(), ComposeError> {
    let (len, n) = (
        group.to_string().len(),
        group["apps"].as_array().map_or(0, Vec::len),
    );
    if len <= BODY_LEN_MAX {
        return Ok(());
    }
    Err(ComposeError::GroupTooLarge { n_services: n, len })
}

/// A name as a part of an app's id.
fn label(name: &str) -> String {
    let plain = |c: char| match c.to_ascii_lowercase() {
        c if c.is_ascii_alphanumeric() => c,
        _ => '-',
    };
    let label: String = name.chars().map(plain).collect();
    label.trim_matches('-').to_owned()
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::ComposeContext as Around;
