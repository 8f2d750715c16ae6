//! The agent: runs tasks in isolated containers and reports their status.
//!
//! - [`config`] and [`attributes`]: the operator's settings, with units. `validation`: their checks.
//! - `offered`: the resources that the agent is configured to offer; [`resources`].
//! - `allocation`: the limits and the end of the agent's cgroup or batch job.
//! - `provisioning`: the settings for images and networks.
//! - `isolation`: the isolators by name, and the operator's selection.
//! - `log_index`: when output was written.
//! - `outcomes`: counts of successes and failures, for the metrics.
//! - [`core`]: the decision logic, without sockets, clocks or processes.
//! - [`containerizer`]: the launcher process and the containers; [`launcher_main`],
//!   [`unpack_main`].
//! - [`edge`]: sockets, disk and clock around the core; [`start`] and [`RunningAgent`].

mod allocation;
mod clock;
pub mod config;
pub mod containerizer;
pub mod core;
pub mod edge;
mod fetcher;
mod isolation;
mod launcher_command;
mod log_index;
mod offered;
mod outcomes;
mod provisioning;
mod validation;

pub use allotment_ingress::proxy_main as ingress_main;
pub use allotment_network::{Subnet, firewall_advice, standby_main};
pub use allotment_proto::attributes::{self, Attributes};
pub use config::{
    AgentConfig, AgentConfigError, AgentLifecycle, DeclaredResources, DiskRootError, Isolation,
    Isolator, LauncherCommand, LogDestination, LogDestinationError, RelayMode, UnusableDiskError,
};
pub use containerizer::{launcher_main, restore_wrapped_task, unpack_main};
pub use edge::{
    AgentRunError, AgentStartError, CopyMarkerError, EphemeralDir, EventLoopError, RunningAgent,
    assumed_attributes, cgroup_name, start, within_allocation,
};
pub use fetcher::{FetcherSettings, Proxies};
pub use isolation::{IsolatorSettings, LinuxCapabilities};
pub use offered::{ResourcesFlagError, resources};
pub use provisioning::{ProvisionSettings, VolumePluginPaths};
