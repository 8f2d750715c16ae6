//! Wide tasks arrive on a cluster that one user keeps full of 1-core jobs. Preemption is off.
//!
//! Each arrival finds the cluster full, and is removed before the next one comes. Its wait is
//! compared with the time in which the best agent could have been emptied.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use super::local::LocalBenchCluster;
use super::sleeper::{Sleeper, SleeperRun, now};
use super::{AGENTS, CORES_EACH, SETUP_TIMEOUT, percent, seconds, wait_until};
use crate::report::{BenchFigure, note, table};
use crate::svg;

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct FullClusterBenchArgs {
    /// Seed of the jobs' run times
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Write the plot here
    #[arg(long, default_value = "target/full-cluster.svg", value_name = "FILE")]
    svg: PathBuf,
}

const CORES: usize = AGENTS * CORES_EACH;
/// About eight minutes of work, so the queue never empties.
const NARROW_JOBS: usize = 400;
/// The part of the bound that is allowed for scheduling and launching.
const ALLOWANCE: Duration = Duration::from_secs(2);
/// An arrival is abandoned this long after its bound.
const OVERTIME: Duration = Duration::from_secs(10);
/// How long an arrival runs before it is removed.
const HOLD: Duration = Duration::from_secs(5);
/// Arrivals sleep until they are removed.
const LONG_SLEEP_SECS: u64 = 120;

#[derive(Debug, Clone, Copy)]
struct FullClusterTenant {
    name: &'static str,
    /// The cores of each task.
    cores: usize,
}

const NARROW: FullClusterTenant = FullClusterTenant {
    name: "1-core-jobs",
    cores: 1,
};
const JOB: FullClusterTenant = FullClusterTenant {
    name: "8-core-job",
    cores: 8,
};
const APP: FullClusterTenant = FullClusterTenant {
    name: "app",
    cores: 4,
};
const RUN: FullClusterTenant = FullClusterTenant {
    name: "allot-run",
    cores: 8,
};
const APP_INSTANCES: usize = 3;

/// The cluster at the moment of an arrival.
#[derive(Debug)]
struct Arrival {
    at: Duration,
    /// The longest remaining task of each agent, shortest first.
    remaining: Vec<Duration>,
}

/// Runs the benchmark.
pub(crate) fn measure(allot: &Path, args: &FullClusterBenchArgs) -> anyhow::Result<()> {
    println!(
        "seed {}: {NARROW_JOBS} 1-core jobs of 15 to 45 s on {AGENTS} x {CORES_EACH} cores\n",
        args.seed
    );
    let sleeper = Sleeper::new()?;
    let cluster = LocalBenchCluster::start(allot, AGENTS, CORES_EACH as f64, &[])?;
    let mut random = fastrand::Rng::with_seed(args.seed);
    let jobs: String = std::iter::repeat_with(|| random.u64(15..=45))
        .take(NARROW_JOBS)
        .map(|secs| sleeper.job(NARROW.name, NARROW.cores, secs, secs + 1))
        .collect();
    cluster.submit(&format!("accounting_group_user = user1\n{jobs}"))?;
    let origin = Arrival::when_full(&sleeper)?.at;
    std::thread::sleep(HOLD);
    let mut rows = wide_job(&cluster, &sleeper)?;
    rows.extend(app(&cluster, &sleeper)?);
    rows.extend(run(&cluster, &sleeper)?);
    let end = Arrival::when_full(&sleeper)?.at;

    let panel = panel(&sleeper.runs()?, origin, end);
    let spans = panel.series.iter().flat_map(|(_, spans)| spans);
    let core_seconds: f64 = spans.map(|(from, to)| to - from).sum();
    let allocated = core_seconds / CORES as f64 / end.saturating_sub(origin).as_secs_f64();
    let what = "cores allocated to running tasks (reserved cores count as idle)";
    rows.push(BenchFigure::new(what, percent(allocated), ">= 95 %", ""));
    table(&rows);
    let path = args.svg.display();
    (args.svg.parent().map_or(Ok(()), std::fs::create_dir_all))
        .and_then(|()| std::fs::write(&args.svg, svg::plot(&[panel], CORES)))
        .with_context(|| format!("cannot write {path}; choose another file with --svg"))?;
    println!("plot: {path}\n");
    Ok(())
}

fn wide_job(cluster: &LocalBenchCluster, sleeper: &Sleeper) -> anyhow::Result<Vec<BenchFigure>> {
    let arrival = Arrival::when_full(sleeper)?;
    let job = sleeper.job(JOB.name, JOB.cores, LONG_SLEEP_SECS, LONG_SLEEP_SECS + 1);
    cluster.submit(&format!("accounting_group_user = user2\n{job}"))?;
    let rows = arrival.waits(sleeper, JOB, 1)?;
    // It was the second submission to a new queue.
    cluster.run(&["job", "rm", "2"])?;
    Ok(rows)
}

