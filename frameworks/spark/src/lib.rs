//! The Spark framework: executors and drivers of Apache Spark as tasks.
//!
//! Spark's Kubernetes backend asks for *pods* over a few REST routes. They are served here, and each
//! pod becomes a task, so Spark runs as it is shipped.
//!
//! - [`core`]: everything that is decided, pure.
//! - [`Config`], [`start`], [`Running`]: the process around it. It keeps nothing on disk: its state
//!   lives in the masters' store, and of several processes of one name one leads.

pub mod core;

mod config;
mod edge;

pub use allotment_framework_sdk::runtime::{Running, StartError};
pub use config::{Config, ConfigError, PORT};
pub use edge::{DESCRIPTOR, Site, start};
