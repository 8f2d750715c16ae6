//! A private Slurm cluster on the loopback interface of a new network namespace.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use nix::sched::{CloneFlags, unshare};

use super::{AGENTS, CORES_EACH, SETUP_TIMEOUT, wait_until};
use crate::cluster::{output, output_within};

/// Slurm's defaults suit jobs that run for hours. These make it react within a second.
pub(super) const SCHEDULER_PARAMETERS: &str = "bf_interval=1,bf_resolution=1,bf_window=60,\
    bf_continue,sched_interval=1,sched_min_interval=0,batch_sched_delay=0";

/// The running daemons. Dropping this cancels the jobs and stops the daemons.
#[derive(Debug)]
pub(super) struct Slurm {
    daemons: Vec<Child>,
    directory: tempfile::TempDir,
}

impl Slurm {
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

    /// Moves the calling thread to a new network namespace and starts Slurm there. Only that
    /// thread can reach it.
    pub(super) fn start() -> anyhow::Result<Self> {
        unshare(CloneFlags::CLONE_NEWNET).context("cannot create a network namespace")?;
        let mut slurm = Self {
            daemons: Vec::new(),
            directory: tempfile::tempdir()?,
        };
        slurm.run("ip", &["link", "set", "lo", "up"])?;
        // With no other address, Slurm's resolver rejects 127.0.0.1.
        slurm.run("ip", &["address", "add", "127.0.0.2/8", "dev", "lo"])?;
        slurm.configure()?;
        slurm.start_munge()?;
        slurm.spawn("slurmctld", &["-D"])?;
        for node in 1..=AGENTS {
            slurm.spawn("slurmd", &["-D", "-N", &format!("n{node}")])?;
        }
        slurm.wait_for("Slurm's nodes", || {
            let states = slurm.run("sinfo", &["--noheader", "--Node", "--format=%t"]);
            states.is_ok_and(|states| states.lines().eq(["idle"; AGENTS]))
        })?;
        Ok(slurm)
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
        self.run("sbatch", &[&options, script].concat()).map(drop)
    }

    /// The number of jobs that the backfill scheduler started.
    pub(super) fn n_backfilled(&self) -> anyhow::Result<u32> {
        const LABEL: &str = "Total backfilled jobs (since last slurm start):";
        let report = self.run("sdiag", &[])?;
        let count = report
            .lines()
            .find_map(|line| line.trim().strip_prefix(LABEL));
        Ok(count
            .context("sdiag printed no backfill count")?
            .trim()
            .parse()?)
    }

    fn configure(&self) -> anyhow::Result<()> {
        let path = self.directory.path();
        let host = nix::unistd::gethostname()?.to_string_lossy().into_owned();
        let host = host.split('.').next().unwrap_or_default();
        let mut config = format!(
            "ClusterName=bench\n\
             SlurmctldHost={host}(127.0.0.1)\n\
             SlurmUser=root\n\
             AuthInfo=socket={dir}/munge.socket\n\
             StateSaveLocation={dir}/state\n\
             SlurmctldPidFile={dir}/slurmctld.pid\n\
             SlurmdSpoolDir={dir}/spool-%n\n\
             SlurmdPidFile={dir}/%n.pid\n\
             SlurmdParameters=config_overrides\n\
             ProctrackType=proctrack/linuxproc\n\
             TaskPlugin=task/none\n\
             SelectType=select/cons_tres\n\
             SelectTypeParameters=CR_Core_Memory\n\
             SchedulerType=sched/backfill\n\
             SchedulerParameters={SCHEDULER_PARAMETERS}\n",
            dir = path.display()
        );
        config.extend((1..=AGENTS).map(|node| {
            format!(
                "NodeName=n{node} NodeHostname={host} NodeAddr=127.0.0.1 Port={} \
                 CPUs={CORES_EACH} RealMemory=8192\n",
                17_000 + node
            )
        }));
        config.push_str("PartitionName=all Nodes=ALL Default=YES State=UP\n");
        fs::write(path.join("slurm.conf"), config)?;
        // Nothing above uses cgroups, but the v2 plugin would require systemd.
        fs::write(path.join("cgroup.conf"), "CgroupPlugin=cgroup/v1\n")?;
        Ok(())
    }

    fn start_munge(&mut self) -> anyhow::Result<()> {
        let path = self.directory.path().to_owned();
        // munged requires that everyone can reach its socket.
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
        let option = |name: &str, file: &str| format!("--{name}={}", path.join(file).display());
        self.run("mungekey", &["--create", &option("keyfile", "munge.key")])?;
        self.spawn(
            "munged",
            &[
                "--foreground",
                &option("key-file", "munge.key"),
                &option("socket", "munge.socket"),
                &option("pid-file", "munge.pid"),
                &option("seed-file", "munge.seed"),
            ],
        )?;
        self.wait_for("munged", || path.join("munge.socket").exists())
    }

    fn wait_for(&self, what: &str, is_ready: impl Fn() -> bool) -> anyhow::Result<()> {
        if !wait_until(SETUP_TIMEOUT, || Ok(is_ready()))? {
            let log = fs::read_to_string(self.directory.path().join("log"))?;
            bail!("{what} did not start within {SETUP_TIMEOUT:?}; the daemons logged:\n{log}");
        }
        Ok(())
    }

    fn command(&self, program: &str, args: &[&str]) -> Command {
        let mut command = Command::new(program);
        command
            .args(args)
            .current_dir(self.directory.path())
            // Jobs inherit the environment of sbatch.
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .env("SLURM_CONF", self.directory.path().join("slurm.conf"))
            .stdin(Stdio::null());
        command
    }

    fn run(&self, program: &str, args: &[&str]) -> anyhow::Result<String> {
        output_within(self.command(program, args), SETUP_TIMEOUT)
            .with_context(|| format!("cannot run {program}"))
    }

    fn spawn(&mut self, program: &str, args: &[&str]) -> anyhow::Result<()> {
        let log = self.directory.path().join("log");
        let log = fs::File::options().create(true).append(true).open(log)?;
        let mut command = self.command(program, args);
        let daemon = command.stdout(log.try_clone()?).stderr(log).spawn();
        self.daemons
            .push(daemon.with_context(|| format!("cannot start {program}"))?);
        Ok(())
    }
}

impl Drop for Slurm {
    fn drop(&mut self) {
        // A job's slurmstepd would outlive the daemons.
        if !self.daemons.is_empty() && self.run("scancel", &["--partition=all"]).is_ok() {
            let _ = wait_until(SETUP_TIMEOUT, || {
                Ok(self.run("squeue", &["--noheader"])?.is_empty())
            });
        }
        for daemon in self.daemons.iter_mut().rev() {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
    }
}
