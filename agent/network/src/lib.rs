//! Container networking: a namespace for each container, with an address and published ports.
//!
//! Pure logic:
//! - [`subnet`]: address ranges, and the choice of an agent's range.
//! - `assignments`: the addresses and ports assigned to each container.
//! - [`error`]: the error types.
//! - `names`: the names of each agent's links and rules.
//!
//! Side effects:
//! - [`networks`]: the networks of one agent; `attach`, `reattach`, `detach`, `resume` and `table`
//!   are parts of it.
//! - `forwarding`: IP forwarding for containers only.
//! - `group_firewall`: the firewalls of task groups.
//! - `kernel`: namespaces, links, routes and nftables.
//! - `ports`: proxy sockets for traffic that the kernel does not forward.
//! - [`rootless`]: the subset that works without root.
//! - `cluster`: the network between agents, with DNS and load balancing.
//! - `cni`: the operator's networks.
//! - `resolver`: DNS servers for containers.
//! - `spares`: network namespaces kept for reuse.
//! - `store`: persisted state.

mod assignments;
mod attach;
mod cluster;
mod cni;
#[cfg_attr(clippy, deprecated = "only for released programs; use `internal`")]
mod compat;
mod detach;
pub mod error;
mod forwarding;
mod group_firewall;
mod kernel;
mod names;
pub mod networks;
mod ports;
mod reattach;
pub mod request;
mod resolver;
mod resume;
pub mod rootless;
mod spares;
mod store;
pub mod subnet;
mod table;

pub use cluster::{ChangedServices, ServiceEndpoints, ServiceInstance, standby_main};
pub use cluster::{InterestChanges, set_whole_table_max};
pub use error::{ContainerNetworkError, HostPortError};
pub use group_firewall::{FirewallError, check_firewall};
pub use kernel::firewall_advice;
pub use networks::Networks;
pub use request::{
    AgentNetworkSettings, AttachedNetwork, ClusterSettings, Dns, HostPortMapping,
    NetworkAttachRequest, NetworkScope, Protocol, RequestedNetwork,
};
pub use subnet::Subnet;

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    AgentNetworkSettings as Settings, AttachedNetwork as Attached, HostPortMapping as PortMapping,
    NetworkAttachRequest as Request, NetworkScope as Scope, RequestedNetwork as Network,
    rootless as apart,
};
