//! How a task asks its agent for a cache directory, and for a Python environment in it.
//!
//! The agent needs the feature `user-caches`.

#[cfg_attr(clippy, expect(deprecated, reason = "the released paths"))]
pub use crate::compat::cache::{PLATFORM_FACT, is_supported_by};

/// A task with this variable gets its host user's cache directory as the value.
pub const CACHE_VARIABLE: &str = "ALLOT_USER_CACHE";
/// A task with this variable runs in a virtual environment, which the agent builds once. The value
/// has three lines: a hash of the inputs, the Python version or nothing, and the project's
/// `uv.lock` or requirements file.
pub const ENVIRONMENT_VARIABLE: &str = "ALLOT_PYTHON_ENVIRONMENT";
/// A task with this variable gets a dynamic account if its agent lacks its host user, as in an image.
pub const DYNAMIC_ACCOUNT_VARIABLE: &str = "ALLOT_DYNAMIC_ACCOUNT";
/// Starts the names of the cache's entries that are deleted soon after their last use.
pub const TEMPORARY_PREFIX: &str = "temporary-";
