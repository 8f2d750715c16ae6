//! Short jobs on two pools, while agents and the controller are killed at random.
//!
//! The jobs arrive in waves. After each wave, its results are checked and the pools must return to
//! zero, with the kills still going on.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use nix::sys::signal::{Signal, kill};

use super::cluster::{POLL, PoolsBenchCluster};
use super::results;
use crate::masters::rate::memory;
use crate::report::{BenchFigure, clock, note, table};

/// Name, resources and maximum. One job in ten fits only the second.
const POOLS: [[&str; 3]; 2] = [
    ["small", "--resources=cpus:16;mem:2g", "--max=3"],
    ["large", "--resources=cpus:8;mem:32g", "--max=2"],
];

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct PoolSoakArgs {
    /// How many jobs
    #[arg(long, default_value_t = 120_000)]
    jobs: usize,
    /// How many jobs are submitted at once
    #[arg(long, default_value_t = 10_000)]
    wave: usize,
    /// Mean seconds between two kills of an agent, with SIGKILL or SIGTERM
    #[arg(long, default_value_t = 5)]
    kill_agent_every: u32,
    /// Mean seconds between two kills of the controller, with SIGKILL
    #[arg(long, default_value_t = 20)]
    kill_controller_every: u32,
    /// The agents' isolation, `none` or `auto`
    #[arg(long, default_value = "auto")]
    isolation: String,
    /// Seconds without progress after which the run fails
    #[arg(long, default_value_t = 300)]
    patience: u64,
    /// The seed of the kills
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

struct Soak<'a> {
    args: &'a PoolSoakArgs,
    cluster: PoolsBenchCluster,
    random: fastrand::Rng,
    next_agent_kill: Instant,
    next_controller_kill: Instant,
    /// The numbers of kills by SIGKILL and by SIGTERM.
    n_agent_kills: [usize; 2],
    n_controller_kills: usize,
    n_repeated: usize,
    /// The peak memory in bytes, in the order of [`PoolsBenchCluster::pids`].
    peaks: [u64; 3],
}

