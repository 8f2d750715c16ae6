//! Errors in the resources that an operator declares.

use std::io;

use allotment_proto::convert::ResourceError;
use allotment_proto::json::BodyError;
use allotment_types::resources::ParseError;
use allotment_types::text::TextError;

const JSON_EXAMPLE: &str = r#"[{"name":"cpus","type":"SCALAR","scalar":{"value":4}}]"#;

/// Why the value of `--resources` is rejected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ResourcesFlagError {
    /// Part of a GPU.
    #[error(transparent)]
    Gpus(#[from] allotment_types::gpus::PartialGpuDevice),
    #[error("{path} cannot be read: {error}")]
    ReadFile { path: String, error: io::Error },
    #[error("{path}: {error}")]
    FileEncoding { path: String, error: TextError },
    #[error("{path}: {error}")]
    InFile { path: String, error: Box<Self> },
    #[error(transparent)]
    Text(#[from] ParseError),
    #[error(transparent)]
    Resource(#[from] ResourceError),
    #[error("it is not a valid JSON list of resources: {error}; write for example {JSON_EXAMPLE}")]
    JsonSyntax { error: serde_json::Error },
    #[error("it is not a valid JSON list of resources: {error}; write for example {JSON_EXAMPLE}")]
    JsonResource { error: BodyError },
    /// The released [`allotment_types::Resources::check`] reports its reason as text.
    #[error("{reason}")]
    Implausible { reason: String },
    #[error("a PATH or MOUNT disk has the size 0; give its size in MiB")]
    EmptyDisk,
    #[error(
        "the MOUNT disk {root} is listed twice; it cannot be split, so list it once or make it a \
         PATH disk"
    )]
    DuplicateMountDisk { root: String },
}
