//! Which data an app's instances have, and what follows from it for replacing and moving them.
//!
//! Updates, drains, the rebalancer and the handling of unreachable agents all ask here.
//!
//! - *Local data* is a named volume, or a writable host path. Another agent has an empty directory
//!   in its place, so an instance is *tied* to its agent unless that declares the paths as shared.
//! - A *claimed* volume is a persistent or an exclusive external one. Only one task can hold it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use allotment_images::run_options::{RunOptions, VolumeSource};
use serde::{Deserialize, Serialize};

use crate::core::app::{AppDefinition, CheckProtocol};
use crate::core::constraint::{ConstraintFields, PeerInstances};
use crate::core::container::{AppContainerType, AppVolume, AppVolumeMode, Parameter};
use crate::core::options::{CANARY, DATA, DATA_ABANDON, UPDATE_PREFIX};
use crate::core::ports;

/// The agent attribute that lists the directories on shared file systems, separated by commas.
pub(in crate::core) const SHARED_PATHS: &str = "allot.shared_paths";
/// The value of [`DATA`] that allows one writer at a time.
pub(crate) const EXCLUSIVE: &str = "exclusive";
const CONCURRENT: &str = "concurrent";
/// The value of [`DATA`] for host paths and named volumes whose contents need not be kept.
const DISPOSABLE: &str = "disposable";
pub(in crate::core) const DATA_VALUES: &str = "exclusive or concurrent or disposable";

pub(in crate::core) const MOUNT_PARAMETERS: [&str; 4] = ["volume", "v", "mount", "volume-driver"];

/// These hold a host's sockets, devices and logs. Every host has its own, and an app that mounts
/// Docker's socket must not wait for a lost host.
const SYSTEM_PATHS: [&str; 10] = [
    "/dev",
    "/etc/localtime",
    "/etc/timezone",
    "/lib/modules",
    "/proc",
    "/run",
    "/sys",
    "/var/lock",
    "/var/log",
    "/var/run",
];

/// Whether a writable mount of this host path counts as data.
pub(crate) fn may_hold_data(path: &Path) -> bool {
    // Desktops mount removable disks below /run/media, and /dev/shm is a file system.
    let is_disk = path.starts_with("/run/media") || path.starts_with("/dev/shm");
    is_disk || !SYSTEM_PATHS.iter().any(|system| path.starts_with(system))
}

/// A directory of an agent that outlives tasks, and that the master does not manage.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum LocalSource {
    HostPath(PathBuf),
    NamedVolume(String),
}

impl LocalSource {
    pub(crate) fn path_or_name(&self) -> String {
        match self {
            Self::HostPath(path) => path.to_string_lossy().into_owned(),
            Self::NamedVolume(name) => name.clone(),
        }
    }

    pub(crate) fn into_path(self) -> Option<PathBuf> {
        match self {
            Self::HostPath(path) => Some(path),
            Self::NamedVolume(_) => None,
        }
    }

    pub(crate) fn volume_name(&self) -> Option<&str> {
        match self {
            Self::HostPath(_) => None,
            Self::NamedVolume(name) => Some(name),
        }
    }

    /// Whether the two have files in common on one agent.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::HostPath(one), Self::HostPath(other)) => {
                one.starts_with(other) || other.starts_with(one)
            }
            _ => self == other,
        }
    }
}

impl std::fmt::Display for LocalSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::HostPath(path) => write!(f, "{}", path.display()),
            Self::NamedVolume(name) => write!(f, "the volume {name}"),
        }
    }
}

/// One mount other than a secret.
#[derive(Debug)]
enum Storage {
    Local {
        source: LocalSource,
        is_written: bool,
    },
    /// A persistent or external volume, a directory of the sandbox, or a system path.
    Other,
}

impl Storage {
    fn host_path(path: &str, is_written: bool) -> Self {
        let path = Path::new(path);
        if !path.is_absolute() || !may_hold_data(path) {
            return Self::Other;
        }
        let source = LocalSource::HostPath(path.components().collect());
        Self::Local { source, is_written }
    }
}

/// Starts the name of a persistent volume that stands for an anonymous one of Compose.
pub(crate) const ANONYMOUS_PREFIX: &str = "anonymous-";

/// The name of an image without its registry and its tag.
pub(crate) fn repository(image: &str) -> &str {
    let name = image.rsplit('/').next().unwrap_or_default();
    name.split([':', '@']).next().unwrap_or_default()
}

