//! Integration tests of the batch framework. One binary, so that they link once.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod ahead;
mod common;
#[allow(deprecated, reason = "it tests the released API")]
mod compat;
#[allow(deprecated, reason = "it tests the released API")]
mod compat_9139f939;
mod containers;
mod crash;
mod event_log;
mod job_options;
mod large;
mod layouts;
mod macros;
mod oracle;
mod policies;
mod refusals;
mod remote_files;
mod scenarios;
mod schedules;
mod store;
mod tables;
mod trouble;
