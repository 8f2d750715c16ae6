//! Persistent volumes as a container mounts them.
//!
//! A volume is a directory below the work directory or the root of a PATH disk, or the root of a
//! MOUNT disk itself.

use std::path::{Component, Path, PathBuf};

use allotment_images::run_options::ADOPT_OPTION;
use allotment_proto::mesos;
use allotment_types::resources::{DiskSource, PersistentVolume};
use allotment_types::{Lot, Resources, Role};

use super::confinement::{ConfinementError, ContainerVolume, MountSource};
use super::launch::ContainerLaunch;

/// A volume as a task uses it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PersistentMount {
    /// Its directory: relative to the work directory, or absolute on a PATH or MOUNT disk. Only the
    /// root of a MOUNT disk ends with a slash.
    pub directory: String,
    /// Its path in the task, relative to the sandbox.
    pub path: String,
    /// It cannot be changed through this mount.
    pub read_only: bool,
}

/// Why a task cannot mount a persistent volume. Its message completes "task X asks for".
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PersistentMountError {
    #[error("a volume at an absolute path")]
    AbsolutePath,
    #[error(
        "the directory {path:?} inside a persistent volume; mount the volume at {volume_path:?} \
         as a whole"
    )]
    InsideVolume { path: PathBuf, volume_path: String },
}

impl PersistentMount {
    /// The absolute path of its directory.
    #[doc(hidden)]
    pub fn host_path(&self, work_dir: &str) -> String {
        let path = Path::new(work_dir).join(&self.directory);
        path.to_string_lossy().into_owned()
    }
}

/// Whether the directory of a volume is the root of a MOUNT disk, which must never be removed.
pub(crate) fn is_mount_root(directory: &Path) -> bool {
    directory.as_os_str().as_encoded_bytes().ends_with(b"/")
}

/// A volume's directory, as in [`PersistentMount::directory`]. The layout is Mesos'.
pub fn volume_directory(lot: &Lot, volume: &PersistentVolume) -> String {
    let role = lot.reserved_for().map_or("*", |role| role.as_str());
    let relative = relative_directory(role, &volume.id);
    match lot.disk_source() {
        None => relative,
        Some(DiskSource::Path { root }) => format!("{}/{relative}", root.trim_end_matches('/')),
        Some(DiskSource::Mount { root }) => format!("{}/", root.trim_end_matches('/')),
    }
}

fn relative_directory(role: &str, id: &str) -> String {
    // Role names contain no spaces, so `eng/web` and `eng web` cannot be confused.
    format!("volumes/roles/{}/{id}", role.replace('/', " "))
}

/// The name of the volume that is to adopt a persistent volume, and the source that stands for both:
/// `NAME/DIRECTORY`. `None` unless this is a local volume with a valid [`ADOPT_OPTION`] alone.
pub(super) fn requested_adoption(volume: &mesos::Volume) -> Option<(&str, String)> {
    let named = volume.source.as_ref()?.docker_volume.as_ref()?;
    let [option] = &named.driver_options.as_ref()?.parameter[..] else {
        return None;
    };
    let (role, id) = option.value.rsplit_once('/')?;
    let is_valid = named.driver() == "local"
        && option.key == ADOPT_OPTION
        && Role::parse(role).is_ok()
        && !["", ".", ".."].contains(&id);
    is_valid.then(|| {
        (
            &*named.name,
            format!("{}/{}", named.name, relative_directory(role, id)),
        )
    })
}

/// The name in a named volume's source, and the directory of the persistent volume that it adopts.
pub fn split_adoption(source: &str) -> (&str, Option<&str>) {
    let parts = source.split_once('/');
    parts.map_or((source, None), |(name, adopted)| (name, Some(adopted)))
}

/// The persistent volumes that a task uses.
///
/// # Errors
/// A volume has an absolute container path.
pub fn persistent_mounts(
    resources: &Resources,
) -> Result<Vec<PersistentMount>, PersistentMountError> {
    let mut mounted = Vec::new();
    for (lot, volume) in resources.volumes() {
        if volume.container_path.starts_with('/') {
            return Err(PersistentMountError::AbsolutePath);
        }
        mounted.push(PersistentMount {
            directory: volume_directory(lot, volume),
            path: volume.container_path.clone(),
            read_only: volume.read_only,
        });
    }
    Ok(mounted)
}

/// The persistent volume at `path` of a sandbox.
///
/// # Errors
/// The path leads into a volume, where a task may have put a symlink to anywhere.
fn volume_at<'a>(
    path: &str,
    persistent: &'a [PersistentMount],
) -> Result<Option<&'a PersistentMount>, PersistentMountError> {
    let path = normalize(path);
    let enclosing = persistent
        .iter()
        .find(|p| path.starts_with(normalize(&p.path)));
    match enclosing {
        Some(volume) if path != normalize(&volume.path) => {
            Err(PersistentMountError::InsideVolume {
                path,
                volume_path: volume.path.clone(),
            })
        }
        found => Ok(found),
    }
}

/// A path relative to a sandbox, without `.` in it.
fn normalize(path: &str) -> PathBuf {
    let parts = Path::new(path).components();
    parts.filter(|part| *part != Component::CurDir).collect()
}

