//! Opens the shared volumes of one container for the launcher. Blocks.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::{getegid, geteuid};

use super::super::super::protocol::id_map::{IdMap, IdMapping};
use super::super::super::sys;
use super::super::error::VolumeProvisionError;
use super::super::rootless::is_rootless;
use super::super::user::ContainerUser;
use super::super::volume_owner::VolumeOwners;
use super::beneath::{CreateOptions, open_or_create};
use super::persistent::{self, SharedVolumeUser};
use super::{ExecutorVolumes, ExecutorVolumesState, VolumeFileOwner, lock, projection};
use crate::spec::ContainerLaunch;
use crate::spec::confinement::{ContainerVolume, MountSource};
use crate::spec::shared::{SharedPart, SharedVolumeContents, SharedVolumeSet};

/// The descriptors that are sent to the launcher with a container's launch request.
#[derive(Debug, Default)]
pub(in super::super) struct OpenedSharedVolumes {
    /// One for each shared mount, in the order of the container's volumes. Each is a detached
    /// mount, or on an agent without root the file or directory itself.
    pub(in super::super) mount_fds: Vec<OwnedFd>,
    /// The IPC namespace and the `/dev/shm` of the group.
    pub(in super::super) ipc: Option<[OwnedFd; 2]>,
}

/// The state for opening one container's volumes while its group is locked.
struct SharedVolumeOpener<'a> {
    executor_volumes: &'a ExecutorVolumes,
    state: &'a mut ExecutorVolumesState,
    owners: &'a VolumeOwners,
    volume_user: SharedVolumeUser<'a>,
    task: &'a str,
    /// The directory for the task's copies of sub paths in `files` volumes, created on first use.
    snapshots: Option<PathBuf>,
}

impl ExecutorVolumes {
    /// Opens a container's shared volumes. `user` is its main user, and `working_dir` its working
    /// directory in its image.
    ///
    /// # Errors
    /// The executor has ended, the volumes belong to another host user, `fs_group` has no host id,
    /// or a volume cannot be created or opened.
    pub(in super::super) fn open(
        &self,
        launch: &ContainerLaunch,
        user: &ContainerUser,
        working_dir: Option<&str>,
        owners: &VolumeOwners,
    ) -> Result<OpenedSharedVolumes, VolumeProvisionError> {
        let Some(shared) = launch.shared.as_deref() else {
            return Ok(OpenedSharedVolumes::default());
        };
        let state = &mut *lock(&self.state);
        if state.is_removed {
            return Err(VolumeProvisionError::ExecutorEnded);
        }
        let root_user = container_root_user(user);
        let owner = volume_file_owner(user, &root_user, shared.fs_group)?;
        let failed = |error| VolumeProvisionError::PrepareShared { error };
        let volume_uid = self.storage.record_owner(owner.uid).map_err(failed)?;
        if volume_uid != owner.uid {
            return Err(VolumeProvisionError::DifferentHostUser {
                owner_uid: volume_uid,
                task_uid: owner.uid,
            });
        }
        let mut opener = SharedVolumeOpener {
            executor_volumes: self,
            state,
            owners,
            volume_user: SharedVolumeUser {
                container: &launch.container,
                root_user: &root_user,
                owner,
                fs_group: shared.fs_group,
            },
            task: launch.sandbox.task().map_or("task", |task| task.as_str()),
            snapshots: None,
        };
        let volumes = &launch.confinement.volumes;
        let mut opened = OpenedSharedVolumes::default();
        for (index, volume) in volumes.iter().enumerate() {
            if let Some(MountSource::Shared(part)) = &volume.source {
                let source = opener.open_source(part, index, shared).map_err(|error| {
                    VolumeProvisionError::MountShared {
                        name: part.volume.clone(),
                        error,
                    }
                })?;
                opened.mount_fds.push(source);
            }
        }
        {
            let _guard = lock(&self.last_replacements);
            make_mount_points(volumes, &opened.mount_fds, working_dir, owner);
        }
        if !is_rootless() {
            let mount_fds = opened.mount_fds.iter().map(detached_mount);
            opened.mount_fds = mount_fds.collect::<Result<_, _>>().map_err(failed)?;
        }
        if launch.confinement.shares_ipc {
            opened.ipc = opener.open_ipc(launch.memory_bytes).map_err(failed)?;
        }
        Ok(opened)
    }
}

