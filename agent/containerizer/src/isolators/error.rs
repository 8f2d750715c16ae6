//! The errors of probing isolators and of applying them to a container.

use std::io;
use std::path::PathBuf;

use allotment_network::HostPortError;
use allotment_proto::mesos::r_limit_info::r_limit;
use nix::errno::Errno;

use crate::isolation::{Isolator, capability_names};

/// Why an isolator is unavailable on this machine.
#[derive(Debug, thiserror::Error)]
pub(crate) enum IsolatorProbeError {
    #[error(transparent)]
    Cgroup(#[from] CgroupSetupError),
    #[error(transparent)]
    Namespaces(#[from] NamespaceProbeError),
    #[error(transparent)]
    LastCapability(#[from] LastCapabilityError),
    #[error(transparent)]
    SeccompArchitecture(#[from] SeccompArchitectureError),
    #[error("{} cannot be read: {error}", path.display())]
    Read { path: PathBuf, error: io::Error },
    #[error("the kernel has no {file}; it requires the BFQ disk scheduler or iocost")]
    NoDiskWeight { file: &'static str },
    #[error("the cpuset {cpus:?} contains no cores")]
    EmptyCpuset { cpus: String },
    #[error("cannot read the agent's capabilities from /proc/self/status")]
    OwnCapabilities,
    #[error("only root can drop capabilities")]
    CannotDropCapabilities,
    #[error("cannot set the capability bounding set: {}", errno.desc())]
    BoundingSet { errno: Errno },
    #[error("it needs filesystem/linux")]
    NeedsFilesystemIsolator,
    #[error("cannot mount a private /dev: {}", errno.desc())]
    PrivateDev { errno: Errno },
    #[error(
        "cannot mount a private /proc for a container: {} (requires Linux 5.12 and root)",
        errno.desc()
    )]
    PrivateProc { errno: Errno },
    #[error("cannot create a mount namespace: {}", errno.desc())]
    MountNamespace { errno: Errno },
    #[error("the kernel does not support no_new_privs")]
    NoNewPrivsUnsupported,
    #[error("the kernel does not support seccomp filters")]
    SeccompUnsupported,
    #[error("{}: {}", path.display(), errno.desc())]
    HostPathRoot { path: PathBuf, errno: Errno },
}

/// Why a test process in new namespaces failed.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub(crate) enum NamespaceProbeError {
    #[error("cannot create namespaces: {}", errno.desc())]
    Fork { errno: Errno },
    /// `code` is its exit code, if it could be reaped.
    #[error("the test container exited unexpectedly")]
    Exited { code: Option<i32> },
}

impl NamespaceProbeError {
    /// The errno that the test process reported as its exit code.
    pub(super) fn reported_errno(self) -> Option<Errno> {
        match self {
            Self::Exited { code } => code.map(Errno::from_raw),
            Self::Fork { .. } => None,
        }
    }
}

/// `/proc/sys/kernel/cap_last_cap` is unreadable or out of range.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("cannot read the kernel's highest capability number")]
pub(crate) struct LastCapabilityError;

/// The seccomp filter cannot be built for this CPU.
#[derive(Debug, thiserror::Error)]
#[error("no seccomp filter exists for this CPU architecture")]
pub(crate) struct SeccompArchitectureError;

/// Why this launcher cannot run rootless containers.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub(crate) enum RootlessProbeError {
    #[error("it is not set up yet")]
    NotSetUp,
    #[error("it runs as root")]
    RunsAsRoot,
    #[error("--isolation does not include {isolator}")]
    IsolatorDisabled { isolator: Isolator },
    #[error(
        "this machine does not allow unprivileged user namespaces: {} (see \
         user.max_user_namespaces, kernel.unprivileged_userns_clone and AppArmor's \
         restrictions)",
        cause.reported_errno().map_or_else(|| cause.to_string(), |errno| errno.desc().to_owned())
    )]
    UserNamespaces { cause: NamespaceProbeError },
    #[error(transparent)]
    LastCapability(#[from] LastCapabilityError),
}

/// Why a cgroup cannot be created, configured or opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CgroupSetupError {
    #[error("no cgroup hierarchy with the {controller} controller")]
    NoHierarchy { controller: &'static str },
    #[error("cannot {action} {}: {error}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        error: io::Error,
    },
    #[error("cannot move the process of {} to a leaf cgroup: {error}", path.display())]
    MoveToLeaf { path: PathBuf, error: io::Error },
    #[error("cannot write +{controller} to {}: {error}", path.display())]
    EnableController {
        controller: &'static str,
        path: PathBuf,
        error: io::Error,
    },
    #[error("{} cannot be opened: {error}", path.display())]
    Open { path: PathBuf, error: io::Error },
}

impl CgroupSetupError {
    /// `action` is a verb phrase whose object is `path`.
    pub(super) fn io(action: &'static str, path: impl Into<PathBuf>, error: io::Error) -> Self {
        let path = path.into();
        Self::Io {
            action,
            path,
            error,
        }
    }
}

