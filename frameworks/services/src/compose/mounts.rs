//! Volumes, secrets and configs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, PathBuf};

use serde_json::{Value, json};

use super::error::{ComposeError, ComposeSourceError};
use super::fields::{ComposeMapping, ComposeWarnings};
use super::service::ComposeService;
use super::{Project, label};
use crate::core::data;

/// The largest secret that the master stores, in bytes.
const VALUE_MAX: usize = 64 * 1024;

/// The size of a persistent volume, for which Compose has no key.
const VOLUME_MIB: u64 = 1024;

/// The keys that declare files, each with the directory in which a container finds them.
const FILE_KINDS: [(&str, &str); 2] = [("secrets", "/run/secrets"), ("configs", "")];

/// The top-level `volumes`, `secrets` and `configs`.
pub(super) struct ComposeStorage {
    volumes: BTreeMap<String, ComposeVolume>,
    /// Secrets and configs, by kind and name.
    files: BTreeMap<(&'static str, String), ComposeSecretFile>,
}

struct ComposeVolume {
    /// Its name on an agent.
    name: String,
    is_external: bool,
}

/// A secret or a config.
struct ComposeSecretFile {
    /// Its path in the cluster's secret store.
    path: String,
    source: ComposeSecretSource,
}

enum ComposeSecretSource {
    File(String),
    Variable(String),
    Text(String),
    External,
}

/// A service's use of a named volume.
#[derive(Debug)]
pub(super) struct NamedMount {
    volume: String,
    /// `TARGET[:OPTIONS]`.
    target: String,
    is_read_only: bool,
}

/// Whether a volume, secret or config is managed outside the file, and its name.
fn identity(
    mapping: &mut ComposeMapping<'_>,
    key: &str,
    project: &str,
) -> Result<(bool, String), ComposeError> {
    let is_external = mapping.is_set("external")?;
    let name = mapping.text("name")?.unwrap_or_else(|| match is_external {
        true => key.to_owned(),
        false => format!("{project}_{key}"),
    });
    Ok((is_external, name))
}

impl ComposeStorage {
    pub(super) fn declared(
        top: &mut ComposeMapping<'_>,
        group: &str,
        project: &str,
    ) -> Result<Self, ComposeError> {
        let (mut volumes, mut files) = (BTreeMap::new(), BTreeMap::new());
        for (key, mut mapping) in top.named("volumes")? {
            mapping.accept_values("driver", &["local"]);
            let (is_external, name) = identity(&mut mapping, &key, project)?;
            volumes.insert(key, ComposeVolume { name, is_external });
        }
        for (kind, _) in FILE_KINDS {
            for (key, mut mapping) in top.named(kind)? {
                let (is_external, name) = identity(&mut mapping, &key, project)?;
                let name = name
                    .strip_prefix(&format!("{project}_"))
                    .filter(|_| !is_external)
                    .unwrap_or(&name);
                let path = format!("{group}/{kind}/{name}");
                let source = if is_external {
                    mapping.note(
                        "",
                        &format!("is external; store it with `allot secret set {path}`"),
                    );
                    ComposeSecretSource::External
                } else if let Some(file) = mapping.text("file")? {
                    ComposeSecretSource::File(file)
                } else if let Some(variable) = mapping.text("environment")? {
                    ComposeSecretSource::Variable(variable)
                } else if let Some(text) = mapping.text("content")? {
                    ComposeSecretSource::Text(text)
                } else {
                    return Err(ComposeError::NoSource {
                        key: mapping.at(""),
                    });
                };
                files.insert((kind, key), ComposeSecretFile { path, source });
            }
        }
        Ok(Self { volumes, files })
    }

