//! `volume/host_path` and `volume/sandbox_path`.
//!
//! A volume is opened and checked before the container exists, and the opened descriptor is
//! mounted, so swapping a symlink afterwards has no effect (runc's CVE-2021-30465). Host paths,
//! with symlinks resolved, must be below a directory that the operator allows for tasks. A
//! container without a mount namespace gets sandbox volumes as symlinks, and no other volumes.
//!
//! An enclosed container may mount what its parent, which has no image, can open anyway.

use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::{Mode, SFlag, fstat, mkdirat};
use nix::sys::statfs::{
    CGROUP_SUPER_MAGIC, CGROUP2_SUPER_MAGIC, PROC_SUPER_MAGIC, SYSFS_MAGIC, fstatfs,
};
use nix::unistd::{Gid, Uid, fchownat};

use super::super::protocol::messages::{LaunchRequest, LauncherSetup};
use super::super::sys;
use super::super::sys::MountRestriction;
use super::error::{HostTargetError, IsolateError, IsolatorProbeError, VolumeMountError};
use super::spec::{MountTarget, PreparedVolume};
use super::{Isolate, IsolationSpec, IsolatorHost, secret};
use crate::isolation::Isolator;
use crate::spec::confinement::{ContainerVolume, MountSource};
use crate::spec::image::SANDBOX;

/// The isolator for one kind of volume.
#[derive(Debug)]
pub(super) struct VolumeIsolator {
    isolator: Isolator,
    /// The host directories that tasks may mount from.
    host_paths: Vec<PathBuf>,
    has_mount_namespace: bool,
    /// Whether every container has a private `/tmp`.
    own_tmp: bool,
}

impl VolumeIsolator {
    pub(super) fn new(isolator: Isolator, set_up: &LauncherSetup) -> Self {
        Self {
            isolator,
            host_paths: set_up.host_path_volumes.iter().map(PathBuf::from).collect(),
            has_mount_namespace: false,
            own_tmp: set_up.own_tmp,
        }
    }

    fn handles(&self, volume: &ContainerVolume) -> bool {
        match volume.source {
            Some(MountSource::Host(_)) => self.isolator == Isolator::VolumeHostPath,
            Some(MountSource::Sandbox(_) | MountSource::Parent(_) | MountSource::Persistent(_)) => {
                self.isolator == Isolator::VolumeSandboxPath
            }
            Some(
                MountSource::Secret(_)
                | MountSource::Named(_)
                | MountSource::Driver(_)
                | MountSource::External(_),
            ) => self.isolator == Isolator::VolumeSandboxPath,
            Some(MountSource::Shared(_)) | None => false,
        }
    }

    fn add(
        &self,
        launch: &LaunchRequest,
        volume: &ContainerVolume,
        spec: &mut IsolationSpec,
    ) -> Result<(), VolumeMountError> {
        let owner = MountPointOwner::for_launch(launch);
        let sandbox_path = bytes_to_path(&launch.directory);
        let sandbox = open_directory(&sandbox_path)
            .map_err(|errno| VolumeMountError::OpenSandbox { errno })?;
        let cloned_by_init = spec.mounts.as_ref().is_some_and(|m| m.cloned_by_init);
        let (source, path, is_secret) = match &volume.source {
            Some(MountSource::Secret(secret)) => {
                let file = if cloned_by_init {
                    secret::create_memfd(secret)
                } else {
                    secret::create_tmpfs(secret)
                };
                (file?, PathBuf::new(), true)
            }
            _ => {
                let opened = self.open_source(launch, volume, sandbox.as_fd(), &sandbox_path);
                let (source, path) = opened?;
                (source, path, false)
            }
        };
        let Some(mounts) = &mut spec.mounts else {
            return link_in_sandbox(volume, sandbox.as_fd(), &path, owner);
        };
        let target = prepare_target(launch, volume, !is_secret && is_directory(source.as_fd()))?;
        let restriction = mount_restriction(volume);
        let populate = volume.populate.then(|| source.try_clone()).transpose();
        let populate = populate.map_err(|error| VolumeMountError::DuplicateDescriptor {
            path: path.clone(),
            error,
        })?;
        let tree = if is_secret || cloned_by_init {
            source
        } else {
            sys::clone_tree(source.as_fd())
                .and_then(|tree| sys::restrict(tree.as_fd(), restriction).map(|()| tree))
                .map_err(|errno| VolumeMountError::Mount { path, errno })?
        };
        mounts.volumes.push(PreparedVolume {
            tree,
            target,
            restriction,
            is_secret,
            populate,
        });
        // Deeper mount points are mounted later.
        mounts.volumes.sort_by_key(|mounted| mounted.target.depth());
        Ok(())
    }

