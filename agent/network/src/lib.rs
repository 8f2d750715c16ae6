//! Networks of containers: a namespace for each, with an address and published ports.
//!
//! Decisions, without the doing:
//! - [`subnet`]: ranges of addresses, and which one an agent takes.
//! - `assignments`: who has which address and which ports.
//! - [`error`]: why an operation failed.
//! - `names`: whose links and rules are whose.
//!
//! What is done:
//! - [`networks`]: the networks of one agent; `attach`, `reattach`, `detach`, `resume` and `table` are parts of it.
//! - `forwarding`: IP forwarding for containers alone.
//! - `kernel`: namespaces, links, routes and nftables.
//! - `ports`: sockets for what the kernel does not pass on.
//! - [`rootless`]: what of all this can be had without root.
//! - `cluster`: the network between agents, with names and load balancing.
//! - `cni`: the operator's networks.
//! - `resolver`: where containers ask for names.
//! - `spares`: networks that wait for their next container.
//! - `store`: what is written down.

mod assignments;
mod attach;
mod cluster;
mod cni;
mod detach;
pub mod error;
mod forwarding;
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

pub use cluster::standby_main;
pub use error::{ContainerNetworkError, HostPortError};
pub use kernel::firewall_advice;
pub use networks::Networks;
pub use request::{
    AgentNetworkSettings, AttachedNetwork, ClusterSettings, Dns, HostPortMapping,
    NetworkAttachRequest, NetworkScope, Protocol, RequestedNetwork,
};
pub use subnet::Subnet;
