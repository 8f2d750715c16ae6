//! Handlers for operator requests.
//!
//! - `shares`: weights and quotas. `maintenance`: agent deactivation, draining and maintenance
//!   windows.
//! - `limits`: the limits of users, and the longest run times of roles.
//! - `reserve`: reservations. `recovery`: waiting for agents to re-register after a restart.
//! - `command`: the changes of Mesos' operator API. `drain`: killing an agent's tasks. `machines`:
//!   the maintenance schedule by host.

pub(super) mod command;
mod drain;
pub(super) mod limits;
pub(super) mod machines;
pub(super) mod maintenance;
pub(super) mod recovery;
mod reserve;
pub(super) mod shares;
