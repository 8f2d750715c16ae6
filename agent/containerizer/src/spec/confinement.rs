//! A task's container settings beyond its command and resources: limits above the request,
//! capabilities, POSIX limits and volumes.
//!
//! They are read from `TaskInfo` once and validated. Anything that this agent does not support is
//! rejected, never ignored. Whether the agent's isolators can provide them is checked when the
//! container is created.

mod error;

use allotment_images::run_options::{VOLUMES_MAX, absolute};
use allotment_proto::allot::Startup;
use allotment_proto::mesos;
use allotment_proto::mesos::linux_info::IpcMode;
use allotment_types::ResourceName;
use prost::Message;

use super::docker;
use super::external;
pub use super::external::PluginVolume;
use super::shared::SharedPart;
use crate::isolation::Isolator;
pub use error::ConfinementError;

/// The longest secret, in bytes.
const SECRET_LEN_MAX: usize = 1024 * 1024;

/// One task's container settings. They are sent to the launcher unchanged.
#[derive(Clone, PartialEq, Message)]
pub struct Confinement {
    /// The CPU limit in thousandths of a core; [`Self::UNLIMITED`] lifts the agent's general limit.
    #[prost(uint64, optional, tag = "1")]
    pub cpus_limit_milli: Option<u64>,
    /// The bytes of memory that it was granted, if its limit differs.
    #[prost(uint64, optional, tag = "2")]
    pub memory_request_bytes: Option<u64>,
    /// Its initial capabilities, one bit each by their Linux numbers.
    #[prost(uint64, optional, tag = "3")]
    pub effective_capabilities: Option<u64>,
    /// Capabilities it may gain.
    #[prost(uint64, optional, tag = "4")]
    pub bounding_capabilities: Option<u64>,
    /// Whether it requests no system call filter.
    #[prost(bool, tag = "5")]
    pub seccomp_unconfined: bool,
    /// POSIX limits.
    #[prost(message, repeated, tag = "6")]
    pub rlimits: Vec<Rlimit>,
    /// The sandbox file that is its standard input.
    #[prost(string, optional, tag = "20")]
    pub stdin: Option<String>,
    /// Its standard error is the same stream as its standard output.
    #[prost(bool, tag = "21")]
    pub stderr_to_stdout: bool,
    /// The steps that its process performs before it executes the program.
    #[prost(message, optional, boxed, tag = "22")]
    pub startup: Option<Box<Startup>>,
    /// If not empty, the arguments of the agent's own program, which runs in front of the task's.
    #[prost(string, repeated, tag = "23")]
    pub wrapper: Vec<String>,
    /// Its start need not be reported before its exit if that follows within milliseconds.
    #[prost(bool, tag = "60")]
    pub may_be_short: bool,
    /// It gets a private `/tmp` where the agent can mount one.
    #[prost(bool, tag = "24")]
    pub prefers_private_tmp: bool,
    /// The directories and files to mount.
    #[prost(message, repeated, tag = "7")]
    pub volumes: Vec<ContainerVolume>,
    /// Whether it shares the host's IPC namespace.
    #[prost(bool, tag = "8")]
    pub host_ipc: bool,
    /// The size in bytes of a private `/dev/shm`, if it requests one; 0 for the kernel's default.
    #[prost(uint64, optional, tag = "9")]
    pub shm_bytes: Option<u64>,
    /// Bytes of disk it was granted; none: not counted.
    #[prost(uint64, optional, tag = "10")]
    pub disk_limit_bytes: Option<u64>,
    /// Its terminal, if it requests one.
    #[prost(message, optional, tag = "11")]
    pub terminal: Option<TerminalDimensions>,
    /// Whether it shares a PID namespace with its executor's other tasks.
    #[prost(bool, tag = "12")]
    pub share_pids: bool,
    /// Capabilities added to the default set; [`Self::UNLIMITED`]: all that it may gain.
    #[prost(uint64, tag = "13")]
    pub added_capabilities: u64,
    /// Capabilities removed from the default set.
    #[prost(uint64, tag = "14")]
    pub dropped_capabilities: u64,
    /// It shares the host's PID namespace.
    #[prost(bool, tag = "15")]
    pub host_pid: bool,
    /// It keeps `no_new_privs` even if the agent allows privilege escalation.
    #[prost(bool, tag = "16")]
    pub no_new_privileges: bool,
    /// A limit on processes and threads; the agent's applies if it is lower.
    #[prost(uint64, optional, tag = "17")]
    pub pids_limit: Option<u64>,
    /// It has the IPC namespace and `/dev/shm` of its group.
    #[prost(bool, tag = "40")]
    pub shares_ipc: bool,
    /// Its cpus are revocable, so it runs at idle priority.
    #[prost(bool, tag = "50")]
    pub revocable: bool,
    /// If present, its standard input is a pipe, which closes after its first client or never.
    #[prost(bool, optional, tag = "70")]
    pub stdin_closes: Option<bool>,
    /// The `oom_score_adj` of its processes.
    #[prost(sint32, optional, tag = "71")]
    pub oom_score_adj: Option<i32>,
    /// It runs without the added capabilities that it cannot have.
    #[prost(bool, tag = "73")]
    pub capabilities_are_optional: bool,
    /// With `share_pids`: the container whose PID namespace it joins instead.
    #[prost(string, optional, tag = "72")]
    pub pids_of: Option<String>,
}

