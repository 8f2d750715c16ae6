//! Benchmarks of a cluster that has more work than cores, driven through the `allot` command.
//!
//! - [`backfill`]: one job trace on Allotment and on [`slurm`].
//! - [`full_cluster`]: wide tasks arrive behind a queue of narrow jobs.
//! - [`oversubscription`]: the latency of a [`service`] beside revocable jobs.
//! - [`local`] starts the cluster, and [`sleeper`] is the task that records its own run.

pub(crate) mod backfill;
pub(crate) mod full_cluster;
mod local;
pub(crate) mod oversubscription;
pub(crate) mod service;
mod sleeper;
mod slurm;

use std::time::Duration;

use crate::report::clock;

/// The cluster of `backfill` and `full_cluster`. Their tasks sleep, so the cores need not exist.
const AGENTS: usize = 3;
const CORES_EACH: usize = 8;

/// The timeout of steps that take a few seconds at most.
const SETUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Polls `condition`, and returns whether it held before the timeout.
fn wait_until(
    timeout: Duration,
    mut condition: impl FnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<bool> {
    let start = clock();
    while !condition()? {
        if start.elapsed() > timeout {
            return Ok(false);
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    Ok(true)
}

fn seconds(duration: Duration) -> String {
    format!("{:.1} s", duration.as_secs_f64())
}

fn percent(part: f64) -> String {
    format!("{:.1} %", part * 100.0)
}
