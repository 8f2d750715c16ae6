//! Full allocation cycles, cycles with nothing left, and cycles after one agent is freed.

use allotment_allocator::{Grant, Recovery};

use super::cluster::{AllocatorBench, EMPTY, RoleLayout, USED_TOTAL, grant_of, used as in_use};
use super::timing::{TimingSamples, peak};
use crate::report::BenchFigure;

/// How many times everything is recovered and allocated again.
const ROUNDS: usize = 4;

/// Mesos' time for a steady cycle, and its memory.
fn peer(agents: usize, roles: RoleLayout) -> (&'static str, &'static str, &'static str) {
    match (agents, roles) {
        (10_000, RoleLayout::Single) => ("Mesos 264 ms", "Mesos 17 ms", "Mesos 238 MB"),
        (10_000, RoleLayout::Own) => ("Mesos 672 ms", "Mesos 370 ms", "Mesos 5,860 MB"),
        (30_000, RoleLayout::Own) => ("Mesos 2,270 ms", "Mesos 1,268 ms", "Mesos 17,474 MB"),
        (50_000, RoleLayout::Single) => ("Mesos 5,798 ms", "Mesos 224 ms", "Mesos 916 MB"),
        _ => ("", "", ""),
    }
}

/// W-EMPTY: adds agents and then frameworks, runs cycle 0, recovers and allocates everything again,
/// and then runs a cycle with nothing left.
pub(super) fn empty(
    agents: usize,
    frameworks: usize,
    roles: RoleLayout,
    targets: [&str; 2],
) -> anyhow::Result<Vec<BenchFigure>> {
    let mut bench = AllocatorBench::new(agents, frameworks)?;
    let mut numbers = Vec::new();
    filled(
        &mut bench,
        agents,
        frameworks,
        roles,
        targets[0],
        &mut numbers,
    )?;
    let (_, idle, memory) = peer(agents, roles);
    let title = title("W-EMPTY", agents, frameworks, roles);
    numbers.push(nothing_left(&mut bench, &title, idle)?);
    numbers.push(BenchFigure::new(
        &format!("{title}: peak memory"),
        peak()?,
        targets[1],
        memory,
    ));
    Ok(numbers)
}

fn title(workload: &str, agents: usize, frameworks: usize, roles: RoleLayout) -> String {
    format!("{workload} {agents} x {frameworks}, {}", roles.label())
}

/// Leaves everything allocated.
fn filled(
    bench: &mut AllocatorBench,
    agents: usize,
    frameworks: usize,
    roles: RoleLayout,
    target: &str,
    numbers: &mut Vec<BenchFigure>,
) -> anyhow::Result<()> {
    let title = title("W-EMPTY", agents, frameworks, roles);
    let agent_specs = bench.agent_specs(EMPTY, |_| Ok(Vec::new()))?;
    let framework_specs = bench.framework_specs(roles)?;
    let (mut adding_agents, mut adding_frameworks) =
        (TimingSamples::default(), TimingSamples::default());
    adding_agents.time(|| bench.add_agents(agent_specs));
    bench.module.pause();
    adding_frameworks.time(|| bench.add_frameworks(framework_specs));
    bench.module.resume();
    let (mut first, mut steady) = (TimingSamples::default(), TimingSamples::default());
    let mut recover = TimingSamples::default();
    let mut offers = first.time(|| bench.cycle());
    bench.check_equal(&offers)?;
    for _ in 0..ROUNDS {
        recover.time(|| bench.recover(&offers, Recovery::Rescinded));
        offers = steady.time(|| bench.cycle());
        bench.check_equal(&offers)?;
    }
    let large = agents == 50_000;
    let added = |large_target: &'static str| if large { large_target } else { "" };
    numbers.extend([
        BenchFigure::new(
            &format!("{title}: add the agents"),
            adding_agents.median(),
            added("≤ 50 ms"),
            added("Mesos 541 ms"),
        ),
        BenchFigure::new(
            &format!("{title}: add the frameworks"),
            adding_frameworks.median(),
            added("≤ 50 ms"),
            added("Mesos 170,875 ms"),
        ),
        BenchFigure::new(&format!("{title}: cycle 0"), first.median(), target, ""),
        BenchFigure::new(
            &format!("{title}: steady cycle"),
            steady.median(),
            target,
            peer(agents, roles).0,
        ),
        BenchFigure::new(
            &format!("{title}: recover all"),
            recover.median(),
            "",
            match (agents, roles) {
                (10_000, RoleLayout::Single) => "Mesos 136 ms",
                (10_000, RoleLayout::Own) => "Mesos 137 ms",
                (30_000, RoleLayout::Own) => "Mesos 444 ms",
                (50_000, RoleLayout::Single) => "Mesos 859 ms",
                _ => "",
            },
        ),
    ]);
    Ok(())
}

