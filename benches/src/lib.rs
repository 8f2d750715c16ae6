//! Code shared by benchmarks and tests: a load with its own accounting, and a cluster of real
//! processes on a network that can be broken.
//!
//! - [`ledger`]: one account for every launched task, and the invariants that it must satisfy.
//! - [`load`]: the framework that launches those tasks.
//! - [`faults`]: hosts, links and disks that fail under the load.
//! - [`hosts`]: a secured cluster on three hosts, with images and HTTP clients.
//! - [`site_test`]: random operator actions and failures on those hosts, checked against ledgers.
//! - [`local_machines`]: the agents of pools on this host.
//! - [`sites`]: Slurm, HTCondor, sshd and mock clouds, for the providers of pools.
//! - [`port`]: ports on which a server can restart. [`browser`]: Chromium, for the web UI.

pub mod browser;
#[cfg_attr(clippy, deprecated = "only for released programs")]
mod compat;
pub mod faults;
pub mod hosts;
pub mod ledger;
pub mod load;
pub mod local_machines;
pub mod port;
pub mod site_test;
pub mod sites;

use std::time::{Duration, Instant};

/// The only clock that the benchmarks read.
#[expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]
pub fn clock() -> Instant {
    Instant::now()
}

/// Sleeps between two attempts of a wait that began at `start`. The pause grows, because most
/// attempts start a process, which takes CPU time from the cluster that the test waits for.
pub fn back_off(start: Instant) {
    let (shortest, longest) = (Duration::from_millis(20), Duration::from_millis(300));
    std::thread::sleep((start.elapsed() / 5).clamp(shortest, longest));
}