/// The size of a terminal in characters; 0 for unknown.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct TerminalDimensions {
    /// The number of lines.
    #[prost(uint32, tag = "1")]
    pub rows: u32,
    /// The number of characters in a line.
    #[prost(uint32, tag = "2")]
    pub columns: u32,
}

/// One POSIX limit.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Rlimit {
    /// Mesos' number for the limit (`RLimitInfo.RLimit.Type`).
    #[prost(int32, tag = "1")]
    pub kind: i32,
    /// The initial limit; [`Confinement::UNLIMITED`] for none.
    #[prost(uint64, tag = "2")]
    pub soft: u64,
    /// How far the task may raise it.
    #[prost(uint64, tag = "3")]
    pub hard: u64,
}

/// A directory or file that is mounted into the container.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ContainerVolume {
    /// The mount point: relative to the sandbox, or absolute.
    #[prost(string, tag = "1")]
    pub container_path: String,
    /// It cannot be changed through this volume.
    #[prost(bool, tag = "2")]
    pub read_only: bool,
    /// If it is empty, it receives the image's files at its mount point.
    #[prost(bool, tag = "10")]
    pub populate: bool,
    /// The volume's source.
    #[prost(oneof = "MountSource", tags = "3, 4, 5, 6, 7, 8, 9, 11, 12")]
    pub source: Option<MountSource>,
}

/// The source of a volume.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum MountSource {
    /// An absolute path on the host.
    #[prost(string, tag = "3")]
    Host(String),
    /// A path relative to the sandbox; created if it is missing.
    #[prost(string, tag = "4")]
    Sandbox(String),
    /// A path relative to the executor's sandbox, which the tasks of a group share; created if it
    /// is missing.
    #[prost(string, tag = "5")]
    Parent(String),
    /// The absolute path of one of this agent's persistent volumes.
    #[prost(string, tag = "6")]
    Persistent(String),
    /// The contents of an in-memory file.
    #[prost(bytes, tag = "7")]
    Secret(Vec<u8>),
    /// The name of a volume that the agent keeps for the task's host user. The supervisor replaces
    /// it with its path.
    #[prost(string, tag = "8")]
    Named(String),
    /// An absolute path of a GPU driver's file, from the operator's CDI specification.
    #[prost(string, tag = "9")]
    Driver(String),
    /// A volume of a plugin. The supervisor replaces it with the path that the plugin mounts it at.
    #[prost(message, tag = "11")]
    External(PluginVolume),
    /// A shared volume of its executor. The supervisor opens it for the launcher.
    #[prost(message, tag = "12")]
    Shared(SharedPart),
}

/// Whether a task's container belongs to a task group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum GroupMembership {
    /// It is not in a group.
    Ungrouped,
    /// It is in a group of the default executor.
    InGroup,
}

impl Confinement {
    /// The value for no limit.
    pub const UNLIMITED: u64 = u64::MAX;

    /// Reads a task's container settings.
    ///
    /// # Errors
    /// The invalid request. The message follows "task x asks for".
    pub fn for_task(info: &mesos::TaskInfo) -> Result<Self, ConfinementError> {
        Self::read(info, GroupMembership::Ungrouped)
    }

