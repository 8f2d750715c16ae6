//! The root file system of a container with an image.
//!
//! The image's layers and a writable directory form an overlay, which becomes the container's root.
//! The host's root is then unmounted, so every path resolves inside the container, whatever
//! symlinks the image has. Everything that comes from the host (the sandbox, devices, a few files
//! of `/etc`) is opened beforehand.

use std::cell::OnceCell;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::path::{Path, PathBuf};

use allotment_images::layer::UnpackPrivileges;
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, open};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, fstat, stat};
use nix::unistd::{chdir, pivot_root};

use super::super::protocol::id_map::IdMap;
use super::super::protocol::messages::{LaunchRequest, RootFsSpec};
use super::super::sys;
use super::super::sys::{MountRestriction, SpawnStage};
use super::cgroup_view::{CgroupView, DetachedCgroupView};
use super::devices::OwnDev;
use super::error::IsolateError;
use super::hooks::HostMounts;
use super::mount_paths::{
    clone_reopened, clone_source, make_dir, open_mount_point, open_source, restricted, to_errno,
};
use super::tmpfs::mount_tmpfs;
use super::{devices, id_mapped, masks};
use crate::spec::image::SANDBOX;

/// The files that the agent writes for each container, at the same relative paths in the
/// container's directory.
const OWN_FILES: [&str; 3] = ["etc/hosts", "etc/hostname", "etc/resolv.conf"];

/// Additional files for an image that was specified by its path.
const ACCOUNT_FILES: [&str; 2] = ["etc/passwd", "etc/group"];

/// The directories down to the sandbox.
const SANDBOX_PATH: [&str; 3] = ["/mnt", "/mnt/mesos", SANDBOX];

/// The data that an init needs to make an image its container's root.
#[derive(Debug)]
pub(super) struct RootFs {
    root: RootFsSpec,
    working_dir: Option<PathBuf>,
    /// The mounts from the host, each with its mount point and its restrictions.
    trees: Vec<(OwnedFd, PathBuf, Option<MountRestriction>)>,
    privileges: UnpackPrivileges,
    /// Set if its host user is not root, with an id-mapped mount of the layers.
    id_mapped: Option<(IdMap, Option<OwnedFd>)>,
    host_ipc: bool,
    /// Its own `/dev`; `None`: the launcher's.
    pub(super) dev: Option<OwnDev>,
    /// The container's view of `/sys/fs/cgroup` if the agent is root.
    pub(super) cgroups: Option<CgroupView>,
    /// Whether the container's init is PID 1 of its namespace.
    pub(super) init_is_pid_1: bool,
    /// The host's mount namespace, in which OCI hooks run. Set by `enter` if there are hooks.
    host_mounts: OnceCell<HostMounts>,
}

impl RootFs {
    /// Describes the root of a launch. A new init needs [`Self::open`] too.
    pub(super) fn new(launch: &LaunchRequest, root: &RootFsSpec) -> Self {
        Self {
            id_mapped: None,
            host_ipc: launch.confinement.as_ref().is_some_and(|c| c.host_ipc),
            root: root.clone(),
            working_dir: launch.working_dir.as_ref().map(PathBuf::from),
            trees: Vec::new(),
            privileges: match launch.rootless {
                Some(_) => UnpackPrivileges::User,
                None => UnpackPrivileges::Root,
            },
            dev: None,
            cgroups: None,
            init_is_pid_1: false,
            host_mounts: OnceCell::new(),
        }
    }