impl SharedVolumeOpener<'_> {
    /// The file or directory to mount as the container's volume number `index`.
    fn open_source(
        &mut self,
        part: &SharedPart,
        index: usize,
        shared: &SharedVolumeSet,
    ) -> io::Result<OwnedFd> {
        let (storage, owner, name) = (
            &self.executor_volumes.storage,
            self.volume_user.owner,
            &part.volume,
        );
        let volume = match shared.volumes.get(name).ok_or(io::ErrorKind::NotFound)? {
            SharedVolumeContents::Disk => storage.directory(name, owner)?,
            SharedVolumeContents::Memory(bytes) => storage.tmpfs(name, *bytes, owner)?,
            SharedVolumeContents::Persistent(path) => {
                if !self.state.claimed.contains(path) {
                    persistent::claim(path.as_ref(), self.owners, self.volume_user)?;
                    self.state.claimed.insert(path.clone());
                }
                path.into()
            }
            SharedVolumeContents::Files(files) => {
                let _guard = lock(&self.executor_volumes.last_replacements);
                let volume = storage.files()?.join(name);
                projection::ensure(&volume, files, owner)?;
                if part.sub_path.is_empty() {
                    return Ok(File::open(volume)?.into());
                }
                let snapshots = match self.snapshots.take() {
                    Some(snapshots) => snapshots,
                    None => storage.snapshots(self.task)?,
                };
                let copy = self.snapshots.insert(snapshots).join(index.to_string());
                projection::snapshot(&volume, &part.sub_path, &copy, owner)?;
                return open_path(&copy);
            }
        };
        let create_options = CreateOptions {
            is_directory: true,
            mode: fs::metadata(&volume)?.mode() & 0o3777,
            owner,
        };
        open_or_create(
            open_path(&volume)?.as_fd(),
            part.sub_path.as_ref(),
            create_options,
        )
    }

    /// Opens the group's IPC namespace and `/dev/shm`. Returns `None` on an agent without root,
    /// where a single task uses its own namespace.
    fn open_ipc(&mut self, memory_bytes: u64) -> io::Result<Option<[OwnedFd; 2]>> {
        if !is_rootless() {
            let bytes = crate::spec::image::default_shm_bytes(memory_bytes);
            let shm = open_path(
                &self
                    .executor_volumes
                    .storage
                    .shm(bytes, self.volume_user.owner)?,
            )?;
            return Ok(Some([
                self.executor_volumes.storage.ipc()?,
                detached_mount(&shm)?,
            ]));
        }
        let ipc_task = (self.state.ipc_task).get_or_insert_with(|| self.task.to_owned());
        if ipc_task == self.task {
            return Ok(None);
        }
        Err(io::Error::other(
            "tasks can share an IPC namespace only on an agent that runs as root; omit \
             `share_ipc`, or choose another agent",
        ))
    }
}

fn open_path(path: &Path) -> io::Result<OwnedFd> {
    use rustix::fs::{Mode, OFlags, open};
    Ok(open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?)
}

/// A detached copy of the mount. Its propagation is private; otherwise mounts made below it in the
/// container would appear on the host.
fn detached_mount(source: &OwnedFd) -> io::Result<OwnedFd> {
    let tree = sys::clone_tree(source.as_fd())?;
    sys::stop_propagation(tree.as_fd())?;
    Ok(tree)
}

/// The root user of a container whose main user is `user`, or `user` itself without an image. It is
/// the same for all tasks of a group.
fn container_root_user(user: &ContainerUser) -> ContainerUser {
    if !user.has_image {
        return user.clone();
    }
    let with_main_root = |mapping| IdMapping { main: 0, ..mapping };
    let id_map = user.id_map.clone().map(|id_map| IdMap {
        uids: with_main_root(id_map.uids),
        gids: with_main_root(id_map.gids),
        ..id_map
    });
    let (uid, gid, groups) = (0, 0, Vec::new());
    ContainerUser::in_image(String::new(), (uid, gid, groups), id_map)
}

