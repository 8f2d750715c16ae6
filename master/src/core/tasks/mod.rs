//! Tasks: `task` is one of them, `updates` how they do, `reconcile` what a framework is told that asks.
//! `lifecycle` keeps the newest state of a task that restarts.
//! `launch`: tasks start.

mod launch;
mod lifecycle;
pub(super) mod reconcile;
pub(super) mod task;
pub(super) mod updates;
