//! The actors of a cluster: agents and frameworks.
//!
//! - `agent`: an agent, with the real core (`agent_core`) or a cheap model of it (`agent_model`);
//!   `agent_setup`: its settings; `task_kinds`: the behaviour of its tasks.
//! - `framework`: a framework, with the core of `services`, `batch` or `spark`, or `elastic`.

pub(super) mod agent;
pub(super) mod agent_core;
pub(super) mod agent_model;
pub(super) mod agent_setup;
pub(super) mod batch;
pub(super) mod elastic;
pub(super) mod framework;
pub(super) mod services;
pub(super) mod spark;
pub(super) mod task_kinds;
