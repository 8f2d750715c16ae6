//! Slurm as the peer of a benchmark, on a private host.

use std::process::Command;

use allotment_benches::sites::{LoginHost, slurm};
use anyhow::{Context as _, ensure};

pub(super) use allotment_benches::sites::slurm::SCHEDULER_PARAMETERS;

use super::{AGENTS, CORES_EACH};
use crate::cluster::output;

/// The running daemons. Dropping this kills them and their jobs.
#[derive(Debug)]
pub(super) struct SlurmPeer(LoginHost);

impl SlurmPeer {
    /// The installed version, or an error if Slurm cannot be run here.
    pub(super) fn version() -> anyhow::Result<String> {
        ensure!(
            nix::unistd::geteuid().is_root(),
            "starting Slurm requires root; run as root, or pass --no-slurm"
        );
        let mut command = Command::new("slurmctld");
        command.arg("-V");
        let version = output(command).context(
            "cannot run slurmctld; install slurmctld, slurmd, slurm-client and munge, or pass \
             --no-slurm",
        )?;
        Ok(version.trim().to_owned())
    }

    /// Starts Slurm with the nodes of the benchmark's cluster.
    pub(super) fn start() -> anyhow::Result<Self> {
        let host = LoginHost::boot()?;
        slurm::start(&host, AGENTS, CORES_EACH)?;
        Ok(Self(host))
    }

    /// Submits a script with its arguments as a job on one node.
    pub(super) fn submit(
        &self,
        cores: usize,
        limit_minutes: u64,
        script: &[&str],
    ) -> anyhow::Result<()> {
        let cores = format!("--cpus-per-task={cores}");
        let time = format!("--time={limit_minutes}");
        let options = [
            "--ntasks=1",
            &cores,
            &time,
            "--mem=32",
            "--output=/dev/null",
        ];
        let arguments = [&options, script].concat();
        self.0.root_with("sbatch \"$@\"", &arguments).map(drop)
    }

    /// The number of jobs that the backfill scheduler started.
    pub(super) fn n_backfilled(&self) -> anyhow::Result<u32> {
        const LABEL: &str = "Total backfilled jobs (since last slurm start):";
        let report = self.0.root("sdiag")?;
        let count = report
            .lines()
            .find_map(|line| line.trim().strip_prefix(LABEL));
        Ok(count
            .context("sdiag printed no backfill count")?
            .trim()
            .parse()?)
    }
}
