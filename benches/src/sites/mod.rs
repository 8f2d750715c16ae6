//! The sites that pools grow onto, each on a private [`LoginHost`] that has only loopback.
//!
//! [`slurm`], [`htcondor`] and [`ssh`] run the real daemons. [`cloud`] has the real clients of EC2
//! and OpenStack, with mocks behind them. [`twins`] compares Slurm with Allotment. All require root.

pub mod cloud;
mod host;
pub mod htcondor;
pub mod slurm;
pub mod ssh;
pub mod twins;

use std::path::PathBuf;

use anyhow::ensure;

pub use host::{LoginHost, ROOT, USER};

/// A directory that `.ci/install.sh` has filled.
pub fn cached(name: &str) -> anyhow::Result<PathBuf> {
    let variable = |name: &str| std::env::var_os(name).map(PathBuf::from);
    let home = variable("HOME").unwrap_or_else(|| "/var/tmp".into());
    let cache = variable("XDG_CACHE_HOME").unwrap_or_else(|| home.join(".cache"));
    let directory = cache.join("allotment").join(name);
    ensure!(
        directory.join("installed").exists(),
        "{} is not installed; run .ci/install.sh",
        directory.display()
    );
    Ok(directory)
}