    /// Reads the container settings of a task in a group of the default executor.
    ///
    /// # Errors
    /// The invalid request. The message follows "task x asks for".
    pub fn for_group_task(info: &mesos::TaskInfo) -> Result<Self, ConfinementError> {
        Self::read(info, GroupMembership::InGroup)
    }

    fn read(info: &mesos::TaskInfo, membership: GroupMembership) -> Result<Self, ConfinementError> {
        let mut confinement = Self::default();
        confinement.read_limits(info)?;
        confinement.revocable = requests_revocable_cpus(&info.resources);
        if let Some(container) = &info.container {
            confinement.read_container(container, membership)?;
        }
        if confinement.volumes.len() > VOLUMES_MAX {
            return Err(ConfinementError::TooManyVolumes {
                count: confinement.volumes.len(),
            });
        }
        Ok(confinement)
    }

    /// Each requested feature that needs an isolator, as a description and the isolator.
    pub(crate) fn required_isolators(&self) -> Vec<(&'static str, Isolator)> {
        let mut required = Vec::new();
        if self
            .cpus_limit_milli
            .is_some_and(|limit| limit != Self::UNLIMITED)
        {
            required.push(("a CPU limit", Isolator::CgroupsCpu));
        }
        if self.effective_capabilities.is_some()
            || self.bounding_capabilities.is_some()
            || self.added_capabilities != 0
        {
            required.push(("capabilities", Isolator::LinuxCapabilities));
        }
        if self.share_pids {
            required.push(("its executor's PID namespace", Isolator::NamespacesPid));
            required.push(("its executor's PID namespace", Isolator::FilesystemLinux));
        }
        if self.pids_limit.is_some() {
            required.push(("a process limit", Isolator::CgroupsPids));
        }
        if !self.rlimits.is_empty() {
            required.push(("rlimits", Isolator::PosixRlimits));
        }
        if self.shm_bytes.is_some() {
            required.push(("a private /dev/shm", Isolator::NamespacesIpc));
            required.push(("a private /dev/shm", Isolator::FilesystemLinux));
        }
        if self.shares_ipc {
            required.push(("its group's IPC namespace", Isolator::NamespacesIpc));
            required.push(("its group's /dev/shm", Isolator::FilesystemLinux));
        }
        for volume in &self.volumes {
            required.push(match volume.source {
                Some(MountSource::Host(_)) => ("a host path volume", Isolator::VolumeHostPath),
                Some(MountSource::Sandbox(_) | MountSource::Parent(_)) => {
                    ("a sandbox path volume", Isolator::VolumeSandboxPath)
                }
                Some(MountSource::Driver(_)) => ("a GPU driver", Isolator::VolumeSandboxPath),
                Some(MountSource::Persistent(_) | MountSource::Named(_)) => (
                    "a persistent volume that must be mounted",
                    Isolator::VolumeSandboxPath,
                ),
                Some(MountSource::External(_)) => {
                    ("an external volume", Isolator::VolumeSandboxPath)
                }
                Some(MountSource::Secret(_)) => ("a secret as a file", Isolator::FilesystemLinux),
                Some(MountSource::Shared(_)) => ("a shared volume", Isolator::FilesystemLinux),
                None => continue,
            });
        }
        required
    }

    fn read_limits(&mut self, info: &mesos::TaskInfo) -> Result<(), ConfinementError> {
        let requested = |name: &str| -> f64 {
            let amounts = info.resources.iter().filter(|r| r.name == name);
            amounts.filter_map(|r| Some(r.scalar.as_ref()?.value)).sum()
        };
        for (name, scalar) in &info.limits {
            let (limit, request) = (scalar.value, requested(name));
            if limit.is_nan() || limit < request {
                return Err(ConfinementError::LimitBelowRequest {
                    name: name.clone(),
                    limit,
                    request,
                });
            }
            match name.as_str() {
                "cpus" => self.cpus_limit_milli = Some(scaled(limit, 1000.0)),
                // The limit itself is the container's memory; see `launch`.
                "mem" => self.memory_request_bytes = Some(scaled(request, MIB)),
                _ => {
                    return Err(ConfinementError::UnsupportedLimit { name: name.clone() });
                }
            }
        }
        self.disk_limit_bytes = Self::disk_limit(info);
        Ok(())
    }

