//! The master: collects the resources of agents, offers them to frameworks and tracks the cluster's
//! state.
//!
//! - [`access`]: principals and their permissions; pure.
//! - [`config`]: the operator's settings, with units and validation.
//! - [`core`]: the master as a pure state machine.
//! - [`rate_limits`]: call rate limits for each principal's frameworks; pure.
//! - [`replica`]: one master's copy of the replicated registry, and its leadership state; pure.
//! - [`edge`]: sockets, disk and clock around the core; [`start`] and [`Running`].
//!
//! The allocation module (`allotment-allocator`) decides the offers. Your own program can link a
//! different one; see [`start_with`] and `docs/allocator-modules.md`.

pub mod access;
pub mod config;
pub mod core;
pub mod edge;
pub mod rate_limits;
pub mod replica;

pub use allotment_allocator::modules;
pub use config::{Config, ConfigError, FailureDetection};
pub use core::NetworkConfig;
pub use edge::{
    JoinError, Mount, RegistryError, RunError, Running, StartError, Visitor, restore, start,
    start_with, start_with_page,
};
pub use ipnet::{IpNet, Ipv4Net};
pub use rate_limits::RateLimits;
