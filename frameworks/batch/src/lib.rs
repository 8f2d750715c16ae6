//! The batch framework: HTCondor's submit files over a durable queue.
//!
//! - [`submit`]: submit files, on the submitting side.
//! - [`core`]: the queue as a pure state machine.
//! - [`dag`]: graphs of jobs, as DAGMan has them.
//! - [`store`]: what is durable, and the event logs.
//! - [`config`]: how it is set up; [`running`]: one that serves, from [`start`] to its end;
//!   `leadership`: having the queue or standing by for another process that has it.
//! - `edge`: the loop, gRPC and HTTP, output transfer; `clock`, `metrics`.
//! - `owner`: files with the rights of a job's owner; [`pieces`]: files to and from submitters elsewhere.

mod clock;
pub mod config;
pub mod core;
pub mod dag;
mod edge;
mod leadership;
mod metrics;
mod owner;
pub mod pieces;
pub mod running;
pub mod store;
pub mod submit;
pub mod table;

pub use config::{Config, ConfigError};
pub use edge::chirp::{CHIRP_CA_VARIABLE, CHIRP_VARIABLE};
pub use edge::rights::USER_HEADER;
pub use running::{Died, Running, StartError, start};
