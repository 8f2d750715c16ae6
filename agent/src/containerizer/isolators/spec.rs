//! How one container is isolated: what isolators have gathered for its init and its task.

use std::os::fd::OwnedFd;
use std::path::PathBuf;

use nix::sched::CloneFlags;

use super::super::protocol::messages::Launch;
use super::super::sys::{Hardening, Refuses};
use super::controller::Setting;
use super::devices::OwnDev;
use super::filesystem::OwnTmp;
use super::root::RootFs;
use super::rootless::UserNamespace;

/// How one container is isolated.
#[derive(Debug)]
pub(in super::super) struct IsolationSpec {
    /// What the container gets of its own.
    pub(in super::super) namespaces: CloneFlags,
    /// What is written in its cgroups, in this order within each controller.
    pub(super) settings: Vec<Setting>,
    /// It runs only when the rest of the machine leaves a core idle.
    pub(super) idle_priority: bool,
    /// Bytes of memory past which it ends; `None` where nothing watches.
    pub(super) memory_limit_bytes: Option<u64>,
    /// What its init mounts; `None` where it has the machine's mounts.
    pub(in super::super) mounts: Option<Mounts>,
    /// What its task loses right before it runs.
    pub(in super::super) hardening: Hardening,
    /// Where the agent is not root.
    pub(in super::super) user_namespace: Option<UserNamespace>,
    /// The user namespace that its task enters, for an image whose host user is not root.
    pub(in super::super) id_mapped: Option<OwnedFd>,
    /// The IPC namespace of its group.
    pub(in super::super) ipc: Option<OwnedFd>,
}

impl IsolationSpec {
    /// What a container has before any isolator adds to it.
    pub(super) fn of(launch: &Launch) -> Self {
        let mut spec = Self::default();
        let asked = launch.confinement.as_ref();
        spec.hardening.no_new_privs = asked.is_some_and(|c| c.no_new_privileges);
        spec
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
            id_mapped: None,
            ipc: None,
        }
    }
}

/// What the init of a container mounts before its task runs.
#[derive(Debug)]
pub(in super::super) struct Mounts {
    pub(super) own_proc: bool,
    pub(super) protect_proc: bool,
    pub(super) shm_bytes: Option<u64>,
    pub(super) tmp: Option<OwnTmp>,
    pub(super) volumes: Vec<Mounted>,
    /// A directory whose `passwd` and `group` replace those in `/etc`.
    pub(super) account_files: Option<PathBuf>,
    /// Set if it gets a `/dev` of its own and has no image.
    pub(super) dev: Option<OwnDev>,
    /// Set for a container with an image.
    pub(super) root: Option<RootFs>,
    /// The launcher may open what is mounted, but not take it: the container's init does.
    pub(super) taken_inside: bool,
}

/// A volume that is open and checked, and where it goes.
#[derive(Debug)]
pub(super) struct Mounted {
    pub(super) tree: OwnedFd,
    pub(super) target: Target,
    /// What the mount refuses.
    pub(super) refuses: Refuses,
    /// The tree is a file system in memory with one file, which is the volume.
    pub(super) is_secret: bool,
    /// Its directory, writable, if it is to receive the image's files.
    pub(super) populate: Option<OwnedFd>,
}

/// Where a volume goes.
#[derive(Debug)]
pub(super) enum Target {
    /// A path relative to the sandbox.
    Sandbox { sandbox: PathBuf, path: PathBuf },
    /// An absolute path.
    Machine(PathBuf),
    /// An absolute path in an image, made when it is missing.
    Image(PathBuf),
}
