//! Autoscaling: pools of agents that grow with demand and shrink when idle.
//!
//! The controller is a framework that runs no tasks. It reads unmet demand from the master, and
//! starts and stops machines through providers. Its state is in the masters' store.
//!
//! - [`core`]: all decisions, pure.
//! - [`PoolsConfig`], [`start`]: the process around it.

pub mod core;
mod edge;

pub use edge::{DESCRIPTOR, PORT, PoolsConfig, start};

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::PoolsConfig as Config;
