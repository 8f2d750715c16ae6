//! Run-time changes to this agent's resources: reservations, and volumes that outlive the tasks
//! that use them.
//!
//! The master decides, and the agent persists the result: its total resources are in the checkpoint
//! and in every registration. A volume is a directory below the work directory or the root of a
//! PATH disk, or the root of a MOUNT disk itself.

use std::path::{Component, Path, PathBuf};

use allotment_proto::allot;
use allotment_proto::convert::resources_from_wire;
use allotment_types::resources::{DiskSource, PersistentVolume};
use allotment_types::{Lot, Name, Resources};

use super::confinement::{ConfinementError, Source, Volume};
use super::launch::Launch;
use super::{Core, Effect, Step};

/// A volume as a task uses it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mounted {
    /// Its directory: relative to the work directory, or absolute on a PATH or MOUNT disk. Only the
    /// root of a MOUNT disk ends with a slash.
    pub folder: String,
    /// Its path in the task, relative to the sandbox.
    pub path: String,
    /// It cannot be changed through this mount.
    pub read_only: bool,
}

/// Why a task cannot mount a persistent volume. The text follows "asks for".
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

impl Mounted {
    /// The absolute path of its directory.
    pub(crate) fn place(&self, work_dir: &str) -> String {
        let place = Path::new(work_dir).join(&self.folder);
        place.to_string_lossy().into_owned()
    }
}

/// Whether the directory of a volume is the root of a MOUNT disk, which must never be removed.
pub(crate) fn is_mount_root(directory: &Path) -> bool {
    directory.as_os_str().as_encoded_bytes().ends_with(b"/")
}

/// A volume's directory, as in [`Mounted::folder`]. The layout is Mesos'.
pub(crate) fn folder(lot: &Lot, volume: &PersistentVolume) -> String {
    // Role names contain no spaces, so `eng/web` and `eng web` cannot be confused.
    let role = lot.reserved_for().map_or("*", |role| role.as_str());
    let below = format!("volumes/roles/{}/{}", role.replace('/', " "), volume.id);
    match lot.disk_source() {
        None => below,
        Some(DiskSource::Path { root }) => format!("{}/{below}", root.trim_end_matches('/')),
        Some(DiskSource::Mount { root }) => format!("{}/", root.trim_end_matches('/')),
    }
}

/// The persistent volumes that a task uses.
///
/// # Errors
/// The unsupported request, as a clause that follows "asks for".
pub(super) fn mounted(resources: &Resources) -> Result<Vec<Mounted>, PersistentMountError> {
    let mut mounted = Vec::new();
    for (lot, volume) in resources.volumes() {
        if volume.container_path.starts_with('/') {
            return Err(PersistentMountError::AbsolutePath);
        }
        mounted.push(Mounted {
            folder: folder(lot, volume),
            path: volume.container_path.clone(),
            read_only: volume.read_only,
        });
    }
    Ok(mounted)
}

/// The persistent volume at `path` of a sandbox.
///
/// # Errors
/// The path leads into a volume, where a task may have put a symlink to anywhere. The message
/// follows "asks for".
fn named<'a>(
    path: &str,
    persistent: &'a [Mounted],
) -> Result<Option<&'a Mounted>, PersistentMountError> {
    let path = plain(path);
    let around = persistent.iter().find(|p| path.starts_with(plain(&p.path)));
    match around {
        Some(volume) if path != plain(&volume.path) => Err(PersistentMountError::InsideVolume {
            path,
            volume_path: volume.path.clone(),
        }),
        found => Ok(found),
    }
}

