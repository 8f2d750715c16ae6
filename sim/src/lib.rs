//! Whole clusters on virtual time, from one seed.
//!
//! The cores here are the real ones: the master with its allocation module, the agents, and behind
//! the SDK's sessions the services, batch and Spark frameworks. Sockets, disks, clocks, users and
//! containers are simulated. After every step
//! the invariants of the design are checked, by books that are kept independently of the system's
//! own.
//!
//! - [`run_seed`]: one cluster with faults, until it has settled. [`run_seeds`]: a range of them.
//! - [`Scenario`]: its size, load and faults. [`Report`], [`Violation`]: how it went.
//! - [`fairness`]: who gets what over hours, and how long anybody waits.
//! - [`shrink`]: a failing seed with all left out that it does not need. [`replay`]: the same run
//!   again, line by line.
//! - [`InjectedBug`]: faults in the system under test, which must be found.
//! - [`lab`]: what-if experiments from a scenario file.
//! - [`sharing`]: what sharing one cluster gains over splitting it.

mod actors;
mod checks;
mod clock;
mod cluster_setup;
#[cfg(test)]
mod contention;
mod error;
mod experiments;
mod faults;
mod module;
mod network;
mod queue;
mod report;
mod rng;
mod run;
mod scenario;
mod trace;
mod words;
mod world;

pub use cluster_setup::SPARK_SEEDS;
pub use error::{BrokenInvariant, SimulationError};
pub use experiments::{fairness, lab, sharing};
pub use faults::injected_bug::InjectedBug;
/// The earlier name of [`InjectedBug`].
pub use faults::injected_bug::InjectedBug as Plant;
pub use faults::shrink::{Divergence, replay, shrink};
pub use report::{Report, Violation};
pub use run::{Summary, run_seed, run_seeds};
pub use scenario::Scenario;
pub use trace::TraceDepth;
