//! A container's image and the program in it.

use std::fmt;

use allotment_images::ImageReference;

use super::docker::{Sysctl, Tmpfs};

/// Where a container with an image finds its sandbox, as in Mesos.
pub const SANDBOX: &str = "/mnt/mesos/sandbox";

/// The longest `config.json` that comes with a task.
pub const LOGIN_LEN_MAX: usize = 256 * 1024;

/// Where an image comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ImageName {
    /// A registry.
    Registry(ImageReference),
    /// A SIF file or an unpacked directory on the host, or with `./` a SIF file in the sandbox.
    Path(String),
}

impl fmt::Display for ImageName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Registry(name) => name.fmt(f),
            Self::Path(path) => f.write_str(path),
        }
    }
}

/// The image that a container has as its root file system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerImageSpec {
    /// The image's name.
    pub name: ImageName,
    /// Whether to pull it again even if it is cached.
    pub force_pull: bool,
    /// A Docker `config.json` with credentials for pulling it; `None`: the agent's.
    pub login: Option<Vec<u8>>,
    /// If set, the image's own program runs with these arguments.
    pub arguments: Option<Vec<String>>,
    /// Overrides the image's entrypoint.
    pub entrypoint: Option<Vec<String>>,
    /// The working directory; `None`: the image's.
    pub working_dir: Option<String>,
    /// Whether the default working directory is the sandbox rather than `/`, if neither task nor
    /// image sets one.
    pub in_sandbox: bool,
    /// The user to run as; `None`: the image's.
    pub user: Option<String>,
    /// Overrides the image's stop signal.
    pub stop_signal: Option<i32>,
    /// Nothing but volumes and the sandbox can be changed.
    pub read_only: bool,
    /// File systems in memory.
    pub tmpfs: Vec<Tmpfs>,
    /// Supplementary groups, by names of the image or by numbers.
    pub groups: Vec<String>,
    /// In a user namespace root maps to the host user, instead of the main user. The tasks of a
    /// group then see the same owners in their shared volumes.
    pub maps_root: bool,
    /// The one of `groups` that owns the shared volumes.
    pub fs_group: Option<u32>,
    /// Kernel settings.
    pub sysctls: Vec<Sysctl>,
    /// Device files: the path on the host and the path in the container.
    pub devices: Vec<(String, String)>,
}

/// The size of a private `/dev/shm` that a container does not choose: its memory limit, and at least
/// Docker's 64 MiB. The pages count against that limit anyway.
pub(crate) fn default_shm_bytes(memory_bytes: u64) -> u64 {
    // A container without a limit has a number that tmpfs rejects.
    memory_bytes.clamp(64 << 20, 1 << 50)
}
