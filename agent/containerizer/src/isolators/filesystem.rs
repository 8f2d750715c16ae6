//! `filesystem/linux`: private mounts. A container has its own `/proc` and its volumes, and cannot
//! change kernel settings through `/proc` or its limits through `/sys/fs/cgroup`.
//!
//! The launcher first enters its own mount namespace, which receives the host's new mounts and
//! propagates none back. Mounts that isolators make there for all containers are invisible to other
//! processes.

use std::ffi::{CStr, OsStr};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use super::super::protocol::messages::{LaunchRequest, RootFsSpec};
use super::super::sys;
use super::super::sys::{Hardening, MountRestriction, SpawnStage};
use super::cgroup_view::CgroupView;
use super::cgroups::ContainerCgroups;
use super::error::{IsolateError, IsolatorProbeError};
use super::mount_paths::to_errno;
use super::project_mount::MountedProject;
use super::root::RootFs;
use super::spec::{IsolationSpec, MountTarget, Mounts};
use super::{Isolate, IsolatorHost, mount_paths, namespaces, populate, secret, warm_root};
use crate::isolation::Isolator;
use crate::spec::image::default_shm_bytes;

/// Kernel settings that root can change without any capability, and so escape isolation
/// (`/proc/sys/kernel/core_pattern` names a program that the kernel runs as root).
const READ_ONLY_IN_PROC: [&CStr; 5] = [
    c"/proc/sys",
    c"/proc/sysrq-trigger",
    c"/proc/irq",
    c"/proc/bus",
    c"/proc/fs",
];

/// The sandbox directory that a task sees as `/tmp`.
const TMP: &str = crate::fetcher::TEMPORARY_DIRECTORY;

#[derive(Debug)]
pub(super) struct Filesystem {
    /// Whether every container gets a private `/tmp`.
    own_tmp: bool,
}

impl Filesystem {
    pub(super) const fn new(own_tmp: bool) -> Self {
        Self { own_tmp }
    }
}

impl Isolate for Filesystem {
    fn isolator(&self) -> Isolator {
        Isolator::FilesystemLinux
    }

    fn probe(&mut self, host: &mut IsolatorHost) -> Result<String, IsolatorProbeError> {
        let flags = CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWPID;
        let trial = || {
            let mounted = make_mounts_slave()
                .and_then(|()| mount_proc())
                .and_then(|()| protect_proc());
            mounted.map_or_else(|errno| errno as i32, |()| 0)
        };
        namespaces::try_once(flags, trial).map_err(|error| match error.reported_errno() {
            Some(errno) => IsolatorProbeError::PrivateProc { errno },
            None => error.into(),
        })?;
        unshare(CloneFlags::CLONE_NEWNS)
            .and_then(|()| make_mounts_slave())
            .map_err(|errno| IsolatorProbeError::MountNamespace { errno })?;
        host.own_mounts = true;
        Ok(if self.own_tmp {
            "private /proc and /tmp, read-only /proc/sys and /sys, volumes".to_owned()
        } else {
            "private /proc, read-only /proc/sys and /sys, volumes".to_owned()
        })
    }

    fn isolate(
        &mut self,
        launch: &LaunchRequest,
        spec: &mut IsolationSpec,
    ) -> Result<(), IsolateError> {
        spec.namespaces |= CloneFlags::CLONE_NEWNS;
        let is_root = launch.user.as_ref().is_none_or(|user| user.uid == 0);
        let confinement = launch.confinement.as_ref();
        let shm_bytes = confinement.and_then(|c| c.shm_bytes);
        let has_pids = spec.namespaces.contains(CloneFlags::CLONE_NEWPID);
        let mut mounts = Mounts {
            own_proc: has_pids || launch.pod.is_some(),
            protect_proc: is_root || launch.root.is_some(),
            shm_bytes,
            tmp: None,
            project: MountedProject::of(launch),
            volumes: Vec::new(),
            account_files: launch
                .account_files
                .as_deref()
                .map(|path| OsStr::from_bytes(path).into()),
            dev: None,
            root: None,
            cloned_by_init: false,
        };
        if let Some(root) = &launch.root {
            let mut root = RootFs::new(launch, root);
            root.init_is_pid_1 = has_pids;
            mounts.root = Some(root);
            // The image's root mounts its own `/proc` and `/sys`.
            mounts.own_proc = false;
            if !confinement.is_some_and(|c| c.host_ipc) {
                mounts.shm_bytes =
                    shm_bytes.or_else(|| Some(default_shm_bytes(launch.memory_bytes)));
            }
        } else {
            spec.hardening.sys_read_only = is_root;
            if self.own_tmp || confinement.is_some_and(|c| c.prefers_private_tmp) {
                mounts.tmp = Some(own_tmp(launch)?);
            }
        }
        // The user chooses the mount point, where a setuid program could find a library.
        spec.hardening.no_new_privs |= mounts.project.is_some();
        spec.mounts = Some(mounts);
        Ok(())
    }
}

