//! Isolators: what keeps a task apart, found out from the machine and put in place by the launcher.
//!
//! Every isolator is one file behind [`Isolate`]: it probes the machine once, and then adds what
//! one container needs to its [`IsolationSpec`], which the container's init and the task itself
//! carry out.
//!
//! - [`cgroups`]: hierarchies and the group of one container, [`spares`] those of none; [`cpu`],
//!   [`memory`], [`pids`], [`cpuset`], [`blkio`], [`freezer`] say what to write there, for the
//!   [`controller`]s of both versions. [`alarm`]: whose limit of memory was hit.
//! - [`library`]: a group through `cgroups-rs`. `trial`: the launch path's cgroups, for a benchmark.
//! - [`namespaces`]: own processes, IPC and host name; [`filesystem`]: own mounts, [`root`] under an
//!   image; [`devices`]:
//!   an own `/dev`; [`volumes`]: folders at other places, and [`secret`]s as files.
//! - [`capabilities`], [`nnp`], [`seccomp`] with its [`filter`], [`rlimits`]: what a task loses
//!   before it runs.
//! - [`id_mapped`]: the user namespace of an image; [`masks`]: what it hides of `/proc` and `/sys`.
//! - For an image: [`cgroup_view`] is its `/sys/fs/cgroup`, [`populate`] fills its empty volumes,
//!   [`tmpfs`] mounts its in-memory file systems, and [`hooks`] runs the hooks of its GPUs.
//! - [`shared`]: the volumes and the IPC namespace of a task's group.
//! - `resize`: what of it changes while a container runs.
//! - [`rootless`]: images, networks and names where the agent is not root.
//!
//! What a container asks for arrives as [`crate::core::Confinement`]; an isolator that is asked
//! for something it cannot give refuses the launch with a sentence.

mod alarm;
mod blkio;
mod capabilities;
mod cgroup_view;
pub(super) mod cgroups;
mod controller;
mod cpu;
mod cpuset;
mod devices;
pub(super) mod error;
mod filesystem;
mod filter;
mod freezer;
mod hierarchy;
mod hooks;
mod id_mapped;
mod library;
mod masks;
mod memory;
mod namespaces;
mod nnp;
mod pids;
mod populate;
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
#[path = "../../../benches/cgroups/trial.rs"]
mod trial;
mod volumes;

use std::collections::BTreeSet;
use std::fmt;
use std::os::fd::OwnedFd;

use nix::unistd::geteuid;

use super::protocol::messages::{Isolating, Launch, SetUp};
use super::sys::Hardening;
use crate::isolation::Isolator;
use alarm::Above;
pub(super) use alarm::Alarm;
use cgroup_view::CgroupView;
use cgroups::{Cgroups, Group};
use controller::Setting;
use error::{IsolateError, IsolatorProbeError, RootlessProbeError};
pub(super) use filesystem::{Shape, see_own_processes};
pub(super) use id_mapped::user_namespace_of;
pub(super) use root::take_again;
use rootless::Rootless;
pub(super) use rootless::UserNamespace;
pub(super) use spec::{IsolationSpec, Mounts};
#[cfg(feature = "benchmarks")]
pub use trial::CgroupTrial;

/// Which generation of the kernel's interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Version {
    V1,
    V2,
}

/// What isolators share of the machine.
#[derive(Debug)]
pub(super) struct Host {
    cgroups: Cgroups,
    /// The launcher has mounts of its own, and so has every container.
    own_mounts: bool,
}

/// One isolator. Calls are in order: `probe` once; then for each container `isolate`, and `cleanup`
/// when nothing of it is left.
trait Isolate: fmt::Debug {
    /// Which.
    fn isolator(&self) -> Isolator;

    /// Finds out whether this machine can; what it will enforce, as a clause.
    ///
    /// # Errors
    /// Why not, as a clause.
    fn probe(&mut self, host: &mut Host) -> Result<String, IsolatorProbeError>;

    /// Adds what this container needs.
    ///
    /// # Errors
    /// A sentence why it cannot have what it asks for.
    fn isolate(&mut self, launch: &Launch, spec: &mut IsolationSpec) -> Result<(), IsolateError>;

    /// Adds what one more process of a running container needs, of which `launch` says what its
    /// task asked for.
    ///
    /// # Errors
    /// A sentence why it cannot have that.
    fn enter(&mut self, _launch: &Launch, _spec: &mut IsolationSpec) -> Result<(), IsolateError> {
        Ok(())
    }

