//! The root of an image that an init keeps for its next container.
//!
//! Building a root takes about forty mounts and several times the CPU of a short task. If a
//! container leaves it unchanged, the init replaces only what belongs to one container: the sandbox,
//! the volumes, the view of its cgroups and the `/sys` of its network. A changed root is never
//! repaired. Its init exits, and the next container gets a new one.

use std::fs::{File, OpenOptions};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::FileExt;
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MntFlags, umount2};
use nix::sys::stat::{fstat, stat};
use nix::unistd::{chdir, fchdir};

use super::super::protocol::messages::LaunchRequest;
use super::super::sys;
use super::super::sys::{IpcWatch, MountRestriction, SpawnStage};
use super::cgroups::ContainerCgroups;
use super::directory_state::DirectoryState;
use super::error::IsolateError;
use super::filesystem::sandbox_path;
use super::mount_paths::{clone_source, open_mount_point, to_errno};
use super::root::{RootFs, mount_sys};
use super::spec::{MountTarget, Mounts, PreparedVolume};
use super::{cgroup_view, masks, volumes};
use crate::spec::image::SANDBOX;

/// The most volumes that a container of a reused root can have.
const VOLUMES_MAX: usize = 16;

/// Where and how a volume is mounted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VolumeLayout {
    target: MountTarget,
    restriction: MountRestriction,
    is_secret: bool,
}

/// The layout of a container's volumes; `None` if one of them cannot be unmounted safely. Those in
/// the sandbox go with it, and other directories are unmounted through their descriptors.
pub(super) fn volume_layout(volumes: &[PreparedVolume]) -> Option<Vec<VolumeLayout>> {
    let layout = |volume: &PreparedVolume| {
        let is_replaceable = matches!(volume.target, MountTarget::Sandbox { .. })
            || !volume.is_secret && volumes::is_directory(volume.tree.as_fd());
        (is_replaceable && volume.populate.is_none()).then(|| VolumeLayout {
            target: volume.target.clone(),
            restriction: volume.restriction,
            is_secret: volume.is_secret,
        })
    };
    let few = (volumes.len() <= VOLUMES_MAX).then_some(volumes);
    few?.iter().map(layout).collect()
}

/// The mounts for [`WarmRoot::switch_to`]: the sandbox, the volumes, and the container's cgroups
/// unless they are its predecessor's.
pub(super) fn trees(
    launch: &LaunchRequest,
    (root, volumes): (&RootFs, &[PreparedVolume]),
    group: Option<&ContainerCgroups>,
) -> Result<Vec<OwnedFd>, IsolateError> {
    let mut trees = vec![clone_source(sandbox_path(launch), None)?];
    for volume in volumes {
        let tree = volume.tree.try_clone();
        trees.push(tree.map_err(|error| IsolateError::MountInRoot {
            path: sandbox_path(launch).to_owned(),
            errno: to_errno(error),
        })?);
    }
    let previous = group.and_then(|group| group.previous_container.as_deref());
    if previous != launch.previous_container() {
        for (_, path) in root.cgroups.iter().flat_map(|view| &view.own_groups) {
            trees.push(clone_source(path, Some(MountRestriction::ReadOnly))?);
        }
    }
    Ok(trees)
}

/// The files of the host that an init opens before it enters a root that it may reuse.
#[derive(Debug)]
pub(in super::super) struct HostHandles {
    /// The writable layer. A mount of its own, so that `..` does not lead to the host's files.
    upper: OwnedFd,
    last_pid: File,
}

impl HostHandles {
    /// `None` without an image, or if the kernel does not let the init choose the next PID.
    pub(in super::super) fn open(mounts: &Mounts) -> Option<Self> {
        let upper = mounts.root.as_ref()?.directory().join("upper");
        let last_pid = OpenOptions::new()
            .write(true)
            .open("/proc/sys/kernel/ns_last_pid");
        Some(Self {
            upper: clone_source(&upper, Some(MountRestriction::ReadOnlyNoSuidNoDev)).ok()?,
            last_pid: last_pid.ok()?,
        })
    }

    /// The state of everything that a task can write to, besides its sandbox, its volumes and the
    /// files in `/etc`, which the agent checks.
    fn writable_state(&self) -> Option<[DirectoryState; 2]> {
        let upper = DirectoryState::read(&self.upper, c".")?;
        Some([upper, DirectoryState::read(AT_FDCWD, c"/dev")?])
    }
}

/// A mounted root, with its state before any task ran in it.
#[derive(Debug)]
pub(in super::super) struct WarmRoot {
    mounts: Mounts,
    layout: Vec<VolumeLayout>,
    host: HostHandles,
    prepared: [DirectoryState; 2],
}

