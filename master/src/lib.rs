//! The master: collects the resources of agents, offers them to frameworks and tracks the cluster's
//! state.
//!
//! - [`access`]: principals and their permissions; pure.
//! - [`config`]: the operator's settings, with units and validation.
//! - [`core`]: the master as a pure state machine.
//! - [`rate_limits`]: call rate limits for each principal's frameworks; pure.
//! - [`replica`]: one master's copy of the replicated registry, and its leadership state; pure.
//! - [`edge`]: sockets, disk and clock around the core; [`start`] and [`RunningMaster`].
//!
//! The allocation module (`allotment-allocator`) decides the offers. Your own program can link a
//! different one; see [`start_with`] and `docs/allocator-modules.md`.

pub mod access;
#[cfg_attr(clippy, deprecated = "only for released programs; use `internal`")]
mod compat;
pub mod config;
pub mod edge;
pub mod rate_limits;

/// The product's own code. It is not offered, and may change in any release.
#[doc(hidden)]
#[path = "."]
pub mod internal {
    pub mod core;
    pub mod replica;

    pub use crate::edge::access::secret_check::{SecretFit, secret_fit};
}

/// The former name of [`HttpVisitor`].
pub use self::HttpVisitor as Visitor;
/// The former name of [`MasterConfig`].
pub use self::MasterConfig as Config;
/// The former name of [`MasterConfigError`].
pub use self::MasterConfigError as ConfigError;
/// The former name of [`MasterRunError`].
pub use self::MasterRunError as RunError;
/// The former name of [`MasterStartError`].
pub use self::MasterStartError as StartError;
/// The former name of [`RunningMaster`].
pub use self::RunningMaster as Running;
/// The former name of [`WebUiMount`].
pub use self::WebUiMount as Mount;
pub use allotment_allocator::modules;
#[cfg_attr(clippy, expect(deprecated, reason = "the released paths"))]
pub use compat::paths::{core, replica};
pub use config::{FailureDetection, MasterConfig, MasterConfigError};
pub use edge::{
    HttpVisitor, JoinError, MasterDisk, MasterRunError, MasterStartError, RegistryError,
    RunningMaster, WebUiMount, restore, start, start_with, start_with_page,
};
pub use internal::core::NetworkConfig;
pub use ipnet::{IpNet, Ipv4Net};
pub use rate_limits::RateLimits;
