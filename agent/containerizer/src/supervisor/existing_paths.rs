//! Keeps a task from getting an empty directory in the place of a host path or a named volume.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

use allotment_images::internal::EXISTING_PATHS_VARIABLE;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use ring::digest::{SHA256, digest};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};

use super::error::VolumeProvisionError;
use super::group_volumes::storage::is_mount_point;
use super::named_volumes;
use super::user::ContainerUser;
use crate::spec::ContainerLaunch;
use crate::spec::confinement::MountSource;
use crate::spec::volumes::split_adoption;

/// This has a link to each mount point below which an exclusive app has written.
const MOUNT_POINTS: &str = "meta/host-path-disks";

/// Removes the variable, and looks only at host paths below the `allowed` ones. Blocks.
pub(super) fn check(
    launch: &mut ContainerLaunch,
    (allowed, launcher): (&[String], u32),
    (work_dir, user): (&Path, &ContainerUser),
) -> Result<(), VolumeProvisionError> {
    let lists = (launch.environment).extract_if(.., |(name, _)| name == EXISTING_PATHS_VARIABLE);
    let lists = Vec::from_iter(lists.map(|(_, list)| serde_json::from_str::<Vec<String>>(&list)));
    let keeps_data = !lists.is_empty();
    let expected = Vec::from_iter(lists.into_iter().flatten().flatten());
    let is_expected = |source: &str| expected.iter().any(|it| Path::new(it) == Path::new(source));
    let is_missing = |path: &Path| path.try_exists().is_ok_and(|exists| !exists);
    for volume in &launch.confinement.volumes {
        match &volume.source {
            Some(MountSource::Host(path))
                if allowed.iter().any(|it| Path::new(path).starts_with(it))
                    && !path.contains("..") =>
            {
                // Any other task could create the directories that the app would then start in.
                if let Some(mount_point) = missing_disk(work_dir, path) {
                    let (path, record) = (path.clone(), disk_record(work_dir, &mount_point));
                    return Err(VolumeProvisionError::DiskUnmounted {
                        path,
                        mount_point,
                        record,
                    });
                }
                if keeps_data && !volume.read_only {
                    record_disk(work_dir, path);
                }
                if is_on_other_disk_for(launcher, path) == Some(true) {
                    return Err(VolumeProvisionError::MountNotPropagated { path: path.clone() });
                }
                if is_expected(path) && is_missing(path.as_ref()) {
                    return Err(VolumeProvisionError::DataMissing { path: path.clone() });
                }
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

fn disk_record(work_dir: &Path, mount_point: &Path) -> PathBuf {
    let name = digest(&SHA256, mount_point.as_os_str().as_encoded_bytes());
    (work_dir.join(MOUNT_POINTS)).join(BASE64_URL_SAFE_NO_PAD.encode(&name.as_ref()[..15]))
}

/// Only Linux 5.8 and later show a bind mount within one file system.
fn is_mounted(path: &Path) -> bool {
    let status = statx(CWD, path, AtFlags::empty(), StatxFlags::empty());
    status.is_ok_and(|it| it.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
        || is_mount_point(path).unwrap_or(false)
}

/// The mount point above a host path at which an app's disk was mounted, and no longer is.
pub fn missing_disk(work_dir: &Path, path: &str) -> Option<PathBuf> {
    let real = nearest_existing(path)?;
    let mut above = real.ancestors().chain(Path::new(path).ancestors());
    let found = above.find(|it| disk_record(work_dir, it).is_symlink() && !is_mounted(it));
    found.map(Path::to_owned)
}

fn record_disk(work_dir: &Path, path: &str) {
    let real = nearest_existing(path).unwrap_or_default();
    if let Some(mount_point) = real
        .ancestors()
        .find(|it| it.parent().is_some() && is_mounted(it))
    {
        // A full work directory must not keep a service with its own disk from starting.
        let _known_or_unwritten = fs::create_dir_all(work_dir.join(MOUNT_POINTS))
            .and_then(|()| symlink(mount_point, disk_record(work_dir, mount_point)));
    }
}

/// The real path of `path`, or of the directory in which it would be created.
fn nearest_existing(path: &str) -> Option<PathBuf> {
    Path::new(path)
        .ancestors()
        .find_map(|it| it.canonicalize().ok())
}

/// Whether the launcher's mount namespace has another file system at `path` than the agent's.
fn is_on_other_disk_for(launcher: u32, path: &str) -> Option<bool> {
    // The numbers in `/proc` may be those of another PID namespace.
    let own_pid = fs::read_link("/proc/self").ok()?;
    let root = PathBuf::from(format!("/proc/{launcher}/root"));
    if own_pid.to_str()? != std::process::id().to_string() || !root.is_dir() {
        return None;
    }
    let existing = nearest_existing(path)?;
    let own = existing.metadata().ok()?.dev();
    match root.join(existing.strip_prefix("/").ok()?).metadata() {
        Ok(seen) => Some(seen.dev() != own),
        Err(error) => Some(error.kind() == ErrorKind::NotFound),
    }
}
