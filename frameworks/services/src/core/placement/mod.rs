//! Matches offers to instances, and builds the resulting tasks.
//!
//! - [`place`], [`spread`], [`funnel`], `offers`: which offers are used, and why others are not.
//! - `roles`: which offers an app may use. `waiting`: the demand that is reported to the master.
//! - `launch`, [`ports`], [`container_info`]: a task with its ports, container and image.
//! - `task_labels`: its names and published ports, for the master.
//! - `concentration`: whether one agent runs too many of an app's instances.
//! - `disks`: PATH and MOUNT disks for new persistent volumes.
//! - `locations`: the agents that have an app's named volumes and host paths.
//! - `slots`: the numbers of instances, for templates.
//! - `workload`: the connection to the SDK's scheduler, with maintenance and drains.
//!
//! An offer is *earmarked* if the master made it for one entry of the reported demand. Only the app
//! of that entry may use it. The *peers* of an instance are the other instances that its
//! constraints are evaluated against.

pub(super) mod concentration;
pub mod container_info;
pub(super) mod disks;
pub mod funnel;
pub(super) mod launch;
pub(crate) mod locations;
pub(super) mod offers;
pub mod place;
pub mod ports;
pub(super) mod roles;
mod slots;
pub mod spread;
pub(super) mod task_labels;
pub(super) mod waiting;
pub(super) mod workload;
