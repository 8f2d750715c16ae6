//! How a task asks its agent for a cache directory, and for a Python environment in it.

/// A task with this variable gets its host user's cache directory as the value.
pub const CACHE_VARIABLE: &str = "ALLOT_USER_CACHE";
/// A task with this variable runs in a virtual environment, which the agent builds once. The value
/// has three lines: a hash of the inputs, the Python version or nothing, and the project's
/// `uv.lock` or requirements file.
pub const ENVIRONMENT_VARIABLE: &str = "ALLOT_PYTHON_ENVIRONMENT";
/// A task with this variable gets a dynamic account if its agent lacks its host user, as in an image.
pub const DYNAMIC_ACCOUNT_VARIABLE: &str = "ALLOT_DYNAMIC_ACCOUNT";
/// The pair in [`crate::task::PLATFORM_ATTRIBUTE`] of an agent that knows these variables.
pub const PLATFORM_FACT: (&str, &str) = ("caches", "1");
/// Starts the names of the cache's entries that are deleted soon after their last use.
pub const TEMPORARY_PREFIX: &str = "temporary-";

/// Whether an agent with this [`crate::task::PLATFORM_ATTRIBUTE`] provides caches.
pub fn is_supported_by(platform: Option<&str>) -> bool {
    crate::task::has_fact(platform, PLATFORM_FACT)
}
