//! Mounts a task's project at its user's own path, without creating a directory on the host.
//!
//! The deepest existing directory above that path is replaced by one in the sandbox, into which each
//! of its entries is mounted again. `fetcher::projects::placement` prepares that directory.

use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use allotment_projects::task::PROJECT_DIRECTORY;
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2};
use nix::unistd::{chroot, fchdir};
use rustix::fs::{Dir, FileType};

use super::super::protocol::messages::{LaunchRequest, ProjectMount};
use super::super::sys;
use super::filesystem::sandbox_path;
use super::mount_paths::to_errno;

/// The project of one container.
#[derive(Debug)]
pub(super) struct MountedProject {
    sandbox: PathBuf,
    mount: ProjectMount,
}

/// The task's user controls the sandbox and perhaps the ancestor, so no link is followed.
fn open(directory: impl AsFd, path: impl AsRef<Path>, flags: OFlag) -> Result<OwnedFd, Errno> {
    let how = OpenHow::new().flags(flags | OFlag::O_CLOEXEC);
    openat2(
        directory,
        path.as_ref(),
        how.resolve(ResolveFlag::RESOLVE_NO_SYMLINKS),
    )
}

impl MountedProject {
    pub(super) fn of(launch: &LaunchRequest) -> Option<Self> {
        Some(Self {
            sandbox: sandbox_path(launch).to_owned(),
            mount: *launch.project.clone()?,
        })
    }

    pub(super) fn mount(&self) -> Result<(), Errno> {
        let as_directory = OFlag::O_PATH | OFlag::O_DIRECTORY;
        let how = OpenHow::new().flags(as_directory | OFlag::O_CLOEXEC);
        let sandbox = openat2(AT_FDCWD, &self.sandbox, how)?;
        let project = sys::clone_tree(open(&sandbox, PROJECT_DIRECTORY, as_directory)?.as_fd())?;
        let mut top = open(AT_FDCWD, &self.mount.ancestor, as_directory)?;
        if let Some(name) = &self.mount.replacement {
            top = self.replace(&top, &open(&sandbox, name, OFlag::O_DIRECTORY)?)?;
        }
        sys::attach(
            project.as_fd(),
            open(&top, &self.mount.below, as_directory)?.as_fd(),
        )?;
        if self.mount.ancestor == "/" {
            // Paths do not see a mount on top of the root.
            fchdir(&top).and_then(|()| chroot("."))?;
        }
        Ok(())
    }

    /// Covers `original`, whose descriptor still leads to its entries. Returns the new mount.
    fn replace(&self, original: &OwnedFd, replacement: &OwnedFd) -> Result<OwnedFd, Errno> {
        let tree = sys::clone_tree(replacement.as_fd())?;
        sys::attach(tree.as_fd(), original.as_fd())?;
        let first = self.mount.below.split('/').next().unwrap_or_default();
        for entry in Dir::read_from(replacement).map_err(|it| to_errno(it.into()))? {
            let entry = entry.map_err(|it| to_errno(it.into()))?;
            let name = entry.file_name().to_bytes();
            if [b".", &b".."[..], first.as_bytes()].contains(&name)
                || entry.file_type() == FileType::Symlink
            {
                continue;
            }
            let name: &std::ffi::OsStr = std::os::unix::ffi::OsStrExt::from_bytes(name);
            let mounted = open(original, name, OFlag::O_PATH).and_then(|source| {
                let target = open(&tree, name, OFlag::O_PATH)?;
                sys::attach(sys::clone_tree(source.as_fd())?.as_fd(), target.as_fd())
            });
            match mounted {
                // The entry has been deleted or replaced since it was listed, or root cannot open it.
                Err(Errno::ENOENT | Errno::ELOOP | Errno::EINVAL | Errno::EACCES) => {}
                mounted => mounted?,
            }
        }
        Ok(tree)
    }
}
