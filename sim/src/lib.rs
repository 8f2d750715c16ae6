//! Simulates whole clusters on virtual time, deterministically from one seed.
//!
//! The simulator runs the real cores: the master with its allocation module, the agents, and the
//! services, batch and Spark frameworks behind the SDK's sessions. Sockets, disks, clocks, users
//! and containers are simulated. After every step, the invariants of the design are checked against
//! state that is tracked independently of the system's own.
//!
//! - [`run_seed`]: runs one cluster with faults until it has settled. [`run_seeds`]: runs a range
//!   of seeds.
//! - [`Scenario`]: the cluster's size, load and faults. [`SeedReport`], [`InvariantViolation`]: the
//!   results.
//! - [`fairness`]: measures allocations and waiting times over hours.
//! - [`shrink`]: reduces a failing seed to the events that it needs. [`replay()`]: repeats a run and
//!   compares it line by line.
//! - [`InjectedBug`]: deliberate bugs in the system under test, which the checks must detect.
//! - [`lab`]: what-if experiments from a scenario file.
//! - [`mod@replay`]: recorded workloads through the real master and batch queue.
//! - [`sharing`]: measures the gain from sharing one cluster over partitioning it.

mod actors;
mod checks;
mod clock;
mod cluster_setup;
#[cfg_attr(clippy, deprecated = "only for released programs")]
mod compat;
#[cfg(test)]
mod contention;
mod describe;
mod error;
mod experiments;
mod faults;
mod module;
mod network;
mod queue;
pub mod replay;
mod report;
mod rng;
mod run;
mod scenario;
mod trace;
mod world;

pub use cluster_setup::SPARK_SEEDS;
pub use error::{BrokenInvariant, SimulationError};
pub use experiments::{fairness, lab, sharing};
pub use faults::injected_bug::InjectedBug;
/// The earlier name of [`InjectedBug`].
pub use faults::injected_bug::InjectedBug as Plant;
pub use faults::shrink::{Divergence, replay, shrink};
pub use report::{InvariantViolation, SeedReport};
pub use run::{SeedRangeSummary, run_seed, run_seeds};
pub use scenario::Scenario;
pub use trace::TraceDepth;

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    InvariantViolation as Violation, SeedRangeSummary as Summary, SeedReport as Report,
};
