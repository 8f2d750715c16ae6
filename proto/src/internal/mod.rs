//! What Allotment's own crates share. It is not offered, and may change in any release.

pub mod features;
pub mod platform;
pub mod task_labels;

/// The current version of every message and service of `allot.v1`. Those that have not changed
/// since their release are the types of [`crate::allot`].
#[allow(
    clippy::all,
    clippy::cast_possible_truncation,
    clippy::or_fun_call,
    missing_debug_implementations,
    unreachable_pub,
    reason = "generated"
)]
pub mod allot {
    pub use crate::allot::*;

    include!(concat!(env!("OUT_DIR"), "/internal/allot.v1.rs"));
}
