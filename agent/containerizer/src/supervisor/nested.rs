//! The sandboxes of nested containers. Each has its own inside its parent's, as its working
//! directory and for its output.
//!
//! The parent's sandbox belongs to its task, which may put anything there at any time, so no
//! symlink in it is followed.

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::{Gid, Uid, fchownat};

use super::error::SandboxCreateError;
use super::sandbox::CONTAINERS;
use super::user::ContainerUser;
use crate::spec::{ContainerLaunch, Nesting};

/// The location of a nested container's sandbox.
#[derive(Debug, Clone)]
pub struct NestedSandbox {
    /// The sandbox of its top-level ancestor, which is in a directory that the agent controls.
    root: PathBuf,
    /// The container names from there down to its own. None of them is a path.
    path: Vec<String>,
}

/// Creates the sandbox of a nested container. Returns its path and a descriptor for creating files
/// in it.
///
/// # Errors
/// The directory cannot be created, for example because its path contains a symlink.
pub(in super::super) fn create_sandbox(
    work_dir: &Path,
    launch: &ContainerLaunch,
    user: &ContainerUser,
) -> Result<(PathBuf, OwnedFd), SandboxCreateError> {
    let root = work_dir.join(launch.sandbox.directory(&launch.agent));
    let path = launch.nested.as_ref().map(|nesting| nesting.path.clone());
    let nested = NestedSandbox {
        root,
        path: path.unwrap_or_default(),
    };
    let created = nested.make(user).map_err(|errno| {
        let path = nested.sandbox();
        SandboxCreateError::Nested { path, errno }
    });
    Ok((nested.sandbox(), created?))
}

impl NestedSandbox {
    /// The location of a nested container whose top-level ancestor has this sandbox.
    pub fn locate(work_dir: &Path, sandbox: &str, nesting: &Nesting) -> Self {
        Self {
            root: work_dir.join(sandbox),
            path: nesting.path.clone(),
        }
    }

    fn sandbox(&self) -> PathBuf {
        let mut sandbox = self.root.clone();
        for name in &self.path {
            sandbox.extend([CONTAINERS, name]);
        }
        sandbox
    }

    /// Opens the directory that contains its sandbox. Returns its name and that directory.
    fn open_parent(&self) -> Result<(&str, OwnedFd), Errno> {
        let (name, ancestors) = self.path.split_last().ok_or(Errno::EINVAL)?;
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let mut parent = openat2(AT_FDCWD, &self.root, OpenHow::new().flags(flags))?;
        for name in ancestors {
            let containers = open_beneath(&parent, CONTAINERS, flags, Mode::empty())?;
            parent = open_beneath(&containers, name, flags, Mode::empty())?;
        }
        match mkdirat(&parent, CONTAINERS, Mode::from_bits_truncate(0o755)) {
            Err(Errno::EEXIST) => {}
            other => other?,
        }
        let containers = open_beneath(&parent, CONTAINERS, flags, Mode::empty())?;
        Ok((name, containers))
    }

    /// Creates its sandbox.
    fn make(&self, user: &ContainerUser) -> Result<OwnedFd, Errno> {
        let (name, containers) = self.open_parent()?;
        mkdirat(&containers, name, Mode::from_bits_truncate(0o755))?;
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let directory = open_beneath(&containers, name, flags, Mode::empty())?;
        if let Some((uid, gid, _)) = &user.switch_to {
            let (uid, gid) = (Uid::from_raw(*uid), Gid::from_raw(*gid));
            let flags = AtFlags::AT_EMPTY_PATH;
            fchownat(&directory, "", Some(uid), Some(gid), flags)?;
        }
        Ok(directory)
    }

    /// Removes its sandbox.
    pub fn remove(&self) -> io::Result<()> {
        let (name, containers) = match self.open_parent() {
            // It was removed with its parent's sandbox.
            Err(Errno::ENOENT) => return Ok(()),
            other => other?,
        };
        let fd_path = format!("/proc/self/fd/{}", containers.as_raw_fd());
        match fs::remove_dir_all(Path::new(&fd_path).join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        }
    }
}

fn open_beneath(
    directory: &OwnedFd,
    name: &str,
    flags: OFlag,
    mode: Mode,
) -> Result<OwnedFd, Errno> {
    let resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS;
    let open_how = OpenHow::new().flags(flags).mode(mode).resolve(resolve);
    openat2(directory, name, open_how)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn nobody() -> ContainerUser {
        ContainerUser::default()
    }

    #[test]
    fn nested_sandbox_is_inside_its_parents_and_symlinks_cannot_escape() {
        let directory = tempfile::tempdir().unwrap();
        let (parent, outside) = (
            directory.path().join("sandbox"),
            directory.path().join("outside"),
        );
        fs::create_dir(&parent).unwrap();
        fs::create_dir(&outside).unwrap();
        let nested = |path: &[&str]| NestedSandbox {
            root: parent.clone(),
            path: path.iter().map(|&name| name.to_owned()).collect(),
        };
        let inner = nested(&["n", "inner"]);
        assert_eq!(inner.make(&nobody()).unwrap_err(), Errno::ENOENT);
        inner.remove().unwrap();
        let outer = nested(&["n"]);
        outer.make(&nobody()).unwrap();
        assert!(parent.join("containers/n").is_dir());
        assert_eq!(outer.make(&nobody()).unwrap_err(), Errno::EEXIST);
        inner.make(&nobody()).unwrap();
        assert!(parent.join("containers/n/containers/inner").is_dir());
        outer.remove().unwrap();
        outer.remove().unwrap();
        assert!(!parent.join("containers/n").exists());
        // A task may plant symlinks on the path.
        fs::write(outside.join("kept"), "").unwrap();
        symlink(&outside, parent.join("containers/n")).unwrap();
        assert!(outer.make(&nobody()).is_err());
        assert_eq!(inner.make(&nobody()).unwrap_err(), Errno::ELOOP);
        assert!(inner.remove().is_err());
        outer.remove().unwrap();
        assert!(outside.join("kept").exists());
        fs::remove_dir(parent.join("containers")).unwrap();
        symlink(&outside, parent.join("containers")).unwrap();
        assert_eq!(outer.make(&nobody()).unwrap_err(), Errno::ELOOP);
        assert!(outer.remove().is_err());
        assert!(outside.join("kept").exists());
    }
}