pub(super) fn measure(allot: &Path, args: &PoolSoakArgs) -> anyhow::Result<()> {
    ensure!(
        args.jobs.min(args.wave) > 0,
        "--jobs and --wave must be 1 or more"
    );
    let cluster = PoolsBenchCluster::start(allot)?;
    let isolation = format!("--agent-flag=--isolation={}", args.isolation);
    for [name, resources, max] in POOLS {
        cluster.add_pool(name, &[resources, max, &isolation])?;
    }
    let start = clock();
    let mut soak = Soak {
        args,
        cluster,
        random: fastrand::Rng::with_seed(args.seed),
        next_agent_kill: start,
        next_controller_kill: start,
        n_agent_kills: [0; 2],
        n_controller_kills: 0,
        n_repeated: 0,
        peaks: [0; 3],
    };
    soak.next_controller_kill = soak.after(args.kill_controller_every);
    println!("seed {}; resident MiB after each wave:", args.seed);
    println!("    jobs  seconds  controller      master       queue");
    for (wave, first) in (0..args.jobs).step_by(args.wave).enumerate() {
        let n = args.wave.min(args.jobs - first);
        if let Err(error) = soak.wave(wave + 1, n) {
            soak.describe(wave + 1);
            return Err(error);
        }
        print!("{:>8} {:>8.0}", first + n, start.elapsed().as_secs_f64());
        for (_, pid) in soak.cluster.pids()? {
            print!(" {:>11.1}", mib(memory(pid, "VmRSS")?));
        }
        println!();
    }
    println!();
    soak.report(start.elapsed())
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

impl Soak<'_> {
    fn after(&mut self, mean_secs: u32) -> Instant {
        clock() + Duration::from_secs_f64(self.random.f64() * 2.0 * f64::from(mean_secs))
    }

    /// Runs the jobs of cluster `id`, checks their results, and waits for zero machines.
    fn wave(&mut self, id: usize, n: usize) -> anyhow::Result<()> {
        let directory = self.cluster.directory().to_owned();
        let (log, out) = (
            directory.join(format!("{id}.log")),
            directory.join(id.to_string()),
        );
        std::fs::create_dir(&out)?;
        let mut jobs = format!(
            "executable = /bin/echo\ntransfer_executable = false\nshould_transfer_files = YES\n\
             arguments = $(Cluster).$(Process)\noutput = {id}/$(Process)\nlog = {id}.log\n"
        );
        for (mem, count) in [(32, n - n / 10), (4096, n / 10)] {
            if count > 0 {
                jobs += &format!("request_memory = {mem}\nqueue {count}\n");
            }
        }
        std::fs::write(directory.join("jobs.sub"), jobs)?;
        self.cluster.run(&["job", "submit", "jobs.sub"])?;

        let mut wait = self.cluster.command(&["job", "wait", &id.to_string()])?;
        let mut wait = wait.stdout(Stdio::null()).spawn()?;
        let waited = self.disturb_until(&log, |_| match wait.try_wait()? {
            Some(_) => Ok(()),
            None => bail!("some jobs have not finished"),
        });
        wait.kill()?;
        let status = wait.wait()?;
        waited?;
        ensure!(status.success(), "`allot job wait` ended with {status}");
        self.disturb_until(&log, PoolsBenchCluster::check_empty)?;
        self.n_repeated += results::check_log(&std::fs::read_to_string(&log)?, n)?;
        results::check_files(&out, id, n)
    }

    /// Kills at random until `check` passes. A growing user log counts as progress.
    fn disturb_until(
        &mut self,
        log: &Path,
        mut check: impl FnMut(&PoolsBenchCluster) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let (mut log_len, mut progressed) = (0, clock());
        loop {
            for (peak, (_, pid)) in self.peaks.iter_mut().zip(self.cluster.pids()?) {
                *peak = memory(pid, "VmHWM")?.max(*peak);
            }
            let Err(error) = check(&self.cluster) else {
                return Ok(());
            };
            let len = log.metadata().map_or(0, |it| it.len());
            if std::mem::replace(&mut log_len, len) != len {
                progressed = clock();
            }
            let stalled = progressed.elapsed().as_secs();
            ensure!(
                stalled < self.args.patience,
                "no progress for {stalled} s: {error:#}"
            );
            self.disturb()?;
            std::thread::sleep(POLL);
        }
    }

    fn disturb(&mut self) -> anyhow::Result<()> {
        if clock() >= self.next_agent_kill {
            self.next_agent_kill = self.after(self.args.kill_agent_every);
            let how = self.random.usize(..2);
            if let Some(agent) = self.random.choice(self.cluster.machines.agents())
                && kill(agent, [Signal::SIGKILL, Signal::SIGTERM][how]).is_ok()
            {
                self.n_agent_kills[how] += 1;
            }
        }
        if clock() >= self.next_controller_kill {
            self.cluster.restart_controller()?;
            self.n_controller_kills += 1;
            self.next_controller_kill = self.after(self.args.kill_controller_every);
        }
        Ok(())
    }

    /// Prints the cluster's state after a failure.
    fn describe(&self, id: usize) {
        let id = id.to_string();
        let pools = POOLS.map(|[name, ..]| vec!["pool", "show", name, "--wide"]);
        let others = [vec!["job", "list"], vec!["why", &id], vec!["node", "list"]];
        for args in others.iter().chain(&pools) {
            note(&self.cluster.run(args).unwrap_or_else(|it| it.to_string()));
        }
    }

    fn report(&self, took: Duration) -> anyhow::Result<()> {
        let jobs = self.args.jobs.to_string();
        let pools = self.cluster.pools()?;
        let machines: u64 = pools.iter().map(|pool| pool.requested).sum();
        let [killed, terminated] = self.n_agent_kills;
        let row = |what: &str, value: String| BenchFigure::new(what, value, "", "");
        // Each wave has checked the first two.
        let mut numbers = vec![
            BenchFigure::new("results delivered exactly once", jobs.clone(), &jobs, ""),
            BenchFigure::new(
                "machines, processes and directories left",
                "0".to_owned(),
                "0",
                "",
            ),
            row("time", format!("{:.0} s", took.as_secs_f64())),
            row("machines requested", machines.to_string()),
            row(
                "agents killed, SIGKILL / SIGTERM",
                format!("{killed} / {terminated}"),
            ),
            row("controllers killed", self.n_controller_kills.to_string()),
            row("runs repeated", self.n_repeated.to_string()),
        ];
        for (peak, (name, pid)) in self.peaks.iter().zip(self.cluster.pids()?) {
            let both = format!("{:.0} / {:.0} MiB", mib(*peak), mib(memory(pid, "VmRSS")?));
            numbers.push(row(&format!("{name}: peak / final resident memory"), both));
        }
        table(&numbers);
        Ok(())
    }
}
