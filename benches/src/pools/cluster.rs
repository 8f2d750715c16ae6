//! A master, a queue and a controller as separate processes, without agents.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use allotment_benches::local_machines::LocalMachines;
use allotment_benches::port::free_port;
use allotment_pools::core::view::PoolView;
use anyhow::{Context as _, ensure};

use crate::cluster::{BenchProcess, output};
use crate::report::clock;

/// A machine whose `start` was interrupted is kept for a minute, in case it still appears.
const TIMEOUT: Duration = Duration::from_secs(180);
pub(super) const POLL: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(super) struct PoolsBenchCluster {
    // Dropped in this order.
    controller: Option<BenchProcess>,
    pub(super) machines: LocalMachines,
    batch: BenchProcess,
    master: BenchProcess,
    directory: tempfile::TempDir,
    controller_port: u16,
    allot: PathBuf,
}

impl PoolsBenchCluster {
    pub(super) fn start(allot: &Path) -> anyhow::Result<Self> {
        let directory = tempfile::tempdir()?;
        let data = |name| format!("--data={}/{name}", directory.path().display());
        let master = BenchProcess::start(allot, &["master", "--port=0", &data("master")], 1)?;
        let url = master.url("master")?;
        let batch = ["batch", "--port=0", "--master", url, &data("batch")];
        let mut cluster = Self {
            controller: None,
            machines: LocalMachines::new(allot)?,
            batch: BenchProcess::start(allot, &batch, 1)?,
            master,
            directory,
            controller_port: free_port(),
            allot: allot.to_owned(),
        };
        cluster.restart_controller()?;
        cluster.wait_until_empty()?;
        Ok(cluster)
    }

    /// Sends SIGKILL to the controller if it runs, and starts it.
    pub(super) fn restart_controller(&mut self) -> anyhow::Result<()> {
        self.controller
            .take()
            .map(BenchProcess::kill_9)
            .transpose()?;
        let port = format!("--port={}", self.controller_port);
        let [providers, data] = self.machines.controller_flags();
        let master = format!("--master={}", self.master.url("master")?);
        let args = [
            "pools",
            "--leader-lease=4s",
            &master,
            &port,
            &providers,
            &data,
        ];
        self.controller = Some(BenchProcess::start(&self.allot, &args, 1)?);
        Ok(())
    }

    /// The names and process ids of the components.
    pub(super) fn pids(&self) -> anyhow::Result<[(&'static str, u32); 3]> {
        let controller = self.controller.as_ref().context("no controller runs")?;
        Ok([
            ("controller", controller.pid()),
            ("master", self.master.pid()),
            ("queue", self.batch.pid()),
        ])
    }

    /// The directory in which commands run.
    pub(super) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Prepares `allot ARGS`.
    pub(super) fn command(&self, args: &[&str]) -> anyhow::Result<Command> {
        let mut command = Command::new(&self.allot);
        command
            .args(args)
            .current_dir(self.directory())
            .env("ALLOT_MASTER", self.master.url("master")?)
            .env("ALLOT_BATCH", self.batch.url("batch")?)
            .stdin(Stdio::null());
        Ok(command)
    }

    /// Runs `allot ARGS`, and returns its output.
    pub(super) fn run(&self, args: &[&str]) -> anyhow::Result<String> {
        output(self.command(args)?)
    }

    pub(super) fn add_pool(&self, name: &str, flags: &[&str]) -> anyhow::Result<()> {
        let [work, orphaned] = self.machines.pool_flags();
        let add = ["pool", "add", name, "--idle=1s", &work, &orphaned];
        self.run(&[&add, flags].concat()).map(drop)
    }

    pub(super) fn pools(&self) -> anyhow::Result<Vec<PoolView>> {
        let pools = self.run(&["pool", "list", "--output=json"])?;
        Ok(serde_json::from_str(&pools)?)
    }

    /// Fails if the controller, the master or the host has anything of a machine.
    pub(super) fn check_empty(&self) -> anyhow::Result<()> {
        let machines = self.pools()?.into_iter().flat_map(|pool| pool.machines);
        let machines: Vec<_> = machines.collect();
        ensure!(machines.is_empty(), "the pools have {machines:#?}");
        for kind in ["node", "task"] {
            let rows = self.run(&[kind, "list", "--output=json"])?;
            ensure!(rows.trim() == "[]", "`allot {kind} list` shows {rows}");
        }
        let left = self.machines.leftovers();
        ensure!(left.is_empty(), "the host has {left:#?}");
        Ok(())
    }

    pub(super) fn wait_until_empty(&self) -> anyhow::Result<()> {
        let start = clock();
        while let Err(error) = self.check_empty() {
            ensure!(start.elapsed() < TIMEOUT, "after {TIMEOUT:?}, {error:#}");
            std::thread::sleep(POLL);
        }
        Ok(())
    }
}