/// Whether a container has asked for `privileged`, and the operator lets it administer the host. It
/// could make `/proc/sys` writable by itself.
pub(super) fn is_privileged(launch: &LaunchRequest, hardening: &Hardening) -> bool {
    let has_asked = (launch.confinement.as_ref()).is_some_and(|it| {
        it.seccomp_unconfined && it.added_capabilities == allotment_images::run_options::UNLIMITED
    });
    let is_on_host = launch.id_map.is_none() && launch.rootless.is_none();
    has_asked && is_on_host && hardening.capabilities.is_some() && !hardening.denies_sys_admin()
}

/// Moves this process into a new mount namespace with a `/proc` for its current PID namespace.
pub(in super::super) fn remount_proc() -> Result<(), Errno> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    make_mounts_slave()?;
    mount_proc()
}

/// Makes all mounts slaves: the host's new mounts still propagate in, and none propagate out.
pub(super) fn make_mounts_slave() -> Result<(), Errno> {
    let nothing: Option<&str> = None;
    mount(
        nothing,
        "/",
        nothing,
        MsFlags::MS_REC | MsFlags::MS_SLAVE,
        nothing,
    )
}

fn mount_proc() -> Result<(), Errno> {
    let nothing: Option<&str> = None;
    mount(
        Some("proc"),
        "/proc",
        Some("proc"),
        MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC,
        nothing,
    )
}

fn protect_proc() -> Result<(), Errno> {
    let nothing: Option<&str> = None;
    for path in READ_ONLY_IN_PROC {
        match mount(Some(path), path, nothing, MsFlags::MS_BIND, nothing) {
            // Not every kernel has all of them.
            Err(Errno::ENOENT) => continue,
            other => other?,
        }
        sys::restrict_path(path, MountRestriction::ReadOnly)?;
    }
    Ok(())
}

/// Prepares the directory that becomes `/tmp`, and the sandbox too if it is below the host's
/// `/tmp`.
fn own_tmp(launch: &LaunchRequest) -> Result<PrivateTmp, IsolateError> {
    let sandbox = sandbox_path(launch);
    let directory = sandbox.join(TMP);
    let created = (|| -> io::Result<PrivateTmp> {
        if let Err(error) = fs::create_dir(&directory)
            && error.kind() != io::ErrorKind::AlreadyExists
        {
            return Err(error);
        }
        // The sandbox's owner may have put a symlink there.
        let no_link = nix::libc::O_NOFOLLOW | nix::libc::O_DIRECTORY;
        let opened = File::options()
            .read(true)
            .custom_flags(no_link)
            .open(&directory)?;
        opened.set_permissions(fs::Permissions::from_mode(0o1777))?;
        let tree =
            |path: &Path| -> io::Result<_> { Ok(sys::clone_tree(File::open(path)?.as_fd())?) };
        let path_in_tmp = sandbox.strip_prefix("/tmp").ok();
        Ok(PrivateTmp {
            tree: sys::clone_tree(opened.as_fd())?,
            sandbox: match path_in_tmp {
                Some(_) => Some((tree(sandbox)?, sandbox.to_owned())),
                None => None,
            },
        })
    })();
    created.map_err(|error| IsolateError::PrivateTmp { error })
}

/// The detached mounts for a container's private `/tmp`.
#[derive(Debug)]
pub(super) struct PrivateTmp {
    tree: OwnedFd,
    sandbox: Option<(OwnedFd, PathBuf)>,
}

pub(super) fn sandbox_path(launch: &LaunchRequest) -> &Path {
    Path::new(OsStr::from_bytes(&launch.directory))
}

impl Mounts {
    /// Adds the parts that depend on the other isolators' results.
    pub(super) fn complete(
        &mut self,
        hardening: &Hardening,
        view: &CgroupView,
        group: Option<&ContainerCgroups>,
    ) {
        if let Some(root) = &mut self.root {
            root.cgroups = Some(view.for_container(group));
        }
        let image_dev = self.root.as_mut().and_then(|root| root.dev.as_mut());
        if let Some(dev) = image_dev.or(self.dev.as_mut()) {
            dev.guard_against(hardening);
        }
    }

