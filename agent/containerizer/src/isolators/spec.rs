//! The isolation settings that the isolators collect for a container's init and task.

use std::os::fd::OwnedFd;
use std::path::PathBuf;

use nix::sched::CloneFlags;

use super::super::protocol::messages::LaunchRequest;
use super::super::sys::{Hardening, MountRestriction};
use super::controller::CgroupSetting;
use super::devices::OwnDev;
use super::error::IsolateError;
use super::filesystem::PrivateTmp;
use super::project_mount::MountedProject;
use super::root::RootFs;
use super::rootless::UserNamespace;

/// How one container is isolated.
#[derive(Debug)]
pub(in super::super) struct IsolationSpec {
    /// The namespaces to create for the container.
    pub(in super::super) namespaces: CloneFlags,
    /// The cgroup settings, written in this order within each controller.
    pub(super) settings: Vec<CgroupSetting>,
    /// It runs only when the rest of the machine leaves a core idle.
    pub(super) idle_priority: bool,
    /// The memory usage in bytes above which the container is killed; `None` if no limit is
    /// enforced.
    pub(super) memory_limit_bytes: Option<u64>,
    /// The mounts that its init sets up; `None` if it uses the host's mounts.
    pub(in super::super) mounts: Option<Mounts>,
    /// The restrictions applied to its task just before it runs.
    pub(in super::super) hardening: Hardening,
    /// The user namespace to create if the agent is not root.
    pub(in super::super) user_namespace: Option<UserNamespace>,
    /// The container whose cgroups it should get, because its root shows them.
    pub(super) previous_container: Option<String>,
    /// The IPC namespace of its group.
    pub(in super::super) ipc: Option<OwnedFd>,
}

impl IsolationSpec {
    /// The initial spec of a container, before any isolator adds to it.
    pub(super) fn for_launch(launch: &LaunchRequest) -> Self {
        let mut spec = Self::default();
        let confinement = launch.confinement.as_ref();
        spec.hardening.no_new_privs = confinement.is_some_and(|c| c.no_new_privileges);
        spec.previous_container = launch.previous_container().map(str::to_owned);
        spec
    }

    /// Opens what a new init needs for the container's image. Returns the user namespace that the
    /// task enters if its host user is not root.
    ///
    /// # Errors
    /// A path cannot be opened or mounted, or the namespace cannot be created.
    pub(in super::super) fn open_root(
        &mut self,
        launch: &LaunchRequest,
    ) -> Result<Option<OwnedFd>, IsolateError> {
        let root = self.mounts.as_mut().and_then(|mounts| mounts.root.as_mut());
        root.map_or(Ok(None), |root| root.open(launch))
    }
}

impl Default for IsolationSpec {
    fn default() -> Self {
        Self {
            namespaces: CloneFlags::empty(),
            settings: Vec::new(),
            idle_priority: false,
            memory_limit_bytes: None,
            mounts: None,
            hardening: Hardening::default(),
            user_namespace: None,
            previous_container: None,
            ipc: None,
        }
    }
}

/// The mounts that a container's init sets up before its task runs.
#[derive(Debug)]
pub(in super::super) struct Mounts {
    pub(super) own_proc: bool,
    pub(super) protect_proc: bool,
    pub(super) shm_bytes: Option<u64>,
    pub(super) tmp: Option<PrivateTmp>,
    pub(super) project: Option<MountedProject>,
    pub(super) volumes: Vec<PreparedVolume>,
    /// A directory whose `passwd` and `group` replace those in `/etc`.
    pub(super) account_files: Option<PathBuf>,
    /// Set if it gets a `/dev` of its own and has no image.
    pub(super) dev: Option<OwnDev>,
    /// Set for a container with an image.
    pub(super) root: Option<RootFs>,
    /// Whether the launcher can only open the sources, so that the container's init must clone
    /// their mounts.
    pub(super) cloned_by_init: bool,
}

/// An opened and validated volume with its mount point.
#[derive(Debug)]
pub(super) struct PreparedVolume {
    pub(super) tree: OwnedFd,
    pub(super) target: MountTarget,
    /// The mount's restrictions.
    pub(super) restriction: MountRestriction,
    /// Whether the tree is an in-memory file system with one file, which is the volume.
    pub(super) is_secret: bool,
    /// Its directory, writable, if it is to receive the image's files.
    pub(super) populate: Option<OwnedFd>,
}

/// A volume's mount point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum MountTarget {
    /// A path relative to the sandbox.
    Sandbox { sandbox: PathBuf, path: PathBuf },
    /// An absolute path.
    Host(PathBuf),
    /// An absolute path in an image, created if it is missing.
    Image(PathBuf),
}
