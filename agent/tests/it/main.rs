//! The agent's integration tests: its core on virtual time, and real processes.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod check;
mod compat;
mod containers;
mod core;
mod departure;
mod edge;
mod executor_http;
mod executor_outlives;
mod executors;
mod fetch;
mod files;
mod hardening;
mod host_users;
mod hostile;
mod images;
mod imports;
mod isolation;
mod lifecycle;
mod masters;
mod mesos_session;
mod mesos_tasks;
mod mounts;
mod nested;
mod nested_core;
mod operator_api;
mod outlive;
mod oversubscription;
mod pods;
mod recover;
mod removal;
mod session;
mod shared_volumes;
mod software;
mod standalone;
mod startup;
mod statuses;
mod succession;
mod support;
mod terminal;
mod volumes;
mod wrapper;
