//! The lifecycle of frameworks, from SUBSCRIBE to removal.
//!
//! - `framework`: the state of one framework. `subscribe`: subscription and failover; `removal`:
//!   disconnection and removal.
//! - `calls`: handles its calls. `requirements`: parses its offer constraints, minimum sizes and
//!   demands.
//! - `accept`: ACCEPT and DECLINE.
//! - `feedback`: operation statuses. `precheck`: tasks and operations that are rejected up front.
//! - `backlog`: how long its tasks have been waiting.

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
