//! Functions with AWS Lambda's APIs, and parallel map, on warm workers.
//!
//! A worker is a task, and a call is not: a warm call touches neither the master nor the disk.
//!
//! - [`definition`], [`trigger`], [`runtimes`], [`archive`], [`detect`]: what users define.
//! - [`core`]: all decisions. `gateway`: HTTP requests as events. Both are pure.
//! - `edge`: the routes and the data directory. [`s3`]: the client for buckets.
//! - [`worker`]: the program in each task. [`map`]: the client of a map. [`link`]: their streams.
//!   [`job`]: the commands of a map in those streams. [`executor`]: the calls of Python.
//!   `result_files`: the files that both return.

// The simulator compiles the model in `cluster_tests` too, so it names this crate.
#[cfg(test)]
extern crate self as allotment_functions;

pub mod archive;
mod bytecode;
#[cfg(test)]
mod cluster_tests;
#[cfg_attr(clippy, deprecated = "only for released programs; use `internal`")]
mod compat;
// Inside `compat`, the tests themselves would be deprecated.
#[cfg(test)]
#[path = "compat/tests.rs"]
mod compat_tests;
mod edge;
pub mod executor;
mod gateway;
pub mod job;
pub mod link;
pub mod map;
mod replacement;
pub mod runtimes;
pub mod s3;
pub mod trigger;
mod wire;
pub mod worker;

/// The product's own types. They are not offered, and may change in any release.
#[doc(hidden)]
#[path = "."]
pub mod internal {
    pub mod core;
    pub mod definition;
    pub mod detect;
    pub mod result_files;
}

#[cfg_attr(clippy, expect(deprecated, reason = "the released paths"))]
pub use compat::paths::{core, definition, detect};
pub use edge::{DESCRIPTOR, FunctionsConfig, HTTP_PORTS, IDLE_TIMEOUT, LogPage, PORT, start};

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::FunctionsConfig as Config;
