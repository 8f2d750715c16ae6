//! How apps change, and how running instances converge on them.
//!
//! - [`deployment`], [`rolling`], `change`: the steps of a change. [`dependencies`]: their order.
//! - `supersede`: the unfinished work that a new deployment inherits. `rehearsal`: dry runs.
//! - [`instance`], [`backoff`], `converge`: desired against running instances.
//! - [`traffic`]: readiness and withdrawal. `rollback`: automatic rollback.
//! - [`resident`]: instances with data; `volume_claims`: an operator moves or abandons it.
//! - `tags`: image digests. `events`: what the master reports.

pub mod backoff;
pub(super) mod change;
pub(super) mod converge;
pub mod dependencies;
pub mod deployment;
pub(super) mod events;
pub mod instance;
pub(super) mod rehearsal;
pub mod resident;
pub(super) mod rollback;
pub mod rolling;
pub(super) mod supersede;
pub(super) mod tags;
pub mod traffic;
mod volume_claims;
