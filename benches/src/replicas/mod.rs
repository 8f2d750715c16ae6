//! The replicated batch queue: [`takeover`] after the loss of a machine, the job [`rate`], the
//! [`catch_up`] of a new replica, and several [`submit_machines`].

mod catch_up;
mod rate;
mod submit_machines;
mod takeover;

use std::path::Path;

use allotment_benches::hosts::ReplicaHealth;
use anyhow::Context as _;

use crate::cluster::output;
use crate::report::table;

/// The parts of `allot-bench replicas`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum ReplicasBenchCommand {
    /// Measure the time from the loss of the leader's machine until a submission succeeds; needs root
    Takeover(takeover::TakeoverBenchArgs),
    /// Compare the job rate of three replicas with that of one process
    Rate(rate::RateBenchArgs),
    /// Measure how soon a new replica of a large queue is in sync, while the queue serves
    CatchUp(catch_up::CatchUpBenchArgs),
    /// Compare jobs from three machines that share no files with jobs from the leader's; needs root
    SubmitMachines(submit_machines::SubmitMachinesBenchArgs),
}

/// Runs one part.
pub(crate) fn measure(allot: &Path, part: &ReplicasBenchCommand) -> anyhow::Result<()> {
    table(&match part {
        ReplicasBenchCommand::Takeover(args) => takeover::measure(allot, args)?,
        ReplicasBenchCommand::Rate(args) => rate::measure(allot, args)?,
        ReplicasBenchCommand::CatchUp(args) => catch_up::measure(allot, args)?,
        ReplicasBenchCommand::SubmitMachines(args) => submit_machines::measure(allot, args)?,
    });
    Ok(())
}

/// The `/health` of a replica without TLS.
fn health(url: &str) -> anyhow::Result<ReplicaHealth> {
    let mut curl = std::process::Command::new("curl");
    curl.args(["-sS", "--noproxy", "*", &format!("{url}/health")]);
    let body = output(curl)?;
    serde_json::from_str(&body).with_context(|| format!("{url}/health is {body}"))
}

/// Fails unless the replica at `url` leads, and has `n` replicas in sync, including itself.
fn ensure_in_sync(url: &str, n: usize) -> anyhow::Result<()> {
    let health = health(url)?;
    anyhow::ensure!(
        health.leads() && health.n_in_sync() == n,
        "expected a leader with {n} replicas in sync: {health:?}"
    );
    Ok(())
}
