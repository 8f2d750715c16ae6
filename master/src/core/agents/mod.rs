//! Agents: from their registration to the day they leave.
//!
//! - `agent`: one of them. `register`: it arrives or comes back; `registration`: what it says then,
//!   checked; `reconcile`: squared with what is believed of it.
//! - `liveness`, `answers`, `detection`, `gone`: whether it is there. `host`: whether its disk is full.
//! - `copies`: a second machine that claims its id.
//! - `executors`: what it runs for tasks that share one. `equivalence`: whether they describe the same.
//! - `lifetime`: when it leaves by itself.
//! - `revocable`: the unused CPU that it oversubscribes.

pub(super) mod agent;
mod answers;
mod copies;
pub(super) mod detection;
pub(super) mod equivalence;
pub(super) mod executors;
pub(super) mod gone;
mod host;
mod lifetime;
pub(super) mod liveness;
mod reconcile;
pub(super) mod register;
mod registration;
mod revocable;