    /// Clones the mounts that the launcher could only open. The init calls this in its own mount
    /// namespace, before changing anything there.
    ///
    /// # Errors
    /// The failed stage and the errno.
    pub(in super::super) fn clone_in_namespace(&mut self) -> Result<(), (SpawnStage, Errno)> {
        if !self.cloned_by_init {
            return Ok(());
        }
        for volume in &mut self.volumes {
            let cloned = if volume.is_secret {
                volume
                    .tree
                    .try_clone()
                    .map_err(to_errno)
                    .and_then(secret::memfd_to_tmpfs)
            } else {
                let tree = mount_paths::clone_reopened(&volume.tree);
                tree.and_then(|tree| sys::restrict(tree.as_fd(), volume.restriction).map(|()| tree))
            };
            volume.tree = cloned.map_err(|errno| (SpawnStage::Volume, errno))?;
        }
        if let Some(root) = &mut self.root {
            root.clone_in_namespace()
                .map_err(|errno| (SpawnStage::Root, errno))?;
        }
        Ok(())
    }

    /// Sets up the mounts that this init's later containers also use. The init calls this in its
    /// own mount namespace, before any task program runs there.
    ///
    /// # Errors
    /// The failed stage and the errno.
    pub(in super::super) fn mount_base(&self) -> Result<(), (SpawnStage, Errno)> {
        let stage_error = |stage| move |errno| (stage, errno);
        if let Some(root) = &self.root {
            root.enter()?;
        }
        if self.own_proc {
            mount_proc().map_err(stage_error(SpawnStage::Mount))?;
        }
        if self.protect_proc {
            protect_proc().map_err(stage_error(SpawnStage::Mount))?;
        }
        if let Some(directory) = &self.account_files {
            mount_account_files(directory).map_err(stage_error(SpawnStage::Mount))?;
        }
        Ok(())
    }

    /// Sets up the mounts that belong to one container only.
    ///
    /// # Errors
    /// The failed stage and the errno.
    pub(in super::super) fn mount_per_container(&self) -> Result<(), (SpawnStage, Errno)> {
        let stage_error = |stage| move |errno| (stage, errno);
        if let Some(dev) = &self.dev {
            dev.replace_shared()
                .map_err(stage_error(SpawnStage::Devices))?;
        }
        if let Some(bytes) = self.shm_bytes {
            let owner = self.root.as_ref().and_then(RootFs::owner);
            let mounted = sys::with_file_owner(owner, || mount_shm(bytes));
            mounted
                .and_then(|mounted| mounted)
                .map_err(stage_error(SpawnStage::Mount))?;
        }
        if let Some(tmp) = &self.tmp {
            tmp.mount().map_err(stage_error(SpawnStage::Mount))?;
        }
        self.mount_volumes()?;
        if let Some(project) = &self.project {
            project.mount().map_err(stage_error(SpawnStage::Mount))?;
        }
        self.root.as_ref().map_or(Ok(()), RootFs::finish)
    }

    pub(super) fn mount_volumes(&self) -> Result<(), (SpawnStage, Errno)> {
        let stage_error = |stage| move |errno| (stage, errno);
        if self.volumes.is_empty() {
            return Ok(());
        }
        // Before any volume hides a part of the image.
        for volume in &self.volumes {
            if let (Some(directory), MountTarget::Image(path)) = (&volume.populate, &volume.target)
            {
                populate::copy_if_empty(directory.as_fd(), path)
                    .map_err(stage_error(SpawnStage::Populate))?;
            }
        }
        let own_devices = self
            .root
            .as_ref()
            .map(RootFs::own_devices)
            .unwrap_or_default();
        let open_target = |target: &MountTarget, directory| match (target, &self.root) {
            (MountTarget::Image(path), Some(root)) => {
                root.as_mount_point_owner(path, &own_devices, || open_target(target, directory))
            }
            _ => open_target(target, directory),
        };
        for volume in &self.volumes {
            if volume.is_secret {
                let mount_point =
                    open_target(&volume.target, false).map_err(stage_error(SpawnStage::Volume))?;
                secret::mount_file(volume.tree.as_fd(), mount_point.as_fd())
                    .map_err(stage_error(SpawnStage::Volume))?;
                continue;
            }
            let directory = super::volumes::is_directory(volume.tree.as_fd());
            let target =
                open_target(&volume.target, directory).map_err(stage_error(SpawnStage::Volume))?;
            sys::attach(volume.tree.as_fd(), target.as_fd())
                .map_err(stage_error(SpawnStage::Volume))?;
        }
        Ok(())
    }

    pub(in super::super) const fn has_image(&self) -> bool {
        self.root.is_some()
    }

    /// Whether [`Self::mount_per_container`] mounts anything.
    pub(in super::super) fn has_per_container_mounts(&self) -> bool {
        self.has_image()
            || self.project.is_some()
            || (self.layout()).is_none_or(|layout| layout.own_tmp || layout.shm_bytes.is_some())
    }

    /// Closes the descriptors of the mounted trees.
    pub(in super::super) fn close_trees(&mut self) {
        self.tmp = None;
        self.volumes.clear();
    }

