//! The errors of the steps that prepare a container or a session.
//!
//! [`super::launch_error::LaunchError`] gathers those of a launch.

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use allotment_images::PullError;
use allotment_images::import::ImageImportError;
use allotment_images::process::ImageProcessError;
use allotment_network::ContainerNetworkError;
use nix::errno::Errno;
use tokio::task::JoinError;

use super::devices::HOOK_NAMES;
use super::volume_seal::SealError;
use crate::isolation::Isolator;
use crate::spec::external::ExternalVolumeError;
use crate::spec::image::LOGIN_LEN_MAX;
use crate::spec::shared::VolumeFilesError;

/// Why a session cannot be started in a container, or attached to its terminal.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SessionOpenError {
    #[error(transparent)]
    User(#[from] HostUserError),
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error("cannot create pipes or a terminal for the session: {error}")]
    Streams { error: io::Error },
    #[error("cannot connect to its terminal: {error}")]
    Terminal { error: io::Error },
    #[error("the agent is stopping")]
    AgentStopping,
    #[error("the launcher did not respond within {timeout:?}")]
    LauncherTimeout { timeout: Duration },
    /// The launcher process refused, with this message.
    #[error("{message}")]
    Refused { message: String },
}

/// Why the host account of a task cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HostUserError {
    #[error(
        "user {name:?} does not exist on this agent; create it there, or name another in \
         the task's or framework's `user`"
    )]
    UnknownUser { name: String },
    #[error(
        "the host user {name:?} does not exist on this agent; create it there, or set the \
         task's `host_user` to an account that does"
    )]
    UnknownHostUser { name: String },
    #[error("cannot look up user {name:?}: {error}")]
    Lookup { name: String, error: io::Error },
    #[error("cannot write the account files in {}: {error}", directory.display())]
    WriteAccountFiles {
        directory: PathBuf,
        error: io::Error,
    },
}

/// Why a sandbox directory cannot be created.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SandboxCreateError {
    #[error("cannot create the sandbox {}: {error}{}", path.display(), sandbox_advice(error))]
    TopLevel { path: PathBuf, error: io::Error },
    #[error("cannot create the sandbox {}: {}", path.display(), errno.desc())]
    Nested { path: PathBuf, errno: Errno },
}

fn sandbox_advice(error: &io::Error) -> &'static str {
    match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            "; free space on the agent's disk or choose another work directory"
        }
        ErrorKind::InvalidFilename => "; shorten the task's id or the work directory's path",
        _ => "",
    }
}

/// Why a container cannot get its devices or GPUs.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DeviceGrantError {
    #[error("{}", Isolator::LinuxDevices.inactive_message("a device at a different path in the container"))]
    NeedsDevicesIsolator,
    #[error(
        "the device {path} is missing on this agent or not allowed for tasks; the \
         operator can allow it with --allowed-devices"
    )]
    NotAllowed { path: String },
    #[error(
        "cannot use the device {}: {error}; name a device file whose driver is loaded",
        path.display()
    )]
    Inaccessible { path: PathBuf, error: io::Error },
    #[error(
        "cannot use the device {}: it is not a device file; name a device file whose driver is \
         loaded",
        path.display()
    )]
    NotADevice { path: PathBuf },
    #[error(
        "the task was assigned GPU {number}, but the host has only {count}; correct `gpus` in \
         the agent's --resources, or generate the CDI specification again"
    )]
    NoSuchGpu { number: usize, count: usize },
    #[error(
        "the agent offers more GPUs than the {count} of its batch job; use `gpus:auto` in its \
         --resources"
    )]
    MoreGpusThanJob { count: usize },
    #[error(
        "cannot read the CDI specification {}: {cause}; generate it again, or remove it",
        path.display()
    )]
    ReadCdi { path: PathBuf, cause: CdiReadError },
    #[error(
        "the host has CDI specifications for {}; set --cdi-spec-dirs to a directory with one \
         of them",
        kinds.join(" and ")
    )]
    SeveralCdiKinds { kinds: Vec<String> },
    #[error(
        "a GPU of the host is split into MIG slices, which only a CDI specification describes; run \
         `nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml`"
    )]
    SlicesWithoutCdi,
    #[error(
        "without the isolator linux/devices, MIG slices are selected by UUID, and the CDI \
         specification has none; generate it with --device-name-strategy=uuid"
    )]
    SliceWithoutUuid,
    #[error(
        "the GPU's CDI specification has a {name} hook; only {} are supported",
        HOOK_NAMES.join(", ")
    )]
    UnsupportedCdiHook { name: String },
    #[error(
        "the GPU's CDI specification has the device {path:?}; only paths below /dev are supported"
    )]
    CdiDeviceOutsideDev { path: String },
}

/// Why a CDI specification file cannot be read or parsed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CdiReadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Yaml(#[from] serde_yaml_ng::Error),
}