/// Cycles right after one that allocated everything.
fn nothing_left(
    bench: &mut AllocatorBench,
    title: &str,
    peer: &str,
) -> anyhow::Result<BenchFigure> {
    let mut idle = TimingSamples::default();
    for _ in 0..1000 {
        let offers = idle.time(|| bench.cycle());
        anyhow::ensure!(
            offers.is_empty(),
            "offers without a state change: {offers:?}"
        );
    }
    let what = format!("{title}: nothing left");
    Ok(BenchFigure::new(&what, idle.median(), "≤ 10 µs", peer))
}

/// W-EMPTY at its largest, which also frees one agent at a time.
pub(super) fn largest(agents: usize, frameworks: usize) -> anyhow::Result<Vec<BenchFigure>> {
    let roles = RoleLayout::Single;
    let mut bench = AllocatorBench::new(agents, frameworks)?;
    let mut numbers = Vec::new();
    filled(
        &mut bench,
        agents,
        frameworks,
        roles,
        "≤ 70 ms",
        &mut numbers,
    )?;
    let title = title("W-EMPTY", agents, frameworks, roles);
    let (_, idle, memory) = peer(agents, roles);
    numbers.push(nothing_left(&mut bench, &title, idle)?);
    let freed = one_freed(&mut bench, agents, roles, 10_000)?;
    numbers.push(BenchFigure::new(
        &format!("{title}: one agent freed, to its allocation"),
        freed.tail(),
        "≤ 20 µs p50, ≤ 200 µs p99",
        "Mesos up to 1 s by design",
    ));
    numbers.push(BenchFigure::new(
        &format!("{title}: peak memory"),
        peak()?,
        "",
        memory,
    ));
    Ok(numbers)
}

/// With all agents allocated, frees and reallocates one at a time, with a stride that visits them
/// all.
pub(super) fn one_freed(
    bench: &mut AllocatorBench,
    agents: usize,
    roles: RoleLayout,
    times: usize,
) -> anyhow::Result<TimingSamples> {
    let mut samples = TimingSamples::default();
    for n in 0..times {
        // 7,919 is a prime that divides none of the cluster sizes.
        let agent = allotment_types::AgentId::parse(&format!("agent{}", n * 7919 % agents + 1))?;
        let held = bench.module.held(&agent);
        let [grant] = held.as_slice() else {
            anyhow::bail!("agent {agent} should be held by one, but is held by {held:?}");
        };
        let now = bench.now;
        let round = samples.time(|| {
            bench.module.recover(now, &agent, grant, Recovery::Ended);
            bench.module.allocate(now)
        });
        let whole = round.allocations.first().map(grant_of);
        anyhow::ensure!(
            round.allocations.len() == 1 && whole.is_some_and(|x| x.resources == grant.resources),
            "one agent was freed in {}, but the round decided: {round:?}",
            roles.label()
        );
    }
    Ok(samples)
}

/// W-USED: adds frameworks and then agents on which two thirds are already in use.
pub(super) fn used(agents: usize, frameworks: usize) -> anyhow::Result<Vec<BenchFigure>> {
    let roles = RoleLayout::Single;
    let mut bench = AllocatorBench::new(agents, frameworks)?;
    let specs = used_specs(&bench, frameworks, roles)?;
    let framework_specs = bench.framework_specs(roles)?;
    let mut adding = TimingSamples::default();
    bench.module.pause();
    bench.add_frameworks(framework_specs);
    adding.time(|| bench.add_agents(specs));
    bench.module.resume();
    let (mut first, mut steady, mut recover) = (
        TimingSamples::default(),
        TimingSamples::default(),
        TimingSamples::default(),
    );
    let mut offers = first.time(|| bench.cycle());
    bench.check_equal(&offers)?;
    for _ in 0..ROUNDS {
        recover.time(|| bench.recover(&offers, Recovery::Rescinded));
        offers = steady.time(|| bench.cycle());
        bench.check_equal(&offers)?;
    }
    let title = title("W-USED", agents, frameworks, roles);
    let row = |what: &str, samples: TimingSamples, peer: &str| {
        BenchFigure::new(&format!("{title}: {what}"), samples.median(), "", peer)
    };
    Ok(vec![
        row("add the agents", adding, "Mesos 288 ms"),
        row("cycle 0", first, "Mesos 476 ms"),
        row("steady cycle", steady, "Mesos 451 ms"),
        row("recover all", recover, "Mesos 341 ms"),
        BenchFigure::new(
            &format!("{title}: peak memory"),
            peak()?,
            "",
            "Mesos 442 MB",
        ),
    ])
}

/// Agents on which framework `i mod F` holds two thirds.
pub(super) fn used_specs(
    bench: &AllocatorBench,
    frameworks: usize,
    roles: RoleLayout,
) -> anyhow::Result<Vec<allotment_allocator::AgentSpec>> {
    bench.agent_specs(USED_TOTAL, |n| {
        Ok(vec![Grant {
            framework: bench.framework(n % frameworks)?.clone(),
            role: roles.of(n % frameworks)?,
            resources: in_use()?,
        }])
    })
}