fn app(cluster: &LocalBenchCluster, sleeper: &Sleeper) -> anyhow::Result<Vec<BenchFigure>> {
    let arrival = Arrival::when_full(sleeper)?;
    cluster.add_app(&json!({
        "id": "/app",
        "cmd": format!("exec sh {} {} {LONG_SLEEP_SECS}", sleeper.script(), APP.name),
        "instances": APP_INSTANCES,
        "cpus": APP.cores,
        "mem": 32,
    }))?;
    let rows = arrival.waits(sleeper, APP, APP_INSTANCES)?;
    cluster.run(&["app", "rm", "/app"])?;
    Ok(rows)
}

fn run(cluster: &LocalBenchCluster, sleeper: &Sleeper) -> anyhow::Result<Vec<BenchFigure>> {
    let arrival = Arrival::when_full(sleeper)?;
    let mut child = cluster
        .command(&["run", "--cpus", &RUN.cores.to_string(), "--mem=32", "--"])?
        .args([
            "sh",
            &sleeper.script(),
            RUN.name,
            &LONG_SLEEP_SECS.to_string(),
        ])
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    let rows = arrival.waits(sleeper, RUN, 1);
    let is_running = child.try_wait()?.is_none();
    if is_running {
        kill(Pid::from_raw(child.id().try_into()?), Signal::SIGINT)?;
        wait_until(SETUP_TIMEOUT, || Ok(child.try_wait()?.is_some()))?;
        child.kill()?;
    }
    let stderr = child.wait_with_output()?.stderr;
    ensure!(
        is_running,
        "`allot run` exited early: {}",
        String::from_utf8_lossy(&stderr)
    );
    rows
}

impl Arrival {
    /// Waits until a narrow job runs on every core.
    fn when_full(sleeper: &Sleeper) -> anyhow::Result<Self> {
        let mut running = Vec::new();
        let is_full = wait_until(SETUP_TIMEOUT, || {
            running = sleeper.runs()?;
            running.retain(|run| run.end.is_none());
            Ok(running.len() == CORES && running.iter().all(|run| run.name == NARROW.name))
        })?;
        ensure!(
            is_full,
            "1-core jobs did not fill {CORES} cores within {SETUP_TIMEOUT:?}: {} tasks run",
            running.len()
        );
        Ok(Self::new(now(), &running))
    }

    fn new(at: Duration, running: &[SleeperRun]) -> Self {
        let mut by_agent: BTreeMap<&str, Duration> = BTreeMap::new();
        for run in running {
            let longest = by_agent.entry(&run.agent).or_default();
            *longest = (run.start + run.sleep).saturating_sub(at).max(*longest);
        }
        let mut remaining: Vec<Duration> = by_agent.into_values().collect();
        remaining.sort_unstable();
        Self { at, remaining }
    }

    /// The bound on the wait for this many cores. Beyond one agent's cores, the next best counts.
    fn bound(&self, cores: usize) -> Duration {
        self.remaining[(cores - 1) / CORES_EACH] + ALLOWANCE
    }

    /// Waits for the tenant's tasks to start, lets them run briefly, and returns a row for each.
    fn waits(
        &self,
        sleeper: &Sleeper,
        tenant: FullClusterTenant,
        n_tasks: usize,
    ) -> anyhow::Result<Vec<BenchFigure>> {
        note(&format!("{} arrives", tenant.name));
        let timeout = self.bound(n_tasks * tenant.cores) + OVERTIME;
        let mut started = Vec::new();
        if wait_until(timeout, || {
            started = sleeper.runs()?;
            started.retain(|run| run.name == tenant.name);
            Ok(started.len() >= n_tasks)
        })? {
            std::thread::sleep(HOLD);
        }
        let row = |n: usize| {
            let what = format!("wait of {}, task {n} of {n_tasks}", tenant.name);
            let wait = match started.get(n - 1) {
                Some(run) => seconds(run.start.saturating_sub(self.at)),
                None => format!("no start in {}", seconds(timeout)),
            };
            let bound = format!("<= {}", seconds(self.bound(n * tenant.cores)));
            BenchFigure::new(&what, wait, &bound, "")
        };
        Ok((1..=n_tasks).map(row).collect())
    }
}

/// One span for each core of each run, cut to the measured period.
fn panel(runs: &[SleeperRun], origin: Duration, end: Duration) -> svg::SlotUsagePanel {
    let time = |at: Duration| at.min(end).saturating_sub(origin).as_secs_f64();
    let series = [NARROW, JOB, APP, RUN].map(|tenant| {
        let runs = runs.iter().filter(|run| run.name == tenant.name);
        let spans = runs.map(|run| (time(run.start), time(run.end.unwrap_or(end))));
        let cores = spans.flat_map(|span| std::iter::repeat_n(span, tenant.cores));
        (tenant.name.to_owned(), cores.collect())
    });
    svg::SlotUsagePanel {
        title: "Cores by tenant on a full cluster".to_owned(),
        series: series.into(),
    }
}
