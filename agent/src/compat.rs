//! The names that variants had in release 0.1.0. Each one stands for its successor.

#![expect(non_upper_case_globals, reason = "they were variants")]

use crate::config::AgentConfigError;
use crate::core::NestedCommandResult;

#[doc(hidden)]
impl AgentConfigError {
    pub const Folder: Self = Self::EmptyWorkDir;
}

#[doc(hidden)]
impl NestedCommandResult {
    pub const Now: Self = Self::Accepted;
    pub const Already: Self = Self::AlreadyDone;
}
