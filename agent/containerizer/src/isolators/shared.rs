//! The shared volumes and the IPC namespace of a task's group. The agent opens them and sends them
//! with the launch request.

use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::sched::CloneFlags;

use super::super::protocol::messages::LaunchRequest;
use super::super::sys;
use super::super::sys::MountRestriction;
use super::error::VolumeMountError;
use super::spec::{IsolationSpec, MountTarget, PreparedVolume};
use super::volumes::{is_directory, mount_restriction, prepare_target};
use crate::spec::confinement::MountSource;

const SHM: &str = "/dev/shm";

/// Adds the task group's shared volumes and IPC namespace to `spec`. `attached_fds` has a
/// descriptor for each shared mount, optionally followed by those of the IPC namespace and of
/// `/dev/shm`.
///
/// # Errors
/// A descriptor is missing, or a mount or its mount point cannot be prepared.
pub(super) fn add(
    launch: &LaunchRequest,
    attached_fds: Vec<OwnedFd>,
    spec: &mut IsolationSpec,
) -> Result<(), VolumeMountError> {
    let (Some(confinement), Some(mounts)) = (&launch.confinement, &mut spec.mounts) else {
        return Ok(());
    };
    let is_cloned_by_init = mounts.cloned_by_init;
    let mounted = |tree: OwnedFd, target, restriction| {
        if !is_cloned_by_init {
            sys::restrict(tree.as_fd(), restriction)
                .map_err(|errno| VolumeMountError::MountShared { errno })?;
        }
        Ok::<_, VolumeMountError>(PreparedVolume {
            tree,
            target,
            restriction,
            is_secret: false,
            populate: None,
        })
    };
    let mut attached_fds = attached_fds.into_iter();
    for volume in &confinement.volumes {
        if matches!(volume.source, Some(MountSource::Shared(_))) {
            let tree = attached_fds.next();
            let tree = tree.ok_or(VolumeMountError::SharedNotReceived)?;
            let target = prepare_target(launch, volume, is_directory(tree.as_fd()))?;
            mounts
                .volumes
                .push(mounted(tree, target, mount_restriction(volume))?);
        }
    }
    if let (Some(namespace), Some(shm)) = (attached_fds.next(), attached_fds.next()) {
        spec.namespaces -= CloneFlags::CLONE_NEWIPC;
        spec.ipc = Some(namespace);
        let mut paths = confinement
            .volumes
            .iter()
            .map(|v| Path::new(&v.container_path));
        if confinement.shm_bytes.is_none() && !paths.any(|path| path == Path::new(SHM)) {
            let target = match launch.root {
                Some(_) => MountTarget::Image(PathBuf::from(SHM)),
                None => MountTarget::Host(PathBuf::from(SHM)),
            };
            mounts.shm_bytes = None;
            mounts
                .volumes
                .push(mounted(shm, target, MountRestriction::NoSuidNoDev)?);
        }
    }
    mounts.volumes.sort_by_key(|mounted| mounted.target.depth());
    Ok(())
}
