//! Keeps a task from getting an empty directory in the place of a host path or a named volume.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use allotment_images::internal::EXISTING_PATHS_VARIABLE;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use ring::digest::{SHA256, digest};

use super::error::VolumeProvisionError;
use super::group_volumes::storage::is_mount_point;
use super::named_volumes;
use super::user::ContainerUser;
use crate::spec::ContainerLaunch;
use crate::spec::confinement::MountSource;
use crate::spec::volumes::split_adoption;

/// For each host path that is on a disk of its own, this has a link to the disk's mount point.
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
                if keeps_data && !volume.read_only {
                    check_disk(work_dir, path)?;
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

fn disk_record(work_dir: &Path, path: &str) -> PathBuf {
    let name = digest(&SHA256, path.trim_end_matches('/').as_bytes());
    (work_dir.join(MOUNT_POINTS)).join(BASE64_URL_SAFE_NO_PAD.encode(&name.as_ref()[..15]))
}

fn is_mounted(path: &Path) -> bool {
    is_mount_point(path).unwrap_or(false)
}

/// The mount point of the disk that a host path was on, if that is gone and the path has no files.
pub fn missing_disk(work_dir: &Path, path: &str) -> Option<PathBuf> {
    let mount_point = fs::read_link(disk_record(work_dir, path)).ok()?;
    // Listing it comes first, because that starts an automounter.
    let is_empty = match fs::read_dir(path) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == ErrorKind::NotFound,
    };
    (is_empty && !is_mounted(&mount_point)).then_some(mount_point)
}

/// Fails if the disk of `path` is missing, and otherwise records it.
fn check_disk(work_dir: &Path, path: &str) -> Result<(), VolumeProvisionError> {
    let record = disk_record(work_dir, path);
    if let Some(mount_point) = missing_disk(work_dir, path) {
        let path = path.to_owned();
        return Err(VolumeProvisionError::DiskUnmounted {
            path,
            mount_point,
            record,
        });
    }
    let existing = nearest_existing(path);
    let mount_point = existing
        .iter()
        .flat_map(|it| it.ancestors())
        .find(|it| is_mounted(it));
    if mount_point != fs::read_link(&record).ok().as_deref() {
        // A full work directory must not keep a service with its own disk from starting.
        let _absent = fs::remove_file(&record);
        let _unrecorded = mount_point.map(|it| {
            fs::create_dir_all(work_dir.join(MOUNT_POINTS))
                .and_then(|()| std::os::unix::fs::symlink(it, &record))
        });
    }
    Ok(())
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