    fn open_source(
        &self,
        launch: &LaunchRequest,
        volume: &ContainerVolume,
        sandbox: BorrowedFd<'_>,
        sandbox_path: &Path,
    ) -> Result<(OwnedFd, PathBuf), VolumeMountError> {
        let owner = MountPointOwner::for_launch(launch);
        match &volume.source {
            Some(MountSource::Host(path)) => {
                let (path, user) = (Path::new(path), launch.host_user());
                let opened = match launch.enclosing {
                    Some(_) => self.open_as_parent(path, volume.read_only, user.as_ref())?,
                    None => self.open_host(path, volume.read_only, user.as_ref())?,
                };
                Ok((opened, path.to_owned()))
            }
            Some(MountSource::Sandbox(path)) => open_in_sandbox(sandbox, sandbox_path, path, owner),
            Some(MountSource::Parent(path)) => {
                // `<executor's sandbox>/containers/<container>`.
                let executor_sandbox = sandbox_path.ancestors().nth(2).unwrap_or(sandbox_path);
                let parent = open_directory(executor_sandbox)
                    .map_err(|errno| VolumeMountError::OpenExecutorSandbox { errno })?;
                open_in_sandbox(parent.as_fd(), executor_sandbox, path, owner)
            }
            Some(MountSource::Persistent(path)) => {
                let path = Path::new(path);
                let opened = open_directory(path)
                    .map_err(|errno| VolumeMountError::OpenPersistent { errno })?;
                Ok((opened, path.to_owned()))
            }
            Some(MountSource::Driver(path)) => {
                let open_how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC);
                let opened = openat2(AT_FDCWD, path.as_str(), open_how).map_err(|errno| {
                    VolumeMountError::OpenDriverFile {
                        path: path.clone(),
                        errno,
                    }
                })?;
                Ok((opened, path.into()))
            }
            Some(
                MountSource::Secret(_)
                | MountSource::Named(_)
                | MountSource::External(_)
                | MountSource::Shared(_),
            )
            | None => Err(VolumeMountError::NoSource),
        }
    }

    /// Opens the source of a host path volume, which must be in an allowed directory. The part
    /// below that directory is opened as `user`, and created if it is missing.
    fn open_host(
        &self,
        path: &Path,
        is_read_only: bool,
        user: Option<&(u32, u32, Vec<u32>)>,
    ) -> Result<OwnedFd, VolumeMountError> {
        let allowed = self.host_paths.iter().filter_map(|root| {
            let below = path.strip_prefix(root).ok()?;
            Some((root, below))
        });
        // If allowed directories are nested, symlinks must stay within the innermost one.
        let (root, below) = allowed
            .max_by_key(|(root, _)| root.components().count())
            .ok_or_else(|| VolumeMountError::HostPathNotAllowed {
                path: path.to_owned(),
                allowed: self.host_paths.clone(),
            })?;
        let opened = open_directory(root)
            .and_then(|root| sys::with_fs_user(user, || open_or_make(root.as_fd(), below))?);
        let opened = opened.map_err(|errno| match errno {
            Errno::EXDEV | Errno::ELOOP => VolumeMountError::HostPathEscapes {
                path: path.to_owned(),
                root: root.clone(),
            },
            Errno::EACCES => VolumeMountError::HostPathDenied {
                path: path.to_owned(),
            },
            errno => VolumeMountError::OpenHostPath {
                path: path.to_owned(),
                errno,
            },
        })?;
        unless_kernel_writable(opened, path, is_read_only)
    }

    /// Opens an existing path as `user`, unless a task without an image sees something else there.
    fn open_as_parent(
        &self,
        path: &Path,
        is_read_only: bool,
        user: Option<&(u32, u32, Vec<u32>)>,
    ) -> Result<OwnedFd, VolumeMountError> {
        let failed = |errno| VolumeMountError::OpenHostPath {
            path: path.to_owned(),
            errno,
        };
        let open = |flags| {
            let open_how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC | flags);
            let resolve = ResolveFlag::RESOLVE_NO_MAGICLINKS;
            openat2(AT_FDCWD, path, open_how.resolve(resolve))
        };
        // Only a lookup for a directory triggers an automount at the end of the path.
        let opened = sys::with_fs_user(user, || {
            open(OFlag::O_DIRECTORY).or_else(|_| open(OFlag::empty()))
        });
        let opened = opened.and_then(|opened| opened).map_err(failed)?;
        let link = format!("/proc/self/fd/{}", opened.as_raw_fd());
        let real = PathBuf::from(nix::fcntl::readlink(link.as_str()).map_err(failed)?);
        let is_private = real.parent().is_none()
            || real.starts_with("/proc")
            || real.starts_with("/dev") && !real.starts_with("/dev/shm")
            || (self.own_tmp && real.starts_with("/tmp"));
        if is_private {
            let path = path.to_owned();
            return Err(VolumeMountError::HostPathIsPrivate { path });
        }
        unless_kernel_writable(opened, path, is_read_only)
    }
}