impl AppDefinition {
    fn storage(&self) -> Vec<Storage> {
        let volumes = self.container.iter().flat_map(|it| &it.volumes);
        let of_app = volumes.filter_map(|volume| match volume {
            AppVolume::Host {
                host_path, mode, ..
            } => Some(Storage::host_path(
                &self.typical(host_path),
                *mode == AppVolumeMode::Rw,
            )),
            AppVolume::Persistent { .. } | AppVolume::External { .. } => Some(Storage::Other),
            AppVolume::Secret { .. } => None,
        });
        let volumes = self.pod.iter().flat_map(|it| &it.volumes);
        let of_pod = volumes.filter(|it| it.secret.is_none()).map(|volume| {
            let mut mounts = self.containers().iter().flat_map(|it| &it.volume_mounts);
            let is_written = mounts.any(|it| it.name == volume.name && !it.read_only);
            let path = volume.host.as_deref();
            path.map_or(Storage::Other, |path| Storage::host_path(path, is_written))
        });
        let of_parameters = self.storage_of_parameters();
        of_app.chain(of_pod).chain(of_parameters).collect()
    }

    pub(in crate::core) fn parameters(&self) -> impl Iterator<Item = &Parameter> {
        let docker = self.container.iter().flat_map(|it| &it.docker);
        docker.flat_map(|it| &it.parameters)
    }

    /// The options of the parameters with these keys.
    pub(in crate::core) fn run_options(&self, keys: &[&str]) -> RunOptions {
        let mut options = RunOptions::default();
        for parameter in self
            .parameters()
            .filter(|it| keys.contains(&it.key.as_str()))
        {
            // Validation has passed, so only a plugin's own names can fail here.
            let _ = options.read(&parameter.key, &self.typical(&parameter.value));
        }
        options
    }

    fn storage_of_parameters(&self) -> Vec<Storage> {
        let options = self.run_options(&MOUNT_PARAMETERS);
        let has_plugin = options.volume_driver.is_some_and(|it| it != "local");
        let is_persistent = |name: &str| self.persistent_volumes().any(|(path, _)| path == name);
        let volumes = options.volumes.into_iter();
        volumes
            .map(|volume| match volume.source {
                VolumeSource::Host(path) => Storage::host_path(&path, !volume.read_only),
                VolumeSource::Named(name) if !has_plugin && !is_persistent(&name) => {
                    Storage::Local {
                        source: LocalSource::NamedVolume(name),
                        is_written: !volume.read_only,
                    }
                }
                VolumeSource::Named(_) | VolumeSource::Anonymous => Storage::Other,
            })
            .collect()
    }

    /// The local sources for which `is_wanted` holds, given whether they are written.
    fn sources(&self, is_wanted: fn(&LocalSource, bool) -> bool) -> BTreeSet<LocalSource> {
        // Each instance of a global app belongs to its agent anyway.
        if self.data_label() == Some(DISPOSABLE) || self.is_global() {
            return BTreeSet::new();
        }
        let all = self.storage().into_iter().filter_map(|it| match it {
            Storage::Local { source, is_written } => {
                is_wanted(&source, is_written).then_some(source)
            }
            Storage::Other => None,
        });
        all.collect()
    }

    /// Its named volumes and host paths, whether or not they tie it to an agent.
    pub(in crate::core) fn all_sources(&self) -> impl Iterator<Item = LocalSource> {
        self.storage().into_iter().filter_map(|it| match it {
            Storage::Local { source, .. } => Some(source),
            Storage::Other => None,
        })
    }

    pub(in crate::core) fn mounts_named(&self, name: &str) -> bool {
        self.all_sources().any(|it| it.volume_name() == Some(name))
    }

    fn data_label(&self) -> Option<&str> {
        self.labels.get(DATA).map(|text| text.trim())
    }

    /// The named volumes and host paths that it reads or writes.
    pub(in crate::core) fn mounted_sources(&self) -> BTreeSet<LocalSource> {
        self.sources(|_, _| true)
    }

    pub(in crate::core) fn written_sources(&self) -> BTreeSet<LocalSource> {
        self.sources(|_, is_written| is_written)
    }

    /// Its local data. A named volume counts even if it is read-only, because an agent creates a
    /// missing one, whereas an operator can provide a read-only path everywhere.
    pub(in crate::core) fn local_data(&self) -> BTreeSet<LocalSource> {
        self.sources(|source, is_written| {
            is_written || matches!(source, LocalSource::NamedVolume(_))
        })
    }

    /// Whether an instance on this agent has data that other agents lack.
    pub(in crate::core) fn is_tied_to(&self, agent: &ConstraintFields) -> bool {
        !is_shared_by(&self.local_data(), agent)
    }

    /// Whether it mounts anything but secrets, so that a voluntary move could lose something.
    pub(in crate::core) fn has_volumes(&self) -> bool {
        !self.storage().is_empty()
    }