/// Why a container cannot get the isolation that it requests.
#[derive(Debug, thiserror::Error)]
pub(crate) enum IsolateError {
    #[error(transparent)]
    Cgroup(#[from] CgroupSetupError),
    #[error(transparent)]
    Volume(#[from] VolumeMountError),
    #[error(transparent)]
    SeccompArchitecture(#[from] SeccompArchitectureError),
    #[error(transparent)]
    Ports(#[from] HostPortError),
    #[error("{}", isolator.inactive_message(feature))]
    IsolatorMissing {
        isolator: Isolator,
        feature: &'static str,
    },
    #[error(
        "the task asks for its own image, network or host name, which this agent cannot \
         provide: it does not run as root, and {cause}; run it as root, or choose another \
         agent"
    )]
    RootlessUnavailable { cause: RootlessProbeError },
    #[error(
        "the task asks for the capabilities {}, which this agent does not allow; the \
         operator can allow them with --bounding-capabilities",
        capability_names(*capabilities)
    )]
    CapabilitiesNotAllowed { capabilities: u64 },
    #[error(
        "the task asks for the capabilities {}, which have no effect in a user namespace; \
         remove them, or set the task's host user to root",
        capability_names(*capabilities)
    )]
    CapabilitiesIneffective { capabilities: u64 },
    #[error(
        "every core of this agent is assigned to a task that asked for exclusive \
         cores; offer no more cpus than there are cores"
    )]
    NoSharedCore,
    #[error(
        "the task asks for {wanted} exclusive cores, but only {available} are available; offer no \
         more cpus than there are cores"
    )]
    TooFewCores { wanted: usize, available: usize },
    #[error("rlimit {} does not exist on this machine", kind.as_str_name())]
    UnknownRlimit { kind: r_limit::Type },
    #[error("cannot create the task's private /tmp: {error}")]
    PrivateTmp { error: io::Error },
    #[error(
        "cannot create a user namespace for the container: {error}; raise the sysctl \
         user.max_user_namespaces and run the agent outside a user namespace, or set the \
         task's host user to root"
    )]
    UserNamespace { error: io::Error },
    #[error(
        "cannot create an id-mapped mount of {}: {error}; put the agent's work directory on \
         ext4, xfs or btrfs with Linux 5.19 or later, or set the task's host user to root",
        path.display()
    )]
    IdMappedMount { path: PathBuf, error: io::Error },
    #[error("{} cannot be opened: {error}", path.display())]
    OpenForRoot { path: PathBuf, error: io::Error },
    #[error("{} cannot be mounted: {}", path.display(), errno.desc())]
    MountInRoot { path: PathBuf, errno: Errno },
}

/// Why a volume cannot be mounted in a container or linked into its sandbox.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VolumeMountError {
    #[error("a volume has no source")]
    NoSource,
    #[error("the sandbox cannot be opened: {}", errno.desc())]
    OpenSandbox { errno: Errno },
    #[error("the executor's sandbox cannot be opened: {}", errno.desc())]
    OpenExecutorSandbox { errno: Errno },
    #[error("the persistent volume cannot be opened: {}", errno.desc())]
    OpenPersistent { errno: Errno },
    #[error(
        "cannot open {path} of the GPU's CDI specification: {}; generate the \
         specification again after a driver update",
        errno.desc()
    )]
    OpenDriverFile { path: String, errno: Errno },
    #[error("the sandbox path {} cannot be used: {}", path.display(), errno.desc())]
    OpenSandboxPath { path: PathBuf, errno: Errno },
    #[error("the host path {}: {}", path.display(), errno.desc())]
    OpenHostPath { path: PathBuf, errno: Errno },
    #[error(
        "the host path {} is not allowed for tasks ({}); the operator can \
         allow it with --host-path-volumes",
        path.display(),
        describe_allowed(allowed)
    )]
    HostPathNotAllowed {
        path: PathBuf,
        allowed: Vec<PathBuf>,
    },
    #[error(
        "the host path {} resolves outside {}, the directory that tasks may mount from",
        path.display(),
        root.display()
    )]
    HostPathEscapes { path: PathBuf, root: PathBuf },
    #[error(
        "the task's host user has no permission to open or create the host path {}; \
         change the permissions of the directories above it, or choose another host user",
        path.display()
    )]
    HostPathDenied { path: PathBuf },
    #[error("the host path {} is on a kernel file system; mount it read-only", path.display())]
    HostPathOnKernelFs { path: PathBuf },
    #[error(
        "{} cannot be mounted, because each task has its own files there; mount another directory",
        path.display()
    )]
    HostPathIsPrivate { path: PathBuf },
    #[error("cannot create an in-memory file for a secret: {error}")]
    SecretFile { error: io::Error },
    #[error("{}: {error}", path.display())]
    DuplicateDescriptor { path: PathBuf, error: io::Error },
    #[error("{} cannot be mounted: {}", path.display(), errno.desc())]
    Mount { path: PathBuf, errno: Errno },
    #[error("cannot create the mount point for the volume at {}: {}", path.display(), errno.desc())]
    MountPoint { path: PathBuf, errno: Errno },
    #[error(
        "cannot mount the volume at {}: {cause}; a task without an image can mount volumes \
         only at relative paths, or over paths that exist on the host",
        path.display()
    )]
    HostTarget {
        path: PathBuf,
        cause: HostTargetError,
    },
    #[error(
        "the volume at {} is read-only or at an absolute path, which requires the isolator \
         filesystem/linux on this agent",
        path.display()
    )]
    NeedsFilesystemIsolator { path: PathBuf },
    #[error("the launcher did not receive a shared volume")]
    SharedNotReceived,
    #[error("cannot mount a shared volume: {}", errno.desc())]
    MountShared { errno: Errno },
}

/// Why a volume cannot be mounted over a path of the host.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HostTargetError {
    #[error("that path is reserved for the host")]
    Reserved,
    #[error("that path is on a kernel file system")]
    KernelFs,
    #[error("{}", errno.desc())]
    Open { errno: Errno },
}

fn describe_allowed(directories: &[PathBuf]) -> String {
    if directories.is_empty() {
        return "no directory is".to_owned();
    }
    let names: Vec<_> = directories.iter().map(|it| it.to_string_lossy()).collect();
    format!("{} are", names.join(", "))
}
