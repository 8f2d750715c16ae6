//! Frameworks: from SUBSCRIBE to their removal.
//!
//! - `framework`: one of them. `subscribe`: it arrives or comes back; `removal`: it leaves.
//! - `calls`: what it says. `requirements`: what it wants to be offered.
//! - `accept`: ACCEPT and DECLINE.
//! - `feedback`: the statuses of operations. `precheck`: tasks and operations that are rejected up
//!   front.
//! - `backlog`: since when its tasks wait.

pub(super) mod accept;
mod backlog;
mod calls;
pub(super) mod error;
pub(super) mod feedback;
pub(super) mod framework;
mod precheck;
mod removal;
mod requirements;
mod subscribe;
