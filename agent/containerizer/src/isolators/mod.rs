//! The isolators, which the launcher probes on the machine and applies to each container.
//!
//! Each isolator is one file that implements [`Isolate`]. It probes the machine once, and then adds
//! a container's needs to its [`IsolationSpec`], which the container's init and the task itself
//! apply.
//!
//! - [`cgroups`]: the hierarchies and a container's cgroups; [`spares`]: idle cgroups kept for
//!   reuse. [`cpu`], [`memory`], [`pids`], [`cpuset`], [`blkio`] and [`freezer`] compute the
//!   settings for the [`controller`]s of both cgroup versions. [`oom`]: detects which memory limit
//!   was hit.
//! - [`control_files`]: the open files of reused cgroups.
//! - [`cgroup_ops`]: cgroup access through `cgroups-rs`. `trial`: the launch path's cgroup
//!   operations, for a benchmark.
//! - [`namespaces`]: private PIDs, IPC and host name; [`filesystem`]: private mounts, and [`root`]
//!   for an image; [`devices`]: a private `/dev`; [`volumes`]: directories mounted at other paths,
//!   and [`secret`]s as files.
//! - [`capabilities`], [`nnp`], [`seccomp`] with its [`filter`], [`rlimits`]: the restrictions
//!   applied to a task before it runs.
//! - [`id_mapped`]: the user namespace of an image; [`masks`]: the parts of `/proc` and `/sys` that
//!   are hidden from it.
//! - For an image: [`cgroup_view`] is its `/sys/fs/cgroup`, [`populate`] fills its empty volumes,
//!   [`tmpfs`] mounts its in-memory file systems, and [`hooks`] runs the hooks of its GPUs.
//! - [`mount_paths`]: the sources of mounts, and their mount points. [`project_mount`]: a project
//!   at its user's own path.
//! - [`warm_root`]: an image that stays mounted for the next container, if its [`directory_state`]
//!   is unchanged.
//! - [`shared`]: the volumes and the IPC namespace of a task's group.
//! - `resize`: changes the limits of a running container.
//! - [`rootless`]: images, networks and host names for an agent that is not root.
//!
//! A container's requests arrive as [`crate::spec::Confinement`]. An isolator that cannot satisfy a
//! request rejects the launch with an error message.
//!
//! In these modules a `tree` is a descriptor of a detached mount, ready to be attached in the
//! container. A variable named `group` holds a cgroup, not a task group.

mod blkio;
mod capabilities;
mod cgroup_ops;
mod cgroup_view;
pub(super) mod cgroups;
mod control_files;
mod controller;
mod cpu;
mod cpuset;
mod devices;
mod directory_state;
pub(super) mod error;
mod filesystem;
mod filter;
mod freezer;
mod hierarchy;
mod hooks;
mod id_mapped;
mod masks;
mod memory;
mod mount_paths;
mod namespaces;
mod nnp;
mod oom;
mod pids;
mod populate;
mod project_mount;
mod resize;
mod rlimits;
mod root;
mod rootless;
mod seccomp;
mod secret;
mod shared;
mod spares;
mod spec;
mod tmpfs;
#[cfg(feature = "benchmarks")]
mod trial;
mod volumes;
mod warm_root;

use std::collections::BTreeSet;
use std::fmt;
use std::os::fd::OwnedFd;

use nix::unistd::geteuid;

use super::protocol::messages::{IsolatorProbe, LaunchRequest, LauncherSetup};
use super::sys::Hardening;
use crate::isolation::Isolator;
use cgroup_view::CgroupView;
use cgroups::{Cgroups, ContainerCgroups};
use controller::CgroupSetting;
use error::{IsolateError, IsolatorProbeError, RootlessProbeError};
pub(super) use filesystem::{MountLayout, remount_proc};
pub(super) use id_mapped::user_namespace_of;
pub(super) use mount_paths::clone_reopened;
use oom::AncestorOomEvents;
pub(super) use oom::OomMonitor;
use rootless::RootlessIsolator;
pub(super) use rootless::UserNamespace;
pub(super) use spec::{IsolationSpec, Mounts};
#[cfg(feature = "benchmarks")]
pub use trial::CgroupTrial;
pub(super) use warm_root::{HostHandles, WarmRoot};

