//! The agent: runs tasks in isolated containers and reports their status.
//!
//! - [`config`] and [`attributes`]: the operator's settings. `validation`: their checks.
//! - `offered`: the resources that the agent is configured to offer; [`resources`].
//! - `allocation`: the limits and the end of the agent's cgroup or batch job.
//! - [`core`]: the decision logic, without sockets, clocks or processes.
//! - [`containerizer`]: [`launcher_main`] and [`unpack_main`], the entry points of the processes in
//!   `allotment-containerizer`.
//! - [`edge`]: sockets, disk and clock around the core; [`start`] and [`RunningAgent`].

mod allocation;
#[cfg_attr(clippy, deprecated = "only for released programs; use `internal`")]
mod compat;
pub mod config;
pub mod containerizer;
pub mod edge;
mod offered;
mod validation;

/// The product's own code. It is not offered, and may change in any release.
#[doc(hidden)]
#[path = "."]
pub mod internal {
    pub mod core;
    pub use allotment_containerizer::internal::{RescueError, rescue_volume, stored_volumes};
}

pub use allotment_containerizer::{ProvisionSettings, VolumePluginPaths};
pub use allotment_ingress::proxy_main as ingress_main;
pub use allotment_network::set_whole_table_max;
pub use allotment_network::{Subnet, firewall_advice, standby_main};
pub use allotment_proto::attributes::{self, Attributes};
#[cfg_attr(clippy, expect(deprecated, reason = "the released paths"))]
pub use compat::paths::core;
pub use config::{
    AgentConfig, AgentConfigError, AgentLifecycle, AgentOptions, DeclaredResources, DiskRootError,
    FetcherSettings, Isolation, Isolator, IsolatorSettings, LauncherCommand, LinuxCapabilities,
    LogDestination, LogDestinationError, Proxies, RelayMode, UnusableDiskError,
};
pub use containerizer::{launcher_main, restore_wrapped_task, unpack_main};
pub use edge::{
    AgentRunError, AgentStartError, CopyMarkerError, EphemeralDir, EventLoopError, RunningAgent,
    assumed_attributes, cgroup_name, start, start_with_options, within_allocation,
};
pub use offered::{ResourcesFlagError, resources};

// These are the names of release 0.1.0.
#[doc(hidden)]
pub use self::{
    AgentConfig as Config, AgentConfigError as ConfigError, AgentLifecycle as Lifecycle,
    AgentRunError as RunError, AgentStartError as StartError, DeclaredResources as Declared,
    LinuxCapabilities as Capabilities, RunningAgent as Running, VolumePluginPaths as PluginPlaces,
};
