//! Tasks, from launch to their terminal state.
//!
//! - `task`: the state of one task. `launch`: validates and launches tasks.
//! - `updates`: handles status updates. `reconcile`: answers reconciliation requests.
//! - `ahead`: tasks that wait for the resources of another.
//! - `lifecycle`: keeps the newest state of a task that restarts. `event`: its cluster events.

pub(super) mod ahead;
pub(super) mod event;
mod launch;
mod lifecycle;
pub(super) mod reconcile;
pub(super) mod task;
pub(super) mod updates;
