//! The framework behind `allot run`: one task, launched once.
//!
//! - [`run_once`]: which offer to use and how far the task is, without sockets.
//! - [`ports`]: ports of the agent that lead to it.
//! - `waiting`: why it does not run yet. [`queries`]: requests to the master about it.
//! - [`defaults`]: the caller's role and Unix account.
//!
//! The CLI drives it, and owns the terminal, signals and output.

pub mod defaults;
pub mod once;
pub mod ports;
pub mod queries;
mod waiting;
