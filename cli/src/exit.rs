//! Exit codes, and the one place where an error becomes text.
//!
//! | code | meaning |
//! |---|---|
//! | 0 | success |
//! | 1 | the operation failed |
//! | 2 | usage error in a flag, an argument or an input file; nothing was done |
//! | 3 | not found |
//! | 4 | master, agent or framework cannot be reached |
//!
//! `allot run`, `allot task exec`, `allot task attach` and `allot spark wait` instead exit with the
//! code of the program that ran (128 + N after signal N), and with 200 plus the code above when
//! they fail themselves.

use std::process::ExitCode;

use allotment_batch::internal::client;
use allotment_client::enroll::EnrollmentError;
pub(crate) use allotment_operator::failure::{CliError, is_closed_pipe, usage};

use crate::output;

/// Converts a numeric status to an exit code.
pub(crate) fn status(status: i32) -> ExitCode {
    ExitCode::from(u8::try_from(status).unwrap_or(1))
}

/// The offset that a command adds to its own failure codes if it forwards another program's exit
/// code, so that the two cannot be confused.
const OWN_FAILURE: u8 = 200;
/// The exit code that a shell reports after a closed pipe.
const PIPE_CLOSED: u8 = 128 + 13;

/// The exit code for a command that forwards another program's code, or that failed before it had
/// one.
pub(crate) fn of_command(ended: anyhow::Result<u8>) -> ExitCode {
    let error = match ended {
        Ok(code) => return ExitCode::from(code),
        Err(error) if is_closed_pipe(&error) => return ExitCode::from(PIPE_CLOSED),
        Err(error) => error,
    };
    output::print_error(&format!("{error:#}"));
    ExitCode::from(OWN_FAILURE + code_of(&error))
}

fn of_batch_failure(failure: client::BatchClientError) -> CliError {
    match failure {
        client::BatchClientError::Usage(text) => CliError::Usage(text),
        client::BatchClientError::NotFound(text) => CliError::NotFound(text),
    }
}

fn code_of(error: &anyhow::Error) -> u8 {
    if let Some(enrollment) = error.downcast_ref::<EnrollmentError>() {
        return CliError::Usage(enrollment.to_string()).code();
    }
    let failure = error.chain().find_map(|cause| {
        let of_batch = || {
            cause
                .downcast_ref::<client::BatchClientError>()
                .cloned()
                .map(of_batch_failure)
        };
        cause.downcast_ref::<CliError>().cloned().or_else(of_batch)
    });
    failure.as_ref().map_or(1, CliError::code)
}

/// Prints the error chain as one line on stderr and returns the exit code.
///
/// Nothing is printed if the reader closed the pipe (`allot task list | head`).
pub(crate) fn report(error: &anyhow::Error) -> ExitCode {
    if is_closed_pipe(error) {
        return ExitCode::SUCCESS;
    }
    output::print_error(&format!("{error:#}"));
    ExitCode::from(code_of(error))
}