fn unless_kernel_writable(
    opened: OwnedFd,
    path: &Path,
    is_read_only: bool,
) -> Result<OwnedFd, VolumeMountError> {
    if !is_read_only && is_kernel_fs(opened.as_fd()) {
        let path = path.to_owned();
        return Err(VolumeMountError::HostPathOnKernelFs { path });
    }
    Ok(opened)
}

impl Isolate for VolumeIsolator {
    fn isolator(&self) -> Isolator {
        self.isolator
    }

    fn probe(&mut self, host: &mut IsolatorHost) -> Result<String, IsolatorProbeError> {
        self.has_mount_namespace = host.own_mounts;
        match (self.isolator, self.has_mount_namespace) {
            (Isolator::VolumeHostPath, false) => Err(IsolatorProbeError::NeedsFilesystemIsolator),
            (Isolator::VolumeHostPath, true) if self.host_paths.is_empty() => {
                Ok("no host directory is allowed for tasks".to_owned())
            }
            (Isolator::VolumeHostPath, true) => {
                for root in &self.host_paths {
                    open_directory(root).map_err(|errno| IsolatorProbeError::HostPathRoot {
                        path: root.clone(),
                        errno,
                    })?;
                }
                let directories: Vec<String> = self
                    .host_paths
                    .iter()
                    .map(|root| root.display().to_string())
                    .collect();
                Ok(format!("host paths under {}", directories.join(", ")))
            }
            (_, true) => Ok("sandbox directories mounted at other paths".to_owned()),
            (_, false) => {
                Ok("sandbox directories as symbolic links, without read-only support".to_owned())
            }
        }
    }

    fn isolate(
        &mut self,
        launch: &LaunchRequest,
        spec: &mut IsolationSpec,
    ) -> Result<(), IsolateError> {
        let volumes = launch.confinement.iter().flat_map(|c| &c.volumes);
        for volume in volumes.filter(|volume| self.handles(volume)) {
            self.add(launch, volume, spec)?;
        }
        Ok(())
    }
}

/// A volume's mount point. In the sandbox it is created, as a directory if `directory` is set and
/// otherwise as a file.
pub(super) fn prepare_target(
    launch: &LaunchRequest,
    volume: &ContainerVolume,
    directory: bool,
) -> Result<MountTarget, VolumeMountError> {
    let target = Path::new(&volume.container_path);
    if target.is_absolute() && launch.root.is_some() {
        return Ok(MountTarget::Image(target.to_owned()));
    }
    if target.is_absolute() {
        check_host_target(target)?;
        return Ok(MountTarget::Host(target.to_owned()));
    }
    let sandbox = bytes_to_path(&launch.directory);
    let created = open_directory(&sandbox).and_then(|sandbox| {
        make_below(
            sandbox.as_fd(),
            target,
            directory,
            MountPointOwner::for_launch(launch),
        )
    });
    created.map_err(|errno| VolumeMountError::MountPoint {
        path: target.to_owned(),
        errno,
    })?;
    Ok(MountTarget::Sandbox {
        sandbox: match &launch.root {
            Some(_) => PathBuf::from(SANDBOX),
            None => sandbox,
        },
        path: target.to_owned(),
    })
}

