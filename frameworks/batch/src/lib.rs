//! The batch framework: HTCondor's submit files over a durable queue.
//!
//! - [`submit`]: client-side parsing of submit files.
//! - [`client`]: the typed client. [`condor`]: HTCondor's commands, built on it.
//! - [`command_job`]: a job without a submit file. [`schedule_api`]: the JSON of schedules.
//! - [`core`]: the queue as a pure state machine.
//! - [`job_options`]: arrays, dependencies, time limits and Slurm's settings. [`summary`]: long lists.
//! - `slurm_api`: the other calls of Slurm's commands.
//! - [`project`]: a job that runs in a snapshot of its user's directory.
//! - [`dag`]: DAGMan-compatible workflows.
//! - [`store`]: persistent state and event logs.
//! - [`config`]: the settings.
//! - `edge`: the I/O around the queue, launched by [`start`]: gRPC, HTTP and output transfer.
//! - `owner`: file access with the permissions of a job's owner.
//! - [`local_files`]: which machines' files this one sees. [`protocol`]: gRPC metadata.
//! - [`file_chunks`]: chunked file transfer to and from remote submitters.
//! - `wire`: the generated messages. `old_form`: their translation for release 0.3.0.
//! - `compat`: the released API. The product uses the same modules under `internal`.

#[cfg_attr(clippy, deprecated = "only for released programs; use `internal`")]
mod compat;
pub mod condor;
pub mod config;
pub mod dag;
mod edge;
pub mod file_chunks;
pub mod local_files;
mod old_form;
mod owner;
pub mod schedule_api;
mod slurm_api;
pub mod summary;
mod wire;

/// The product's own types. They are not offered, and may change in any release.
#[doc(hidden)]
#[path = "."]
pub mod internal {
    pub mod client;
    pub mod command_job;
    pub mod core;
    pub mod job_options;
    pub mod project;
    pub mod protocol;
    pub mod store;
    pub mod submit;
    pub mod table;
}

pub use allotment_framework_sdk::runtime::{Running, StartError};
#[cfg_attr(clippy, expect(deprecated, reason = "the released paths"))]
pub use compat::paths::{
    client, command_job, core, job_options, project, protocol, store, submit, table,
};
pub use config::{BatchConfig, BatchConfigError};
pub use edge::chirp::{CHIRP_CA_VARIABLE, CHIRP_VARIABLE};
pub use edge::permissions::USER_HEADER;
pub use edge::service::{DESCRIPTOR, start, start_with_spool_limit};

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{BatchConfig as Config, BatchConfigError as ConfigError, file_chunks as pieces};
