//! Compares a stack with the cluster, and changes the cluster. It has no clock and no sockets.
//!
//! - `state`: what is stored. `live`: what the cluster has. `diff`: where they differ.
//! - `plan`: the steps. `guard`: what stops an apply before it begins.
//! - `run`: performs the steps through the trait [`Cluster`], and rolls back.

mod diff;
mod guard;
mod live;
mod plan;
mod run;
mod state;

pub use diff::Change;
pub use live::{Health, Live, Observed};
pub use plan::{Action, Goal, Options, Plan, Source, Step, plan};
pub use run::{Cluster, Fault, Outcome, Run, Write};
pub use state::{HEADS, Head, NAMESPACE, Op, Phase, Record, Revision, State, Status, lease_key};
