//! What benchmarks and tests share: a load that keeps its own books, and a cluster of real
//! processes on a network that can be broken.
//!
//! - [`ledger`]: one account for every task that was launched, and what must never happen to it.
//! - [`load`]: the framework that launches them.
//! - [`faults`]: hosts, links and disks that fail while the load goes on.
//! - [`hosts`]: a secured cluster on three hosts, with images and HTTP clients.
//! - [`site_test`]: random operator actions and failures on those hosts, checked against ledgers.
//! - [`local_machines`]: the agents of pools on this host.
//! - [`sites`]: Slurm, HTCondor, sshd and mock clouds, for the providers of pools.
//! - [`port`]: ports on which a server comes back. [`browser`]: Chromium, for the page.

pub mod browser;
pub mod faults;
pub mod hosts;
pub mod ledger;
pub mod load;
pub mod local_machines;
pub mod port;
pub mod site_test;
pub mod sites;

use std::time::Instant;

/// The one clock of the benchmarks.
#[expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]
pub fn clock() -> Instant {
    Instant::now()
}
