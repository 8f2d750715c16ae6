//! Kills the leader repeatedly, and measures the time until another one accepts launches.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context as _;

use super::fleet::{BRIEF, Fleet, ObservedLeadership};
use super::load_clients::{LoadClientPlan, LoadClients};
use super::processes::{MasterTrio, until};
use super::{MastersBenchContext, number};
use crate::report::{BenchFigure, clock, ms, note, percentile};

/// Agents, and tasks on each.
const AGENTS: usize = 1_000;
const TASKS_EACH: usize = 10;
/// Longer than any failover should take.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn measure(
    context: &MastersBenchContext<'_>,
    runs: usize,
) -> anyhow::Result<Vec<BenchFigure>> {
    let n_agents = (AGENTS / context.shrink).max(1);
    let n_tasks = n_agents * TASKS_EACH;
    let mut trio = MasterTrio::start(context)?;
    let masters = trio.addresses();
    let fleet = Fleet::start(&trio, n_agents, &"cpus:64;mem:65536".parse()?);
    let plan = LoadClientPlan {
        masters,
        prefix: "lasting".to_owned(),
        resources: "cpus:1;mem:16".parse()?,
        batch: TASKS_EACH as u64,
        open_max: n_tasks as u64,
        total: n_tasks as u64,
        pause: Duration::ZERO,
    };
    let _lasting = LoadClients::start(1, &plan);
    until("all tasks run", || {
        let settled = fleet.counts.settled.load(Ordering::Relaxed);
        (settled >= n_tasks as u64).then_some(())
    })?;
    // Launches a task periodically. The first confirmed launch marks the end of a failover.
    let probe = LoadClients::start(
        1,
        &LoadClientPlan {
            prefix: BRIEF.to_owned(),
            batch: 1,
            open_max: 1,
            total: u64::MAX,
            pause: Duration::from_millis(20),
            ..plan
        },
    );
    let mut accepted = probe.accepted.clone();
    let mut each = Vec::new();
    for run in 0..runs {
        let before = context.runtime.block_on(async {
            let first = accepted.wait_for(|(subscription, _)| *subscription > 0);
            first.await.map(|accepted| accepted.0)
        })?;
        let leader = trio.leader()?;
        let before_it = fleet.counts.leaderships();
        let died = clock();
        trio.kill(leader)?;
        let at = context.runtime.block_on(async {
            let next = accepted.wait_for(|(subscription, _)| *subscription > before);
            let next = tokio::time::timeout(FAILOVER_TIMEOUT, next).await;
            next.context("no launch was accepted any more")?
                .map(|accepted| accepted.1)
                .context("the framework has ended")
        })?;
        let took = at.duration_since(died);
        let new = |leaderships: &BTreeMap<String, ObservedLeadership>| {
            let mut leaderships = leaderships.iter();
            let new = leaderships.find(|(leadership, _)| !before_it.contains_key(*leadership));
            new.map(|(_, leadership)| *leadership)
        };
        let first = new(&fleet.counts.leaderships())
            .map(|leadership| leadership.since.duration_since(died));
        note(&format!(
            "failover {} of {runs}: {}; the first agent was back after {}",
            run + 1,
            ms(took),
            first.map_or_else(|| "that".to_owned(), ms)
        ));
        each.push(took);
        trio.restart(leader)?;
        trio.healthy()?;
        until("every agent is back", || {
            let leadership = new(&fleet.counts.leaderships())?;
            (leadership.n_agents >= n_agents).then_some(())
        })?;
        // A member that just started grants no vote for one election timeout.
        std::thread::sleep(Duration::from_secs(2));
    }
    let what = format!(
        "leader killed, {n_agents} agents, {n_tasks} tasks: launches accepted again, {runs} runs"
    );
    Ok(vec![
        number(
            &format!("{what}, p50"),
            ms(percentile(&mut each, 50)),
            "1000 ms",
            "",
        ),
        number(
            &format!("{what}, p99"),
            ms(percentile(&mut each, 99)),
            "2000 ms",
            "",
        ),
    ])
}
