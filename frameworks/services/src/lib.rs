//! The services framework: Marathon's REST API for long-running apps.
//!
//! - [`core`]: all decisions, as a pure state machine: apps, versions, deployments, instances,
//!   offers, backoff, health and the reasons why an app waits.
//! - [`compose`]: converts Compose files to groups of apps, on the client side.
//! - [`ServicesConfig`], [`start`], [`start_with`], [`Running`]: the process around the core (HTTP,
//!   the session with the master, the replicated store, probes, the clock).
//!
//! The process keeps nothing on disk. Its state is in the masters' store under the framework's
//! name, so another process can take over. Several processes may run: one leads, and the others
//! forward their requests to it.

#[cfg_attr(clippy, deprecated = "only for released programs")]
mod compat;
pub mod compose;
pub mod config;
pub mod core;

mod edge;

/// For Allotment's own crates. It is not offered, and may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::compose::error::ClusterImportError;
    use crate::compose::{ComposeContext, GroupStorage, Imported};

    pub use crate::compose::volumes::has_mount;
    pub use crate::core::locations::REMOVED_OWNER;

    /// Whether a writable mount of this host path counts as data.
    pub fn may_hold_data(path: &std::path::Path) -> bool {
        crate::core::data::may_hold_data(path)
    }

    /// Like [`crate::compose::import_into`], with an error of its own for data that is missing.
    pub fn import_for_cluster(
        bytes: &[u8],
        context: &ComposeContext<'_>,
        present: &GroupStorage,
    ) -> Result<Imported, ClusterImportError> {
        crate::compose::convert(bytes, context, present)
    }
}

pub use allotment_framework_sdk::runtime::{Running, StartError};
pub use config::{ServicesConfig, ServicesConfigError};
pub use edge::{DESCRIPTOR, start, start_with};

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{ServicesConfig as Config, ServicesConfigError as ConfigError};
