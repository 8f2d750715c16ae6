//! The process around the queue.
//!
//! - [`service`]: the queue as a service of the SDK's runtime; `database`: its storage.
//! - `routes`: what is served, and to whom; [`serve`](mod@serve): the gRPC methods.
//! - `explain`: `/v1/why`.
//! - [`http`]: what is served beside gRPC; [`places`]: where jobs will write.
//! - [`transfer`]: output from the agents of ended runs; [`output_files`]: into its files here.
//! - [`spool`]: input goes to agents on other machines.
//! - [`kept`]: files of submitters on other machines; [`left`]: completed jobs that stay in sight.
//! - [`job_log`]: what a job wrote; [`usage`]: what it uses; [`chirp`]: what it asks for.
//! - [`graphs`]: how graphs of jobs stand.
//! - [`rights`]: who may do what to which jobs.
//! - [`waiters`]: callers that wait for jobs to end; [`why`]: reasons in sentences.

pub(crate) mod chirp;
mod database;
mod explain;
mod graphs;
mod groups;
mod http;
mod job_log;
pub(crate) mod kept;
mod left;
mod output_files;
mod places;
pub(crate) mod rights;
mod routes;
pub(crate) mod serve;
pub(crate) mod service;
pub(crate) mod spool;
pub(crate) mod transfer;
mod usage;
pub(crate) mod waiters;
pub(crate) mod why;

use crate::core::framework::Request as QueueRequest;