    /// Forgets a container that is over.
    fn cleanup(&mut self, _container: &str) {}
}

/// The isolators that this machine can give and the operator wants.
#[derive(Debug)]
pub(super) struct Isolators {
    host: Host,
    active: Vec<Box<dyn Isolate>>,
    above: Above,
    cgroup_view: CgroupView,
    /// Why such containers cannot be had.
    rootless: Result<Rootless, RootlessProbeError>,
}

impl Isolators {
    /// None at all.
    pub(super) fn none() -> Self {
        Self {
            host: Host {
                cgroups: Cgroups::none(),
                own_mounts: false,
            },
            active: Vec::new(),
            above: Above::default(),
            cgroup_view: CgroupView::default(),
            rootless: Err(RootlessProbeError::NotSetUp),
        }
    }

    /// Probes the machine for what is wanted, and ends what an earlier run left in this agent's
    /// groups but for the `spared` containers; also what came of each isolator.
    pub(super) fn set_up(set_up: &SetUp, spared: &BTreeSet<String>) -> (Self, Vec<Isolating>) {
        let mut host = Host {
            cgroups: Cgroups::of(&set_up.agent),
            own_mounts: false,
        };
        let mut active: Vec<Box<dyn Isolate>> = Vec::new();
        let mut found = Vec::new();
        for isolator in Isolator::ALL {
            if !set_up.isolators.iter().any(|n| n == isolator.name()) {
                continue;
            }
            let mut isolating = Isolating {
                name: isolator.name().to_owned(),
                ..Default::default()
            };
            // The rest of them work in the agent itself.
            if let Some(mut made) = make(isolator, set_up) {
                match made.probe(&mut host) {
                    Ok(enforces) => {
                        isolating.enforces = Some(enforces);
                        active.push(made);
                    }
                    Err(reason) => isolating.missing = Some(reason.to_string()),
                }
                found.push(isolating);
            }
        }
        host.cgroups.remove_leftovers(spared);
        let rootless = if geteuid().is_root() {
            Err(RootlessProbeError::RunsAsRoot)
        } else {
            Rootless::probe(set_up)
        };
        let isolators = Self {
            host,
            active,
            above: Above::default(),
            cgroup_view: CgroupView::of_host(),
            rootless,
        };
        (isolators, found)
    }

    /// What one container needs, its cgroups made and filled in.
    ///
    /// # Errors
    /// A sentence why the container cannot be had.
    pub(super) fn prepare(
        &mut self,
        launch: &Launch,
        shared: Vec<OwnedFd>,
    ) -> Result<(IsolationSpec, Option<Group>), IsolateError> {
        let mut spec = IsolationSpec::of(launch);
        self.rootless(launch)?
            .map_or(Ok(()), |rootless| rootless.isolate(launch, &mut spec))?;
        for isolator in &mut self.active {
            isolator.isolate(launch, &mut spec)?;
        }
        self.refuse_what_nobody_gives(launch)?;
        shared::add(launch, shared, &mut spec)?;
        let is_out_of_reach = spares::are_out_of_reach(&spec);
        let group = (self.host.cgroups).create(&launch.name, &spec, is_out_of_reach)?;
        if let Some(mounts) = &mut spec.mounts {
            mounts.complete(&spec.hardening, &self.cgroup_view, group.as_ref());
        }
        Ok((spec, group))
    }

    /// What one more process of a running container loses before it runs.
    ///
    /// # Errors
    /// A sentence.
    pub(super) fn enter(&mut self, launch: &Launch) -> Result<Hardening, IsolateError> {
        let mut spec = IsolationSpec::of(launch);
        self.rootless(launch)?
            .map_or(Ok(()), |rootless| rootless.enter(launch, &mut spec))?;
        for isolator in &mut self.active {
            isolator.enter(launch, &mut spec)?;
        }
        Ok(spec.hardening)
    }

    /// What gives a container more than the machine's where the agent is not root; `None` where it
    /// needs no such thing.
    fn rootless(&mut self, launch: &Launch) -> Result<Option<&mut Rootless>, IsolateError> {
        match (&launch.rootless, &mut self.rootless) {
            (None, _) => Ok(None),
            (Some(_), Ok(rootless)) => Ok(Some(rootless)),
            (Some(_), Err(cause)) => Err(IsolateError::RootlessUnavailable { cause: *cause }),
        }
    }

