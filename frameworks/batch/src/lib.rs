//! The batch framework: HTCondor's submit files over a durable queue.
//!
//! - [`submit`]: submit files, on the submitting side.
//! - [`client`]: the typed client. [`condor`]: HTCondor's commands, on top of it.
//! - [`core`]: the queue as a pure state machine.
//! - [`dag`]: graphs of jobs, as DAGMan has them.
//! - [`store`]: what is durable, and the event logs.
//! - [`config`]: how it is set up.
//! - `edge`: the process around the queue, from [`start`] on: gRPC, HTTP and output transfer.
//! - `owner`: files with the rights of a job's owner; [`pieces`]: files to and from submitters elsewhere.

pub mod client;
pub mod condor;
pub mod config;
pub mod core;
pub mod dag;
mod edge;
mod owner;
pub mod pieces;
pub mod store;
pub mod submit;
pub mod table;

pub use allotment_framework_sdk::runtime::{Running, StartError};
pub use config::{Config, ConfigError};
pub use edge::chirp::{CHIRP_CA_VARIABLE, CHIRP_VARIABLE};
pub use edge::rights::USER_HEADER;
pub use edge::service::{DESCRIPTOR, start};
