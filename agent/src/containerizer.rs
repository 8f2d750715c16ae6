//! The entry points of the containerizer's processes. The crate `allotment-containerizer` has the
//! implementation.
//!
//! [`crate::internal::core`] decides which containers to start and kill, and when.

#[cfg(feature = "benchmarks")]
pub use allotment_containerizer::CgroupTrial;
pub use allotment_containerizer::{
    LauncherError, StarterInput, WrapperStarter, launcher_main, launcher_main_with,
    restore_wrapped_task, unpack_main,
};
