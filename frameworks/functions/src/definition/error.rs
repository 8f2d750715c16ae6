//! The errors of function definitions and their triggers.

use allotment_framework_sdk::types::role::RoleError;

use crate::internal::definition::{ENVIRONMENT_LEN_MAX, TRIGGERS_MAX};
use crate::trigger::{METHODS, Trigger};
use allotment_framework_sdk::schedule::TimetableError;

/// Why a function's name or definition is invalid.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each message describes its variant")]
pub enum FunctionDefinitionError {
    #[error(transparent)]
    InvalidHost(#[from] allotment_routes::route::RouteError),
    #[error("invalid name {name:?}: use 1 to 64 letters, digits, hyphens and underscores")]
    InvalidName { name: String },
    #[error(transparent)]
    Role(#[from] RoleError),
    #[error("invalid {setting} {value}: use {min} to {max}")]
    OutOfRange {
        setting: &'static str,
        value: u32,
        min: u32,
        max: u32,
    },
    #[error("invalid number of cores {cpus}: use 0.01 to 1024")]
    InvalidCpus { cpus: f64 },
    #[error("invalid code hash {hash:?}: upload a zip archive, or name an image")]
    InvalidCodeHash { hash: String },
    #[error("a zip archive needs a runtime, such as python3.11 or provided.al2023")]
    MissingRuntime,
    #[error("a zip archive needs a handler, such as app.handler")]
    MissingHandler,
    #[error("the handler contains a NUL character; remove it")]
    NulInHandler,
    #[error("invalid image name {name:?}: use REGISTRY/NAME:TAG")]
    InvalidImageName { name: String },
    #[error("an image takes no runtime or handler; give the handler as its command")]
    ImageWithRuntimeOrHandler,
    #[error(
        "invalid environment variable {name:?}: use letters, digits and underscores in names, \
         and no NUL in values"
    )]
    InvalidVariable { name: String },
    #[error("the environment variable {name} is reserved; remove it")]
    ReservedVariable { name: String },
    #[error(
        "the environment has {len} bytes, and the limit is {ENVIRONMENT_LEN_MAX}; put large \
         values into a file of the function"
    )]
    EnvironmentTooLarge { len: usize },
    #[error("{n_triggers} triggers are too many: use at most {TRIGGERS_MAX}")]
    TooManyTriggers { n_triggers: usize },
    #[error("the trigger `{trigger}` is given twice; remove one")]
    DuplicateTrigger { trigger: Box<Trigger> },
    #[error("invalid method {method:?}: use {}", METHODS.join(", "))]
    InvalidMethod { method: String },
    #[error("invalid route {path:?}: use a path such as /items, /items/{{id}} or /{{proxy+}}")]
    InvalidRoute { path: String },
    #[error(
        "invalid CORS value {value:?}: use `*`, an origin without a path such as \
         https://app.example, or the name of one method or header"
    )]
    InvalidCors { value: String },
    #[error(transparent)]
    Schedule(#[from] TimetableError),
    #[error("the input of {expression} is not JSON: {error}")]
    InvalidScheduleInput {
        expression: String,
        error: serde_json::Error,
    },
    #[error("the directory {path:?} is relative; use an absolute path")]
    RelativeDirectory { path: String },
    #[error(
        "invalid bucket name {bucket:?}: use 3 to 63 lowercase letters, digits, dots and hyphens"
    )]
    InvalidBucketName { bucket: String },
    #[error(
        "the trigger for bucket {bucket} needs a server: set AWS_ENDPOINT_URL_S3, \
         AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY in the function's environment"
    )]
    MissingS3Endpoint { bucket: String },
}
