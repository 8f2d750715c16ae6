//! The plain data that the agent's core and the containerizer exchange. Nothing here does I/O, and
//! the core imports no other part of this crate.
//!
//! - `launch`: a container to start or recover. `attempt`: one run of a task with a lifecycle.
//! - [`sandbox`]: container names and sandbox paths.
//! - [`confinement`]: a task's container settings beyond its command, with [`docker`] parameters
//!   and `startup` steps.
//! - [`image`], [`network`], [`gpus`], [`logs`]: its files, addresses, GPUs and output limits.
//! - [`volumes`], [`shared`], `external`: its persistent, shared and plugin volumes.
//! - `events`: the containerizer's reports. `cpu`: its CPU samples.
//!
//! `allotment-agent` re-exports most of these types. A method that is public only so that the core
//! can call it is `#[doc(hidden)]`.

mod attempt;
pub mod confinement;
mod cpu;
pub mod docker;
mod events;
pub(crate) mod external;
pub mod gpus;
pub mod image;
mod launch;
pub mod logs;
pub mod network;
pub mod sandbox;
pub mod shared;
mod startup;
pub mod volumes;

pub use attempt::LaunchAttempt;
pub use confinement::Confinement;
pub use cpu::{CpuSample, CpuTarget};
pub use events::{ContainerEvent, ContainerOutcome, OutOfMemory};
pub use launch::{ContainerLaunch, EXIT_MESSAGE_FILES, FetchUri, Nesting, RecoveredContainer};
pub use sandbox::{ContainerId, SandboxId, SandboxOwner};
