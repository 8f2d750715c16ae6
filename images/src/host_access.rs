//! What an agent lets containers use of its host, as an attribute that frameworks can read.

use std::fmt;
use std::path::{Path, PathBuf};

use crate::capabilities::{LinuxCapabilities, capability_names};
use crate::run_options::{RunOptions, UNLIMITED, VolumeSource};

/// The attribute's name. Agents of release 0.2.0 lack it.
pub const ATTRIBUTE: &str = "allot.host_access";

/// An agent's limits. Its text is `capabilities=HEX`, and then `devices`, `pid` and each `path=DIR`
/// that it allows, with commas.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HostAccess {
    /// The directories of `--host-path-volumes`.
    pub paths: Vec<PathBuf>,
    /// Some device is allowed. Only the agent can resolve the links among its device files.
    pub has_devices: bool,
    /// The flag `--allow-host-pid`.
    pub has_host_pid: bool,
    /// The bounding set, one bit each.
    pub capabilities: u64,
}

/// A request that an agent would refuse. The message follows "allows".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HostAccessRefusal {
    /// A bind mount's source.
    #[error("the host path {0}; the operator can allow it with --host-path-volumes")]
    Path(String),
    /// A device file.
    #[error("the device {0}; the operator can allow it with --allowed-devices")]
    Device(String),
    /// The host's PID namespace.
    #[error("pid=host; the operator can allow it with --allow-host-pid")]
    HostPid,
    /// Added capabilities, one bit each.
    #[error(
        "the capabilities {}; the operator can allow them with --bounding-capabilities",
        capability_names(*.0)
    )]
    Capabilities(u64),
}

impl HostAccess {
    /// Reads the attribute's text. It skips the words of later versions.
    pub fn parse(text: &str) -> Self {
        let mut access = Self::default();
        for item in text.split(',') {
            match item.split_once('=').unwrap_or((item, "")) {
                ("path", path) => access.paths.push(path.into()),
                ("devices", _) => access.has_devices = true,
                ("pid", _) => access.has_host_pid = true,
                ("capabilities", hex) => {
                    access.capabilities = u64::from_str_radix(hex, 16).unwrap_or(UNLIMITED);
                }
                _ => {}
            }
        }
        access
    }

    /// Whether containers may mount this path.
    pub fn allows_path(&self, path: &Path) -> bool {
        self.paths.iter().any(|root| path.starts_with(root))
    }

    /// All that the agent would refuse of these options.
    pub fn refusals(&self, options: &RunOptions) -> Vec<HostAccessRefusal> {
        let paths = options.volumes.iter().filter_map(|it| match &it.source {
            VolumeSource::Host(path) if !self.allows_path(path.as_ref()) => {
                Some(HostAccessRefusal::Path(path.clone()))
            }
            _ => None,
        });
        let devices = options.devices.iter().filter(|_| !self.has_devices);
        let devices = devices.map(|(path, _)| HostAccessRefusal::Device(path.clone()));
        let pid = (options.host_pid && !self.has_host_pid).then_some(HostAccessRefusal::HostPid);
        // A request for all gets those that are allowed, and a user namespace always has NET_RAW.
        let named = Some(options.added_capabilities).filter(|it| *it != UNLIMITED);
        let missing = named.map(|it| it & !self.capabilities & !LinuxCapabilities::NET_RAW.bits());
        let capabilities = (missing.filter(|it| *it != 0)).map(HostAccessRefusal::Capabilities);
        paths
            .chain(devices)
            .chain(pid)
            .chain(capabilities)
            .collect()
    }
}

impl fmt::Display for HostAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "capabilities={:x}", self.capabilities)?;
        f.write_str(if self.has_devices { ",devices" } else { "" })?;
        f.write_str(if self.has_host_pid { ",pid" } else { "" })?;
        (self.paths.iter()).try_for_each(|path| write!(f, ",path={}", path.display()))
    }
}
