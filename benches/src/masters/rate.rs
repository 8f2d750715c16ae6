//! Task throughput of the leader, and its memory for live tasks.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context as _;

use super::fleet::{BRIEF, Fleet};
use super::load_clients::{LoadClientPlan, LoadClients};
use super::processes::MasterTrio;
use super::{MastersBenchContext, number};
use crate::cpu;
use crate::report::{BenchFigure, clock, note};

pub(super) const AGENTS: usize = 500;
pub(super) const FRAMEWORKS: usize = 4;
/// The time for connections, queues and the allocator to reach a steady state.
const WARM_UP: Duration = Duration::from_secs(3);
/// A million tasks: the number of frameworks, and the tasks of each. A master's limit per framework
/// is slightly higher.
const HOLDERS: usize = 20;
const HELD_EACH: u64 = 50_000;

pub(super) fn measure_rate(
    context: &MastersBenchContext<'_>,
    seconds: u64,
) -> anyhow::Result<Vec<BenchFigure>> {
    let (rate, cpu) = rate(context, seconds)?;
    let what = "tasks through the leader, launch to acknowledged end";
    Ok(vec![
        number(what, format!("{rate:.0} /s"), "50000 /s", ""),
        number(
            &format!("{what}: the leader's CPU for each"),
            format!("{:.1} us", cpu * 1e6),
            "",
            "",
        ),
    ])
}

/// Tasks per second, and the leader's CPU seconds per task.
pub(super) fn rate(context: &MastersBenchContext<'_>, seconds: u64) -> anyhow::Result<(f64, f64)> {
    let trio = MasterTrio::start(context)?;
    let (fleet, plan) = load(context, &trio)?;
    let _clients = LoadClients::start(FRAMEWORKS, &plan);
    watch(&trio, &fleet, seconds)
}

/// Starts the agents, and returns what each framework is to launch on them.
pub(super) fn load(
    context: &MastersBenchContext<'_>,
    trio: &MasterTrio,
) -> anyhow::Result<(Fleet, LoadClientPlan)> {
    let n_agents = (AGENTS / context.shrink).max(1);
    let fleet = Fleet::start(trio, n_agents, &"cpus:1000;mem:1000000".parse()?);
    let plan = LoadClientPlan {
        masters: trio.addresses(),
        prefix: BRIEF.to_owned(),
        resources: "cpus:1;mem:16".parse()?,
        batch: 200,
        open_max: 2_000,
        total: u64::MAX,
        pause: Duration::ZERO,
    };
    Ok((fleet, plan))
}

/// Measures [`rate`] for frameworks that are running. The agents count the acknowledged ends.
pub(super) fn watch(trio: &MasterTrio, fleet: &Fleet, seconds: u64) -> anyhow::Result<(f64, f64)> {
    std::thread::sleep(WARM_UP);
    let leader = trio.leader_pid()?;
    let closed = || fleet.counts.closed.load(Ordering::Relaxed);
    let (before, used, begun) = (closed(), cpu::times(leader)?, clock());
    std::thread::sleep(Duration::from_secs(seconds));
    let n = (closed() - before) as f64;
    anyhow::ensure!(n > 0.0, "no task ended in {seconds} s");
    let rate = n / begun.elapsed().as_secs_f64();
    let used = cpu::times(leader)?.since(used).own.as_secs_f64();
    Ok((rate, used / n))
}

pub(super) fn measure_memory(
    context: &MastersBenchContext<'_>,
) -> anyhow::Result<Vec<BenchFigure>> {
    let trio = MasterTrio::start(context)?;
    let masters = trio.addresses();
    let each = (HELD_EACH / context.shrink as u64).max(1);
    let n_tasks = each * HOLDERS as u64;
    let fleet = Fleet::start(&trio, AGENTS, &"cpus:10000;mem:1000000".parse()?);
    fleet.wait_for(AGENTS)?;
    let leader = trio.leader_pid()?;
    let before = memory(leader, "VmRSS")?;
    let begun = clock();
    let _clients = LoadClients::start(
        HOLDERS,
        &LoadClientPlan {
            masters,
            prefix: "lasting".to_owned(),
            resources: "cpus:0.1;mem:1".parse()?,
            batch: 200,
            open_max: 2_000,
            total: each,
            pause: Duration::ZERO,
        },
    );
    let mut said = 0;
    while fleet.counts.settled.load(Ordering::Relaxed) < n_tasks {
        anyhow::ensure!(
            begun.elapsed() < Duration::from_secs(240),
            "only {} of {n_tasks} tasks run",
            fleet.counts.settled.load(Ordering::Relaxed)
        );
        std::thread::sleep(Duration::from_millis(50));
        if begun.elapsed().as_secs() / 10 > said {
            said += 1;
            let n = fleet.counts.settled.load(Ordering::Relaxed);
            note(&format!("{n} of {n_tasks} tasks run"));
        }
    }
    let took = begun.elapsed();
    let bytes = memory(leader, "VmRSS")?.saturating_sub(before) as f64 / n_tasks as f64;
    Ok(vec![
        number(
            &format!("the leader's memory for each of {n_tasks} live tasks"),
            format!("{bytes:.0} bytes"),
            "2048 bytes",
            "",
        ),
        number(
            "until all of them ran",
            format!("{:.1} s", took.as_secs_f64()),
            "",
            "",
        ),
    ])
}

/// Resident memory of a process, in bytes: `VmRSS` for now, or `VmHWM` for its peak.
pub(crate) fn memory(pid: u32, key: &str) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix(key)?.strip_prefix(':'));
    let kib = line.and_then(|line| line.split_whitespace().next());
    let kib: u64 = kib.with_context(|| format!("a {key} line"))?.parse()?;
    Ok(kib * 1024)
}
