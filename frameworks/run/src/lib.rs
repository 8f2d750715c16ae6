//! The framework behind `allot run`: one task, launched once.
//!
//! - [`once`]: offer selection and task state, without I/O.
//! - [`ports`]: the task's host ports.
//! - `waiting`: explains why it is not running yet. [`queries`]: requests to the master about it.
//! - [`defaults`]: the caller's role and Unix account.
//!
//! The CLI drives it, and owns the terminal, signals and output.

pub mod defaults;
pub mod once;
pub mod ports;
pub mod queries;
mod waiting;
