//! Host paths and named volumes that have had an app's data, and so must not be created again.

use std::path::Path;

use allotment_images::internal::EXISTING_PATHS_VARIABLE;

use super::error::VolumeProvisionError;
use super::named_volumes;
use super::user::ContainerUser;
use crate::spec::ContainerLaunch;
use crate::spec::confinement::MountSource;
use crate::spec::volumes::split_adoption;

/// Removes the variable, and looks only at host paths below the `allowed` ones. Blocks.
pub(super) fn check(
    launch: &mut ContainerLaunch,
    allowed: &[String],
    (work_dir, user): (&Path, &ContainerUser),
) -> Result<(), VolumeProvisionError> {
    let lists = launch
        .environment
        .extract_if(.., |(name, _)| name == EXISTING_PATHS_VARIABLE);
    let expected = Vec::from_iter(
        lists.flat_map(|(_, list)| serde_json::from_str::<Vec<String>>(&list).unwrap_or_default()),
    );
    let is_expected = |source: &str| expected.iter().any(|it| Path::new(it) == Path::new(source));
    let is_missing = |path: &Path| path.try_exists().is_ok_and(|exists| !exists);
    for volume in &launch.confinement.volumes {
        match &volume.source {
            Some(MountSource::Host(path))
                if is_expected(path)
                    && allowed.iter().any(|it| Path::new(path).starts_with(it))
                    && !path.contains("..")
                    && is_missing(path.as_ref()) =>
            {
                return Err(VolumeProvisionError::DataMissing { path: path.clone() });
            }
            Some(MountSource::Named(source)) if is_expected(split_adoption(source).0) => {
                let id = format!("{}/{}", user.host_uid(), split_adoption(source).0);
                if let Some((path, _)) =
                    named_volumes::locate(work_dir, &id).filter(|it| is_missing(&it.0))
                {
                    return Err(VolumeProvisionError::DirectoryMissing { path });
                }
            }
            _ => {}
        }
    }
    Ok(())
}
