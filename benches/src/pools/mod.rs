//! Autoscaling with pools of the `local` provider.
//!
//! - [`latency`]: from a submission to the provider's `start`.
//! - [`soak`]: many short jobs while agents and the controller are killed. [`results`] checks them.
//! - [`cluster`]: the processes of both.

mod cluster;
mod latency;
mod results;
mod soak;

use std::path::Path;

/// The modes.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum PoolsBenchCommand {
    /// Measure the time from a job's submission to the provider's call, each from zero agents
    Latency(latency::PoolLatencyArgs),
    /// Run many short jobs while agents and the controller are killed, and check every result
    Soak(soak::PoolSoakArgs),
}

/// Runs the benchmark.
pub(crate) fn measure(allot: &Path, mode: &PoolsBenchCommand) -> anyhow::Result<()> {
    match mode {
        PoolsBenchCommand::Latency(args) => latency::measure(allot, args),
        PoolsBenchCommand::Soak(args) => soak::measure(allot, args),
    }
}
