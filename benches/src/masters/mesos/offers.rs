//! Many JSON frameworks decline every offer, each in its own request and with the default filter.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use allotment_proto::mesos;
use allotment_proto::scheduler::{call, event};
use anyhow::{Context as _, ensure};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::client::{
    MesosBenchEncoding, MesosBenchSubscription, MesosCallSender, MesosEventReader,
};
use super::{ensure_running, leader};
use crate::cpu;
use crate::masters::fleet::Fleet;
use crate::masters::processes::{MasterTrio, until};
use crate::masters::rate::memory;
use crate::masters::{MastersBenchContext, number};
use crate::report::{BenchFigure, clock, ms, note};

const FRAMEWORKS: usize = 1_000;
const AGENTS: usize = 1_000;
/// How long the load runs once all have subscribed, in heartbeat intervals.
const INTERVALS: f64 = 3.25;
/// A heartbeat is late this many intervals after the one before. After two, one is missed.
const LATE: f64 = 1.1;

/// The statistics of one framework.
#[derive(Debug, Default)]
struct DeclinerStats {
    /// When SUBSCRIBED and each heartbeat arrived.
    heartbeats: Mutex<Vec<Instant>>,
    declines: AtomicU64,
}

impl DeclinerStats {
    fn on_heartbeat(&self) {
        let heartbeats = self.heartbeats.lock();
        (heartbeats.unwrap_or_else(PoisonError::into_inner)).push(clock());
    }

    /// The times between heartbeats, and since the last one.
    fn gaps(&self) -> Vec<Duration> {
        let heartbeats = self.heartbeats.lock();
        let mut times = heartbeats.unwrap_or_else(PoisonError::into_inner).clone();
        times.push(clock());
        times.windows(2).map(|pair| pair[1] - pair[0]).collect()
    }
}

pub(in crate::masters) fn measure(
    context: &MastersBenchContext<'_>,
    heartbeat_seconds: u64,
) -> anyhow::Result<Vec<BenchFigure>> {
    let trio = MasterTrio::start_with(
        context,
        &[format!("--heartbeat-interval={heartbeat_seconds}s")],
    )?;
    let (master, pid) = (leader(&trio)?, trio.leader_pid()?);
    let [n_frameworks, n_agents] = [FRAMEWORKS, AGENTS].map(|n| (n / context.shrink).max(1));
    let resources = "cpus:16;mem:65536;disk:500000;ports:[31000-32000]".parse()?;
    let fleet = Fleet::start(&trio, n_agents, &resources);
    fleet.wait_for(n_agents)?;

    let interval = Duration::from_secs(heartbeat_seconds);
    let mut frameworks = JoinSet::new();
    let stats: Vec<Arc<DeclinerStats>> = (0..n_frameworks).map(|_| Arc::default()).collect();
    let begun = clock();
    for (i, stats) in stats.iter().enumerate() {
        frameworks.spawn(run(master.clone(), i, interval, Arc::clone(stats)));
    }
    until("every framework has subscribed", || {
        let running = ensure_running(&mut frameworks);
        (running.is_err() || stats.iter().all(|stats| !stats.gaps().is_empty())).then_some(running)
    })??;
    note(&format!("all subscribed in {}", ms(begun.elapsed())));

    let declines = |stats: &Arc<DeclinerStats>| stats.declines.load(Ordering::Relaxed);
    let all_declines = || stats.iter().map(declines).sum::<u64>();
    let (before, used, begun) = (all_declines(), cpu::times(pid)?, clock());
    std::thread::sleep(interval.mul_f64(INTERVALS));
    let (n, seconds) = (all_declines() - before, begun.elapsed().as_secs_f64());
    let gaps: Vec<Duration> = stats.iter().flat_map(|stats| stats.gaps()).collect();
    let used = cpu::times(pid)?.since(used).own.as_secs_f64();
    let peak = memory(pid, "VmHWM")? as f64 / f64::from(1 << 20);
    ensure_running(&mut frameworks)?;
    ensure!(n > 0, "no offer was declined in {seconds:.0} s");

    let n_served = stats.iter().filter(|stats| declines(stats) > 0).count();
    let (n_missed, n_late) = missed_and_late(&gaps, interval);
    let longest = gaps.iter().max().context("no heartbeats")?.as_secs_f64();
    let row = |what: &str, measured, target| {
        let what = format!("{n_frameworks} HTTP frameworks, {n_agents} agents: {what}");
        number(&what, measured, target, "")
    };
    let received = format!("heartbeats received, interval {heartbeat_seconds} s");
    Ok(vec![
        // Each framework's first gap starts at SUBSCRIBED.
        row(&received, (gaps.len() - n_frameworks).to_string(), ""),
        row("missed heartbeats", n_missed.to_string(), "0"),
        row("heartbeats over 10 % late", n_late.to_string(), ""),
        row("longest time without one", format!("{longest:.2} s"), ""),
        row("leader's peak memory", format!("{peak:.0} MiB"), "200 MiB"),
        row("declines", format!("{:.0} /s", n as f64 / seconds), ""),
        row(
            "leader's CPU for each decline",
            format!("{:.1} us", used / n as f64 * 1e6),
            "",
        ),
        row("frameworks that got offers", n_served.to_string(), ""),
    ])
}

async fn run(
    master: String,
    i: usize,
    interval: Duration,
    stats: Arc<DeclinerStats>,
) -> anyhow::Result<()> {
    let name = format!("decliner-{i}");
    let (subscription, events) =
        MesosBenchSubscription::open(&master, MesosBenchEncoding::Json, &name).await?;
    let announced = subscription.heartbeat_seconds;
    ensure!(
        announced == interval.as_secs_f64(),
        "the master announced heartbeats every {announced} s instead of {interval:?}"
    );
    stats.on_heartbeat();
    let caller = subscription.caller().await?;
    // Bounded by the number of agents. The stream is read while a DECLINE waits for its response.
    let (offers, to_decline) = mpsc::unbounded_channel();
    tokio::try_join!(
        listen(events, offers, &stats),
        decline(caller, to_decline, &stats)
    )?;
    Ok(())
}

async fn listen(
    mut events: MesosEventReader,
    to_decline: mpsc::UnboundedSender<mesos::OfferId>,
    stats: &DeclinerStats,
) -> anyhow::Result<()> {
    loop {
        let event = events.next().await?;
        if event.r#type() == event::Type::Heartbeat {
            stats.on_heartbeat();
        }
        for offer in event.offers.into_iter().flat_map(|event| event.offers) {
            to_decline.send(offer.id)?;
        }
    }
}

async fn decline(
    mut caller: MesosCallSender,
    mut offers: mpsc::UnboundedReceiver<mesos::OfferId>,
    stats: &DeclinerStats,
) -> anyhow::Result<()> {
    while let Some(offer) = offers.recv().await {
        let decline = Some(call::Decline {
            offer_ids: vec![offer],
            filters: None,
        });
        (caller.call(call::Type::Decline, |call| call.decline = decline)).await?;
        stats.declines.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

fn missed_and_late(gaps: &[Duration], interval: Duration) -> (u128, usize) {
    let missed = |gap: &Duration| (gap.as_nanos() / interval.as_nanos()).saturating_sub(1);
    let late = gaps.iter().filter(|gap| **gap > interval.mul_f64(LATE));
    (gaps.iter().map(missed).sum(), late.count())
}
