//! Docker's named volumes: directories that an agent keeps for each host user.

use std::path::{Path, PathBuf};

use super::error::VolumeProvisionError;
use super::permissions::directories_in;
use super::user::ContainerUser;
use super::volume_adoption;
use crate::spec::ContainerLaunch;
use crate::spec::confinement::MountSource;
use crate::spec::volumes::split_adoption;

/// In the work directory: `UID/NAME` for each volume.
pub(super) const NAMED_VOLUMES: &str = "named-volumes";

/// Replaces each name with the volume's directory, which is then treated like that of a persistent
/// volume.
pub(super) fn resolve(
    launch: &mut ContainerLaunch,
    work_dir: &Path,
    host_user: &ContainerUser,
) -> Result<(), VolumeProvisionError> {
    let uid = host_user.host_uid();
    for volume in &mut launch.confinement.volumes {
        if let Some(MountSource::Named(source)) = &volume.source {
            let (name, adopted) = split_adoption(source);
            let path = format!("{}/{NAMED_VOLUMES}/{uid}/{name}", work_dir.display());
            if let Some(adopted) = adopted {
                let (from, name) = (work_dir.join(adopted), name.to_owned());
                let adopted = volume_adoption::adopt(work_dir, &from, (path.as_ref(), uid));
                adopted.map_err(|error| VolumeProvisionError::Adopt { from, name, error })?;
            }
            volume.source = Some(MountSource::Persistent(path));
        }
    }
    Ok(())
}

/// The directory and the name of the volume `UID/NAME`, if that is a valid id.
pub fn locate<'a>(work_dir: &Path, id: &'a str) -> Option<(PathBuf, &'a str)> {
    let (uid, name) = id.split_once('/')?;
    let uid: u32 = uid.parse().ok()?;
    let is_valid = name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c));
    is_valid.then(|| (work_dir.join(format!("{NAMED_VOLUMES}/{uid}/{name}")), name))
}

/// The ids of all named volumes. Blocks.
pub fn list(work_dir: &Path) -> Vec<String> {
    let top = work_dir.join(NAMED_VOLUMES);
    let mut ids = Vec::new();
    for user in directories_in(&top) {
        for volume in directories_in(&user) {
            let id = volume.strip_prefix(&top).ok().and_then(Path::to_str);
            ids.extend(
                id.filter(|id| locate(work_dir, id).is_some())
                    .map(str::to_owned),
            );
        }
    }
    ids
}
