//! Volumes, secrets and configs.

use std::collections::BTreeMap;
use std::path::{Component, PathBuf};

use serde_json::{Value, json};

use super::devices::{self, VolumeDevice};
use super::error::{ComposeError, ComposeSourceError};
use super::fields::ComposeMapping;
use super::service::ComposeService;
use super::{GroupStorage, Project, label};
use crate::core::data::LocalSource;

/// The largest secret that the master stores, in bytes.
pub(super) const VALUE_MAX: usize = 64 * 1024;

/// The keys that declare files, each with the directory in which a container finds them.
const FILE_KINDS: [(&str, &str); 2] = [("secrets", "/run/secrets"), ("configs", "")];

/// The top-level `volumes`, `secrets` and `configs`.
pub(super) struct ComposeStorage {
    pub(super) volumes: BTreeMap<String, ComposeVolume>,
    /// Secrets and configs, by kind and name.
    files: BTreeMap<(&'static str, String), ComposeSecretFile>,
}

pub(super) struct ComposeVolume {
    /// Its name on an agent.
    pub(super) name: String,
    pub(super) is_external: bool,
    device: Option<VolumeDevice>,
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

/// A service's use of a volume.
#[derive(Debug)]
pub(super) struct VolumeMount {
    /// The key in the top-level `volumes`; `None` for an anonymous volume.
    pub(super) volume: Option<String>,
    pub(super) target: String,
    pub(super) is_read_only: bool,
    pub(super) no_copy: bool,
}

#[derive(Debug)]
pub(super) struct BindMount {
    /// Whether the file has its source relative to itself.
    pub(super) is_relative: bool,
    pub(super) path: PathBuf,
    pub(super) target: String,
    pub(super) is_read_only: bool,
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
    pub(super) fn is_external(&self, source: &LocalSource) -> bool {
        let mut all = self.volumes.values();
        all.any(|it| it.is_external && source.volume_name() == Some(&it.name))
    }

    pub(super) fn declared(
        top: &mut ComposeMapping<'_>,
        group: &str,
        project: &str,
        present: &GroupStorage,
    ) -> Result<Self, ComposeError> {
        let (mut volumes, mut files) = (BTreeMap::new(), BTreeMap::new());
        for (key, mut mapping) in top.named("volumes")? {
            mapping.accept_values("driver", &["local"]);
            let (is_external, name) = identity(&mut mapping, &key, project)?;
            let has_data = present
                .used
                .contains(&LocalSource::NamedVolume(name.clone()))
                || present
                    .apps
                    .values()
                    .any(|it| it.persistent.contains(&label(&key)));
            let device = devices::read(mapping.inner("driver_opts")?, (&name, has_data), present)?;
            volumes.insert(
                key,
                ComposeVolume {
                    name,
                    is_external,
                    device,
                },
            );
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
            service.mount_secret(format!("{kind}.{name}"), &file.path, &target);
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
    let (mut kind, mut source) = (mapping.required("type")?, mapping.text("source")?);
    let volume = source
        .as_ref()
        .and_then(|it| project.storage.volumes.get(it));
    let volume = volume.filter(|_| kind == "volume");
    match volume.and_then(|it| Some((&it.name, it.device.as_ref()?))) {
        Some((_, VolumeDevice::Bind(path))) => {
            (kind, source) = ("bind".to_owned(), Some(path.clone()))
        }
        Some((name, VolumeDevice::Nfs(options))) => {
            let mount = VolumeMount {
                volume: None,
                target,
                is_read_only,
                no_copy,
            };
            service.mount_nfs(name, options, &mount);
            return Ok(());
        }
        None => {}
    }
    match (kind.as_str(), source) {
        ("bind", Some(source)) => {
            let path = host_path(&source, project)?;
            let mode = if is_read_only { "RO" } else { "RW" };
            let volume = json!({ "containerPath": target, "hostPath": path.to_string_lossy(), "mode": mode });
            service.volumes.push(volume);
            service.binds.push(BindMount {
                path,
                target,
                is_read_only,
                is_relative: !source.starts_with(['/', '~']),
            });
        }
        ("volume", volume)
            if volume
                .iter()
                .all(|it| project.storage.volumes.contains_key(it)) =>
        {
            if volume.is_none() {
                service.parameter("mount", &anonymous_mount(&target, is_read_only, no_copy));
            }
            service.volume_mounts.push(VolumeMount {
                volume,
                target,
                is_read_only,
                no_copy,
            });
        }
        ("volume", Some(other)) => {
            return Err(mapping.invalid(
                "source",
                &other.into(),
                "a path or a name from the top-level `volumes`",
            ));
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

/// The value of the parameter `mount` for an anonymous volume.
pub(super) fn anonymous_mount(target: &str, is_read_only: bool, no_copy: bool) -> String {
    format!("dst={target},readonly={is_read_only},volume-nocopy={no_copy}")
}

/// An absolute path without `~`, `.` and `..`.
pub(super) fn host_path(
    source: &str,
    project: &Project<'_>,
) -> Result<PathBuf, ComposeSourceError> {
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