pub(super) const fn mount_restriction(volume: &ContainerVolume) -> MountRestriction {
    if volume.read_only {
        MountRestriction::ReadOnlyNoSuidNoDev
    } else {
        MountRestriction::NoSuidNoDev
    }
}

impl MountTarget {
    pub(super) fn depth(&self) -> usize {
        match self {
            Self::Sandbox { path, .. } | Self::Host(path) | Self::Image(path) => {
                path.components().count()
            }
        }
    }
}

/// The owner of new directories.
#[derive(Debug, Clone, Copy)]
struct MountPointOwner(Option<(u32, u32)>);

impl MountPointOwner {
    fn for_launch(launch: &LaunchRequest) -> Self {
        Self(match &launch.id_map {
            Some(id_map) => Some((id_map.uids.host, id_map.gids.host)),
            None => launch.user.as_ref().map(|user| (user.uid, user.gid)),
        })
    }

    fn chown(self, directory: BorrowedFd<'_>, name: &Path) -> Result<(), Errno> {
        let Some((uid, gid)) = self.0 else {
            return Ok(());
        };
        let (uid, gid) = (Uid::from_raw(uid), Gid::from_raw(gid));
        fchownat(
            directory,
            name,
            Some(uid),
            Some(gid),
            AtFlags::AT_SYMLINK_NOFOLLOW,
        )
    }
}

fn bytes_to_path(bytes: &[u8]) -> PathBuf {
    PathBuf::from(std::ffi::OsStr::from_bytes(bytes))
}

fn open_directory(path: &Path) -> Result<OwnedFd, Errno> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    openat2(AT_FDCWD, path, OpenHow::new().flags(flags))
}

/// Opens an existing path, following symlinks only while they stay below `root`.
fn open_below(root: BorrowedFd<'_>, path: &Path) -> Result<OwnedFd, Errno> {
    let path = if path.as_os_str().is_empty() {
        Path::new(".")
    } else {
        path
    };
    let resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS;
    let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
    openat2(root, path, OpenHow::new().flags(flags).resolve(resolve))
}

/// Like `open_below`, but creates missing directories, as Docker does.
fn open_or_make(root: BorrowedFd<'_>, path: &Path) -> Result<OwnedFd, Errno> {
    for above in path.ancestors() {
        let opened = match open_below(root, above) {
            Err(Errno::ENOENT) => continue,
            other => other?,
        };
        let missing = path.strip_prefix(above).map_err(|_| Errno::EINVAL)?;
        if missing.as_os_str().is_empty() {
            return Ok(opened);
        }
        // A new directory in a cgroup hierarchy would be a new cgroup.
        if is_kernel_fs(opened.as_fd()) {
            break;
        }
        return make_below(opened.as_fd(), missing, true, MountPointOwner(None));
    }
    Err(Errno::ENOENT)
}

/// Creates a path component by component without following symlinks. The last component is a file
/// unless `directory` is set.
fn make_below(
    root: BorrowedFd<'_>,
    path: &Path,
    directory: bool,
    owner: MountPointOwner,
) -> Result<OwnedFd, Errno> {
    let resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS;
    let open = |parent: BorrowedFd<'_>, name: &Path| {
        let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
        openat2(parent, name, OpenHow::new().flags(flags).resolve(resolve))
    };
    let mut parent = open(root, Path::new("."))?;
    let mut parts = path.components().peekable();
    while let Some(part) = parts.next() {
        let name = Path::new(part.as_os_str());
        if directory || parts.peek().is_some() {
            match mkdirat(&parent, name, Mode::from_bits_truncate(0o755)) {
                Err(Errno::EEXIST) => {}
                other => {
                    other?;
                    owner.chown(parent.as_fd(), name)?;
                }
            }
        } else {
            let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
            let open_how = OpenHow::new()
                .flags(flags)
                .mode(Mode::from_bits_truncate(0o644))
                .resolve(resolve);
            match openat2(&parent, name, open_how) {
                Err(Errno::EEXIST) => {}
                other => {
                    other?;
                    owner.chown(parent.as_fd(), name)?;
                }
            }
        }
        parent = open(parent.as_fd(), name)?;
    }
    Ok(parent)
}