    /// The mount settings that must be equal for all containers of a reused init; `None` if this
    /// container has mounts that are unique to it.
    pub(in super::super) fn layout(&self) -> Option<MountLayout> {
        let image = match &self.root {
            Some(root) => Some((
                root.shared_settings()?,
                warm_root::volume_layout(&self.volumes)?,
            )),
            None => None,
        };
        let is_plain = image.is_some() || self.volumes.is_empty() && self.dev.is_none();
        is_plain.then(|| MountLayout {
            image,
            own_proc: self.own_proc,
            protect_proc: self.protect_proc,
            shm_bytes: self.shm_bytes,
            own_tmp: self.tmp.is_some(),
            has_project: self.project.is_some(),
            account_files: self.account_files.clone(),
        })
    }

    /// The mounts of this container that a reused init needs: its `/tmp`, and the sandbox if that is
    /// below the host's `/tmp`. For an image, see [`warm_root::trees`].
    ///
    /// # Errors
    /// A mount cannot be cloned.
    pub(in super::super) fn trees(
        &self,
        launch: &LaunchRequest,
        group: Option<&ContainerCgroups>,
    ) -> Result<Vec<OwnedFd>, IsolateError> {
        if let Some(root) = &self.root {
            return warm_root::trees(launch, (root, &self.volumes), group);
        }
        let trees = self.tmp.iter().flat_map(|tmp| {
            std::iter::once(&tmp.tree).chain(tmp.sandbox.iter().map(|(tree, _)| tree))
        });
        let trees: io::Result<_> = trees.map(OwnedFd::try_clone).collect();
        trees.map_err(|error| IsolateError::PrivateTmp { error })
    }

    /// Adopts the [`trees`](Self::trees) received from another process, for the container of
    /// `launch`.
    pub(in super::super) fn adopt_trees(
        &mut self,
        mut trees: impl Iterator<Item = OwnedFd>,
        launch: &LaunchRequest,
    ) {
        let sandbox = sandbox_path(launch);
        self.project = MountedProject::of(launch);
        self.tmp = trees.next().map(|tree| PrivateTmp {
            tree,
            sandbox: trees.next().map(|tree| (tree, sandbox.to_owned())),
        });
    }
}

/// The mount settings that containers must have in common to share an init.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) struct MountLayout {
    /// The root, and the mount points of the volumes in it.
    image: Option<(RootFsSpec, Vec<warm_root::VolumeLayout>)>,
    account_files: Option<PathBuf>,
    own_proc: bool,
    protect_proc: bool,
    shm_bytes: Option<u64>,
    own_tmp: bool,
    has_project: bool,
}

impl PrivateTmp {
    fn mount(&self) -> Result<(), Errno> {
        let open_path = |path: &Path| {
            let open_how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC);
            openat2(AT_FDCWD, path, open_how)
        };
        sys::attach(self.tree.as_fd(), open_path(Path::new("/tmp"))?.as_fd())?;
        if let Some((tree, path)) = &self.sandbox {
            fs::create_dir_all(path).map_err(to_errno)?;
            sys::attach(tree.as_fd(), open_path(path)?.as_fd())?;
        }
        Ok(())
    }
}

/// Lets programs of a dynamic account find its name.
fn mount_account_files(directory: &Path) -> Result<(), Errno> {
    let nothing: Option<&str> = None;
    for name in ["passwd", "group"] {
        let (from, to) = (directory.join(name), Path::new("/etc").join(name));
        mount(Some(&from), &to, nothing, MsFlags::MS_BIND, nothing)?;
    }
    Ok(())
}

fn mount_shm(bytes: u64) -> Result<(), Errno> {
    let size = if bytes == 0 {
        String::new()
    } else {
        format!(",size={bytes}")
    };
    mount(
        Some("shm"),
        "/dev/shm",
        Some("tmpfs"),
        MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
        Some(format!("mode=1777{size}").as_str()),
    )
}

/// Opens a volume's mount point in this namespace. Symlinks are not followed in paths that a task
/// could have prepared, so the mount point is the one that was checked (runc's CVE-2021-30465).
fn open_target(target: &MountTarget, directory: bool) -> Result<OwnedFd, Errno> {
    let resolve = ResolveFlag::RESOLVE_NO_MAGICLINKS;
    let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
    match target {
        MountTarget::Sandbox { sandbox, path } => {
            let root = openat2(
                AT_FDCWD,
                sandbox,
                OpenHow::new().flags(flags | OFlag::O_DIRECTORY),
            )?;
            let resolve = resolve | ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS;
            openat2(&root, path, OpenHow::new().flags(flags).resolve(resolve))
        }
        MountTarget::Image(path) => mount_paths::open_mount_point(path, directory),
        MountTarget::Host(path) => {
            openat2(AT_FDCWD, path, OpenHow::new().flags(flags).resolve(resolve))
        }
    }
}
