//! Errors in the lifecycle of a task.

use super::spec::{ARGUMENTS_MAX, HEADERS_MAX};
use crate::internal::core::check::CheckSpecError;

/// A task has an invalid lifecycle. The text follows "task X".
#[derive(Debug, thiserror::Error)]
#[error("has an invalid lifecycle: {error}")]
pub(in crate::internal::core) struct InvalidLifecycleError {
    pub(super) error: LifecycleSpecError,
}

/// Why a task's lifecycle is rejected.
#[derive(Debug, thiserror::Error)]
pub(in crate::internal::core) enum LifecycleSpecError {
    #[error(transparent)]
    Time(#[from] TimeTooShortError),
    #[error("`stage` is {stage}; use MAIN, INIT or SIDECAR")]
    Stage { stage: i32 },
    #[error("`restart` is {restart}; use NEVER, ON_FAILURE or ALWAYS")]
    Restart { restart: i32 },
    #[error("`independent` applies only to MAIN tasks; omit it")]
    IndependentNotMain,
    #[error("`address_placeholder` is empty; give a text, or omit it")]
    EmptyPlaceholder,
    #[error("in `{field}`, {error}")]
    Probe {
        field: &'static str,
        error: ProbeSpecError,
    },
}

/// Why a probe or a hook is rejected.
#[derive(Debug, thiserror::Error)]
pub(in crate::internal::core) enum ProbeSpecError {
    #[error(transparent)]
    Time(#[from] TimeTooShortError),
    #[error("`sleep_seconds` is only for hooks; use another action")]
    SleepInProbe,
    #[error("`{field}` is 0; give 1 or more")]
    ZeroThreshold { field: &'static str },
    #[error("`grace_seconds` is set, but this probe stops nothing; omit it")]
    GraceOnReadiness,
    #[error("no action is set; set `command`, `http`, `tcp_port` or `grpc`")]
    NoAction,
    #[error("`on_loopback` is set without a network action; omit it")]
    LoopbackWithoutNetwork,
    #[error("it asks for {error}")]
    Port { error: CheckSpecError },
    #[error("`command.argv` names no program; give at least one word")]
    NoProgram,
    #[error("`command.argv` has {count} words; the limit is {ARGUMENTS_MAX}")]
    TooManyArguments { count: usize },
    #[error("`command.argv` contains a NUL byte; remove it")]
    NulInArgument,
    #[error("`http.path` {path:.200?} is invalid; percent-encode spaces and control characters")]
    HttpPath { path: String },
    #[error("`http.headers` has {count} entries; the limit is {HEADERS_MAX}")]
    TooManyHeaders { count: usize },
    #[error(
        "the header {name:.200?} has an invalid name or value; remove control characters, and \
         spaces in the name"
    )]
    Header { name: String },
}

/// A time in seconds is below its minimum.
#[derive(Debug, thiserror::Error)]
#[error("`{field}` is {value}; give {minimum} or more")]
pub(in crate::internal::core) struct TimeTooShortError {
    pub(super) field: &'static str,
    pub(super) value: f64,
    pub(super) minimum: f64,
}

/// A group with lifecycles has no MAIN task.
#[derive(Debug, thiserror::Error)]
#[error("the group has only INIT and SIDECAR tasks; add a MAIN task")]
pub(in crate::internal::core) struct NoMainTaskError;
