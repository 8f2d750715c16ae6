//! The errors of macro expansion.

use allotment_classads::AdParseError;

use super::EXPANSION_MAX;

/// Why a text cannot be expanded.
#[derive(Debug, thiserror::Error)]
pub(super) enum MacroExpansionError {
    #[error("a macro refers to itself through other macros; remove the cycle")]
    Cycle,
    #[error("its macros expand to more than {EXPANSION_MAX} bytes; shorten them")]
    TooLarge,
    #[error("`${name}({arguments})` {error}")]
    Function {
        name: String,
        arguments: String,
        error: MacroFunctionError,
    },
}

/// Why the arguments of a macro function such as `$INT(...)` are invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum MacroFunctionError {
    #[error("is not a valid number: {value:?}")]
    NotNumber { value: String },
    #[error("has a format that is not supported; use %d or %.2f")]
    UnsupportedNumberFormat,
    #[error("has a format that is not supported; use %s or %-8s")]
    UnsupportedStringFormat,
    #[error("has the invalid index {index:?}")]
    InvalidIndex { index: String },
    #[error("selects index {index} of {n_choices} choices; indexes start at 0")]
    IndexOutOfRange { index: i64, n_choices: usize },
    #[error("has nothing to choose from")]
    NoChoices,
    #[error("needs an integer minimum and maximum")]
    MissingBounds,
    #[error("needs a minimum that does not exceed the maximum, and a positive step")]
    InvalidRange,
    #[error("needs integers for start and length")]
    InvalidSubstring,
    #[error("needs a start index")]
    MissingStart,
    #[error(transparent)]
    Expression(#[from] AdParseError),
}