    /// Opens the files and directories that come from the host. Returns the user namespace of the
    /// task if its host user is not root.
    ///
    /// # Errors
    /// A path cannot be opened, or its mount cannot be cloned.
    pub(super) fn open(&mut self, launch: &LaunchRequest) -> Result<Option<OwnedFd>, IsolateError> {
        let (root, privileges, host_ipc) = (&self.root, self.privileges, self.host_ipc);
        let sandbox = Path::new(OsStr::from_bytes(&launch.directory));
        let layers = Path::new(OsStr::from_bytes(&root.layers_dir));
        let directory = self.directory();
        if let Some(previous) = &root.previous_container {
            renew_overlay(&directory, previous).map_err(|error| IsolateError::OpenForRoot {
                path: directory.clone(),
                error,
            })?;
        }
        let kernel_mounts: &[(&str, Option<MountRestriction>)] = match privileges {
            UnpackPrivileges::Root => &[("/dev", None)],
            // Mounting new instances of these requires privileges over the host's PID and network
            // namespaces.
            UnpackPrivileges::User => &[
                ("/proc", None),
                ("/sys", Some(MountRestriction::ReadOnly)),
                ("/dev", None),
            ],
        };
        let restriction = root.read_only.then_some(MountRestriction::ReadOnly);
        let accounts = ACCOUNT_FILES.into_iter().filter(|_| root.has_accounts);
        let container_files = OWN_FILES.into_iter().chain(accounts);
        let container_files =
            container_files.map(|file| (directory.join(file), format!("/{file}"), restriction));
        let ipc_mounts = [("/dev/shm", None)];
        let ipc_mounts = ipc_mounts
            .iter()
            .filter(|_| host_ipc && privileges == UnpackPrivileges::Root);
        let kernel_mounts = kernel_mounts.iter().chain(ipc_mounts);
        let kernel_mounts = kernel_mounts.filter(|(path, _)| {
            (*path != "/dev" || self.dev.is_none()) && Path::new(path).is_dir()
        });
        let sources = kernel_mounts
            .map(|(path, restriction)| (PathBuf::from(path), (*path).to_owned(), *restriction))
            .chain([(sandbox.to_owned(), SANDBOX.to_owned(), None)])
            .chain(container_files);
        let mut trees = Vec::new();
        for (from, to, restriction) in sources {
            let tree = match privileges {
                UnpackPrivileges::User => open_source(&from)?.into(),
                UnpackPrivileges::Root => clone_source(&from, restriction)?,
            };
            trees.push((tree, to.into(), restriction));
        }
        self.trees = trees;
        let Some(id_map) = launch.id_map.as_deref() else {
            return Ok(None);
        };
        let namespace = id_mapped::create(id_map)?;
        self.id_mapped = Some((
            id_map.clone(),
            Some(id_mapped::layers(layers, namespace.as_fd())?),
        ));
        Ok(Some(namespace))
    }

    /// The container's directory on the host.
    pub(super) fn directory(&self) -> PathBuf {
        Path::new(OsStr::from_bytes(&self.root.layers_dir)).join(&self.root.overlay_dir)
    }

    /// The settings that all containers of this root have in common; `None` if it serves only one.
    pub(super) fn shared_settings(&self) -> Option<RootFsSpec> {
        let root = &self.root;
        let is_plain = root.tmpfs.is_empty() && root.sysctls.is_empty() && root.hooks.is_empty();
        let is_private = self.init_is_pid_1 && !self.host_ipc && self.dev.is_some();
        // The files of an image at a path can change.
        (is_plain && is_private && !root.has_accounts).then(|| RootFsSpec {
            overlay_dir: String::new(),
            previous_container: None,
            ..root.clone()
        })
    }

    /// Closes the descriptors of everything that was mounted, except the sandbox's.
    pub(super) fn close_host_files(&mut self) {
        self.trees.retain(|(_, path, _)| path == Path::new(SANDBOX));
        if let Some((_, layers)) = &mut self.id_mapped {
            *layers = None;
        }
    }

    /// The descriptors that [`Self::close_host_files`] leaves open.
    pub(super) fn descriptors(&self) -> impl Iterator<Item = RawFd> {
        self.trees.iter().map(|(tree, ..)| tree.as_raw_fd())
    }

    /// The mount of the sandbox, after [`Self::close_host_files`].
    pub(super) fn take_sandbox(&mut self) -> Option<OwnedFd> {
        self.trees.pop().map(|(tree, ..)| tree)
    }

