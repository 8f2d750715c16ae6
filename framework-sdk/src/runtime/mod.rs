//! Runs a framework as a replicated, authenticated server.
//!
//! You write a pure [`Framework`] and a [`Service`] that connects it to the outside. [`serve`] adds
//! TLS, leader election, resubscription, group commit, forwarding from standbys, `/health`,
//! `/metrics`, `/v1/why`, traces and the audit log. `examples/frameworks/keeper.rs` is a complete
//! example.
//!
//! - `framework`, `explanation`: the pure core and the schema of `/v1/why`.
//! - `storage`: persists its records. `service`: its routes and effects. `basic`: the simplest
//!   service. [`replication`]: copies a data directory to standbys.
//! - `config`, `descriptor`, `running`: starting and stopping a process.
//! - `leadership`, `election_thread`: the election. `driver`: the loop that owns the core. `handle`: sends messages to
//!   that loop.
//! - `process`, `routes`, `forward`, `failure`, `builtin`: HTTP. `signature`: access keys.
//! - `metrics`, [`traces`]: monitoring. [`volumes`]: the schema of `/v1/volumes`.
//!
//! The *core* is your `Framework`, and its *edge* is the I/O around it. A *term* is one period in
//! which a process is the leader. A *notice* is an input that the edge sends to the core. An
//! *obstacle* is a problem that keeps a process from leading until an operator acts.

mod basic;
mod builtin;
mod client;
mod config;
mod descriptor;
mod driver;
mod election_thread;
mod explanation;
mod failure;
mod forward;
mod framework;
mod handle;
mod leadership;
mod metrics;
mod process;
pub mod replication;
mod routes;
mod running;
mod service;
mod signature;
mod storage;
pub mod traces;
pub mod volumes;

pub use anyhow;
pub use axum;

/// The former name of [`OriginalTarget`].
pub use self::OriginalTarget as Target;
pub use self::basic::{Action, Api, Basic};
pub use self::client::OriginalClient;
pub use self::config::{Config, StartError};
pub use self::descriptor::{Descriptor, Launch};
pub use self::driver::Context;
pub use self::explanation::{Explanation, Query, RECENT, Report};
pub use self::failure::Failure;
pub use self::forward::{host_and_port, read_body};
pub use self::framework::{Framework, Input, InputOf, RequestId, Start, StepOf};
pub use self::handle::Handle;
pub use self::metrics::{Metric, Metrics};
pub use self::process::{Leader, Location, Process, Status};
pub use self::routes::{Access, Audit, OriginalTarget, Routes, Scope};
pub use self::running::{Running, serve};
pub use self::service::{Service, Term};
pub use self::storage::{
    Batch, Entries, Grouping, KeyValue, Opening, Replicated, Storage, StorageContext, StorageError,
};
pub use crate::clock::wall_clock as now;