/// Why an image cannot be pulled, opened or made into a container's root file system.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ImageProvisionError {
    #[error("{}", Isolator::FilesystemLinux.inactive_message("an image"))]
    NeedsFilesystemIsolator,
    #[error("cannot read the task's registry credentials: {error}")]
    TaskLogin { error: serde_json::Error },
    #[error(
        "cannot read the fetched registry credentials {file}: {cause}; create the file with \
         `docker login`"
    )]
    FetchedLogin {
        file: &'static str,
        cause: FetchedLoginError,
    },
    #[error(transparent)]
    Pull(Box<PullError>),
    #[error("cannot use the image {path}: {cause}")]
    Path {
        path: String,
        cause: Box<PathImageError>,
    },
    #[error("{image} was deleted during the launch; start the task again")]
    Deleted { image: String },
    #[error("{image}: {cause}")]
    Identity {
        image: String,
        cause: ImageProcessError,
    },
    #[error("cannot act as the task's user: {}", errno.desc())]
    ActAsUser { errno: Errno },
    #[error(
        "cannot assign an id range to uid {uid} in {}: {error}; check that file and its disk",
        file.display()
    )]
    IdRange {
        uid: u32,
        file: PathBuf,
        error: io::Error,
    },
    #[error("cannot create the container's directories: {error}")]
    CreateDirectories { error: io::Error },
}

/// Why a Docker configuration file in a sandbox cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchedLoginError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("it is larger than {LOGIN_LEN_MAX} bytes")]
    TooLarge,
    #[error(transparent)]
    Parse(#[from] serde_json::Error),
}

/// Why a SIF file or a directory cannot be used as an image.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PathImageError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(transparent)]
    Import(#[from] ImageImportError),
    #[error("{}", super::path_image::open_error_advice(*errno))]
    Open { errno: Errno },
    #[error("name a SIF file, or a directory by its absolute path")]
    UnsupportedFileType,
}

/// Why a container cannot get its network or its ports.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NetworkProvisionError {
    /// The networks are opened once, so every later launch shares the error.
    #[error(transparent)]
    Open(#[from] Arc<ContainerNetworkError>),
    #[error(transparent)]
    Attach(#[from] ContainerNetworkError),
    #[error(
        "the network {name:?} requires an agent that runs as root, and this one does \
         not; use the bridge or host network, or choose another agent"
    )]
    NamedNeedsRoot { name: String },
    #[error(
        "tasks can share a private network only on an agent that runs as root; use \
         the host's network, or choose another agent"
    )]
    SharingNeedsRoot,
    #[error(
        "only the host user root can bind port {port} on the host's network; publish the port \
         from a bridge network, or lower the sysctl net.ipv4.ip_unprivileged_port_start"
    )]
    PrivilegedPort { port: u64 },
    #[error("the tasks of its group have exited")]
    GroupExited,
    #[error("cannot enter the network of its group: {error}")]
    EnterGroupNetwork { error: io::Error },
    #[error("cannot record the container's ports: {error}")]
    RecordPorts { error: io::Error },
}

/// Why a persistent, external or shared volume cannot be prepared for a container.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VolumeProvisionError {
    #[error(
        "the host path {path} had this app's data, and is missing; mount or restore it, or create the directory to start empty"
    )]
    DataMissing { path: String },
    #[error(
        "a disk at the host path {path} was mounted or unmounted after the agent started, and this host does not pass that on to containers; restart the agent, after `mount --make-rshared /` if it may happen again"
    )]
    MountNotPropagated { path: String },
    #[error(
        "the disk of the host path {path} is no longer mounted at {}; mount it, or delete {} to start without it",
        mount_point.display(), record.display()
    )]
    DiskUnmounted {
        path: String,
        mount_point: PathBuf,
        record: PathBuf,
    },
    #[error(
        "the directory {} had this volume's data, and is missing; move a copy from `allot volume list` here, restore a backup with `allot volume import`, or create the directory to start empty", path.display()
    )]
    DirectoryMissing { path: PathBuf },
    #[error(transparent)]
    Sealed(#[from] SealError),
    #[error(
        "cannot change the owner of the persistent volume {} to the task's host user: {error}",
        path.display()
    )]
    ChangeOwner { path: PathBuf, error: io::Error },
    #[error("the persistent volume {} cannot become the named volume {name}: {error}", from.display())]
    Adopt {
        from: PathBuf,
        name: String,
        error: super::volume_adoption::AdoptionError,
    },
    #[error(transparent)]
    InvalidExternal(#[from] ExternalVolumeError),
    #[error("the external volume {name:?} of {driver} is unavailable: {error:#}")]
    ExternalUnavailable {
        name: String,
        driver: String,
        error: anyhow::Error,
    },
    #[error("its executor has ended")]
    ExecutorEnded,
    #[error("cannot prepare the shared volumes: {error}")]
    PrepareShared { error: io::Error },
    #[error(
        "the executor's shared volumes belong to the host user {owner_uid}, and the task's is \
         {task_uid}; give all of its tasks the same `host_user`"
    )]
    DifferentHostUser { owner_uid: u32, task_uid: u32 },
    #[error("cannot mount the shared volume {name:?}: {error}")]
    MountShared { name: String, error: io::Error },
    #[error("the container has no group {gid}; lower `fs_group`")]
    UnmappedFsGroup { gid: u32 },
}

/// Why the files of a shared volume cannot be replaced.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VolumeFilesReplaceError {
    #[error("the executor has ended")]
    ExecutorEnded,
    #[error("cannot measure the other volumes: {error}")]
    Measure { error: io::Error },
    #[error(transparent)]
    TooLarge(#[from] VolumeFilesError),
    #[error("cannot write the files: {error}")]
    Write { error: io::Error },
    #[error(transparent)]
    Join(#[from] JoinError),
}