/// A path relative to a sandbox, without `.` in it.
fn plain(path: &str) -> PathBuf {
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
/// The invalid request, as a clause that follows "asks for".
pub(super) fn put_again(
    volumes: &mut Vec<Volume>,
    (persistent, has_image): (&[Mounted], bool),
    work_dir: &str,
) -> Result<(), PersistentMountError> {
    let source = |of: &Mounted| Some(Source::Persistent(of.place(work_dir)));
    let mut below = Vec::new();
    for volume in volumes.iter_mut() {
        if let Some(Source::Named(name)) = &volume.source
            && let Some(found) = named(name, persistent)?
        {
            volume.source = source(found);
            volume.read_only |= found.read_only;
        }
        let Some(Source::Sandbox(path)) = &volume.source else {
            continue;
        };
        let path = path.clone();
        if let Some(found) = named(&path, persistent)? {
            volume.source = source(found);
            volume.read_only |= found.read_only;
            continue;
        }
        for inner in persistent.iter().filter(|_| has_image) {
            if let Ok(rest) = plain(&inner.path).strip_prefix(plain(&path)) {
                let place = Path::new(&volume.container_path).join(rest);
                below.push(Volume {
                    container_path: place.to_string_lossy().into_owned(),
                    read_only: volume.read_only || inner.read_only,
                    populate: false,
                    source: source(inner),
                });
            }
        }
    }
    volumes.append(&mut below);
    Ok(())
}

/// Gives a task of a group the default executor's persistent volumes that it mounts by their paths
/// in the executor's sandbox.
///
/// # Errors
/// The invalid request, as a clause that follows "asks for".
pub(super) fn lend(
    launch: &mut Launch,
    executors: &[Mounted],
    work_dir: &str,
) -> Result<(), PersistentMountError> {
    let mut kept = Vec::new();
    for mut volume in std::mem::take(&mut launch.confinement.volumes) {
        let wanted = match &volume.source {
            Some(Source::Parent(path)) => path.trim_end_matches('/'),
            _ => "",
        };
        let Some(lent) = named(wanted, executors)? else {
            kept.push(volume);
            continue;
        };
        volume.read_only |= lent.read_only;
        if volume.read_only || launch.image.is_some() || volume.container_path.starts_with('/') {
            volume.source = Some(Source::Persistent(lent.place(work_dir)));
            kept.push(volume);
        } else {
            launch.volumes.push(Mounted {
                path: volume.container_path,
                ..lent.clone()
            });
        }
    }
    launch.confinement.volumes = kept;
    Ok(())
}

impl Launch {
    /// Whether the volume in this directory is one that other tasks may use at the same time.
    pub(crate) fn shares(&self, directory: &Path, work_dir: &Path) -> bool {
        let mut volumes = self.resources.volumes();
        volumes.any(|(lot, own)| lot.is_shared() && work_dir.join(folder(lot, own)) == directory)
    }

    /// Mounts its persistent volumes instead of linking them into the sandbox.
    ///
    /// # Errors
    /// The invalid request, as a clause that follows "asks for".
    pub(crate) fn mount_volumes(&mut self, work_dir: &str) -> Result<(), ConfinementError> {
        let linked = std::mem::take(&mut self.volumes);
        put_again(&mut self.confinement.volumes, (&linked, true), work_dir)?;
        linked.iter().try_for_each(|volume| {
            let place = volume.place(work_dir);
            self.confinement
                .add_persistent(&volume.path, volume.read_only, place)
        })
    }
}

impl Core {
    pub(super) fn on_apply_resources(&mut self, apply: &allot::ApplyResources, step: &mut Step) {
        let held = &self.settings.resources;
        let total = match resources_from_wire(&apply.total) {
            Ok(total) if total.declared() == held.declared() => total,
            Ok(total) => {
                step.then.push(Effect::Warn(format!(
                    "the master lists this agent with {total}, but it has {held}; this is \
                     reconciled when the agent re-registers"
                )));
                return;
            }
            Err(error) => {
                step.then.push(Effect::Warn(format!(
                    "the master sent invalid total resources for this agent: {error}"
                )));
                return;
            }
        };
        let (gone, fresh) = (held.minus(&total), total.minus(held));
        if gone.is_empty() && fresh.is_empty() {
            return;
        }
        // A volume that is in both has only changed its size, and keeps its data.
        let only_in = |resources: &Resources, other: &Resources| -> Vec<String> {
            let volumes = resources.volumes();
            let volumes = volumes.filter(|(lot, _)| other.get(&Name::DISK, lot).is_none());
            volumes.map(|(lot, volume)| folder(lot, volume)).collect()
        };
        let (gone_folders, fresh_folders) = (only_in(held, &total), only_in(&total, held));
        self.free.subtract(&gone);
        self.free.add(&fresh);
        self.settings.resources = total;
        step.persist.push(self.agent_record());
        for folder in gone_folders {
            step.then.push(Effect::DestroyVolume { folder });
        }
        for folder in fresh_folders {
            step.then.push(Effect::MakeVolume { folder });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_volume_finds_the_persistent_one_that_it_names() {
        let persistent = [Mounted {
            folder: "volumes/kept".to_owned(),
            path: "data".to_owned(),
            read_only: false,
        }];
        let again = |path: &str, has_image| {
            let mut volumes = vec![Volume {
                container_path: "/var/lib/kept".to_owned(),
                read_only: true,
                populate: false,
                source: Some(Source::Sandbox(path.to_owned())),
            }];
            put_again(&mut volumes, (&persistent, has_image), "/agent")?;
            let found = volumes.into_iter().map(|v| (v.container_path, v.source));
            Ok::<_, PersistentMountError>(found.collect::<Vec<_>>())
        };
        let place = |path: &str| {
            let source = Source::Persistent("/agent/volumes/kept".to_owned());
            (path.to_owned(), Some(source))
        };
        for name in ["data", "data/", "data/."] {
            assert_eq!(
                again(name, true).unwrap(),
                [place("/var/lib/kept")],
                "{name}"
            );
        }
        let sandbox = Some(Source::Sandbox(".".to_owned()));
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