/// The cgroup version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CgroupVersion {
    V1,
    V2,
}

/// The host state that isolators share.
#[derive(Debug)]
pub(super) struct IsolatorHost {
    cgroups: Cgroups,
    /// Whether the launcher, and with it every container, has a private mount namespace.
    own_mounts: bool,
}

/// One isolator. `probe` is called once. Then, for each container, `isolate` is called, and
/// `cleanup` after the container is gone.
trait Isolate: fmt::Debug {
    /// The isolator that this implements.
    fn isolator(&self) -> Isolator;

    /// Checks whether this machine supports the isolator. Returns a clause that describes what it
    /// enforces.
    ///
    /// # Errors
    /// The reason why it is unsupported.
    fn probe(&mut self, host: &mut IsolatorHost) -> Result<String, IsolatorProbeError>;

    /// Adds this container's settings to `spec`.
    ///
    /// # Errors
    /// The reason why the container's request cannot be met.
    fn isolate(
        &mut self,
        launch: &LaunchRequest,
        spec: &mut IsolationSpec,
    ) -> Result<(), IsolateError>;

    /// Adds the settings for an additional process in a running container. `launch` holds the
    /// requests of the container's task.
    ///
    /// # Errors
    /// The reason why the request cannot be met.
    fn enter(
        &mut self,
        _launch: &LaunchRequest,
        _spec: &mut IsolationSpec,
    ) -> Result<(), IsolateError> {
        Ok(())
    }

    /// Drops the state of a terminated container.
    fn cleanup(&mut self, _container: &str) {}
}

/// The isolators that the operator selected and this machine supports.
#[derive(Debug)]
pub(super) struct ActiveIsolators {
    host: IsolatorHost,
    active: Vec<Box<dyn Isolate>>,
    ancestor_ooms: AncestorOomEvents,
    cgroup_view: CgroupView,
    /// Support for rootless containers, or the reason why they are unavailable.
    rootless: Result<RootlessIsolator, RootlessProbeError>,
}

impl ActiveIsolators {
    /// An empty set of isolators.
    pub(super) fn none() -> Self {
        Self {
            host: IsolatorHost {
                cgroups: Cgroups::none(),
                own_mounts: false,
            },
            active: Vec::new(),
            ancestor_ooms: AncestorOomEvents::default(),
            cgroup_view: CgroupView::default(),
            rootless: Err(RootlessProbeError::NotSetUp),
        }
    }

    /// Probes the selected isolators and returns each one's result. Also kills the containers that
    /// an earlier run left in this agent's cgroups, except the `spared`.
    pub(super) fn set_up(
        set_up: &LauncherSetup,
        spared: &BTreeSet<String>,
    ) -> (Self, Vec<IsolatorProbe>) {
        let mut host = IsolatorHost {
            cgroups: Cgroups::for_agent(&set_up.agent),
            own_mounts: false,
        };
        let mut active: Vec<Box<dyn Isolate>> = Vec::new();
        let mut results = Vec::new();
        for isolator in Isolator::ALL {
            if !set_up.isolators.iter().any(|n| n == isolator.name()) {
                continue;
            }
            let mut result = IsolatorProbe {
                name: isolator.name().to_owned(),
                ..Default::default()
            };
            // The other isolators run in the agent itself.
            if let Some(mut implementation) = create_isolator(isolator, set_up) {
                match implementation.probe(&mut host) {
                    Ok(enforces) => {
                        result.enforces = Some(enforces);
                        active.push(implementation);
                    }
                    Err(reason) => result.missing = Some(reason.to_string()),
                }
                results.push(result);
            }
        }
        host.cgroups.remove_leftovers(spared);
        let rootless = if geteuid().is_root() {
            Err(RootlessProbeError::RunsAsRoot)
        } else {
            RootlessIsolator::probe(set_up)
        };
        let isolators = Self {
            host,
            active,
            ancestor_ooms: AncestorOomEvents::default(),
            cgroup_view: CgroupView::from_host(),
            rootless,
        };
        (isolators, results)
    }

