//! The kinds of error that callers can distinguish. `allot` has an exit code for each.

use std::fmt;

/// Errors that have an exit code of their own; every other error exits with 1.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CliError {
    /// A flag, an argument or an input file is wrong and nothing was done.
    #[error("{0}")]
    Usage(String),
    /// The named object does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The peer does not respond. The text has the address, the cause and the fix.
    #[error("{0}")]
    Unreachable(String),
    /// The cluster does not accept the caller, so a retry will not help.
    #[error("{0}")]
    Denied(String),
}

impl CliError {
    /// The exit code.
    pub const fn code(&self) -> u8 {
        match self {
            Self::Denied(_) => 1,
            Self::Usage(_) => 2,
            Self::NotFound(_) => 3,
            Self::Unreachable(_) => 4,
        }
    }
}

/// Makes a usage error: contradictory settings are wrong usage, not a failure.
pub fn usage(error: impl fmt::Display) -> anyhow::Error {
    CliError::Usage(error.to_string()).into()
}

/// The error for something that this build of `allot` lacks, because a Cargo feature was off.
pub fn left_out(what: &str, feature: &str) -> CliError {
    CliError::Usage(format!(
        "{what} is not in this build, which lacks the feature `{feature}`; to get every feature, \
         run `cargo build` or `cargo install --locked --path cli`"
    ))
}

/// Whether the error means that the reader of the output closed the pipe.
pub fn is_closed_pipe(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        cause
            .downcast_ref::<std::io::Error>()
            .is_some_and(|io| io.kind() == std::io::ErrorKind::BrokenPipe)
    })
}
