//! A container to start, and one to recover.

use std::net::IpAddr;

use allotment_types::{AgentId, Resources};

use super::attempt::LaunchAttempt;
use super::confinement::{Confinement, MountSource};
use super::image::ContainerImageSpec;
use super::logs::LogBounds;
use super::network::ContainerNetworkSpec;
use super::sandbox::{ContainerId, SandboxId};
use super::shared::SharedVolumeSet;
use super::volumes::PersistentMount;

/// A file to fetch into the sandbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchUri {
    /// The source: an absolute path, `file://`, `http://` or `https://`.
    pub value: String,
    /// Make it executable.
    pub executable: bool,
    /// Unpack it when it is an archive, which is the default.
    pub extract: bool,
    /// Keep it for other tasks.
    pub cache: bool,
    /// Its name in the sandbox; `None`: the last part of the URI.
    pub output_file: Option<String>,
}

/// A container to start.
#[derive(Debug, Clone, PartialEq)]
pub struct ContainerLaunch {
    /// Its name.
    pub container: ContainerId,
    /// Its sandbox.
    pub sandbox: SandboxId,
    /// The agent's id when it was launched.
    pub agent: AgentId,
    /// The program. A name without a slash is searched for in the task's `PATH`.
    pub program: String,
    /// Its arguments, `argv[0]` first.
    pub argv: Vec<String>,
    /// Its environment. If a name occurs twice, the later value wins.
    pub environment: Vec<(String, String)>,
    /// Its effective host user; `None`: the agent's own. Without an image it runs as this account,
    /// if the agent may switch users. The user inside an image is [`ContainerImageSpec::user`].
    pub user: Option<String>,
    /// The files to fetch before it starts.
    pub uris: Vec<FetchUri>,
    /// The writable persistent volumes that are linked into its sandbox. The others are in its
    /// `confinement`.
    pub volumes: Vec<PersistentMount>,
    /// The resources that it holds on this agent.
    pub resources: Resources,
    /// Its memory limit in bytes; [`Confinement::UNLIMITED`] for none.
    pub memory_bytes: u64,
    /// The size limits of its output.
    pub logs: LogBounds,
    /// Its other container settings.
    pub confinement: Confinement,
    /// Its root file system; `None`: the host's.
    pub image: Option<Box<ContainerImageSpec>>,
    /// The network that it is in.
    pub network: ContainerNetworkSpec,
    /// The volumes of its default executor, if that has `shared_volumes`.
    pub shared: Option<Box<SharedVolumeSet>>,
    /// Set for an additional program in a running container. Then only `container` is its own, and
    /// everything else is its top-level ancestor's.
    pub nested: Option<Nesting>,
    /// Set for a task with a lifecycle.
    pub attempt: Option<LaunchAttempt>,
}

/// The position of a nested container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Nesting {
    /// Its parent container.
    pub parent: ContainerId,
    /// The names from its top-level ancestor's sandbox down to its own.
    pub path: Vec<String>,
}

impl Nesting {
    /// Its sandbox, relative to that of its top-level ancestor.
    pub fn directory(&self) -> String {
        let directories: Vec<String> = self
            .path
            .iter()
            .map(|name| format!("containers/{name}"))
            .collect();
        directories.join("/")
    }
}

/// A container that an earlier run started, or was about to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveredContainer {
    /// Its name.
    pub container: ContainerId,
    /// Its sandbox, relative to the work directory. For a nested container, that of its top-level
    /// ancestor.
    pub sandbox: String,
    /// The run of the default executor that it belongs to.
    pub group_run: Option<ContainerId>,
    /// Set for a nested container.
    pub nested: Option<Nesting>,
    /// Bytes of disk it was granted; `None`: not counted.
    pub disk_limit_bytes: Option<u64>,
}

/// The sandbox files for an exit message. The second one falls back to the log.
pub const EXIT_MESSAGE_FILES: [&str; 2] = [".allot.exit-message", ".allot.exit-message-or-log"];

impl ContainerLaunch {
    /// Sets the address variable for a task of the default executor, as Mesos does.
    #[doc(hidden)]
    pub fn set_container_ip(&mut self, address: Option<IpAddr>) {
        const NAME: &str = "MESOS_CONTAINER_IP";
        self.fill_in_address(address);
        let is_set = self.environment.iter().any(|(name, _)| name == NAME);
        if let Some(address) = address.filter(|_| self.sandbox.group_run().is_some() && !is_set) {
            self.environment
                .push((NAME.to_owned(), address.to_string()));
        }
    }

    /// The sandbox file that must exist for the exit message.
    pub(crate) fn exit_message_file(&self) -> Option<&str> {
        let mut volumes = self.confinement.volumes.iter();
        volumes.find_map(|volume| match &volume.source {
            Some(MountSource::Sandbox(path)) if EXIT_MESSAGE_FILES.contains(&path.as_str()) => {
                Some(path.as_str())
            }
            _ => None,
        })
    }
}