pub(super) fn is_directory(fd: BorrowedFd<'_>) -> bool {
    fstat(fd).is_ok_and(|stat| {
        SFlag::from_bits_truncate(stat.st_mode & SFlag::S_IFMT.bits()) == SFlag::S_IFDIR
    })
}

/// Whether this is on a kernel file system such as `/proc` or `/sys` (runc's CVE-2025-31133 and
/// related ones).
fn is_kernel_fs(fd: BorrowedFd<'_>) -> bool {
    let Ok(stat) = fstatfs(fd) else {
        return true;
    };
    [
        PROC_SUPER_MAGIC,
        SYSFS_MAGIC,
        CGROUP_SUPER_MAGIC,
        CGROUP2_SUPER_MAGIC,
    ]
    .contains(&stat.filesystem_type())
}

fn check_host_target(path: &Path) -> Result<(), VolumeMountError> {
    let refuse = |cause| {
        let path = path.to_owned();
        Err(VolumeMountError::HostTarget { path, cause })
    };
    let open_how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_NO_MAGICLINKS);
    if path == Path::new("/") || path.starts_with("/dev") {
        return refuse(HostTargetError::Reserved);
    }
    match openat2(AT_FDCWD, path, open_how) {
        Err(errno) => refuse(HostTargetError::Open { errno }),
        Ok(mount_point) if is_kernel_fs(mount_point.as_fd()) => refuse(HostTargetError::KernelFs),
        Ok(_) => Ok(()),
    }
}

/// Opens a volume's source in the sandbox, creating it as a directory if it is missing.
fn open_in_sandbox(
    sandbox: BorrowedFd<'_>,
    sandbox_path: &Path,
    path: &str,
    owner: MountPointOwner,
) -> Result<(OwnedFd, PathBuf), VolumeMountError> {
    let path = Path::new(path);
    let opened = open_below(sandbox, path).or_else(|_| make_below(sandbox, path, true, owner));
    let opened = opened.map_err(|errno| VolumeMountError::OpenSandboxPath {
        path: path.to_owned(),
        errno,
    })?;
    Ok((opened, sandbox_path.join(path)))
}