    /// Gives the services their named volumes.
    ///
    /// A volume of one service is a persistent volume, which brings an instance back to its data.
    /// Apps cannot share those, so any other is a Docker named volume on the agent.
    pub(super) fn attach_volumes(&self, services: &mut [ComposeService], notes: &ComposeWarnings) {
        for (key, volume) in &self.volumes {
            let uses = |service: &&mut ComposeService| {
                service.named_mounts.iter().any(|m| m.volume == *key)
            };
            let users: Vec<&mut ComposeService> = services.iter_mut().filter(uses).collect();
            let is_on_agent =
                volume.is_external || users.len() > 1 || users.iter().any(|user| user.is_global());
            let hosts: BTreeSet<_> = users.iter().map(|user| &user.host).collect();
            // The framework keeps services together unless something else places them.
            let is_placed = |user: &&mut ComposeService| {
                user.is_global() || user.asks_for_overlap() || user.app["constraints"].is_array()
            };
            let may_be_apart = volume.is_external || users.iter().any(is_placed);
            if is_on_agent && may_be_apart && (hosts.len() > 1 || hosts.contains(&None)) {
                notes.add(format!(
                    "volumes.{key} is a separate directory on each agent; to share and keep its \
                     data, give its services the same `node.hostname == NAME` in \
                     deploy.placement.constraints"
                ));
            } else if !is_on_agent && !users.is_empty() {
                notes.add(format!(
                    "volumes.{key} becomes a persistent volume of {VOLUME_MIB} MiB for each instance"
                ));
            }
            for user in users {
                let mounts: Vec<_> = user
                    .named_mounts
                    .extract_if(.., |m| m.volume == *key)
                    .collect();
                let directory = label(key);
                if !is_on_agent {
                    let persistent = json!({ "size": VOLUME_MIB });
                    user.volumes.push(
                        json!({ "containerPath": directory, "mode": "RW", "persistent": persistent }),
                    );
                }
                // The parameter mounts the persistent volume of that name, filled from the image.
                let name = if is_on_agent {
                    &volume.name
                } else {
                    &directory
                };
                for mount in mounts {
                    user.writes_local_data |= is_on_agent && !mount.is_read_only;
                    user.parameter("volume", &format!("{name}:{}", mount.target));
                }
            }
        }
    }
}

pub(super) fn read(
    mapping: &mut ComposeMapping<'_>,
    project: &Project<'_>,
    service: &mut ComposeService,
) -> Result<(), ComposeError> {
    for entry in mapping.list("volumes") {
        let long = match &entry {
            Value::String(short) => long_form(short)
                .ok_or_else(|| mapping.invalid("volumes", &entry, "[SOURCE:]TARGET[:MODE]"))?,
            _ => entry,
        };
        mount(mapping.child("volumes", long)?, project, service)?;
    }
    for (kind, directory) in FILE_KINDS {
        for entry in mapping.list(kind) {
            let long = if entry.is_object() {
                entry
            } else {
                json!({ "source": entry })
            };
            let mut long = mapping.child(kind, long)?;
            let name = long.required("source")?;
            let target = long.text("target")?.unwrap_or_else(|| name.clone());
            let target = if target.starts_with('/') {
                target
            } else {
                format!("{directory}/{target}")
            };
            let Some(file) = project.storage.files.get(&(kind, name.clone())) else {
                return Err(mapping.invalid(
                    kind,
                    &name.into(),
                    &format!("a name from the top-level `{kind}`"),
                ));
            };
            let value = file
                .source
                .value(project)
                .map_err(|error| ComposeError::FileSource {
                    kind,
                    name: name.clone(),
                    error,
                })?;
            service
                .secrets
                .extend(value.map(|value| (file.path.clone(), value)));
            let secret = format!("{kind}.{name}");
            service
                .volumes
                .push(json!({ "containerPath": target, "secret": secret }));
            service.app["secrets"][secret] = json!({ "source": file.path });
        }
    }
    Ok(())
}

impl ComposeSecretSource {
    fn value(&self, project: &Project<'_>) -> Result<Option<Vec<u8>>, ComposeSourceError> {
        let value = match self {
            Self::External => return Ok(None),
            Self::Text(text) => text.clone().into_bytes(),
            Self::Variable(name) => {
                let value = project.variables.get(name).cloned();
                value
                    .ok_or_else(|| ComposeSourceError::UnsetVariable { name: name.clone() })?
                    .into_bytes()
            }
            Self::File(path) => {
                let path = host_path(path, project)?;
                std::fs::read(&path).map_err(|error| ComposeSourceError::Read {
                    path: path.clone(),
                    error,
                })?
            }
        };
        if value.is_empty() || value.len() > VALUE_MAX {
            let len = value.len();
            return Err(ComposeSourceError::InvalidSize {
                len,
                max: VALUE_MAX,
            });
        }
        Ok(Some(value))
    }
}

/// The long form of `[SOURCE:]TARGET[:MODE]`.
fn long_form(short: &str) -> Option<Value> {
    let (source, target, modes) = match short.split(':').collect::<Vec<_>>()[..] {
        [target] => return Some(json!({ "type": "volume", "target": target })),
        [source, target] => (source, target, ""),
        [source, target, modes] => (source, target, modes),
        _ => return None,
    };
    let kind = if source.starts_with(['.', '/', '~']) {
        "bind"
    } else {
        "volume"
    };
    let mut long = json!({ "type": kind, "source": source, "target": target });
    for mode in modes.split(',') {
        match mode {
            // The last three matter only on macOS.
            "" | "rw" | "cached" | "delegated" | "consistent" => {}
            "ro" => long["read_only"] = json!(true),
            "nocopy" => long["volume"]["nocopy"] = json!(true),
            "z" | "Z" => long["bind"]["selinux"] = json!(mode),
            _ => long["bind"]["propagation"] = json!(mode),
        }
    }
    (!source.is_empty()).then_some(long)
}

fn mount(
    mut mapping: ComposeMapping<'_>,
    project: &Project<'_>,
    service: &mut ComposeService,
) -> Result<(), ComposeError> {
    let target = mapping.required("target")?.trim_end_matches('/').to_owned();
    let is_read_only = mapping.is_set("read_only")?;
    mapping
        .inner("bind")?
        .accept_values("create_host_path", &["true"]);
    let no_copy = mapping.inner("volume")?.is_set("nocopy")?;
    match (mapping.required("type")?.as_str(), mapping.text("source")?) {
        ("bind", Some(source)) => {
            let path = host_path(&source, project)?;
            service.writes_local_data |= !is_read_only && data::may_hold_data(&path);
            let mode = if is_read_only { "RO" } else { "RW" };
            let volume = json!({ "containerPath": target, "hostPath": path.to_string_lossy(), "mode": mode });
            service.volumes.push(volume);
        }
        ("volume", Some(volume)) if project.storage.volumes.contains_key(&volume) => {
            let destination = match (is_read_only, no_copy) {
                (false, false) => target,
                (true, false) => format!("{target}:ro"),
                (false, true) => format!("{target}:nocopy"),
                (true, true) => format!("{target}:ro,nocopy"),
            };
            service.named_mounts.push(NamedMount {
                volume,
                target: destination,
                is_read_only,
            });
        }
        ("volume", Some(other)) => {
            return Err(mapping.invalid(
                "source",
                &other.into(),
                "a path or a name from the top-level `volumes`",
            ));
        }
        ("volume", None) => {
            let mount = format!("dst={target},readonly={is_read_only},volume-nocopy={no_copy}");
            service.parameter("mount", &mount);
        }
        ("tmpfs", None) => {
            let size = mapping
                .inner("tmpfs")?
                .bytes("size")?
                .map(|size| format!("size={size}"));
            let options: Vec<String> = size
                .into_iter()
                .chain(is_read_only.then(|| "ro".to_owned()))
                .collect();
            let value = format!("{target}:{}", options.join(","));
            service.parameter("tmpfs", value.trim_end_matches(':'));
        }
        (other, _) => {
            return Err(mapping.invalid(
                "type",
                &other.into(),
                "volume, tmpfs, or bind with a source",
            ));
        }
    }
    Ok(())
}

/// An absolute path without `~`, `.` and `..`.
fn host_path(source: &str, project: &Project<'_>) -> Result<PathBuf, ComposeSourceError> {
    let path = match source.strip_prefix('~') {
        Some(rest) => {
            let home = project.variables.get("HOME");
            let home = home.ok_or_else(|| ComposeSourceError::NoHome {
                path: source.to_owned(),
            })?;
            PathBuf::from(format!("{home}/{rest}"))
        }
        None => project.directory.join(source),
    };
    let mut clean = PathBuf::new();
    for part in path.components() {
        if part == Component::ParentDir {
            clean.pop();
        } else {
            clean.push(part);
        }
    }
    Ok(clean)
}
