//! Errors in the container settings of a task.

use allotment_images::run_options::{RunOptionError, VOLUMES_MAX};

use super::SECRET_LEN_MAX;
use crate::spec::docker::DockerOptionsError;
use crate::spec::external::ExternalVolumeError;
use crate::spec::shared::SharedVolumeError;
use crate::spec::startup::StartupStepsError;
use crate::spec::volumes::PersistentMountError;

/// Why the container settings of a task are rejected. The text follows "asks for".
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfinementError {
    #[error(transparent)]
    Docker(#[from] DockerOptionsError),
    #[error(transparent)]
    ExternalVolume(#[from] ExternalVolumeError),
    #[error(transparent)]
    SharedVolume(#[from] SharedVolumeError),
    #[error(transparent)]
    Startup(#[from] StartupStepsError),
    #[error(transparent)]
    PersistentVolume(#[from] PersistentMountError),
    #[error("{count} volumes; the limit is {VOLUMES_MAX}")]
    TooManyVolumes { count: usize },
    #[error(
        "a limit of {limit} {name} and a request of {request}; the limit must not be below the \
         request"
    )]
    LimitBelowRequest {
        name: String,
        limit: f64,
        request: f64,
    },
    #[error("a limit on {name}; only cpus and mem can have limits, as in Mesos")]
    UnsupportedLimit { name: String },
    #[error("`shared_volumes`; set them on a default executor instead")]
    SharedVolumesOnTask,
    #[error("`shared_mounts`; launch it in a group of the default executor")]
    SharedMountsOutsideGroup,
    #[error("a volume at {container_path:?}; give a path without `..`")]
    ContainerPath { container_path: String },
    #[error("effective capabilities that are not among its bounding capabilities")]
    EffectiveExceedsBounding,
    #[error("the agent's PID namespace, in which a task's processes cannot be killed together")]
    AgentPidNamespace,
    #[error("share_cgroups=false, which applies only to tasks in a task group; omit it")]
    ShareCgroupsOutsideGroup,
    #[error("a custom seccomp profile; the agent uses one profile for all tasks")]
    SeccompProfile,
    #[error("a shm_size without ipc_mode PRIVATE")]
    ShmSizeWithoutPrivateIpc,
    #[error("a volume from an image; run the task from it, or specify a directory")]
    ImageVolume,
    #[error("a host path, but {error}; give one")]
    HostPath { error: RunOptionError },
    #[error("the sandbox path {path:?}; give a relative one without `..`")]
    SandboxPath { path: String },
    #[error("a volume with BIDIRECTIONAL mount propagation, which is not supported")]
    BidirectionalPropagation,
    #[error("a volume from its parent's sandbox, but it has no parent; use SELF")]
    NoParentSandbox,
    #[error(
        "a secret without its value; this agent does not resolve secret references, so the \
         framework must supply the value"
    )]
    SecretWithoutValue,
    #[error("a secret of {len} bytes; the limit is {SECRET_LEN_MAX}")]
    SecretTooLarge { len: usize },
    #[error(
        "a volume of type {kind}; only HOST_PATH, SANDBOX_PATH, SECRET and DOCKER_VOLUME are \
         supported, each with its matching field"
    )]
    UnsupportedVolumeType { kind: &'static str },
    #[error("standard input from {name:?}; name a file at the top of the sandbox")]
    StdinPath { name: String },
    #[error(
        "a terminal of {rows} by {columns} characters; the limit is {} in each dimension",
        u16::MAX
    )]
    TerminalTooLarge { rows: u32, columns: u32 },
    #[error("capability number {number}, which this agent does not recognize")]
    UnknownCapability { number: i32 },
    #[error("an rlimit of an unknown type")]
    UnknownRlimit,
    #[error("{name} with a soft limit of {soft} above the hard limit of {hard}")]
    RlimitSoftAboveHard {
        name: &'static str,
        soft: u64,
        hard: u64,
    },
    #[error("{name} with only one of the soft and hard limits; set both, or neither for no limit")]
    RlimitIncomplete { name: &'static str },
}