impl WarmRoot {
    /// Call it after all mounts are in place. `None` if the root cannot be reused.
    pub(in super::super) fn new(mut mounts: Mounts, host: HostHandles) -> Option<Self> {
        mounts.root.as_mut()?.close_host_files();
        // Through a link, the sandbox could cover `/proc`, which unmounting it would expose.
        open_sandbox_path()?;
        Some(Self {
            layout: volume_layout(&mounts.volumes)?,
            prepared: host.writable_state()?,
            mounts,
            host,
        })
    }

    /// The descriptors that must stay open.
    pub(in super::super) fn descriptors(&self) -> impl Iterator<Item = RawFd> {
        let volumes = self.mounts.volumes.iter().map(|v| v.tree.as_raw_fd());
        let root = self.mounts.root.iter().flat_map(RootFs::descriptors);
        let host = [self.host.upper.as_raw_fd(), self.host.last_pid.as_raw_fd()];
        volumes.chain(root).chain(host)
    }

    /// Unmounts what belonged to the container that has ended. Returns whether the next container
    /// would find the root as the first one did.
    pub(in super::super) fn vacate(&mut self, ipc: Option<&IpcWatch>) -> bool {
        // `/dev/mqueue` belongs to the IPC namespace, so that cannot be replaced.
        ipc.is_some_and(IpcWatch::is_empty)
            && self.unmount_own().is_some()
            && self.host.writable_state().as_ref() == Some(&self.prepared)
            // `/proc/1/fd` links to the main process by its PID.
            && self.host.last_pid.write_all_at(b"1", 0).is_ok()
    }

    fn unmount_own(&mut self) -> Option<()> {
        let sandbox = self.mounts.root.as_mut()?.take_sandbox()?;
        let volumes = std::mem::take(&mut self.mounts.volumes).into_iter().rev();
        let outside = volumes.filter(|volume| matches!(volume.target, MountTarget::Image(_)));
        // The task can change where a path leads, but not a descriptor.
        for tree in outside.map(|volume| volume.tree).chain([sandbox]) {
            fchdir(&tree).ok()?;
            umount2(".", MntFlags::MNT_DETACH).ok()?;
        }
        chdir("/").ok()?;
        (fstat(open_sandbox_path()?).ok()?.st_dev == stat("/").ok()?.st_dev).then_some(())
    }

    /// Mounts the [`trees`] of the next container. Call it in that container's network.
    ///
    /// # Errors
    /// The failed stage and the errno.
    pub(in super::super) fn switch_to(
        &mut self,
        launch: &LaunchRequest,
        trees: Vec<OwnedFd>,
    ) -> Result<(), (SpawnStage, Errno)> {
        let root_error = |errno| (SpawnStage::Root, errno);
        let mut trees = trees.into_iter();
        let (Some(root), Some(sandbox)) = (&mut self.mounts.root, trees.next()) else {
            return Err(root_error(Errno::EBADF));
        };
        let volume = |(layout, tree): (&VolumeLayout, OwnedFd)| PreparedVolume {
            tree,
            target: layout.target.clone(),
            restriction: layout.restriction,
            is_secret: layout.is_secret,
            populate: None,
        };
        self.mounts.volumes = self.layout.iter().zip(&mut trees).map(volume).collect();
        if launch.network {
            renew_sys().map_err(root_error)?;
        }
        let groups = root.cgroups.iter().flat_map(|view| &view.own_groups);
        for ((mount_point, _), tree) in groups.zip(trees) {
            umount2(mount_point, MntFlags::MNT_DETACH).map_err(root_error)?;
            attach_at(&tree, mount_point).map_err(root_error)?;
        }
        root.mount_sandbox(sandbox)?;
        if self.layout.is_empty() {
            return Ok(());
        }
        self.mounts.mount_volumes()?;
        self.mounts
            .root
            .as_ref()
            .map_or(Ok(()), RootFs::check_sandbox)
    }
}

/// Opens the sandbox's path if it has no links.
fn open_sandbox_path() -> Option<OwnedFd> {
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC);
    openat2(
        AT_FDCWD,
        SANDBOX,
        how.resolve(ResolveFlag::RESOLVE_NO_SYMLINKS),
    )
    .ok()
}

/// Mounts `/sys` again for the current network, with the same mounts below it.
fn renew_sys() -> Result<(), Errno> {
    let mut below = Vec::new();
    for path in masks::in_sys().chain([cgroup_view::TOP]) {
        match File::open(path).map_err(to_errno) {
            Ok(directory) => below.push((sys::clone_tree(directory.as_fd())?, path)),
            // No kernel has all of them.
            Err(Errno::ENOENT) => {}
            Err(errno) => return Err(errno),
        }
    }
    umount2("/sys", MntFlags::MNT_DETACH)?;
    mount_sys()?;
    below
        .iter()
        .try_for_each(|(tree, path)| attach_at(tree, Path::new(path)))
}

fn attach_at(tree: &OwnedFd, directory: &Path) -> Result<(), Errno> {
    sys::attach(tree.as_fd(), open_mount_point(directory, true)?.as_fd())
}
