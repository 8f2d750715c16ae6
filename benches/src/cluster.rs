//! A cluster of real processes on free ports, started as a user would, in its own directory.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::report::clock;

/// One component's process, which is stopped when this is dropped.
#[derive(Debug)]
pub(crate) struct BenchProcess {
    child: Child,
    /// The ready lines that it printed, as (component, URL).
    pub(crate) ready: Vec<(String, String)>,
}

impl BenchProcess {
    /// Starts `allot ARGS…` and waits for `n_ready` ready lines.
    pub(crate) fn start(allot: &Path, args: &[&str], n_ready: usize) -> anyhow::Result<Self> {
        Self::start_with(allot, args, |ready| ready.len() >= n_ready)
    }

    /// Starts `allot ARGS…` and waits for the ready line of the component `role`.
    pub(crate) fn start_until(allot: &Path, args: &[&str], role: &str) -> anyhow::Result<Self> {
        Self::start_with(allot, args, |ready| {
            ready.iter().any(|(name, _)| name == role)
        })
    }

    fn start_with(
        allot: &Path,
        args: &[&str],
        is_ready: impl Fn(&[(String, String)]) -> bool,
    ) -> anyhow::Result<Self> {
        let mut child = Command::new(allot)
            .args(args)
            .env("ALLOT_SHUTDOWN_DELAY", "0s")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("cannot start {}", allot.display()))?;
        let stdout = child.stdout.take().context("the role's stdout")?;
        let mut lines = BufReader::new(stdout).lines();
        let mut ready = Vec::new();
        while !is_ready(&ready) {
            let Some(line) = lines.next() else {
                let status = child.wait()?;
                bail!(
                    "`allot {}` exited before it was ready: {status}",
                    args.join(" ")
                );
            };
            let line = line?;
            if let Some((role, url)) = line
                .strip_prefix("ready ")
                .and_then(|rest| rest.split_once(' '))
            {
                ready.push((role.to_owned(), url.to_owned()));
            }
        }
        // Drain its remaining output, so that it never blocks on a full pipe.
        std::thread::spawn(move || lines.for_each(drop));
        Ok(Self { child, ready })
    }

    /// Starts a replica of the batch queue on a free port.
    pub(crate) fn batch_replica(allot: &Path, master: &str, data: &Path) -> anyhow::Result<Self> {
        let data = format!("--data={}", data.display());
        let args = ["batch", "--replica", "--port=0", &data, "--master", master];
        Self::start(allot, &args, 1)
    }

    /// The URL at which the component `role` of this process serves.
    pub(crate) fn url(&self, role: &str) -> anyhow::Result<&str> {
        self.ready
            .iter()
            .find(|(name, _)| name == role)
            .map(|(_, url)| url.as_str())
            .with_context(|| format!("no role {role} in this process"))
    }

    /// Sends SIGKILL and waits until the process has exited.
    pub(crate) fn kill_9(mut self) -> anyhow::Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// The process id.
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for BenchProcess {
    fn drop(&mut self) {
        if let (Ok(None), Ok(pid)) = (self.child.try_wait(), i32::try_from(self.child.id())) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
        }
        let _ = self.child.wait();
    }
}

/// Master, one agent and both frameworks as separate processes.
#[derive(Debug)]
pub(crate) struct BenchCluster {
    // Dropped in this order: frameworks before the agent before the master.
    services: BenchProcess,
    batch_replicas: Vec<BenchProcess>,
    batch: BenchProcess,
    agent: BenchProcess,
    master: BenchProcess,
    directory: tempfile::TempDir,
    allot: PathBuf,
}

impl BenchCluster {
    /// Starts a cluster. `resources` is in Mesos' text form, and `isolation` is as for
    /// `allot agent`.
    pub(crate) fn start(allot: &Path, resources: &str, isolation: &str) -> anyhow::Result<Self> {
        Self::start_with_directory(tempfile::tempdir()?, allot, resources, isolation)
    }

    /// Like [`Self::start`], but the cluster's files are in `parent`, and stay there afterwards.
    pub(crate) fn start_in(
        parent: &Path,
        allot: &Path,
        resources: &str,
        isolation: &str,
    ) -> anyhow::Result<Self> {
        let mut directory = tempfile::tempdir_in(parent)?;
        directory.disable_cleanup(true);
        Self::start_with_directory(directory, allot, resources, isolation)
    }

