//! `volume/host_path` and `volume/sandbox_path`.
//!
//! A volume is opened and checked before the container exists, and the opened descriptor is
//! mounted, so swapping a symlink afterwards has no effect (runc's CVE-2021-30465). Host paths,
//! with symlinks resolved, must be below a directory that the operator allows for tasks. A
//! container without a mount namespace gets sandbox volumes as symlinks, and no other volumes.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::{Mode, SFlag, fstat, mkdirat};
use nix::sys::statfs::{
    CGROUP_SUPER_MAGIC, CGROUP2_SUPER_MAGIC, PROC_SUPER_MAGIC, SYSFS_MAGIC, fstatfs,
};
use nix::unistd::{Gid, Uid, fchownat};

use super::super::protocol::messages::{Launch, SetUp};
use super::super::sys;
use super::super::sys::Refuses;
use super::error::{HostTargetError, IsolateError, IsolatorProbeError, VolumeMountError};
use super::spec::{Mounted, Target};
use super::{Host, Isolate, IsolationSpec, secret};
use crate::core::confinement::{Source, Volume};
use crate::core::image::SANDBOX;
use crate::isolation::Isolator;

/// The isolator for one kind of volume.
#[derive(Debug)]
pub(super) struct Volumes {
    isolator: Isolator,
    /// The host directories that tasks may mount from.
    host_paths: Vec<PathBuf>,
    mounts: bool,
}

impl Volumes {
    pub(super) fn new(isolator: Isolator, set_up: &SetUp) -> Self {
        Self {
            isolator,
            host_paths: set_up.host_path_volumes.iter().map(PathBuf::from).collect(),
            mounts: false,
        }
    }

    fn is_mine(&self, volume: &Volume) -> bool {
        match volume.source {
            Some(Source::Host(_)) => self.isolator == Isolator::VolumeHostPath,
            Some(Source::Sandbox(_) | Source::Parent(_) | Source::Persistent(_)) => {
                self.isolator == Isolator::VolumeSandboxPath
            }
            Some(
                Source::Secret(_) | Source::Named(_) | Source::Driver(_) | Source::External(_),
            ) => self.isolator == Isolator::VolumeSandboxPath,
            Some(Source::Shared(_)) | None => false,
        }
    }

    fn add(
        &self,
        launch: &Launch,
        volume: &Volume,
        spec: &mut IsolationSpec,
    ) -> Result<(), VolumeMountError> {
        let owner = Owner::of(launch);
        let sandbox_path = bytes_to_path(&launch.directory);
        let sandbox =
            folder(&sandbox_path).map_err(|errno| VolumeMountError::OpenSandbox { errno })?;
        let taken_inside = spec.mounts.as_ref().is_some_and(|m| m.taken_inside);
        let (source, path, is_secret) = match &volume.source {
            Some(Source::Secret(secret)) => {
                let file = if taken_inside {
                    secret::text(secret)
                } else {
                    secret::file(secret)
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
            return link(volume, sandbox.as_fd(), &path, owner);
        };
        let target = target_of(launch, volume, !is_secret && is_directory(source.as_fd()))?;
        let refuses = refusals(volume);
        let populate = volume.populate.then(|| source.try_clone()).transpose();
        let populate = populate.map_err(|error| VolumeMountError::DuplicateDescriptor {
            path: path.clone(),
            error,
        })?;
        let tree = if is_secret || taken_inside {
            source
        } else {
            sys::clone_tree(source.as_fd())
                .and_then(|tree| sys::restrict(tree.as_fd(), refuses).map(|()| tree))
                .map_err(|errno| VolumeMountError::Mount { path, errno })?
        };
        mounts.volumes.push(Mounted {
            tree,
            target,
            refuses,
            is_secret,
            populate,
        });
        // Deeper mount points are mounted later.
        mounts.volumes.sort_by_key(|mounted| mounted.target.depth());
        Ok(())
    }

    fn open_source(
        &self,
        launch: &Launch,
        volume: &Volume,
        sandbox: BorrowedFd<'_>,
        sandbox_path: &Path,
    ) -> Result<(OwnedFd, PathBuf), VolumeMountError> {
        let owner = Owner::of(launch);
        match &volume.source {
            Some(Source::Host(path)) => {
                let path = Path::new(path);
                Ok((
                    self.open_host(path, launch.host_user().as_ref())?,
                    path.to_owned(),
                ))
            }
            Some(Source::Sandbox(path)) => open_in_sandbox(sandbox, sandbox_path, path, owner),
            Some(Source::Parent(path)) => {
                // `<executor's sandbox>/containers/<container>`.
                let executors = sandbox_path.ancestors().nth(2).unwrap_or(sandbox_path);
                let parent = folder(executors)
                    .map_err(|errno| VolumeMountError::OpenExecutorSandbox { errno })?;
                open_in_sandbox(parent.as_fd(), executors, path, owner)
            }
            Some(Source::Persistent(path)) => {
                let path = Path::new(path);
                let opened =
                    folder(path).map_err(|errno| VolumeMountError::OpenPersistent { errno })?;
                Ok((opened, path.to_owned()))
            }
            Some(Source::Driver(path)) => {
                let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC);
                let opened = openat2(AT_FDCWD, path.as_str(), how).map_err(|errno| {
                    VolumeMountError::OpenDriverFile {
                        path: path.clone(),
                        errno,
                    }
                })?;
                Ok((opened, path.into()))
            }
            Some(
                Source::Secret(_) | Source::Named(_) | Source::External(_) | Source::Shared(_),
            )
            | None => Err(VolumeMountError::NoSource),
        }
    }

    /// Below the allowed directory, the path is opened as `user`, who creates it if it is missing.
    fn open_host(
        &self,
        path: &Path,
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
        let opened = folder(root)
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
        if is_kernels(opened.as_fd()) {
            return Err(VolumeMountError::HostPathOnKernelFs {
                path: path.to_owned(),
            });
        }
        Ok(opened)
    }
}

impl Isolate for Volumes {
    fn isolator(&self) -> Isolator {
        self.isolator
    }