/// The host ids for new files in the volumes: those of the container's root user, with the group
/// replaced by `fs_group` if the agent runs as root.
fn volume_file_owner(
    user: &ContainerUser,
    root_user: &ContainerUser,
    fs_group: Option<u32>,
) -> Result<VolumeFileOwner, VolumeProvisionError> {
    let (uid, gid) = match root_user.host_credentials() {
        Some((uid, gid, _)) => (uid, gid),
        None => (geteuid().as_raw(), getegid().as_raw()),
    };
    // Without root, a container has one user, who owns everything.
    let fs_gid = match (fs_group.filter(|_| !is_rootless()), &user.id_map) {
        (Some(container_gid), Some(id_map)) => {
            let unmapped = VolumeProvisionError::UnmappedFsGroup { gid: container_gid };
            Some(id_map.gids.host_id(container_gid).ok_or(unmapped)?)
        }
        (on_host, _) => on_host,
    };
    Ok(VolumeFileOwner {
        uid,
        gid: fs_gid.unwrap_or(gid),
        is_fs_group: fs_gid.is_some(),
    })
}

/// The path in a container at which one of its volumes is mounted.
struct ContainerMountPoint<'a> {
    path: &'a Path,
    /// The opened volume, if it is a shared one.
    shared_source: Option<&'a OwnedFd>,
    is_directory: bool,
}

/// Creates the mount points and the working directory that lie in shared volumes.
///
/// The container's init cannot create them if the volume is mounted read-only or the parent
/// directory belongs to another user.
fn make_mount_points(
    volumes: &[ContainerVolume],
    sources: &[OwnedFd],
    working_dir: Option<&str>,
    owner: VolumeFileOwner,
) {
    let is_directory = |source: &OwnedFd| {
        rustix::fs::fstat(source).is_ok_and(|stat| stat.st_mode & libc::S_IFMT == libc::S_IFDIR)
    };
    let mut sources = sources.iter();
    let mut mounts = Vec::with_capacity(volumes.len());
    for volume in volumes {
        let mut mount = ContainerMountPoint {
            path: Path::new(&volume.container_path),
            shared_source: None,
            is_directory: true,
        };
        match &volume.source {
            Some(MountSource::Shared(_)) => {
                mount.shared_source = sources.next();
                mount.is_directory = mount.shared_source.is_none_or(is_directory);
            }
            Some(MountSource::Secret(_)) => mount.is_directory = false,
            Some(MountSource::Host(path) | MountSource::Driver(path)) => {
                let metadata = fs::metadata(path).ok();
                mount.is_directory = metadata.is_none_or(|metadata| metadata.is_dir());
            }
            _ => {}
        }
        mounts.push(mount);
    }
    let to_create = mounts.iter().map(|mount| (mount.path, mount.is_directory));
    let is_no_mount = |path: &&Path| mounts.iter().all(|mount| mount.path != *path);
    let working_dir = working_dir.map(Path::new).filter(is_no_mount);
    for (path, is_directory) in to_create.chain(working_dir.map(|path| (path, true))) {
        let enclosing = mounts.iter().filter_map(|mount| {
            let relative_path = path.strip_prefix(mount.path).ok();
            Some((
                relative_path.filter(|_| path != mount.path)?,
                mount.shared_source,
            ))
        });
        let nearest = enclosing.min_by_key(|(relative_path, _)| relative_path.components().count());
        if let Some((relative_path, Some(source))) = nearest {
            let create_options = CreateOptions {
                is_directory,
                mode: 0o755,
                owner,
            };
            // Errors are ignored, because a symlink may lead to a path that exists only in the
            // container. If the path is missing there too, the init reports the failure.
            let _ = open_or_create(source.as_fd(), relative_path, create_options);
        }
    }
}
