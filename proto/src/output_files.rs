//! Lets a task use the names `stdout` and `stderr` for files of its own.
//!
//! If its environment has [`HIDE_VARIABLE`], the agent stores its streams under [`HIDDEN`] names.
//! A read of `stdout` still returns the stream, and `./stdout` returns the task's file. Older agents
//! ignore the variable, and have no hidden files.

/// The environment variable that enables hidden names. The agent removes it from the environment.
pub const HIDE_VARIABLE: &str = "CONTAINER_LOGGER_HIDE_FILES";
/// The usual files for standard output and error.
pub const PLAIN: [&str; 2] = ["stdout", "stderr"];
/// The prefix of the hidden names.
pub const PREFIX: &str = ".allot.";
/// The hidden files for standard output and error.
pub const HIDDEN: [&str; 2] = [".allot.stdout", ".allot.stderr"];

/// Whether this is a [`PLAIN`] name, or that of a rotated file such as `stdout.1`.
pub fn is_stream(name: &str) -> bool {
    let (stream, number) = name.split_once('.').unwrap_or((name, "0"));
    PLAIN.contains(&stream) && number.parse::<u32>().is_ok()
}

/// Whether the streams in this sandbox have the hidden names. Blocks.
pub fn are_hidden(sandbox: &std::path::Path) -> bool {
    (HIDDEN.iter()).any(|name| sandbox.join(name).symlink_metadata().is_ok())
}