    fn probe(&mut self, host: &mut Host) -> Result<String, IsolatorProbeError> {
        self.mounts = host.own_mounts;
        match (self.isolator, self.mounts) {
            (Isolator::VolumeHostPath, false) => Err(IsolatorProbeError::NeedsFilesystemIsolator),
            (Isolator::VolumeHostPath, true) if self.host_paths.is_empty() => {
                Ok("no host directory is allowed for tasks".to_owned())
            }
            (Isolator::VolumeHostPath, true) => {
                for root in &self.host_paths {
                    folder(root).map_err(|errno| IsolatorProbeError::HostPathRoot {
                        path: root.clone(),
                        errno,
                    })?;
                }
                let folders: Vec<String> = self
                    .host_paths
                    .iter()
                    .map(|root| root.display().to_string())
                    .collect();
                Ok(format!("host paths under {}", folders.join(", ")))
            }
            (_, true) => Ok("sandbox directories mounted at other paths".to_owned()),
            (_, false) => {
                Ok("sandbox directories as symbolic links, without read-only support".to_owned())
            }
        }
    }

    fn isolate(&mut self, launch: &Launch, spec: &mut IsolationSpec) -> Result<(), IsolateError> {
        let volumes = launch.confinement.iter().flat_map(|c| &c.volumes);
        for volume in volumes.filter(|volume| self.is_mine(volume)) {
            self.add(launch, volume, spec)?;
        }
        Ok(())
    }
}

/// A volume's mount point. In the sandbox it is created, as a directory if `directory` is set and
/// otherwise as a file.
pub(super) fn target_of(
    launch: &Launch,
    volume: &Volume,
    directory: bool,
) -> Result<Target, VolumeMountError> {
    let target = Path::new(&volume.container_path);
    if target.is_absolute() && launch.root.is_some() {
        return Ok(Target::Image(target.to_owned()));
    }
    if target.is_absolute() {
        check_machine_target(target)?;
        return Ok(Target::Machine(target.to_owned()));
    }
    let sandbox = bytes_to_path(&launch.directory);
    let made = folder(&sandbox)
        .and_then(|sandbox| make_below(sandbox.as_fd(), target, directory, Owner::of(launch)));
    made.map_err(|errno| VolumeMountError::MountPoint {
        path: target.to_owned(),
        errno,
    })?;
    Ok(Target::Sandbox {
        sandbox: match &launch.root {
            Some(_) => PathBuf::from(SANDBOX),
            None => sandbox,
        },
        path: target.to_owned(),
    })
}

pub(super) const fn refusals(volume: &Volume) -> Refuses {
    if volume.read_only {
        Refuses::WritesAndPowers
    } else {
        Refuses::Powers
    }
}

impl Target {
    pub(super) fn depth(&self) -> usize {
        match self {
            Self::Sandbox { path, .. } | Self::Machine(path) | Self::Image(path) => {
                path.components().count()
            }
        }
    }
}

/// The owner of new directories.
#[derive(Debug, Clone, Copy)]
struct Owner(Option<(u32, u32)>);

impl Owner {
    fn of(launch: &Launch) -> Self {
        Self(match &launch.id_map {
            Some(id_map) => Some((id_map.uids.host, id_map.gids.host)),
            None => launch.user.as_ref().map(|user| (user.uid, user.gid)),
        })
    }

