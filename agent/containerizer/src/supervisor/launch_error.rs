//! Why a container did not start, and at which step.

use std::io;
use std::sync::Arc;

use allotment_images::process::ImageProcessError;
use allotment_proto::allot::LaunchStep;
use tokio::task::JoinError;

use super::super::protocol::messages::TASK_EXITING;
use super::error::{
    DeviceGrantError, HostUserError, ImageProvisionError, NetworkProvisionError,
    SandboxCreateError, VolumeProvisionError,
};
use crate::fetcher::{FetchUrisError, ProjectFetchError};
use crate::spec::ContainerOutcome;
use crate::spec::confinement::ConfinementError;

/// A failed launch.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LaunchError {
    #[error("cannot create the file for the exit message: {error}; free space on the agent's disk")]
    ExitMessageFile { error: std::io::Error },
    #[error("cannot create the host user's cache: {error}; free space on the agent's disk")]
    UserCache { error: io::Error },
    /// A URI could not be downloaded or unpacked.
    #[error(transparent)]
    Fetch(Box<FetchUrisError>),
    #[error(transparent)]
    Project(#[from] ProjectFetchError),
    /// The image could not be pulled, unpacked or mounted.
    #[error(transparent)]
    Image(#[from] ImageProvisionError),
    /// The image's command or user cannot be resolved.
    #[error(transparent)]
    Process(#[from] ImageProcessError),
    /// Launches of one batch share the lookup of their user, and its error.
    #[error(transparent)]
    User(#[from] Arc<HostUserError>),
    #[error(transparent)]
    Sandbox(#[from] SandboxCreateError),
    #[error(transparent)]
    Devices(#[from] DeviceGrantError),
    #[error(transparent)]
    Network(#[from] NetworkProvisionError),
    #[error(transparent)]
    Volume(#[from] VolumeProvisionError),
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error("the task asks for {cause}")]
    PersistentVolumes { cause: ConfinementError },
    #[error("cannot change the owner of the fetched files to uid {uid}: {error}")]
    ChangeOwnerOfFetched { uid: u32, error: io::Error },
    #[error(
        "the task asks for pid=host, which this agent does not allow; the operator can allow \
         it with --allow-host-pid"
    )]
    HostPidNotAllowed,
    #[error(
        "the container must not run as root, but its user has uid 0; name another user in the \
         task or the image"
    )]
    RunsAsRoot,
    /// The parent of a nested container is not running.
    #[error("{TASK_EXITING}")]
    ParentExiting,
    #[error("stopped before it was started")]
    Stopped,
    #[error("the agent cannot start processes at the moment; see its log")]
    NoLauncher,
    /// The launcher process reported this failure.
    #[error("{message}")]
    Launcher { step: LaunchStep, message: String },
}

impl LaunchError {
    const fn step(&self) -> LaunchStep {
        match self {
            Self::Fetch(_) | Self::Project(_) => LaunchStep::Fetch,
            Self::Image(_) => LaunchStep::Image,
            Self::Launcher { step, .. } => *step,
            _ => LaunchStep::Other,
        }
    }
}

impl From<LaunchError> for ContainerOutcome {
    fn from(error: LaunchError) -> Self {
        let (step, message) = (error.step(), error.to_string());
        Self::NotStarted { step, message }
    }
}
