//! The shared volumes of a default executor, as its tasks mount them (`allot/v1/groups.proto`).
//!
//! This checks what a group asks for. `files`: the contents of a volume of files.
//! See `docs/design/shared-volumes.md`.

mod error;
mod files;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

use allotment_proto::allot::shared_volume;
use allotment_proto::convert::resources_from_wire;
use allotment_proto::{allot, mesos};

use super::confinement::MountSource;
use super::image::ImageName;
use super::launch::ContainerLaunch;
use super::volumes;
pub use error::{SharedVolumeError, SharedVolumeSpecError, VolumeFilesError, VolumePathError};
pub use files::{VolumeFile, VolumeFileSet, VolumeFilesSize};

const VOLUMES_MAX: usize = 256;
const NAME_LEN_MAX: usize = 128;
const PATH_LEN_MAX: usize = 1024;
/// The longest file name of Linux.
const PART_LEN_MAX: usize = 255;

/// The volumes and settings that the tasks of one default executor share.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedVolumeSet {
    /// The volumes, by name.
    pub volumes: BTreeMap<String, SharedVolumeContents>,
    /// The group inside the containers that owns the volumes.
    pub fs_group: Option<u32>,
    /// The tasks share their IPC namespace and `/dev/shm`.
    pub share_ipc: bool,
}

/// The initial contents of a shared volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SharedVolumeContents {
    /// Empty, on the work directory's disk.
    Disk,
    /// Empty, in a tmpfs of this many bytes.
    Memory(u64),
    /// Read-only files.
    Files(VolumeFileSet),
    /// The persistent volume in this directory.
    Persistent(String),
}

/// The part of a shared volume that a task mounts.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SharedPart {
    /// The volume's name.
    #[prost(string, tag = "1")]
    pub volume: String,
    /// Relative and without `..`. Empty for the whole volume.
    #[prost(string, tag = "2")]
    pub sub_path: String,
}

impl SharedPart {
    /// # Errors
    /// The invalid sub path. The message follows "asks for".
    pub(super) fn from_wire(mount: &allot::SharedMount) -> Result<Self, SharedVolumeError> {
        let sub_path = normalize_volume_path(mount.sub_path()).map_err(|error| {
            SharedVolumeError::SubPath {
                volume: mount.volume.clone(),
                error,
            }
        })?;
        Ok(Self {
            volume: mount.volume.clone(),
            sub_path: sub_path.to_string_lossy().into_owned(),
        })
    }
}

/// An operation that the edge performs on the shared volumes of a default executor's run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SharedVolumeCommand {
    /// Replaces the files of a volume. Answered by a `FilesReplaced` event.
    Replace(Box<FilesReplacement>),
    /// Removes the volumes, because the executor's last task has ended.
    Remove,
}

/// The new files of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FilesReplacement {
    /// The volume's name.
    pub volume: String,
    /// The framework's number for the request.
    pub id: u64,
    /// The complete new set of files.
    pub files: VolumeFileSet,
    /// The executor has an `fs_group`, which can read them.
    pub group_reads: bool,
}

/// The shared volumes in an executor's description.
pub fn shared_volumes_spec(executor: &mesos::ExecutorInfo) -> Option<&allot::SharedVolumes> {
    executor.container.as_ref()?.shared_volumes.as_deref()
}

/// Adds its executor's shared volumes and settings to the launch of a task in a group.
///
/// # Errors
/// The invalid request. The message follows "asks for".
pub fn add_shared_volumes(
    launch: &mut ContainerLaunch,
    executor: Option<&mesos::ExecutorInfo>,
    work_dir: &str,
) -> Result<(), SharedVolumeError> {
    let parsed = match executor
        .and_then(|executor| Some((executor, shared_volumes_spec(executor)?)))
    {
        Some((executor, requested)) => Some(SharedVolumeSet::read(requested, executor, work_dir)?),
        None => None,
    };
    let mut paths = BTreeSet::new();
    for volume in &mut launch.confinement.volumes {
        let Some(MountSource::Shared(part)) = &volume.source else {
            continue;
        };
        let name = &part.volume;
        let Some((shared, read_only)) = parsed
            .as_ref()
            .filter(|(s, _)| s.volumes.contains_key(name))
        else {
            return Err(SharedVolumeError::Unknown { name: name.clone() });
        };
        volume.read_only |= read_only.contains(name)
            || matches!(
                shared.volumes.get(name),
                Some(SharedVolumeContents::Files(_))
            );
        if !paths.insert(PathBuf::from(&volume.container_path)) {
            return Err(SharedVolumeError::DuplicateMount {
                path: volume.container_path.clone(),
            });
        }
    }
    let Some((shared, _)) = parsed else {
        return Ok(());
    };
    let image = launch.image.as_deref_mut();
    match image.filter(|image| matches!(image.name, ImageName::Registry(_))) {
        Some(image) => {
            image.maps_root = true;
            image.fs_group = shared.fs_group;
            image
                .groups
                .extend(shared.fs_group.map(|gid| gid.to_string()));
        }
        None if shared.fs_group.is_some() => {
            return Err(SharedVolumeError::FsGroupWithoutImage);
        }
        None => {}
    }
    let requested = &mut launch.confinement;
    requested.shares_ipc = shared.share_ipc && !requested.host_ipc;
    launch.shared = Some(Box::new(shared));
    Ok(())
}

