//! The agent: runs tasks in isolated containers and reports their status.
//!
//! - [`config`] and [`attributes`]: the operator's settings, with units and validation.
//! - `offered`: the resources that the agent is configured to offer; [`resources`].
//! - `provisioning`: the settings for images and networks.
//! - `lifecycle`: when the agent exits by itself, and whether it uses the master's relay.
//! - `isolation`: the isolators by name, and the operator's selection.
//! - `log_index`: when output was written. `log_destination`: where it is forwarded.
//! - `outcomes`: counts of successes and failures, for the metrics.
//! - [`core`]: the decision logic, without sockets, clocks or processes.
//! - [`containerizer`]: the launcher process and the containers; [`launcher_main`],
//!   [`unpack_main`].
//! - [`edge`]: sockets, disk and clock around the core; [`start`] and [`RunningAgent`].

mod clock;
pub mod config;
pub mod containerizer;
pub mod core;
pub mod edge;
mod fetcher;
mod gpus;
mod isolation;
mod lifecycle;
mod log_destination;
mod log_index;
mod offered;
mod outcomes;
mod provisioning;

pub use allotment_ingress::proxy_main as ingress_main;
pub use allotment_network::{Subnet, firewall_advice, standby_main};
pub use allotment_proto::attributes::{self, Attributes};
pub use config::{AgentConfig, AgentConfigError, Isolation, Isolator, LauncherCommand};
pub use containerizer::{launcher_main, restore_wrapped_task, unpack_main};
pub use edge::{
    AgentRunError, AgentStartError, CopyMarkerError, EphemeralDir, EventLoopError, RunningAgent,
    assumed_attributes, cgroup_name, start, within_allocation,
};
pub use fetcher::{FetcherSettings, Proxies};
pub use isolation::{IsolatorSettings, LinuxCapabilities};
pub use lifecycle::{AgentLifecycle, RelayMode};
pub use log_destination::{LogDestination, LogDestinationError};
pub use offered::{
    DeclaredResources, DiskRootError, ResourcesFlagError, UnusableDiskError, resources,
};
pub use provisioning::{ProvisionSettings, VolumePluginPaths};
