//! The memory and CPU usage of all processes of an idle `allot local` with three agents, and the
//! memory that each sleeping task adds.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use crate::cluster::{BenchCluster, BenchProcess};
use crate::report::{BenchFigure, clock, table};
use crate::{app, cpu};

/// The pause between the last start of a task and the first sample.
pub(crate) const SETTLE_TIME: Duration = Duration::from_secs(3);

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct IdleBenchArgs {
    /// Seconds to watch, after five to settle
    #[arg(long, default_value_t = Self::default().seconds)]
    seconds: u64,
    /// Sleeping tasks for the memory per task
    #[arg(long, default_value_t = Self::default().tasks, value_parser = clap::value_parser!(u16).range(1..=4000))]
    tasks: u16,
}

impl Default for IdleBenchArgs {
    fn default() -> Self {
        Self {
            seconds: 30,
            tasks: 1000,
        }
    }
}

/// Runs the benchmark.
pub(crate) fn measure(allot: &Path, args: &IdleBenchArgs) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let data = directory.path().join("data").display().to_string();
    // Ready lines: one master, three agents, services, batch.
    let local = BenchProcess::start(
        allot,
        &["local", "--agents", "3", "--data", &data, "--port", "0"],
        6,
    )?;
    std::thread::sleep(Duration::from_secs(5));
    let cpu =
        IdleCost::of_process_tree(local.pid(), Duration::from_secs(args.seconds))?.cpu_percent;
    let after = usage(local.pid())?;
    let mib = |kib: u64| format!("{:.1} MiB", kib as f64 / 1024.0);
    let of = format!("idle, 3 agents, {} processes", after.processes);
    table(&[
        BenchFigure::new(
            &format!("{of}: resident, summed (shared pages counted again)"),
            mib(after.rss_kib),
            "60 MiB",
            "",
        ),
        BenchFigure::new(
            &format!("{of}: proportional set size"),
            mib(after.pss_kib),
            "60 MiB",
            "",
        ),
        BenchFigure::new(
            &format!("{of}: CPU over {} s", args.seconds),
            format!("{cpu:.2} % of a core"),
            "1 %",
            "",
        ),
    ]);
    drop(local);
    table(&per_task(allot, args.tasks)?);
    Ok(())
}

/// The cost of a process and its descendants while nothing happens.
#[derive(Debug)]
pub(crate) struct IdleCost {
    /// In percent of one core.
    pub(crate) cpu_percent: f64,
    /// Threads that exit within the window are not counted.
    pub(crate) wakeups_per_second: f64,
}

impl IdleCost {
    pub(crate) fn of_process_tree(root: u32, window: Duration) -> anyhow::Result<Self> {
        let sample = || {
            let (at, mut used) = (clock(), cpu::precise(root)?);
            let mut wakeups = BTreeMap::from_iter(cpu::wakeups(root));
            let mut todo = cpu::children(root);
            while let Some(pid) = todo.pop() {
                // The time of a process that has exited is in its parent's.
                used += cpu::precise(pid).unwrap_or_default();
                wakeups.extend(cpu::wakeups(pid));
                todo.extend(cpu::children(pid));
            }
            anyhow::Ok((at, used, wakeups))
        };
        let (start, used_before, wakeups_before) = sample()?;
        std::thread::sleep(window.saturating_sub(start.elapsed()));
        let (end, used, wakeups) = sample()?;
        let n_wakeups: u64 = wakeups
            .iter()
            .map(|(thread, n)| n.saturating_sub(*wakeups_before.get(thread).unwrap_or(&0)))
            .sum();
        Ok(Self {
            cpu_percent: used
                .saturating_sub(used_before)
                .div_duration_f64(end - start)
                * 100.0,
            wakeups_per_second: n_wakeups as f64 / (end - start).as_secs_f64(),
        })
    }
}

/// `allot local` with one agent and sleeping tasks.
#[derive(Debug)]
pub(crate) struct IdleLocalCluster {
    local: BenchProcess,
    n_tasks: usize,
}