impl ContainerLaunch {
    /// Whether the edge must open its group's volumes or IPC namespace for it.
    pub(crate) fn uses_shared(&self) -> bool {
        let mut sources = self.confinement.volumes.iter().map(|volume| &volume.source);
        let mounts = sources.any(|source| matches!(source, Some(MountSource::Shared(_))));
        (mounts || self.confinement.shares_ipc) && self.nested.is_none()
    }
}

impl SharedVolumeSet {
    /// Validates an executor's shared volumes. Also returns the names of the persistent volumes
    /// that are read-only.
    fn read(
        requested: &allot::SharedVolumes,
        executor: &mesos::ExecutorInfo,
        work_dir: &str,
    ) -> Result<(Self, BTreeSet<String>), SharedVolumeError> {
        if requested.volumes.len() > VOLUMES_MAX {
            return Err(SharedVolumeError::TooMany {
                count: requested.volumes.len(),
            });
        }
        if requested.fs_group == Some(u32::MAX) {
            return Err(SharedVolumeError::FsGroupTooHigh);
        }
        let resources = resources_from_wire(&executor.resources)?;
        let persistent = volumes::persistent_mounts(&resources)?;
        let (mut volumes, mut read_only) = (BTreeMap::new(), BTreeSet::new());
        let mut size = VolumeFilesSize::default();
        for allot::SharedVolume { name, source } in &requested.volumes {
            let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
            if !(1..=NAME_LEN_MAX).contains(&name.len()) || !name.bytes().all(is_plain) {
                return Err(SharedVolumeError::InvalidName { name: name.clone() });
            }
            let invalid = |error| SharedVolumeError::Definition {
                name: name.clone(),
                error,
            };
            let contents = match source {
                Some(shared_volume::Source::Empty(empty)) => match empty.memory_bytes {
                    None => SharedVolumeContents::Disk,
                    Some(0) => return Err(invalid(SharedVolumeSpecError::ZeroMemory)),
                    Some(bytes) => SharedVolumeContents::Memory(bytes),
                },
                Some(shared_volume::Source::Files(files)) => {
                    let files =
                        VolumeFileSet::from_wire(files).map_err(|error| invalid(error.into()))?;
                    size = size
                        .plus(files.size())
                        .map_err(|error| invalid(error.into()))?;
                    SharedVolumeContents::Files(files)
                }
                Some(shared_volume::Source::Persistent(path)) => {
                    let has_path = |mount: &&volumes::PersistentMount| {
                        Path::new(&mount.path) == Path::new(path)
                    };
                    let found = persistent.iter().find(has_path).ok_or_else(|| {
                        invalid(SharedVolumeSpecError::NoPersistentVolume { path: path.clone() })
                    })?;
                    read_only.extend(found.read_only.then(|| name.clone()));
                    SharedVolumeContents::Persistent(found.host_path(work_dir))
                }
                None => {
                    return Err(invalid(SharedVolumeSpecError::NoSource));
                }
            };
            if volumes.insert(name.clone(), contents).is_some() {
                return Err(invalid(SharedVolumeSpecError::DuplicateName));
            }
        }
        let shared = Self {
            volumes,
            fs_group: requested.fs_group,
            share_ipc: requested.share_ipc(),
        };
        Ok((shared, read_only))
    }
}

/// A path inside a volume, without `.` in it. It is empty for the volume itself.
fn normalize_volume_path(path: &str) -> Result<PathBuf, VolumePathError> {
    if path.len() > PATH_LEN_MAX {
        return Err(VolumePathError::TooLong { len: path.len() });
    }
    let parts = Path::new(path).components();
    let parts = parts.filter(|part| *part != Component::CurDir);
    let is_plain = |part| matches!(part, Component::Normal(name) if name.len() <= PART_LEN_MAX);
    if path.contains('\0') || !parts.clone().all(is_plain) {
        return Err(VolumePathError::Malformed {
            path: path.to_owned(),
        });
    }
    Ok(parts.collect())
}
