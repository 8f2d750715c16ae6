//! Invariant checks, based on state that is tracked independently of the system's own.
//!
//! - `ledger`: resources. `tasks`: the history of each task. `registry`: the writes that masters
//!   acknowledged.
//! - `allocator`: an instrumented wrapper of the allocation module.

pub(super) mod allocator;
pub(super) mod ledger;
pub(super) mod registry;
pub(super) mod tasks;