    /// Mounts the sandbox of another container in this root.
    pub(super) fn mount_sandbox(&mut self, tree: OwnedFd) -> Result<(), (SpawnStage, Errno)> {
        let root_error = |errno| (SpawnStage::Root, errno);
        let mount_point = open(SANDBOX, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty());
        sys::attach(tree.as_fd(), mount_point.map_err(root_error)?.as_fd()).map_err(root_error)?;
        self.trees.push((tree, SANDBOX.into(), None));
        let mut directories = self
            .root
            .directories
            .iter()
            .map(Path::new)
            .chain(self.working_dir.as_deref());
        if directories.all(Path::is_dir) {
            return Ok(());
        }
        sys::with_file_owner(self.owner(), || self.make_directories()).map_err(root_error)?
    }

    /// Clones the mounts that the launcher could only open.
    ///
    /// # Errors
    /// The errno of the failed call.
    pub(super) fn clone_in_namespace(&mut self) -> Result<(), Errno> {
        for (tree, _, restriction) in &mut self.trees {
            *tree = restricted(clone_reopened(tree)?, *restriction)?;
        }
        Ok(())
    }

    /// Switches from the host's root to the image's. The init calls this in its own mount
    /// namespace, after it has entered its network.
    ///
    /// # Errors
    /// The failed stage and the errno.
    pub(super) fn enter(&self) -> Result<(), (SpawnStage, Errno)> {
        let root_error = |errno| (SpawnStage::Root, errno);
        if !self.root.hooks.is_empty() {
            let _ = self
                .host_mounts
                .set(HostMounts::save_and_unshare().map_err(root_error)?);
        }
        let cgroups = self.cgroups.as_ref();
        let cgroups = cgroups.filter(|_| self.privileges == UnpackPrivileges::Root);
        let cgroups = cgroups
            .map(CgroupView::open)
            .transpose()
            .map_err(root_error)?;
        let directory = self
            .open_directory()
            .map_err(|errno| (SpawnStage::ImageDirectory, errno))?;
        let stage = directory
            .as_ref()
            .map_or(SpawnStage::Root, |_| SpawnStage::ImageDirectory);
        self.pivot(directory).map_err(|errno| (stage, errno))?;
        sys::with_file_owner(self.owner(), || self.populate(cgroups.as_ref()))
            .map_err(root_error)??;
        for sysctl in &self.root.sysctls {
            let path = Path::new("/proc/sys").join(sysctl.name.replace('.', "/"));
            fs::write(path, &sysctl.value)
                .map_err(|error| (SpawnStage::Sysctl, to_errno(error)))?;
        }
        Ok(())
    }

    /// The host ids of the container's root, if they are not the init's.
    pub(super) fn owner(&self) -> Option<(u32, u32)> {
        self.id_mapped.as_ref().map(|(id_map, _)| id_map.root())
    }

    /// The devices of the file systems that belong to the container alone. Valid until its volumes
    /// are mounted.
    pub(super) fn own_devices(&self) -> Vec<u64> {
        let tmpfs = self.root.tmpfs.iter().map(|tmpfs| tmpfs.path.as_str());
        let shm = (!self.host_ipc).then_some("/dev/shm");
        let dev = self.dev.as_ref().map(|_| "/dev");
        let mount_points = tmpfs.chain(shm).chain(dev).chain(["/"]);
        mount_points
            .filter_map(|mount_point| Some(fs::metadata(mount_point).ok()?.dev()))
            .collect()
    }

    /// Does `work`, which creates the mount point `path`: as the container's root on one of
    /// [`own_devices`](Self::own_devices), and as the host user in the sandbox or another volume.
    pub(super) fn as_mount_point_owner<T>(
        &self,
        path: &Path,
        own_devices: &[u64],
        work: impl FnOnce() -> Result<T, Errno>,
    ) -> Result<T, Errno> {
        let Some((id_map, _)) = &self.id_mapped else {
            return work();
        };
        let nearest = path.ancestors().find_map(|above| fs::metadata(above).ok());
        if nearest.is_some_and(|nearest| own_devices.contains(&nearest.dev())) {
            sys::with_file_owner(self.owner(), work)?
        } else {
            sys::with_fs_user(Some(&id_map.host_user()), work)?
        }
    }

