//! The errors of a Compose import.

use std::io;
use std::path::PathBuf;

use allotment_types::text::TextError;
use serde_json::Value;

use super::service::RESOLVE_FIRST;
use crate::core::json::BODY_LEN_MAX;

/// Why a Compose file cannot be imported. `key` is a full name such as `services.web.ports`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ComposeError {
    #[error("it has {len} bytes, and the limit is {BODY_LEN_MAX}; split it into several files")]
    FileTooLarge { len: usize },
    #[error(transparent)]
    Decode(#[from] TextError),
    #[error(transparent)]
    Yaml(#[from] serde_yaml_ng::Error),
    #[error("it has no `services` mapping, so it is not a Compose file")]
    NoServices,
    #[error("services.{service} and services.{other} both become the app {app}; rename one")]
    DuplicateApp {
        service: String,
        other: String,
        app: String,
    },
    #[error(
        "its {n_services} services make a group of {len} bytes, and the limit is \
         {BODY_LEN_MAX}; split it into several files"
    )]
    GroupTooLarge { n_services: usize, len: usize },
    #[error("{key} is {value}; use a mapping")]
    NotMapping { key: String, value: Box<Value> },
    #[error("{key} has the value {value}; use {expected}")]
    InvalidValue {
        key: String,
        value: Box<Value>,
        expected: String,
    },
    #[error("{key} is missing; add it")]
    MissingKey { key: String },
    #[error("{key}: {error}")]
    Interpolation {
        key: String,
        error: InterpolationError,
    },
    #[error(transparent)]
    DotEnv(#[from] EnvFileError),
    #[error("{key}: {error}")]
    EnvFile { key: String, error: EnvFileError },
    #[error("{key} has no value; add `file` or `environment`")]
    NoSource { key: String },
    #[error("{kind}.{name}: {error}")]
    FileSource {
        kind: &'static str,
        name: String,
        error: ComposeSourceError,
    },
    #[error(transparent)]
    HostPath(#[from] ComposeSourceError),
    #[error(
        "{key} reserves {reservation} {unit} but is limited to {limit}; raise the {resource} \
         limit"
    )]
    ReservationAboveLimit {
        key: String,
        reservation: f64,
        limit: f64,
        unit: &'static str,
        resource: &'static str,
    },
    #[error("{key} has no image, and `extends` {RESOLVE_FIRST}")]
    ExtendsWithoutImage { key: String },
    #[error("{key} has no image; build one, push it to a registry and set `image` to its name")]
    NoImage { key: String },
    #[error(
        "{key} depends on {name}, which is not an imported service; define it or enable its \
         profile"
    )]
    UnknownDependency { key: String, name: String },
    #[error(
        "services.{service} would write to the data of {app}, which is not in the file and not \
         scaled to 0; if you renamed it, run `allot app scale {app} 0 --wait` first"
    )]
    SecondWriter { service: String, app: String },
    #[error(
        "no agent allows the bind mounts {outer} and {inner}, and volumes cannot replace them, \
         because one is inside the other; allow them with `allot agent --host-path-volumes`"
    )]
    NestedBinds { outer: PathBuf, inner: PathBuf },
}

/// Why a Compose file cannot be imported into a cluster.
#[derive(Debug, thiserror::Error)]
pub enum ClusterImportError {
    #[error(transparent)]
    File(#[from] ComposeError),
    #[error(
        "services.{service} could start without the files of {data}, because {cause}; {fix}, or pass --force to accept that"
    )]
    DataUnavailable {
        service: String,
        data: String,
        cause: String,
        fix: String,
    },
}

/// Why the source of a mount, secret or config is unusable.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ComposeSourceError {
    #[error("the variable {name} is not set; set it")]
    UnsetVariable { name: String },
    #[error("cannot read {path}: {error}")]
    Read { path: PathBuf, error: io::Error },
    #[error("it has {len} bytes, and a secret has 1 to {max}; use a volume instead")]
    InvalidSize { len: usize, max: usize },
    #[error("{path} needs HOME; set it or write the full path")]
    NoHome { path: String },
}

/// Why `.env` or an `env_file` cannot be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EnvFileError {
    #[error("cannot read {path}: {error}")]
    Read { path: PathBuf, error: io::Error },
    #[error("cannot read {path}: {error}")]
    Decode { path: PathBuf, error: TextError },
    #[error("cannot read {path}: line {line}: {error}")]
    Entry {
        path: PathBuf,
        line: usize,
        error: EnvEntryError,
    },
}

/// Why an entry of `.env` or an `env_file` is invalid.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EnvEntryError {
    #[error("the variable's name is invalid; use letters, digits and `_.-`")]
    InvalidName,
    #[error("the quote {quote} is not closed; close it")]
    UnclosedQuote { quote: char },
    #[error(transparent)]
    Interpolation(#[from] InterpolationError),
}

/// Why the variables in a string cannot be interpolated.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InterpolationError {
    #[error("`${{` is not closed; write `$$` for a dollar sign")]
    UnclosedBrace,
    #[error("${{{inner}}} is not a valid variable; write `$$` for a dollar sign")]
    InvalidVariable { inner: String },
    #[error("the variable {name} needs a value: {hint}")]
    MissingValue { name: String, hint: String },
}