    /// The disk limit of a task's sandbox; `None` if it requested no disk. Persistent volumes and
    /// PATH or MOUNT disks do not count towards it.
    #[doc(hidden)]
    pub fn disk_limit(info: &mesos::TaskInfo) -> Option<u64> {
        let disks = info.resources.iter().filter(|r| {
            let persistent = r
                .disk
                .as_ref()
                .is_some_and(|disk| disk.persistence.is_some() || disk.source.is_some());
            r.name == "disk" && !persistent
        });
        let mib: f64 = disks.filter_map(|r| Some(r.scalar.as_ref()?.value)).sum();
        (mib > 0.0).then(|| scaled(mib, MIB))
    }

    /// The task's memory limit in bytes, if it sets one.
    #[doc(hidden)]
    pub fn memory_limit_bytes(info: &mesos::TaskInfo) -> Option<u64> {
        Some(scaled(info.limits.get("mem")?.value, MIB))
    }

    fn read_container(
        &mut self,
        container: &mesos::ContainerInfo,
        membership: GroupMembership,
    ) -> Result<(), ConfinementError> {
        let mut options = docker::options(container)?;
        let option_driver = options.volume_driver.take();
        docker::apply_isolation_options(options, self);
        let field_driver = container.docker.as_ref().map_or("", |d| d.volume_driver());
        let driver = option_driver.as_deref().unwrap_or(field_driver);
        for volume in &mut self.volumes {
            if let Some(MountSource::Named(name)) = &volume.source {
                volume.source = Some(external::docker_volume_source(driver, name, None)?);
            }
        }
        for volume in &container.volumes {
            if let Some((name, both)) = super::volumes::requested_adoption(volume) {
                let (plain, mut mounts) =
                    (MountSource::Named(name.to_owned()), self.volumes.iter_mut());
                if let Some(mount) = mounts.find(|it| it.source.as_ref() == Some(&plain)) {
                    mount.source = Some(MountSource::Named(both));
                    continue;
                }
            }
            let source = mount_source(volume, membership, driver)?;
            let is_docker_volume =
                matches!(source, MountSource::Named(_) | MountSource::External(_));
            self.add_volume(&volume.container_path, volume.mode(), source)?;
            if let Some(added) = self.volumes.last_mut() {
                added.populate = is_docker_volume && container.docker.is_some();
            }
        }
        self.read_shared(container, membership)?;
        if let Some(linux) = &container.linux_info {
            self.read_linux(linux, membership)?;
        }
        self.stdin = container
            .stdin
            .as_deref()
            .map(stdin_file_name)
            .transpose()?;
        self.stderr_to_stdout = container.stderr_to_stdout();
        self.prefers_private_tmp = container.prefer_private_tmp();
        if let Some(startup) = &container.startup {
            super::startup::check(startup, container)?;
            self.startup = Some(startup.clone());
        }
        if let Some(info) = &container.tty_info {
            self.terminal = Some(terminal(info)?);
        }
        let rlimits = container.rlimit_info.iter().flat_map(|info| &info.rlimits);
        for limit in rlimits {
            self.rlimits.push(rlimit(limit)?);
        }
        Ok(())
    }

    fn read_shared(
        &mut self,
        container: &mesos::ContainerInfo,
        membership: GroupMembership,
    ) -> Result<(), ConfinementError> {
        if container.shared_volumes.is_some() {
            return Err(ConfinementError::SharedVolumesOnTask);
        }
        for mount in &container.shared_mounts {
            if membership == GroupMembership::Ungrouped {
                return Err(ConfinementError::SharedMountsOutsideGroup);
            }
            let mode = match mount.read_only() {
                true => mesos::volume::Mode::Ro,
                false => mesos::volume::Mode::Rw,
            };
            let source = MountSource::Shared(SharedPart::from_wire(mount)?);
            self.add_volume(&mount.container_path, mode, source)?;
        }
        Ok(())
    }

    /// Adds a persistent volume that must be mounted: a read-only one, or any under an image, where
    /// the usual symlink would dangle.
    #[doc(hidden)]
    pub fn add_persistent(
        &mut self,
        container_path: &str,
        read_only: bool,
        path: String,
    ) -> Result<(), ConfinementError> {
        let mode = if read_only {
            mesos::volume::Mode::Ro
        } else {
            mesos::volume::Mode::Rw
        };
        self.add_volume(container_path, mode, MountSource::Persistent(path))
    }