    /// Sets up the standard mounts in the new root.
    fn populate(
        &self,
        cgroups: Option<&DetachedCgroupView<'_>>,
    ) -> Result<(), (SpawnStage, Errno)> {
        let root_error = |errno| (SpawnStage::Root, errno);
        let restricted_flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        let nothing: Option<&str> = None;
        let sandbox = SANDBOX_PATH.iter().filter(|_| self.id_mapped.is_some());
        for mount_point in ["/proc", "/sys", "/dev"]
            .iter()
            .chain(sandbox)
            .map(Path::new)
        {
            // A later mount could change where a link leads.
            if mount_point.is_symlink() {
                fs::remove_file(mount_point)
                    .map_err(to_errno)
                    .map_err(root_error)?;
            }
            make_dir(mount_point).map_err(root_error)?;
        }
        if self.privileges == UnpackPrivileges::Root {
            mount(
                Some("proc"),
                "/proc",
                Some("proc"),
                restricted_flags,
                nothing,
            )
            .map_err(root_error)?;
            mount_sys().map_err(root_error)?;
        }
        cgroups
            .map(DetachedCgroupView::mount)
            .transpose()
            .map_err(root_error)?;
        if let Some(dev) = &self.dev {
            dev.mount().map_err(|errno| (SpawnStage::Devices, errno))?;
        }
        for (tree, mount_point, _) in &self.trees {
            let mount_point =
                open_mount_point(mount_point, super::volumes::is_directory(tree.as_fd()))
                    .map_err(root_error)?;
            sys::attach(tree.as_fd(), mount_point.as_fd()).map_err(root_error)?;
        }
        if Path::new("/dev/pts").is_dir() {
            devices::mount_terminals().map_err(root_error)?;
        }
        let may_mount_queues = !self.host_ipc || self.privileges == UnpackPrivileges::Root;
        if may_mount_queues && Path::new("/dev/mqueue").is_dir() {
            mount(
                Some("mqueue"),
                "/dev/mqueue",
                Some("mqueue"),
                restricted_flags,
                nothing,
            )
            .map_err(root_error)?;
        }
        masks::mask().map_err(root_error)?;
        let id_map = self.id_mapped.as_ref().map(|(id_map, _)| id_map);
        for tmpfs in &self.root.tmpfs {
            mount_tmpfs(tmpfs, id_map).map_err(root_error)?;
        }
        self.make_directories()
    }

    fn make_directories(&self) -> Result<(), (SpawnStage, Errno)> {
        for directory in &self.root.directories {
            // The image may have a file there.
            let _ = make_dir(Path::new(directory));
        }
        if let Some(dir) = &self.working_dir {
            make_dir(dir).map_err(|errno| (SpawnStage::WorkingDir, errno))?;
        }
        Ok(())
    }

    /// Finishes the root after all mounts are in place.
    pub(super) fn finish(&self) -> Result<(), (SpawnStage, Errno)> {
        self.check_sandbox()?;
        if let Some(host) = self.host_mounts.get() {
            let ran = host.run(&self.root.hooks, &self.directory());
            ran.map_err(|errno| (SpawnStage::Hook, errno))?;
        }
        if self.init_is_pid_1 {
            link_main_streams().map_err(|errno| (SpawnStage::Mount, errno))?;
        }
        if self.root.read_only {
            sys::restrict_path(c"/", MountRestriction::ReadOnly)
                .map_err(|errno| (SpawnStage::Root, errno))?;
        }
        Ok(())
    }

    /// Fails if a volume covers the sandbox of a host user other than root.
    pub(super) fn check_sandbox(&self) -> Result<(), (SpawnStage, Errno)> {
        if self.id_mapped.is_some() && !self.has_sandbox_in_place() {
            return Err((SpawnStage::Sandbox, Errno::EBUSY));
        }
        Ok(())
    }

