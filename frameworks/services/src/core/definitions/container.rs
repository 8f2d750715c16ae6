//! An app's container: image, volumes, networks and published ports.
//!
//! As in [`crate::core::app`], these are Marathon's fields, complete and normalized.
//! `container_info` converts them for the agent.

use std::collections::BTreeMap;

use allotment_images::internal::{NfsOptionsError, NfsVolume};
use serde::{Deserialize, Serialize};

use crate::core::constraint::AppConstraint;

/// The container in which an instance runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AppContainer {
    /// The containerizer whose conventions the other fields follow.
    #[serde(rename = "type")]
    pub engine: AppContainerType,
    /// The image. If absent, the container uses the host's file system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub docker: Option<AppDockerInfo>,
    /// The files and directories mounted in the container.
    pub volumes: Vec<AppVolume>,
    /// The port mappings. Present if and only if the container has its own network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port_mappings: Option<Vec<AppPortMapping>>,
    /// Linux isolation settings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub linux_info: Option<LinuxInfo>,
}

/// A container's Linux isolation settings.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LinuxInfo {
    /// The system call filter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seccomp: Option<AppSeccomp>,
    /// The IPC and shared memory settings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipc_info: Option<IpcInfo>,
}

/// Which system calls a container may make.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppSeccomp {
    /// Allow all system calls, if the agent permits that.
    pub unconfined: bool,
}

/// A container's IPC namespace and shared memory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct IpcInfo {
    /// `PRIVATE`, or `SHARE_PARENT` for the agent's.
    pub mode: String,
    /// MiB of a private `/dev/shm`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shm_size: Option<u32>,
}

impl AppExternalVolume {
    /// `None` if it is a plugin's.
    pub(in crate::core) fn nfs(&self) -> Option<Result<NfsVolume, NfsOptionsError>> {
        let driver = self.options.get("dvdi/driver")?;
        let options = (self.options.iter()).filter_map(|(key, value)| {
            Some((key.strip_prefix("dvdi/")?.to_owned(), value.clone()))
        });
        NfsVolume::parse(
            driver,
            &options.filter(|(key, _)| key != "driver").collect(),
        )
    }
}

/// Storage that a Docker volume plugin can attach to any agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppExternalVolume {
    /// The volume's name in the plugin.
    pub name: String,
    /// Always `dvdi`.
    pub provider: String,
    /// `dvdi/driver` names the plugin. The other options are passed to it.
    pub options: BTreeMap<String, String>,
    /// The size in GiB, in case the volume must be created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<u64>,
    /// Several instances and apps may mount the volume at once.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
}

/// The containerizer that Marathon would use. Here one agent runs both kinds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum AppContainerType {
    /// The Docker containerizer, with Docker's options.
    Docker,
    /// The Mesos containerizer.
    Mesos,
}

/// An image and how it is run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AppDockerInfo {
    /// Its name, as for `docker run`.
    pub image: String,
    /// Ask the registry again, even for an image that the agent has.
    pub force_pull_image: bool,
    /// Long options of `docker run`.
    pub parameters: Vec<Parameter>,
    /// Run with every capability and device.
    pub privileged: bool,
    /// The registry credentials.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pull_config: Option<PullConfig>,
}

/// One long option of `docker run`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parameter {
    /// The option's name, without dashes.
    pub key: String,
    /// The option's value. Empty for one that takes none.
    pub value: String,
}

/// Credentials for a registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PullConfig {
    /// The name of a secret that holds a `config.json` of Docker.
    pub secret: String,
}

/// A file or directory mounted in the container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, rename_all_fields = "camelCase")]
pub enum AppVolume {
    /// A host path, or a sandbox path if it is relative.
    Host {
        /// The path in the container.
        container_path: String,
        /// The source path.
        host_path: String,
        /// Whether it may be written.
        mode: AppVolumeMode,
    },
    /// A directory in the sandbox that outlives the instance's tasks.
    Persistent {
        /// The directory's name in the sandbox.
        container_path: String,
        /// Always writable.
        mode: AppVolumeMode,
        /// The size and disk requirements.
        persistent: PersistentVolumeSpec,
    },
    /// A volume that follows the instance from agent to agent.
    External {
        /// The path in the container.
        container_path: String,
        /// Whether it may be written.
        mode: AppVolumeMode,
        /// The plugin's volume.
        external: AppExternalVolume,
    },
    /// A file with a secret.
    Secret {
        /// The path in the container.
        container_path: String,
        /// The secret's name in the app.
        secret: String,
    },
}