    fn add_volume(
        &mut self,
        container_path: &str,
        mode: mesos::volume::Mode,
        source: MountSource,
    ) -> Result<(), ConfinementError> {
        if !stays_inside_base(container_path.trim_start_matches('/')) {
            return Err(ConfinementError::ContainerPath {
                container_path: container_path.to_owned(),
            });
        }
        self.volumes.push(ContainerVolume {
            container_path: container_path.to_owned(),
            read_only: mode == mesos::volume::Mode::Ro,
            populate: false,
            source: Some(source),
        });
        Ok(())
    }

    fn read_linux(
        &mut self,
        linux: &mesos::LinuxInfo,
        membership: GroupMembership,
    ) -> Result<(), ConfinementError> {
        let effective = linux
            .effective_capabilities
            .as_ref()
            .or(linux.capability_info.as_ref());
        self.effective_capabilities = effective.map(capabilities).transpose()?;
        let bounding = linux.bounding_capabilities.as_ref();
        self.bounding_capabilities = bounding.map(capabilities).transpose()?;
        if let (Some(effective), Some(bounding)) =
            (self.effective_capabilities, self.bounding_capabilities)
            && effective & !bounding != 0
        {
            return Err(ConfinementError::EffectiveExceedsBounding);
        }
        self.share_pids = linux.share_pid_namespace == Some(true);
        if self.share_pids && membership == GroupMembership::Ungrouped {
            return Err(ConfinementError::AgentPidNamespace);
        }
        if membership == GroupMembership::Ungrouped && linux.share_cgroups == Some(false) {
            return Err(ConfinementError::ShareCgroupsOutsideGroup);
        }
        if let Some(seccomp) = &linux.seccomp {
            if seccomp.profile_name.is_some() {
                return Err(ConfinementError::SeccompProfile);
            }
            self.seccomp_unconfined |= seccomp.unconfined == Some(true);
        }
        self.host_ipc |= linux.ipc_mode() == IpcMode::ShareParent;
        match (linux.ipc_mode(), linux.shm_size) {
            (IpcMode::Private, size) => {
                self.shm_bytes = Some(u64::from(size.unwrap_or(0)) << 20);
            }
            (IpcMode::Unknown | IpcMode::ShareParent, None) => {}
            (IpcMode::Unknown | IpcMode::ShareParent, Some(_)) => {
                return Err(ConfinementError::ShmSizeWithoutPrivateIpc);
            }
        }
        Ok(())
    }
}

const MIB: f64 = 1_048_576.0;

/// Converts a validated, non-negative amount to smaller units.
fn scaled(amount: f64, factor: f64) -> u64 {
    let value = amount * factor;
    if value >= 9e18 {
        return Confinement::UNLIMITED;
    }
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "bounded above, and casts clamp at zero"
    )]
    let truncated = value as u64;
    truncated
}

/// `driver` is the container's `volume_driver`, or empty.
fn mount_source(
    volume: &mesos::Volume,
    membership: GroupMembership,
    driver: &str,
) -> Result<MountSource, ConfinementError> {
    use mesos::volume::source::{Type, sandbox_path};
    if volume.image.is_some() {
        return Err(ConfinementError::ImageVolume);
    }
    let host = |path: &str| {
        let path = absolute(path).map_err(|error| ConfinementError::HostPath { error });
        path.map(MountSource::Host)
    };
    let sandbox = |path: &str| {
        // `.` is the sandbox itself.
        let path = match path.trim_start_matches("./") {
            "" if !path.is_empty() => ".",
            below => below,
        };
        if path == "." || stays_inside_base(path) {
            Ok(MountSource::Sandbox(path.to_owned()))
        } else {
            Err(ConfinementError::SandboxPath {
                path: path.to_owned(),
            })
        }
    };
    let Some(source) = &volume.source else {
        let path = volume.host_path.as_deref().unwrap_or_default();
        return if path.starts_with('/') {
            host(path)
        } else if driver.is_empty() || path.starts_with('.') || path.contains('/') {
            sandbox(path)
        } else {
            Ok(external::docker_volume_source(driver, path, None)?)
        };
    };
    if let (Type::DockerVolume, Some(docker_volume)) = (source.r#type(), &source.docker_volume) {
        let driver = docker_volume.driver.as_deref().unwrap_or(driver);
        return Ok(external::docker_volume_source(
            driver,
            &docker_volume.name,
            docker_volume.driver_options.as_ref(),
        )?);
    }
    match (source.r#type(), &source.host_path, &source.sandbox_path) {
        (Type::HostPath, Some(from), _) => {
            use mesos::mount_propagation::Mode;
            let propagation = from.mount_propagation.as_ref().map(|p| p.mode());
            if propagation == Some(Mode::Bidirectional) {
                return Err(ConfinementError::BidirectionalPropagation);
            }
            host(&from.path)
        }
        (Type::SandboxPath, _, Some(from)) => {
            if from.r#type() == sandbox_path::Type::Parent {
                if membership == GroupMembership::InGroup {
                    sandbox(&from.path)?;
                    return Ok(MountSource::Parent(from.path.clone()));
                }
                return Err(ConfinementError::NoParentSandbox);
            }
            sandbox(&from.path)
        }
        (Type::Secret, ..) => {
            let secret = source.secret.as_ref();
            let value = secret.and_then(|secret| secret.value.as_ref());
            let value = value.ok_or(ConfinementError::SecretWithoutValue)?;
            if value.data.len() > SECRET_LEN_MAX {
                return Err(ConfinementError::SecretTooLarge {
                    len: value.data.len(),
                });
            }
            Ok(MountSource::Secret(value.data.to_vec()))
        }
        (kind, ..) => Err(ConfinementError::UnsupportedVolumeType {
            kind: kind.as_str_name(),
        }),
    }
}