/// Resolves volumes whose source is a sandbox path to the persistent volumes at that path.
/// Marathon's apps give a persistent volume an absolute path in this way.
///
/// Under an image, where volumes are not symlinks, the persistent volumes below such a path are
/// mounted too. A named volume resolves to the persistent volume of its name, if there is one.
///
/// # Errors
/// A volume's source is a directory inside a persistent volume.
pub fn resolve_persistent(
    volumes: &mut Vec<ContainerVolume>,
    (persistent, has_image): (&[PersistentMount], bool),
    work_dir: &str,
) -> Result<(), PersistentMountError> {
    let source = |mount: &PersistentMount| Some(MountSource::Persistent(mount.host_path(work_dir)));
    let mut nested_volumes = Vec::new();
    for volume in volumes.iter_mut() {
        if let Some(MountSource::Named(name)) = &volume.source
            && let Some(matching) = volume_at(name, persistent)?
        {
            volume.source = source(matching);
            volume.read_only |= matching.read_only;
        }
        let Some(MountSource::Sandbox(path)) = &volume.source else {
            continue;
        };
        let path = path.clone();
        if let Some(matching) = volume_at(&path, persistent)? {
            volume.source = source(matching);
            volume.read_only |= matching.read_only;
            continue;
        }
        for inner in persistent.iter().filter(|_| has_image) {
            if let Ok(rest) = normalize(&inner.path).strip_prefix(normalize(&path)) {
                let nested_path = Path::new(&volume.container_path).join(rest);
                nested_volumes.push(ContainerVolume {
                    container_path: nested_path.to_string_lossy().into_owned(),
                    read_only: volume.read_only || inner.read_only,
                    populate: false,
                    source: source(inner),
                });
            }
        }
    }
    volumes.append(&mut nested_volumes);
    Ok(())
}

/// Gives a task of a group the default executor's persistent volumes that it mounts by their paths
/// in the executor's sandbox.
///
/// # Errors
/// A volume's source is a directory inside a persistent volume.
pub fn add_executor_volumes(
    launch: &mut ContainerLaunch,
    executor_volumes: &[PersistentMount],
    work_dir: &str,
) -> Result<(), PersistentMountError> {
    let mut retained = Vec::new();
    for mut volume in std::mem::take(&mut launch.confinement.volumes) {
        let parent_path = match &volume.source {
            Some(MountSource::Parent(path)) => path.trim_end_matches('/'),
            _ => "",
        };
        let Some(shared) = volume_at(parent_path, executor_volumes)? else {
            retained.push(volume);
            continue;
        };
        volume.read_only |= shared.read_only;
        if volume.read_only || launch.image.is_some() || volume.container_path.starts_with('/') {
            volume.source = Some(MountSource::Persistent(shared.host_path(work_dir)));
            retained.push(volume);
        } else {
            launch.volumes.push(PersistentMount {
                path: volume.container_path,
                ..shared.clone()
            });
        }
    }
    launch.confinement.volumes = retained;
    Ok(())
}

impl ContainerLaunch {
    /// Whether the volume in this directory is one that other tasks may use at the same time.
    pub(crate) fn shares(&self, directory: &Path, work_dir: &Path) -> bool {
        let mut volumes = self.resources.volumes();
        volumes.any(|(lot, persistence)| {
            lot.is_shared() && work_dir.join(volume_directory(lot, persistence)) == directory
        })
    }

    /// Mounts its persistent volumes instead of linking them into the sandbox.
    ///
    /// # Errors
    /// A path leads into a persistent volume, or a volume cannot be mounted at its path.
    pub(crate) fn mount_volumes(&mut self, work_dir: &str) -> Result<(), ConfinementError> {
        let linked = std::mem::take(&mut self.volumes);
        resolve_persistent(&mut self.confinement.volumes, (&linked, true), work_dir)?;
        linked.iter().try_for_each(|volume| {
            let host_path = volume.host_path(work_dir);
            self.confinement
                .add_persistent(&volume.path, volume.read_only, host_path)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_volume_finds_the_persistent_one_that_it_names() {
        let persistent = [PersistentMount {
            directory: "volumes/kept".to_owned(),
            path: "data".to_owned(),
            read_only: false,
        }];
        let again = |path: &str, has_image| {
            let mut volumes = vec![ContainerVolume {
                container_path: "/var/lib/kept".to_owned(),
                read_only: true,
                populate: false,
                source: Some(MountSource::Sandbox(path.to_owned())),
            }];
            resolve_persistent(&mut volumes, (&persistent, has_image), "/agent")?;
            let found = volumes.into_iter().map(|v| (v.container_path, v.source));
            Ok::<_, PersistentMountError>(found.collect::<Vec<_>>())
        };
        let place = |path: &str| {
            let source = MountSource::Persistent("/agent/volumes/kept".to_owned());
            (path.to_owned(), Some(source))
        };
        for name in ["data", "data/", "data/."] {
            assert_eq!(
                again(name, true).unwrap(),
                [place("/var/lib/kept")],
                "{name}"
            );
        }
        let sandbox = Some(MountSource::Sandbox(".".to_owned()));
        let all = ("/var/lib/kept".to_owned(), sandbox);
        assert_eq!(again(".", false).unwrap(), vec![all.clone()]);
        assert_eq!(
            again(".", true).unwrap(),
            [all, place("/var/lib/kept/data")]
        );
        let error = again("data/deep", true).unwrap_err().to_string();
        assert!(error.contains("as a whole"), "{error}");
    }
}
