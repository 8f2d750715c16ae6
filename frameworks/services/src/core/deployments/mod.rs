//! How apps change, and how running instances converge on them.
//!
//! - [`deployment`], [`rolling`], `change`: the steps of a change. [`dependencies`]: their order.
//!   `stop_order`: which apps stop first.
//! - `supersede`: the unfinished work that a new deployment inherits. `dry_run`: dry runs.
//! - `app_index`: what a change needs to know about the other apps.
//! - [`instance`], [`backoff`], `converge`: reconciles desired and running instances.
//! - [`traffic`]: readiness and withdrawal. `rollback`: automatic rollback.
//! - `canary`: updates on trial. `routes`: the names and routes that the master gets.
//! - [`resident`]: instances with persistent data. `volume_claims`: an operator moves or abandons
//!   that data. `holdings`: volumes that a definition adds or drops. `adoption`: one that becomes a
//!   named volume. `data_warnings`: the data that a change destroys or leaves behind.
//! - `progress`: the exits during a deployment, and whether it can still succeed.
//! - `unreachable`: instances on unreachable agents. `rebalance`: moves that spread an app.
//! - `tags`: image digests. `events`: handles the master's events.
//!
//! Terms:
//!
//! - An app's *configuration* is its definition apart from scaling. It is identified by the version
//!   that last changed it, `last_config_change_at`.
//! - To *converge* an app is to add and stop instances until they match its definition.
//! - An app is *held* while its deployment waits for the app's dependencies. It keeps running its
//!   earlier definition, if it has one.
//! - An agent is *vacated* by moving the instances off it, for a drain or a maintenance window.

pub(super) mod adoption;
pub(super) mod app_index;
pub mod backoff;
pub(super) mod canary;
pub(super) mod change;
pub(super) mod converge;
mod data_warnings;
pub mod dependencies;
pub mod deployment;
pub(super) mod dry_run;
pub(super) mod events;
pub(super) mod holdings;
pub mod instance;
pub(super) mod progress;
pub(super) mod rebalance;
pub mod resident;
pub(super) mod rollback;
pub mod rolling;
mod routes;
pub(super) mod stop_order;
mod supersede;
pub(super) mod tags;
pub mod traffic;
mod unreachable;
mod volume_claims;
