//! The services framework: Marathon's REST API over long-running apps.
//!
//! - [`core`]: everything that is decided, pure: apps, versions, deployments, instances, offers,
//!   backoff, health and the reasons why an app waits.
//! - [`compose`]: Compose files as groups of apps, on the client's side.
//! - [`Config`], [`start`], [`start_with`], [`Running`]: the process around it (HTTP, the session with the
//!   master, the replicated store, probes, the clock).
//!
//! The process keeps nothing on disk: its state lives in the masters' store under the
//! framework's name, so that another process can take over: several run, one leads, and the others
//! pass on to it what they are asked.

pub mod compose;
pub mod config;
pub mod core;

mod edge;

pub use allotment_framework_sdk::runtime::{Running, StartError};
pub use config::{Config, ConfigError};
pub use edge::{DESCRIPTOR, start, start_with};