    fn take(self, folder: BorrowedFd<'_>, name: &Path) -> Result<(), Errno> {
        let Some((uid, gid)) = self.0 else {
            return Ok(());
        };
        let (uid, gid) = (Uid::from_raw(uid), Gid::from_raw(gid));
        fchownat(
            folder,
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

fn folder(path: &Path) -> Result<OwnedFd, Errno> {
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
        if is_kernels(opened.as_fd()) {
            break;
        }
        return make_below(opened.as_fd(), missing, true, Owner(None));
    }
    Err(Errno::ENOENT)
}

/// Creates a path component by component without following symlinks. The last component is a file
/// unless `directory` is set.
fn make_below(
    root: BorrowedFd<'_>,
    path: &Path,
    directory: bool,
    owner: Owner,
) -> Result<OwnedFd, Errno> {
    let resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS;
    let open = |at: BorrowedFd<'_>, name: &Path| {
        let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
        openat2(at, name, OpenHow::new().flags(flags).resolve(resolve))
    };
    let mut at = open(root, Path::new("."))?;
    let mut parts = path.components().peekable();
    while let Some(part) = parts.next() {
        let name = Path::new(part.as_os_str());
        if directory || parts.peek().is_some() {
            match mkdirat(&at, name, Mode::from_bits_truncate(0o755)) {
                Err(Errno::EEXIST) => {}
                other => {
                    other?;
                    owner.take(at.as_fd(), name)?;
                }
            }
        } else {
            let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
            let how = OpenHow::new()
                .flags(flags)
                .mode(Mode::from_bits_truncate(0o644))
                .resolve(resolve);
            match openat2(&at, name, how) {
                Err(Errno::EEXIST) => {}
                other => {
                    other?;
                    owner.take(at.as_fd(), name)?;
                }
            }
        }
        at = open(at.as_fd(), name)?;
    }
    Ok(at)
}

pub(super) fn is_directory(fd: BorrowedFd<'_>) -> bool {
    fstat(fd).is_ok_and(|stat| {
        SFlag::from_bits_truncate(stat.st_mode & SFlag::S_IFMT.bits()) == SFlag::S_IFDIR
    })
}

/// Whether this is on a kernel file system such as `/proc` or `/sys` (runc's CVE-2025-31133 and
/// related ones).
fn is_kernels(fd: BorrowedFd<'_>) -> bool {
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

fn check_machine_target(path: &Path) -> Result<(), VolumeMountError> {
    let refuse = |cause| {
        let path = path.to_owned();
        Err(VolumeMountError::HostTarget { path, cause })
    };
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_NO_MAGICLINKS);
    if path == Path::new("/") || path.starts_with("/dev") {
        return refuse(HostTargetError::Reserved);
    }
    match openat2(AT_FDCWD, path, how) {
        Err(errno) => refuse(HostTargetError::Open { errno }),
        Ok(place) if is_kernels(place.as_fd()) => refuse(HostTargetError::KernelFs),
        Ok(_) => Ok(()),
    }
}

/// Opens a volume's source in the sandbox, creating it as a directory if it is missing.
fn open_in_sandbox(
    sandbox: BorrowedFd<'_>,
    sandbox_path: &Path,
    path: &str,
    owner: Owner,
) -> Result<(OwnedFd, PathBuf), VolumeMountError> {
    let path = Path::new(path);
    let opened = open_below(sandbox, path).or_else(|_| make_below(sandbox, path, true, owner));
    let opened = opened.map_err(|errno| VolumeMountError::OpenSandboxPath {
        path: path.to_owned(),
        errno,
    })?;
    Ok((opened, sandbox_path.join(path)))
}

fn link(
    volume: &Volume,
    sandbox: BorrowedFd<'_>,
    source: &Path,
    owner: Owner,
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
        owner.take(parent.as_fd(), Path::new(name))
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

    fn volumes(roots: &[&Path]) -> Volumes {
        Volumes {
            isolator: Isolator::VolumeHostPath,
            host_paths: roots.iter().map(|root| (*root).to_owned()).collect(),
            mounts: false,
        }
    }

    #[test]
    fn only_what_lies_below_an_open_folder_can_be_mounted() {
        let folder = tempfile::tempdir().unwrap();
        let open = folder.path().join("open");
        fs::create_dir(&open).unwrap();
        fs::create_dir(folder.path().join("closed")).unwrap();
        symlink("../closed", open.join("out")).unwrap();
        symlink("/etc", open.join("etc")).unwrap();
        fs::create_dir(open.join("in")).unwrap();
        symlink("in", open.join("link")).unwrap();
        let volumes = volumes(&[&open]);
        for good in ["", "in", "link", "link/new/deep"] {
            volumes.open_host(&open.join(good), None).unwrap();
        }
        assert!(open.join("in/new/deep").is_dir());
        for (bad, why) in [
            (open.join("out"), "resolves outside"),
            (open.join("etc"), "resolves outside"),
            (open.join("out/new"), "resolves outside"),
            (folder.path().join("closed"), "--host-path-volumes"),
            (PathBuf::from("/etc"), "--host-path-volumes"),
        ] {
            let error = volumes.open_host(&bad, None).unwrap_err().to_string();
            assert!(error.contains(why), "{}: {error}", bad.display());
        }
    }

    #[test]
    fn the_kernels_own_files_are_no_volumes() {
        let error = volumes(&[Path::new("/")])
            .open_host(Path::new("/proc/sys"), None)
            .unwrap_err()
            .to_string();
        assert!(error.contains("kernel"), "{error}");
    }

    #[test]
    fn without_mounts_a_volume_is_a_link_that_cannot_be_read_only() {
        let sandbox = tempfile::tempdir().unwrap();
        let root = folder(sandbox.path()).unwrap();
        let mut volume = Volume {
            container_path: "deep/data".to_owned(),
            read_only: false,
            populate: false,
            source: Some(Source::Sandbox("kept".to_owned())),
        };
        let volumes = volumes(&[]);
        let (_, path) = volumes
            .open_source(&Launch::default(), &volume, root.as_fd(), sandbox.path())
            .unwrap();
        fs::write(path.join("file"), "").unwrap();
        link(&volume, root.as_fd(), &path, Owner(None)).unwrap();
        assert!(sandbox.path().join("deep/data/file").exists());
        volume.read_only = true;
        let refused = link(&volume, root.as_fd(), &path, Owner(None))
            .unwrap_err()
            .to_string();
        assert!(refused.contains("filesystem/linux"), "{refused}");
    }

    #[test]
    fn a_place_is_made_without_following_links() {
        let sandbox = tempfile::tempdir().unwrap();
        let root = folder(sandbox.path()).unwrap();
        symlink("/etc", sandbox.path().join("link")).unwrap();
        let make = |path| make_below(root.as_fd(), Path::new(path), true, Owner(None));
        make("a/b").unwrap();
        assert!(sandbox.path().join("a/b").is_dir());
        assert_eq!(make("link/x").unwrap_err(), Errno::ELOOP);
        assert!(!Path::new("/etc/x").exists());
        let file = make_below(root.as_fd(), Path::new("c/d"), false, Owner(None));
        assert!(!is_directory(file.unwrap().as_fd()));
    }
}