/// Provides a volume as a symlink in the sandbox, for a container without a mount namespace.
fn link_in_sandbox(
    volume: &ContainerVolume,
    sandbox: BorrowedFd<'_>,
    source: &Path,
    owner: MountPointOwner,
) -> Result<(), VolumeMountError> {
    let target = Path::new(&volume.container_path);
    if volume.read_only || target.is_absolute() {
        return Err(VolumeMountError::NeedsFilesystemIsolator {
            path: target.to_owned(),
        });
    }
    let placed = (|| -> Result<(), Errno> {
        let (parent, name) = match (target.parent(), target.file_name()) {
            (Some(parent), Some(name)) => (parent, name),
            _ => return Err(Errno::EINVAL),
        };
        let parent = make_below(sandbox, parent, true, owner)?;
        // An earlier run of a restarted task has created the link.
        if nix::fcntl::readlinkat(&parent, Path::new(name)).is_ok_and(|to| source == to) {
            return Ok(());
        }
        nix::unistd::symlinkat(source, &parent, Path::new(name))?;
        owner.chown(parent.as_fd(), Path::new(name))
    })();
    placed.map_err(|errno| VolumeMountError::MountPoint {
        path: target.to_owned(),
        errno,
    })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    fn volumes(roots: &[&Path]) -> VolumeIsolator {
        VolumeIsolator {
            isolator: Isolator::VolumeHostPath,
            host_paths: roots.iter().map(|root| (*root).to_owned()).collect(),
            has_mount_namespace: false,
            own_tmp: false,
        }
    }

    #[test]
    fn only_paths_below_an_allowed_directory_can_be_mounted() {
        let directory = tempfile::tempdir().unwrap();
        let open = directory.path().join("open");
        fs::create_dir(&open).unwrap();
        fs::create_dir(directory.path().join("closed")).unwrap();
        symlink("../closed", open.join("out")).unwrap();
        symlink("/etc", open.join("etc")).unwrap();
        fs::create_dir(open.join("in")).unwrap();
        symlink("in", open.join("link")).unwrap();
        let volumes = volumes(&[&open]);
        for good in ["", "in", "link", "link/new/deep"] {
            volumes.open_host(&open.join(good), false, None).unwrap();
        }
        assert!(open.join("in/new/deep").is_dir());
        for (bad, why) in [
            (open.join("out"), "resolves outside"),
            (open.join("etc"), "resolves outside"),
            (open.join("out/new"), "resolves outside"),
            (directory.path().join("closed"), "--host-path-volumes"),
            (PathBuf::from("/etc"), "--host-path-volumes"),
        ] {
            let error = volumes
                .open_host(&bad, false, None)
                .unwrap_err()
                .to_string();
            assert!(error.contains(why), "{}: {error}", bad.display());
        }
    }

    #[test]
    fn an_enclosed_container_mounts_what_its_parent_sees() {
        let directory = tempfile::tempdir().unwrap();
        let link = |name: &str, target: &str| {
            symlink(target, directory.path().join(name)).unwrap();
            directory.path().join(name)
        };
        let open = |path: &Path| volumes(&[]).open_as_parent(path, true, None);
        for good in [link("etc", "/etc"), link("file", "/etc/passwd")] {
            open(&good).unwrap();
        }
        let hidden = ["/", "/etc/..", "/proc/sys", "/proc/self/cwd", "/dev/null"];
        for (n, target) in hidden.into_iter().enumerate() {
            assert!(open(&link(&n.to_string(), target)).is_err(), "{target}");
        }
        assert!(open(&directory.path().join("missing")).is_err());
    }

    #[test]
    fn kernel_file_systems_are_volumes_only_for_reading() {
        volumes(&[Path::new("/")])
            .open_host(Path::new("/proc/sys"), true, None)
            .unwrap();
        let error = volumes(&[Path::new("/")])
            .open_host(Path::new("/proc/sys"), false, None)
            .unwrap_err()
            .to_string();
        assert!(error.contains("kernel"), "{error}");
    }

    #[test]
    fn without_mounts_a_volume_is_a_link_that_cannot_be_read_only() {
        let sandbox = tempfile::tempdir().unwrap();
        let root = open_directory(sandbox.path()).unwrap();
        let mut volume = ContainerVolume {
            container_path: "deep/data".to_owned(),
            read_only: false,
            populate: false,
            source: Some(MountSource::Sandbox("kept".to_owned())),
        };
        let volumes = volumes(&[]);
        let (_, path) = volumes
            .open_source(
                &LaunchRequest::default(),
                &volume,
                root.as_fd(),
                sandbox.path(),
            )
            .unwrap();
        fs::write(path.join("file"), "").unwrap();
        link_in_sandbox(&volume, root.as_fd(), &path, MountPointOwner(None)).unwrap();
        assert!(sandbox.path().join("deep/data/file").exists());
        volume.read_only = true;
        let refused = link_in_sandbox(&volume, root.as_fd(), &path, MountPointOwner(None))
            .unwrap_err()
            .to_string();
        assert!(refused.contains("filesystem/linux"), "{refused}");
    }

    #[test]
    fn mount_point_is_created_without_following_links() {
        let sandbox = tempfile::tempdir().unwrap();
        let root = open_directory(sandbox.path()).unwrap();
        symlink("/etc", sandbox.path().join("link")).unwrap();
        let make = |path| make_below(root.as_fd(), Path::new(path), true, MountPointOwner(None));
        make("a/b").unwrap();
        assert!(sandbox.path().join("a/b").is_dir());
        assert_eq!(make("link/x").unwrap_err(), Errno::ELOOP);
        assert!(!Path::new("/etc/x").exists());
        let file = make_below(root.as_fd(), Path::new("c/d"), false, MountPointOwner(None));
        assert!(!is_directory(file.unwrap().as_fd()));
    }
}