    /// Builds a container's isolation spec, and creates and configures its cgroups.
    ///
    /// # Errors
    /// The reason why the container cannot be created.
    pub(super) fn prepare(
        &mut self,
        launch: &LaunchRequest,
        shared: Vec<OwnedFd>,
    ) -> Result<(IsolationSpec, Option<ContainerCgroups>), IsolateError> {
        let mut spec = self.isolate(launch)?;
        shared::add(launch, shared, &mut spec)?;
        let is_protected = spares::protects_cgroups(&spec);
        let group = (self.host.cgroups).create(&launch.name, &spec, is_protected)?;
        if let Some(mounts) = &mut spec.mounts {
            mounts.complete(&spec.hardening, &self.cgroup_view, group.as_ref());
        }
        Ok((spec, group))
    }

    /// The isolation spec of a container that joins the cgroups of another.
    ///
    /// # Errors
    /// As [`Self::prepare`].
    pub(super) fn prepare_enclosed(
        &mut self,
        launch: &LaunchRequest,
        group: Option<&mut ContainerCgroups>,
    ) -> Result<IsolationSpec, IsolateError> {
        let mut spec = self.isolate(launch)?;
        // They may still hold its processes when their owner ends.
        let group = group.map(|group| {
            group.is_reusable = false;
            &*group
        });
        if let Some(mounts) = &mut spec.mounts {
            mounts.complete(&spec.hardening, &self.cgroup_view, group);
        }
        Ok(spec)
    }

    fn isolate(&mut self, launch: &LaunchRequest) -> Result<IsolationSpec, IsolateError> {
        let mut spec = IsolationSpec::for_launch(launch);
        self.rootless(launch)?
            .map_or(Ok(()), |rootless| rootless.isolate(launch, &mut spec))?;
        for isolator in &mut self.active {
            // An enclosed container has the cores of its parent.
            if launch.enclosing.is_none() || isolator.isolator() != Isolator::CgroupsCpuset {
                isolator.isolate(launch, &mut spec)?;
            }
        }
        self.reject_unsupported_requests(launch)?;
        if let Some(mounts) = &mut spec.mounts {
            mounts.protect_proc &= !filesystem::is_privileged(launch, &spec.hardening);
        }
        Ok(spec)
    }

    /// The restrictions for an additional process in a running container.
    ///
    /// # Errors
    /// The reason why the request cannot be met.
    pub(super) fn enter(&mut self, launch: &LaunchRequest) -> Result<Hardening, IsolateError> {
        let mut spec = IsolationSpec::for_launch(launch);
        self.rootless(launch)?
            .map_or(Ok(()), |rootless| rootless.enter(launch, &mut spec))?;
        for isolator in &mut self.active {
            isolator.enter(launch, &mut spec)?;
        }
        Ok(spec.hardening)
    }

    /// The isolator that gives a container its own image, network or host name on a non-root agent;
    /// `None` if the launch does not need it.
    fn rootless(
        &mut self,
        launch: &LaunchRequest,
    ) -> Result<Option<&mut RootlessIsolator>, IsolateError> {
        match (&launch.rootless, &mut self.rootless) {
            (None, _) => Ok(None),
            (Some(_), Ok(rootless)) => Ok(Some(rootless)),
            (Some(_), Err(cause)) => Err(IsolateError::RootlessUnavailable { cause: *cause }),
        }
    }

    /// The cgroups that an earlier run created for a container, if any.
    pub(super) fn adopt(&self, container: &str) -> Option<ContainerCgroups> {
        self.host.cgroups.adopt(container)
    }

    /// Keeps the unmodified cgroups of a terminated container for reuse. Returns them if they are
    /// not kept.
    pub(super) fn keep_for_reuse(&mut self, group: ContainerCgroups) -> Option<ContainerCgroups> {
        self.host.cgroups.keep_for_reuse(group)
    }