    fn start_with_directory(
        directory: tempfile::TempDir,
        allot: &Path,
        resources: &str,
        isolation: &str,
    ) -> anyhow::Result<Self> {
        let path = |name: &str| directory.path().join(name).display().to_string();
        let (master_dir, agent_dir, batch_dir) = (path("master"), path("agent"), path("batch"));
        let master =
            BenchProcess::start(allot, &["master", "--port", "0", "--data", &master_dir], 1)?;
        let url = master.url("master")?.to_owned();
        let agent = BenchProcess::start(
            allot,
            &[
                "agent",
                "--master",
                &url,
                "--port",
                "0",
                "--work-dir",
                &agent_dir,
                "--resources",
                resources,
                "--isolation",
                isolation,
                // A benchmark that is interrupted must leave nothing behind.
                "--tasks-end-with-agent",
            ],
            1,
        )?;
        let batch = BenchProcess::start(
            allot,
            &[
                "batch", "--master", &url, "--port", "0", "--data", &batch_dir,
            ],
            1,
        )?;
        let services =
            BenchProcess::start(allot, &["services", "--master", &url, "--port", "0"], 1)?;
        Ok(Self {
            services,
            batch_replicas: Vec::new(),
            batch,
            agent,
            master,
            directory,
            allot: allot.to_owned(),
        })
    }

    /// Starts `n` more processes of the queue, each with its own directory.
    pub(crate) fn add_batch_replicas(&mut self, n: usize) -> anyhow::Result<()> {
        for _ in 0..n {
            let name = format!("batch-{}", self.batch_replicas.len());
            let (master, data) = (self.master.url("master")?, self.directory().join(name));
            let replica = BenchProcess::batch_replica(&self.allot, master, &data)?;
            self.batch_replicas.push(replica);
        }
        Ok(())
    }

    /// The URL of the queue's first process.
    pub(crate) fn batch_url(&self) -> anyhow::Result<&str> {
        self.batch.url("batch")
    }

    /// A directory that lives as long as the cluster.
    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The services framework's URL.
    pub(crate) fn services_url(&self) -> anyhow::Result<&str> {
        self.services.url("services")
    }

    /// The components' names and process IDs.
    pub(crate) fn pids(&self) -> [(&'static str, u32); 4] {
        [
            ("master", self.master.pid()),
            ("agent", self.agent.pid()),
            ("batch", self.batch.pid()),
            ("services", self.services.pid()),
        ]
    }

    /// `allot ARGS…` against this cluster.
    pub(crate) fn allot(&self, args: &[&str]) -> anyhow::Result<Command> {
        let mut command = Command::new(&self.allot);
        command
            .args(args)
            .env("ALLOT_MASTER", self.master.url("master")?)
            .env("ALLOT_SERVICES", self.services.url("services")?)
            .env("ALLOT_BATCH", self.batch.url("batch")?)
            .stdin(Stdio::null());
        Ok(command)
    }
}

/// Runs a command to completion and returns its stdout. After the timeout, kills it and returns an
/// error.
pub(crate) fn output_within(mut command: Command, timeout: Duration) -> anyhow::Result<String> {
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let start = clock();
    while child.try_wait()?.is_none() {
        if start.elapsed() > timeout {
            child.kill()?;
            let said = child.wait_with_output()?;
            bail!(
                "{command:?} did not exit within {timeout:?}; it printed {:?}",
                String::from_utf8_lossy(&said.stdout)
            );
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    ended(&command, child.wait_with_output()?)
}

/// Runs a command to completion and returns its stdout. A failure is an error with its stderr.
pub(crate) fn output(mut command: Command) -> anyhow::Result<String> {
    let out = command.output()?;
    ended(&command, out)
}

fn ended(command: &Command, out: Output) -> anyhow::Result<String> {
    if !out.status.success() {
        bail!(
            "{command:?} exited with {}: {}",
            out.status,
            String::from_utf8_lossy(&out.stderr)
        );
    }
    Ok(String::from_utf8_lossy(&out.stdout).into_owned())
}
