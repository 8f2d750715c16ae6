//! Host paths that have had an app's data, and so must not be created again.

use std::path::Path;

use allotment_images::internal::EXISTING_PATHS_VARIABLE;

use super::error::VolumeProvisionError;
use crate::spec::ContainerLaunch;
use crate::spec::confinement::MountSource;

/// Removes the variable, and looks only at paths below the `allowed` ones. Blocks.
pub(super) fn check(
    launch: &mut ContainerLaunch,
    allowed: &[String],
) -> Result<(), VolumeProvisionError> {
    let lists = launch
        .environment
        .extract_if(.., |(name, _)| name == EXISTING_PATHS_VARIABLE);
    let expected = Vec::from_iter(
        lists.flat_map(|(_, list)| serde_json::from_str::<Vec<String>>(&list).unwrap_or_default()),
    );
    for volume in &launch.confinement.volumes {
        if let Some(MountSource::Host(path)) = &volume.source
            && expected.iter().any(|it| Path::new(it) == Path::new(path))
            && allowed.iter().any(|it| Path::new(path).starts_with(it))
            && !path.contains("..")
            && Path::new(path).try_exists().is_ok_and(|exists| !exists)
        {
            return Err(VolumeProvisionError::DataMissing { path: path.clone() });
        }
    }
    Ok(())
}