    pub(in crate::core) fn has_claimed_volumes(&self) -> bool {
        let mut containers = self.container.iter();
        self.is_resident() || containers.any(|it| it.exclusive_volumes().next().is_some())
    }

    pub(in crate::core) fn is_labelled_exclusive(&self) -> bool {
        self.data_label() == Some(EXCLUSIVE)
    }

    /// Whether a task fails rather than get an empty directory where the app has written. An import
    /// is exclusive unless it asks for overlap, whereas Marathon's apps have none of these labels.
    pub(in crate::core) fn expects_its_data(&self) -> bool {
        self.is_labelled_exclusive()
            || self.data_label() == Some(CONCURRENT)
            || matches!(self.pacing(UPDATE_PREFIX), Ok(Some(it)) if it.starts_first)
            || matches!(self.canary_plan(), Ok(Some(_)))
    }

    /// Whether an old instance ends before its replacement starts, whatever the app's strategy.
    /// A replacement that must start on the same host needs the old one's fixed ports.
    pub(in crate::core) fn must_stop_first(&self) -> bool {
        self.has_claimed_volumes()
            || self.is_labelled_exclusive()
            || (!ports::required(self).is_empty() && !self.local_data().is_empty())
    }

    /// Whether an update may run an old instance beside its replacement.
    pub(in crate::core) fn may_overlap(&self) -> bool {
        if self.must_stop_first() || self.is_step() {
            return false;
        }
        let (strategy, n) = (&self.upgrade_strategy, self.instances);
        let has_canary = matches!(self.canary_plan(), Ok(Some(_)));
        has_canary
            || match self.pacing(UPDATE_PREFIX) {
                Ok(Some(pacing)) => pacing.starts_first,
                // A strategy without any slack gets one more instance.
                _ => strategy.capacity_max(n) > n || strategy.healthy_min(n) >= n,
            }
    }

    /// Whether a task's end must be confirmed before another task may use its local data.
    pub(in crate::core) fn has_one_writer(&self) -> bool {
        !self.written_sources().is_empty() && !self.may_overlap()
    }

    /// Whether its constraints on host names exclude this host.
    pub(in crate::core) fn excludes_host(&self, host: &str) -> bool {
        let (fields, peers) = (ConstraintFields::new(host, &[]), PeerInstances::default());
        let mut all = self.constraints.iter();
        all.any(|it| {
            matches!(it.field.as_str(), "hostname" | "@hostname")
                && it.evaluate(&fields, &peers).is_err()
        })
    }

    /// Whether its author has given up the data on this host. Without the label `exclusive`, a
    /// constraint says so too, because that is how Marathon's users move an app.
    pub(in crate::core) fn abandons_host(&self, host: &str) -> bool {
        self.label_items(DATA_ABANDON).any(|it| it == host)
            || (!self.is_labelled_exclusive() && self.excludes_host(host))
    }

    /// Whether it writes local data, lacks the label [`DATA`], and uses nothing that a Compose file
    /// cannot express. Imports of release 0.2.0 left no other trace.
    pub(in crate::core) fn resembles_unlabelled_import(&self) -> bool {
        let strategy = &self.upgrade_strategy;
        let is_docker = (self.container.iter()).any(|it| it.engine == AppContainerType::Docker);
        self.data_label().is_none()
            && is_docker
            && self.pod.is_none()
            && self.cmd.is_none()
            && self.id.top_group().is_some()
            && self.fetch.is_empty()
            && self.readiness_checks.is_empty()
            && (self.health_checks.iter()).all(|it| it.protocol == CheckProtocol::Command)
            && (self.is_resident()
                || (
                    strategy.minimum_health_capacity,
                    strategy.maximum_over_capacity,
                ) == (1.0, 1.0))
            && !self.labels.keys().any(|it| it.starts_with(CANARY))
            && !matches!(self.pacing(UPDATE_PREFIX), Ok(Some(it)) if it.starts_first)
            && !self.written_sources().is_empty()
    }
}

/// Whether the agent declares all these sources as shared.
pub(in crate::core) fn is_shared_by(
    sources: &BTreeSet<LocalSource>,
    agent: &ConstraintFields,
) -> bool {
    sources.iter().all(|source| match source {
        LocalSource::HostPath(path) => shared_paths(agent).any(|it| path.starts_with(it)),
        LocalSource::NamedVolume(_) => false,
    })
}

pub(in crate::core) fn shared_paths(agent: &ConstraintFields) -> impl Iterator<Item = &Path> {
    let listed = agent.get(SHARED_PATHS).unwrap_or_default().split(',');
    listed
        .map(|it| Path::new(it.trim()))
        .filter(|it| it.is_absolute())
}