/// The size and disk requirements of a persistent volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PersistentVolumeSpec {
    /// The size in MiB.
    pub size: u64,
    /// Which kind of disk holds it.
    #[serde(rename = "type")]
    pub kind: DiskKind,
    /// The largest MOUNT disk that it may take, in MiB.
    #[serde(rename = "maxSize", default, skip_serializing_if = "Option::is_none")]
    pub max_size: Option<u64>,
    /// Constraints on the disk's root. Their field is always `path`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub constraints: Vec<AppConstraint>,
}

/// The kinds of an agent's disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskKind {
    /// The disk of the agent's work directory.
    Root,
    /// A dedicated disk that several volumes share.
    Path,
    /// A dedicated disk that one volume takes whole.
    Mount,
}

/// Marathon's settings for instances with persistent volumes. Here such instances always wait for
/// their data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Residency {
    /// Without effect, as in Marathon.
    pub relaunch_escalation_timeout_seconds: u64,
    /// Always `WAIT_FOREVER`.
    pub task_lost_behavior: String,
}

/// Whether a volume may be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum AppVolumeMode {
    /// Read-write.
    Rw,
    /// Read-only.
    Ro,
}

/// One port of a container with a network of its own.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AppPortMapping {
    /// The port on which the container listens. 0 means the same number as the host port.
    pub container_port: u16,
    /// The host port, or 0 for any port of the offer. If absent, the port is not published.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_port: Option<u16>,
    /// Free-form.
    pub labels: BTreeMap<String, String>,
    /// The port's name, which sets the variable `PORT_<NAME>`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The networks to which the mapping applies. All if empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub network_names: Vec<String>,
    /// `tcp`, `udp` or `udp,tcp`.
    pub protocol: String,
    /// The port for load balancers, unique in the cluster if it was assigned automatically.
    pub service_port: u16,
}

/// The network that an instance is connected to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppNetwork {
    /// The network mode.
    pub mode: NetworkMode,
    /// The network's name, for [`NetworkMode::Container`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Labels that are passed to the network's provider.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}

/// How an instance is networked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NetworkMode {
    /// The instance uses the host's addresses.
    #[serde(rename = "host")]
    Host,
    /// The instance has its own address on the host's bridge, with published ports.
    #[serde(rename = "container/bridge")]
    Bridge,
    /// The instance has its own address on a named network.
    #[serde(rename = "container")]
    Container,
}

impl AppNetwork {
    /// A network without labels.
    pub fn of(mode: NetworkMode, name: Option<&str>) -> Self {
        Self {
            mode,
            name: name.map(str::to_owned),
            labels: BTreeMap::new(),
        }
    }
}

impl AppContainer {
    /// A container without an image, volumes or ports.
    pub fn empty(engine: AppContainerType) -> Self {
        Self {
            engine,
            docker: None,
            volumes: Vec::new(),
            port_mappings: None,
            linux_info: None,
        }
    }

    /// Its NFS volumes, each with its name.
    pub(in crate::core) fn nfs_volumes(&self) -> impl Iterator<Item = (&str, NfsVolume)> {
        self.volumes.iter().filter_map(|volume| match volume {
            AppVolume::External { external, .. } => Some((&*external.name, external.nfs()?.ok()?)),
            _ => None,
        })
    }

    /// The names of the external volumes that only one instance may mount at a time.
    pub fn exclusive_volumes(&self) -> impl Iterator<Item = &str> {
        self.volumes.iter().filter_map(|volume| match volume {
            AppVolume::External { external, .. } if !external.shared => {
                Some(external.name.as_str())
            }
            _ => None,
        })
    }

    /// The names of the secrets in use, each with the path of the field that uses it.
    pub fn secrets(&self) -> impl Iterator<Item = (String, &str)> {
        let volumes = self.volumes.iter().enumerate();
        let volumes = volumes.filter_map(|(i, volume)| match volume {
            AppVolume::Secret { secret, .. } => {
                Some((format!("/container/volumes({i})/secret"), secret.as_str()))
            }
            AppVolume::Host { .. } | AppVolume::Persistent { .. } | AppVolume::External { .. } => {
                None
            }
        });
        let pull = self.docker.iter().filter_map(|d| d.pull_config.as_ref());
        let pull = pull.map(|pull| {
            let at = "/container/docker/pullConfig/secret".to_owned();
            (at, pull.secret.as_str())
        });
        volumes.chain(pull)
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    AppContainer as Container, AppContainerType as Engine, AppDockerInfo as Docker,
    AppExternalVolume as External, AppNetwork as Network, AppPortMapping as PortMapping,
    AppSeccomp as Seccomp, AppVolume as Volume, AppVolumeMode as Mode,
    PersistentVolumeSpec as Persistent,
};
