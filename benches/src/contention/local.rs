//! `allot local` in a temporary directory, and commands against it.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::ensure;
use serde_json::Value;

use super::{SETUP_TIMEOUT, wait_until};
use crate::cluster::{BenchProcess, output, output_within};

/// A running cluster. Dropping it stops the cluster and its tasks.
#[derive(Debug)]
pub(super) struct LocalBenchCluster {
    process: BenchProcess,
    directory: tempfile::TempDir,
    allot: PathBuf,
}

impl LocalBenchCluster {
    /// Starts `n_agents` agents of `cpus` cores each, and waits until they have registered.
    pub(super) fn start(
        allot: &Path,
        n_agents: usize,
        cpus: f64,
        flags: &[&str],
    ) -> anyhow::Result<Self> {
        let directory = tempfile::tempdir()?;
        let data = format!("--data={}/cluster", directory.path().display());
        let agents = format!("--agents={n_agents}");
        let resources = format!("--resources=cpus:{cpus};mem:{:.0}", cpus * 1024.0);
        let args = [&["local", "--port=0", &data, &agents, &resources], flags].concat();
        let cluster = Self {
            // The master and three frameworks also print a ready line.
            process: BenchProcess::start(allot, &args, n_agents + 4)?,
            directory,
            allot: allot.to_owned(),
        };
        let registered = || Ok(cluster.list("node")?.len() == n_agents);
        ensure!(
            wait_until(SETUP_TIMEOUT, registered)?,
            "{n_agents} agents did not register within {SETUP_TIMEOUT:?}"
        );
        Ok(cluster)
    }

    /// Prepares `allot ARGS`.
    pub(super) fn command(&self, args: &[&str]) -> anyhow::Result<Command> {
        let mut command = Command::new(&self.allot);
        command
            .args(args)
            .current_dir(self.directory.path())
            .env("ALLOT_MASTER", self.process.url("master")?)
            .env("ALLOT_SERVICES", self.process.url("services")?)
            .env("ALLOT_BATCH", self.process.url("batch")?)
            .stdin(Stdio::null());
        Ok(command)
    }

    /// Runs `allot ARGS`.
    pub(super) fn run(&self, args: &[&str]) -> anyhow::Result<()> {
        output_within(self.command(args)?, SETUP_TIMEOUT).map(drop)
    }

    /// The rows of `allot KIND list`.
    pub(super) fn list(&self, kind: &str) -> anyhow::Result<Vec<Value>> {
        let rows = output(self.command(&[kind, "list", "--output=json"])?)?;
        Ok(serde_json::from_str(&rows)?)
    }

    /// Submits one cluster of `/bin/sh` jobs, given the rest of the submit file.
    pub(super) fn submit(&self, commands: &str) -> anyhow::Result<()> {
        let description = format!("executable = /bin/sh\ntransfer_executable = false\n{commands}");
        std::fs::write(self.directory.path().join("jobs.sub"), description)?;
        self.run(&["job", "submit", "jobs.sub"])
    }

    /// Adds an app without waiting for its instances.
    pub(super) fn add_app(&self, app: &Value) -> anyhow::Result<()> {
        std::fs::write(self.directory.path().join("app.json"), app.to_string())?;
        self.run(&["app", "add", "app.json"])
    }
}
