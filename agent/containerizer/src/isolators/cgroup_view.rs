//! The `/sys/fs/cgroup` of a container with an image: its own cgroups, read-only, at the top of
//! each hierarchy. The JVM, Go, Node.js and scripts read their limits there.

use std::fs::{self, File};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use cgroups_rs::fs::cgroup::get_cgroups_relative_paths;
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};

use super::super::sys;
use super::super::sys::MountRestriction;
use super::cgroups::ContainerCgroups;
use super::hierarchy;
use super::mount_paths::{open_mount_point, to_errno};

pub(super) const TOP: &str = "/sys/fs/cgroup";

/// A group in each hierarchy.
#[derive(Debug, Clone, Default)]
pub(super) struct CgroupView {
    /// The mount point of a hierarchy, and the directory of the group.
    groups: Vec<(PathBuf, PathBuf)>,
    /// Other names of hierarchies, such as `cpu` for `cpu,cpuacct`: the target and the link.
    links: Vec<(PathBuf, PathBuf)>,
    /// The entries of `groups` that belong to the container alone.
    pub(super) own_groups: Vec<(PathBuf, PathBuf)>,
}

/// A view whose groups are detached mounts.
#[derive(Debug)]
pub(super) struct DetachedCgroupView<'a> {
    view: &'a CgroupView,
    trees: Vec<(&'a Path, OwnedFd)>,
}

impl CgroupView {
    /// The launcher's own groups, which a container inherits in hierarchies without an isolator.
    pub(super) fn from_host() -> Self {
        let relative_paths = get_cgroups_relative_paths().unwrap_or_default();
        let v2 = hierarchy::unified().filter(|mount| mount == Path::new(TOP));
        let hierarchies = match v2 {
            Some(mount) => vec![(mount, vec![String::new()])],
            None => hierarchy::v1_mounts(),
        };
        let group = |(mount, controllers): (PathBuf, Vec<String>)| {
            // The entry of v2 has an empty name.
            let relative_path = controllers.iter().find_map(|name| relative_paths.get(name));
            let relative_path = relative_path.map_or("", |path| path.trim_start_matches('/'));
            // In a container, the mount may already be that of the group.
            let group = Some(mount.join(relative_path)).filter(|group| group.is_dir());
            (mount.clone(), group.unwrap_or(mount))
        };
        let below_top = hierarchies
            .into_iter()
            .filter(|(mount, _)| mount.starts_with(TOP));
        let entries = fs::read_dir(TOP).into_iter().flatten().flatten();
        let link = |entry: fs::DirEntry| Some((fs::read_link(entry.path()).ok()?, entry.path()));
        Self {
            groups: below_top.map(group).collect(),
            links: entries.filter_map(link).collect(),
            own_groups: Vec::new(),
        }
    }

    /// The view of a container with these groups.
    pub(super) fn for_container(&self, container_cgroups: Option<&ContainerCgroups>) -> Self {
        let mut view = self.clone();
        for (mount, group) in &mut view.groups {
            let mut paths = container_cgroups
                .iter()
                .flat_map(|container_cgroups| &container_cgroups.paths);
            if let Some((_, path)) = paths.find(|(_, path)| path.starts_with(&*mount)) {
                group.clone_from(path);
                view.own_groups.push((mount.clone(), path.clone()));
            }
        }
        view
    }

    /// Clones the cgroups' mounts while the host's mounts are still visible.
    pub(super) fn open(&self) -> Result<DetachedCgroupView<'_>, Errno> {
        let mut trees = Vec::with_capacity(self.groups.len());
        for (mount, group) in &self.groups {
            let tree = sys::clone_tree(File::open(group).map_err(to_errno)?.as_fd())?;
            sys::restrict(tree.as_fd(), MountRestriction::ReadOnly)?;
            trees.push((mount.as_path(), tree));
        }
        Ok(DetachedCgroupView { view: self, trees })
    }
}

impl DetachedCgroupView<'_> {
    /// Mounts the groups in the container's `/sys`.
    pub(super) fn mount(&self) -> Result<(), Errno> {
        let has_v1 = self.trees.iter().any(|(mount, _)| *mount != Path::new(TOP));
        if has_v1 {
            let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
            mount(Some("tmpfs"), TOP, Some("tmpfs"), flags, Some("mode=755"))?;
        }
        for (mount_point, tree) in &self.trees {
            sys::attach(tree.as_fd(), open_mount_point(mount_point, true)?.as_fd())?;
        }
        if has_v1 {
            for (target, link) in &self.view.links {
                symlink(target, link).map_err(to_errno)?;
            }
            sys::restrict_path(c"/sys/fs/cgroup", MountRestriction::ReadOnly)?;
        }
        Ok(())
    }
}