impl IdleLocalCluster {
    /// Starts the cluster in a new directory in `parent`, which stays afterwards.
    pub(crate) fn start(allot: &Path, parent: &Path, n_tasks: usize) -> anyhow::Result<Self> {
        let data = format!("--data={}", tempfile::tempdir_in(parent)?.keep().display());
        let args = ["local", "--port=0", "--resources=cpus:128;mem:65536", &data];
        // Ready lines: master, agent, services, batch.
        let local = BenchProcess::start(allot, &args, 4)?;
        app::start_sleepers_at(app::address_of(local.url("services")?), n_tasks)?;
        std::thread::sleep(SETTLE_TIME);
        Ok(Self { local, n_tasks })
    }

    /// The cost of all its processes. Fails unless the tasks still run afterwards.
    pub(crate) fn watch(&self, window: Duration) -> anyhow::Result<IdleCost> {
        let cost = IdleCost::of_process_tree(self.local.pid(), window)?;
        let n_running = app::n_sleepers_at(app::address_of(self.local.url("services")?))?;
        anyhow::ensure!(
            n_running == self.n_tasks,
            "only {n_running} of {} sleeping tasks still run",
            self.n_tasks
        );
        Ok(cost)
    }
}

/// The growth of each component's private memory, without the tasks' own processes.
fn per_task(allot: &Path, n_tasks: u16) -> anyhow::Result<Vec<BenchFigure>> {
    let cluster = BenchCluster::start(allot, "cpus:128;mem:65536;disk:1000000", "auto")?;
    let private = || -> anyhow::Result<Vec<u64>> {
        std::thread::sleep(Duration::from_secs(2));
        let pids = cluster.pids().into_iter();
        pids.map(|(_, pid)| Ok(usage(pid)?.private_kib)).collect()
    };
    let before = private()?;
    app::start_sleepers(&cluster, n_tasks.into())?;
    let after = private()?;
    app::stop_sleepers(&cluster)?;
    let components = cluster
        .pids()
        .into_iter()
        .zip(before.into_iter().zip(after));
    let involved = components.filter(|((name, _), _)| *name != "batch");
    let numbers = involved.map(|((name, _), (before, after))| {
        let each = after.saturating_sub(before) as f64 / f64::from(n_tasks);
        let (name, target) = match name {
            "agent" => ("agent, launcher and init", "400 KiB"),
            name => (name, ""),
        };
        let what = format!("{n_tasks} sleeping tasks: private memory each, {name}");
        BenchFigure::new(&what, format!("{each:.0} KiB"), target, "")
    });
    Ok(numbers.collect())
}

#[derive(Debug, Default)]
struct IdleClusterUsage {
    processes: usize,
    rss_kib: u64,
    pss_kib: u64,
    /// The private memory, excluding `sleep` processes.
    private_kib: u64,
}

/// Sums over the process and all its descendants.
fn usage(root: u32) -> anyhow::Result<IdleClusterUsage> {
    let mut sum = IdleClusterUsage::default();
    let mut todo = vec![root];
    while let Some(pid) = todo.pop() {
        let dir = format!("/proc/{pid}");
        let Ok(rollup) = std::fs::read_to_string(format!("{dir}/smaps_rollup")) else {
            // A short-lived process exited between being listed and being read.
            anyhow::ensure!(pid != root, "the cluster has exited");
            continue;
        };
        let field = |name: &str| -> u64 {
            rollup
                .lines()
                .find_map(|line| line.strip_prefix(name))
                .and_then(|rest| rest.split_whitespace().next()?.parse().ok())
                .unwrap_or(0)
        };
        sum.processes += 1;
        sum.rss_kib += field("Rss:");
        sum.pss_kib += field("Pss:");
        if std::fs::read_to_string(format!("{dir}/comm")).is_ok_and(|name| name != "sleep\n") {
            sum.private_kib += field("Private_Clean:") + field("Private_Dirty:");
        }
        todo.extend(cpu::children(pid));
    }
    Ok(sum)
}
