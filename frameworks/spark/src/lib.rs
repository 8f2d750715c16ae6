//! The Spark framework, which runs executors and drivers of Apache Spark as tasks.
//!
//! Spark's Kubernetes backend requests *pods* over a few REST routes. This framework serves those
//! routes and turns each pod into a task, so Spark runs unmodified.
//!
//! - [`core`]: all decisions, as a pure state machine.
//! - [`SparkConfig`], [`start`], [`Running`]: the process around it. It stores nothing on disk: its
//!   state is in the masters' store, and one of several processes with the same name is the leader.

#[cfg_attr(clippy, deprecated = "only for released programs")]
mod compat;
pub mod core;

mod config;
mod edge;

pub use allotment_framework_sdk::runtime::{Running, StartError};
pub use config::{PORT, SparkConfig, SparkConfigError};
pub use edge::{DESCRIPTOR, SparkSiteSettings, start};

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{SparkConfig as Config, SparkConfigError as ConfigError, SparkSiteSettings as Site};