    /// Removes spare cgroups that have been idle too long. Returns those that the kernel cannot
    /// remove yet.
    pub(super) fn trim(&mut self) -> Vec<ContainerCgroups> {
        self.host.cgroups.trim()
    }

    /// Whether any cgroups are kept for reuse.
    pub(super) const fn has_spares(&self) -> bool {
        self.host.cgroups.has_spares()
    }

    /// Whether containers have their own PID namespaces.
    pub(super) fn pid_namespaces(&self) -> bool {
        self.contains(Isolator::NamespacesPid)
    }

    /// Drops the state of a terminated container.
    pub(super) fn cleanup(&mut self, container: &str) {
        for isolator in &mut self.active {
            isolator.cleanup(container);
        }
    }

    /// Removes this agent's cgroups. Call it once no container is left in them.
    pub(super) fn tear_down(&self) {
        self.host.cgroups.tear_down();
    }

    fn contains(&self, wanted: Isolator) -> bool {
        self.active.iter().any(|i| i.isolator() == wanted)
    }

    /// Fails the launch if it requests a feature whose isolator is inactive. Requested isolation is
    /// never silently omitted.
    fn reject_unsupported_requests(&self, launch: &LaunchRequest) -> Result<(), IsolateError> {
        let hostname = launch.hostname.as_ref();
        let hostname = hostname.map(|_| ("its own host name", Isolator::NamespacesUts));
        let image = launch.root.as_ref();
        let image = image.map(|_| ("an image", Isolator::FilesystemLinux));
        let sysctls = launch.root.iter().flat_map(|root| &root.sysctls);
        let ipc = sysctls.filter(|sysctl| !sysctl.name.starts_with("net."));
        let ipc = ipc.map(|_| ("an IPC sysctl", Isolator::NamespacesIpc));
        let confinement = launch
            .confinement
            .iter()
            .flat_map(|c| c.required_isolators());
        for (feature, isolator) in confinement.chain(hostname).chain(image).chain(ipc) {
            let provided_by_rootless =
                launch.rootless.is_some() && RootlessIsolator::replaces(isolator);
            if !self.contains(isolator) && !provided_by_rootless {
                return Err(IsolateError::IsolatorMissing { isolator, feature });
            }
        }
        Ok(())
    }
}

fn create_isolator(isolator: Isolator, set_up: &LauncherSetup) -> Option<Box<dyn Isolate>> {
    Some(match isolator {
        Isolator::CgroupsCpu => Box::new(cpu::Cpu::new(set_up.cfs_quota)),
        Isolator::CgroupsMem => Box::new(memory::MemoryIsolator::default()),
        Isolator::CgroupsPids => Box::new(pids::Pids),
        Isolator::CgroupsCpuset => Box::new(cpuset::Cpuset::default()),
        Isolator::CgroupsBlkio => Box::new(blkio::Blkio),
        Isolator::CgroupsFreezer => Box::new(freezer::Freezer),
        Isolator::NamespacesPid => Box::new(namespaces::PID),
        Isolator::NamespacesIpc => Box::new(namespaces::IPC),
        Isolator::NamespacesUts => Box::new(namespaces::UTS),
        Isolator::FilesystemLinux => Box::new(filesystem::Filesystem::new(set_up.own_tmp)),
        Isolator::LinuxDevices => Box::new(devices::Devices),
        Isolator::LinuxCapabilities => Box::new(capabilities::CapabilitiesIsolator::new(set_up)),
        Isolator::LinuxNnp => Box::new(nnp::NoNewPrivileges {
            exempts_images: set_up.allow_privilege_escalation,
        }),
        Isolator::LinuxSeccomp => {
            Box::new(seccomp::SeccompIsolator::new(set_up.allow_user_namespaces))
        }
        Isolator::PosixRlimits => Box::new(rlimits::Rlimits),
        Isolator::VolumeHostPath | Isolator::VolumeSandboxPath => {
            Box::new(volumes::VolumeIsolator::new(isolator, set_up))
        }
        Isolator::DiskDu => return None,
    })
}