    /// The groups that an earlier run made for a container; `None` when there are none.
    pub(super) fn adopt(&self, container: &str) -> Option<Group> {
        self.host.cgroups.adopt(container)
    }

    /// A container is over that left its groups as it found them; gives them back when they are
    /// not kept for another.
    pub(super) fn keep(&mut self, group: Group) -> Option<Group> {
        self.host.cgroups.keep(group)
    }

    /// Removes groups that were kept for long enough; those that the kernel does not remove now.
    pub(super) fn trim(&mut self) -> Vec<Group> {
        self.host.cgroups.trim()
    }

    /// Whether groups are kept for the next containers.
    pub(super) const fn has_spares(&self) -> bool {
        self.host.cgroups.has_spares()
    }

    /// Whether containers have process numbers of their own.
    pub(super) fn pid_namespaces(&self) -> bool {
        self.has(Isolator::NamespacesPid)
    }

    /// Forgets a container that is over.
    pub(super) fn cleanup(&mut self, container: &str) {
        for isolator in &mut self.active {
            isolator.cleanup(container);
        }
    }

    /// Removes this agent's groups, once no container is left in them.
    pub(super) fn tear_down(&self) {
        self.host.cgroups.tear_down();
    }

    fn has(&self, wanted: Isolator) -> bool {
        self.active.iter().any(|i| i.isolator() == wanted)
    }

    /// A wish whose isolator is not active fails the launch: isolation that was asked for is
    /// never silently left out.
    fn refuse_what_nobody_gives(&self, launch: &Launch) -> Result<(), IsolateError> {
        let own_name = launch.hostname.as_ref();
        let own_name = own_name.map(|_| ("its own host name", Isolator::NamespacesUts));
        let image = launch.root.as_ref();
        let image = image.map(|_| ("an image", Isolator::FilesystemLinux));
        let sysctls = launch.root.iter().flat_map(|root| &root.sysctls);
        let ipc = sysctls.filter(|sysctl| !sysctl.name.starts_with("net."));
        let ipc = ipc.map(|_| ("an IPC sysctl", Isolator::NamespacesIpc));
        let confinement = launch.confinement.iter().flat_map(|c| c.wishes());
        for (wish, isolator) in confinement.chain(own_name).chain(image).chain(ipc) {
            let otherwise = launch.rootless.is_some() && Rootless::stands_for(isolator);
            if !self.has(isolator) && !otherwise {
                return Err(IsolateError::IsolatorMissing {
                    isolator,
                    feature: wish,
                });
            }
        }
        Ok(())
    }
}

fn make(isolator: Isolator, set_up: &SetUp) -> Option<Box<dyn Isolate>> {
    Some(match isolator {
        Isolator::CgroupsCpu => Box::new(cpu::Cpu::new(set_up.cfs_quota)),
        Isolator::CgroupsMem => Box::new(memory::Memory::default()),
        Isolator::CgroupsPids => Box::new(pids::Pids),
        Isolator::CgroupsCpuset => Box::new(cpuset::Cpuset::default()),
        Isolator::CgroupsBlkio => Box::new(blkio::Blkio),
        Isolator::CgroupsFreezer => Box::new(freezer::Freezer),
        Isolator::NamespacesPid => Box::new(namespaces::PID),
        Isolator::NamespacesIpc => Box::new(namespaces::IPC),
        Isolator::NamespacesUts => Box::new(namespaces::UTS),
        Isolator::FilesystemLinux => Box::new(filesystem::Filesystem::new(set_up.own_tmp)),
        Isolator::LinuxDevices => Box::new(devices::Devices),
        Isolator::LinuxCapabilities => Box::new(capabilities::Capabilities::new(set_up)),
        Isolator::LinuxNnp => Box::new(nnp::NoNewPrivileges {
            exempts_images: set_up.allow_privilege_escalation,
        }),
        Isolator::LinuxSeccomp => Box::new(seccomp::Seccomp::default()),
        Isolator::PosixRlimits => Box::new(rlimits::Rlimits),
        Isolator::VolumeHostPath | Isolator::VolumeSandboxPath => {
            Box::new(volumes::Volumes::new(isolator, set_up))
        }
        Isolator::DiskDu => return None,
    })
}