/// Whether a path stays within its base directory: relative, and without `..`.
pub fn stays_inside_base(path: &str) -> bool {
    let plain = |part| matches!(part, std::path::Component::Normal(_));
    !path.is_empty() && !path.contains('\0') && std::path::Path::new(path).components().all(plain)
}

/// Validates the stdin file name. It must have no directory part, so that only the top of the
/// sandbox is read.
fn stdin_file_name(name: &str) -> Result<String, ConfinementError> {
    if stays_inside_base(name) && !name.contains('/') {
        return Ok(name.to_owned());
    }
    Err(ConfinementError::StdinPath {
        name: name.to_owned(),
    })
}

fn terminal(info: &mesos::TtyInfo) -> Result<TerminalDimensions, ConfinementError> {
    let size = info.window_size.unwrap_or_default();
    if size.rows > u16::MAX.into() || size.columns > u16::MAX.into() {
        return Err(ConfinementError::TerminalTooLarge {
            rows: size.rows,
            columns: size.columns,
        });
    }
    Ok(TerminalDimensions {
        rows: size.rows,
        columns: size.columns,
    })
}

fn capabilities(info: &mesos::CapabilityInfo) -> Result<u64, ConfinementError> {
    info.capabilities.iter().try_fold(0, |bits, number| {
        let linux = number.checked_sub(1000).filter(|n| (0..=40).contains(n));
        let linux = linux.ok_or(ConfinementError::UnknownCapability { number: *number })?;
        Ok(bits | 1_u64 << linux)
    })
}

fn rlimit(limit: &mesos::r_limit_info::RLimit) -> Result<Rlimit, ConfinementError> {
    let name = limit.r#type().as_str_name();
    let kind = limit.r#type.unwrap_or_default();
    if kind == 0 || mesos::r_limit_info::r_limit::Type::try_from(kind).is_err() {
        return Err(ConfinementError::UnknownRlimit);
    }
    match (limit.soft, limit.hard) {
        (None, None) => Ok(Rlimit {
            kind,
            soft: Confinement::UNLIMITED,
            hard: Confinement::UNLIMITED,
        }),
        (Some(soft), Some(hard)) if soft <= hard => Ok(Rlimit { kind, soft, hard }),
        (Some(soft), Some(hard)) => Err(ConfinementError::RlimitSoftAboveHard { name, soft, hard }),
        (Some(_), None) | (None, Some(_)) => Err(ConfinementError::RlimitIncomplete { name }),
    }
}

/// Whether a task or executor requests revocable cores.
pub fn requests_revocable_cpus(resources: &[mesos::Resource]) -> bool {
    resources.iter().any(|resource| {
        resource.revocable.is_some()
            && resource.name == ResourceName::CPUS.as_str()
            && resource
                .scalar
                .as_ref()
                .is_some_and(|cpus| cpus.value > 0.0)
    })
}
