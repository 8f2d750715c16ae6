//! External volumes: storage that a plugin attaches to whichever machine a task runs on.
//!
//! A task names them in its `ContainerInfo`, or as it did for Mesos' `dvdi` module, in its
//! environment: `DVDI_VOLUME_NAME`, `_DRIVER`, `_OPTS` and `_CONTAINERPATH`, and further ones with
//! a digit from 1 to 9 at the end. `DVDI_VOLUME_MODE=RO` is our addition.

use std::collections::BTreeMap;

use allotment_proto::mesos;

use super::ContainerLaunch;
use super::confinement::{ContainerVolume, MountSource, stays_inside_base};

/// A volume as its plugin knows it.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct PluginVolume {
    /// The plugin's name.
    #[prost(string, tag = "1")]
    pub driver: String,
    /// The volume's name.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The options for the plugin if it has to create the volume.
    #[prost(btree_map = "string, string", tag = "3")]
    pub options: BTreeMap<String, String>,
}

/// Why the description of a Docker or DVDI volume is rejected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExternalVolumeError {
    #[error("`driver_options` for the local volume {name:?}; omit them, or name a `driver`")]
    LocalOptions { name: String },
    #[error("the local volume {name:?}; use a name of up to 200 letters, digits and `_.-`")]
    LocalName { name: String },
    #[error("the volume driver {driver:?}, which is not a valid plugin name")]
    DriverName { driver: String },
    #[error("a volume of {driver} without a name; set one")]
    MissingName { driver: String },
    #[error("{driver:?} is not a valid volume plugin name")]
    DvdiDriverName { driver: String },
    #[error("the volume {name:?} cannot be mounted at {path:?}; give a path without `..`")]
    DvdiContainerPath { name: String, path: String },
}

impl ContainerLaunch {
    /// Whether the launch may need a volume plugin.
    pub(crate) fn has_external_volumes(&self) -> bool {
        let is_external =
            |volume: &ContainerVolume| matches!(volume.source, Some(MountSource::External(_)));
        names_external_volume(&self.environment) || self.confinement.volumes.iter().any(is_external)
    }
}

/// The source of a Docker volume. Without a driver, or with `local`, it is a named volume.
///
/// # Errors
/// The invalid request. The message follows "asks for".
pub(super) fn docker_volume_source(
    driver: &str,
    name: &str,
    options: Option<&mesos::Parameters>,
) -> Result<MountSource, ExternalVolumeError> {
    let options = options.map_or(&[][..], |options| &options.parameter);
    if ["", "local"].contains(&driver) {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
        let is_name = name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && name.len() <= 200
            && name.chars().all(is_allowed);
        return match (is_name, options) {
            (true, []) => Ok(MountSource::Named(name.to_owned())),
            (true, _) => Err(ExternalVolumeError::LocalOptions {
                name: name.to_owned(),
            }),
            (false, _) => Err(ExternalVolumeError::LocalName {
                name: name.to_owned(),
            }),
        };
    }
    if !stays_inside_base(driver) {
        return Err(ExternalVolumeError::DriverName {
            driver: driver.to_owned(),
        });
    }
    if name.is_empty() {
        return Err(ExternalVolumeError::MissingName {
            driver: driver.to_owned(),
        });
    }
    let options = options
        .iter()
        .map(|option| (option.key.clone(), option.value.clone()));
    Ok(MountSource::External(PluginVolume {
        driver: driver.to_owned(),
        name: name.to_owned(),
        options: options.collect(),
    }))
}

const NAME: &str = "DVDI_VOLUME_NAME";

/// Whether an environment may name an external volume.
fn names_external_volume(environment: &[(String, String)]) -> bool {
    environment.iter().any(|(name, _)| name.starts_with(NAME))
}

/// The external volumes that an environment names, or an error for an invalid one.
pub(crate) fn from_environment(
    environment: &[(String, String)],
) -> Result<Vec<ContainerVolume>, ExternalVolumeError> {
    let mut volumes = Vec::new();
    for digit in ["", "1", "2", "3", "4", "5", "6", "7", "8", "9"] {
        let get = |setting: &str| {
            let key = format!("DVDI_VOLUME_{setting}{digit}");
            environment
                .iter()
                .find(|(name, _)| *name == key)
                .map(|(_, value)| value.as_str())
        };
        let Some(name) = get("NAME") else {
            continue;
        };
        let driver = get("DRIVER").unwrap_or("rexray");
        // Managed plugins have names such as `vieux/sshfs`.
        if !stays_inside_base(driver) {
            return Err(ExternalVolumeError::DvdiDriverName {
                driver: driver.to_owned(),
            });
        }
        let path = get("CONTAINERPATH").unwrap_or(name);
        if !stays_inside_base(path.trim_start_matches('/')) {
            return Err(ExternalVolumeError::DvdiContainerPath {
                name: name.to_owned(),
                path: path.to_owned(),
            });
        }
        let options = get("OPTS").unwrap_or_default().split(',');
        let options = options.filter_map(|option| option.split_once('='));
        let external = PluginVolume {
            driver: driver.to_owned(),
            name: name.to_owned(),
            options: options
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .collect(),
        };
        volumes.push(ContainerVolume {
            container_path: path.to_owned(),
            read_only: get("MODE") == Some("RO"),
            populate: false,
            source: Some(MountSource::External(external)),
        });
    }
    Ok(volumes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn driver_and_path_cannot_escape() {
        let with = |key: &str, value: &str| {
            from_environment(&[(NAME.into(), "a".into()), (key.into(), value.into())])
        };
        let volumes = with("DVDI_VOLUME_OPTS", "size=5,iops=9").unwrap();
        assert!(
            matches!(&volumes[0].source, Some(MountSource::External(e)) if e.options["iops"] == "9")
        );
        assert!(docker_volume_source("../other", "a", None).is_err());
        assert!(docker_volume_source("local", "a/../..", None).is_err());
        assert!(with("DVDI_VOLUME_DRIVER", "../other").is_err());
        assert!(with("DVDI_VOLUME_CONTAINERPATH", "a/../..").is_err());
    }
}