    /// Whether the sandbox's path still leads to the sandbox. No volume may cover it, because the
    /// init writes logs there as root.
    fn has_sandbox_in_place(&self) -> bool {
        let device = |path: &str| stat(path).map(|found| found.st_dev);
        let [mnt, mesos, sandbox] = SANDBOX_PATH;
        let tree = self
            .trees
            .iter()
            .find(|(_, mount_point, _)| mount_point == Path::new(sandbox));
        let (Some(Ok(tree)), Ok(sandbox_stat)) =
            (tree.map(|(tree, ..)| fstat(tree)), stat(sandbox))
        else {
            return false;
        };
        (tree.st_dev, tree.st_ino) == (sandbox_stat.st_dev, sandbox_stat.st_ino)
            && [mnt, mesos].map(device) == [device("/"); 2]
    }

    /// Opens the host's directory that is the image. An overlay accepts only mounts of this namespace.
    fn open_directory(&self) -> Result<Option<File>, Errno> {
        let user = self
            .id_mapped
            .as_ref()
            .map(|(id_map, _)| id_map.host_user());
        let open = |path| sys::open_image(AT_FDCWD, path, user.as_ref());
        self.root.directory.as_deref().map(open).transpose()
    }

    fn pivot(&self, directory: Option<File>) -> Result<(), Errno> {
        let layers_dir = Path::new(OsStr::from_bytes(&self.root.layers_dir));
        if let Some((_, Some(layers))) = &self.id_mapped {
            sys::attach(layers.as_fd(), open_mount_point(layers_dir, true)?.as_fd())?;
        }
        // Use paths relative to the layers directory: the kernel truncates long option lists, and
        // the work directory may have any name.
        chdir(layers_dir)?;
        let dir = &self.root.overlay_dir;
        // An image may contain a device file for one of the host's disks.
        let mut flags = MsFlags::MS_NODEV;
        let mut top = String::new();
        if let Some(directory) = &directory {
            flags |= MsFlags::MS_NOSUID;
            top = format!("/proc/self/fd/{}:", directory.as_raw_fd());
        }
        // The writable layer does not outlive its container. Without `volatile`, unmounting it would
        // sync the whole file system of the work directory.
        let options = format!(
            "lowerdir={top}{},upperdir={dir}/upper,workdir={dir}/work,volatile{}",
            self.root.layers.join(":"),
            self.privileges.overlay_options()
        );
        let merged = format!("{dir}/root");
        mount(
            Some("overlay"),
            merged.as_str(),
            Some("overlay"),
            flags,
            Some(options.as_str()),
        )?;
        chdir(merged.as_str())?;
        // The old root is briefly stacked on top of the new one, so it needs no mount point there.
        pivot_root(".", ".")?;
        umount2(".", MntFlags::MNT_DETACH)?;
        chdir("/")
    }
}

/// Makes `/proc/1/fd/N` the streams of the next process, which is the main one. Under Docker that is
/// process 1, and cron jobs and health checks write their logs there.
fn link_main_streams() -> Result<(), Errno> {
    let load = fs::read_to_string("/proc/loadavg").map_err(to_errno)?;
    let last = load.split_whitespace().last();
    let last: u32 = last.and_then(|pid| pid.parse().ok()).ok_or(Errno::EINVAL)?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount(
        Some("tmpfs"),
        "/proc/1/fd",
        Some("tmpfs"),
        flags,
        Some("mode=555,size=4k"),
    )?;
    for fd in 0..3 {
        let main = format!("/proc/{}/fd/{fd}", last + 1);
        symlink(main, format!("/proc/1/fd/{fd}")).map_err(to_errno)?;
    }
    sys::restrict_path(c"/proc/1/fd", MountRestriction::ReadOnly)
}

/// Mounts `/sys`, which shows the interfaces of this process's network.
pub(super) fn mount_sys() -> Result<(), Errno> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC | MsFlags::MS_RDONLY;
    mount(Some("sysfs"), "/sys", Some("sysfs"), flags, None::<&str>)
}

/// Replaces the writable directories that an earlier container's overlay may still use.
fn renew_overlay(directory: &Path, previous_container: &str) -> std::io::Result<()> {
    for name in ["upper", "work"] {
        let path = directory.join(name);
        let old = fs::metadata(&path)?;
        fs::rename(&path, path.with_extension(previous_container))?;
        fs::create_dir(&path)?;
        chown(&path, Some(old.uid()), Some(old.gid()))?;
    }
    Ok(())
}
