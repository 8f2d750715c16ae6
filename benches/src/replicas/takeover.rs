//! From the loss of the queue leader's machine until a submission succeeds, on three hosts with TLS
//! and default settings.

use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

use allotment_benches::hosts::ReplicatedFramework::Batch;
use allotment_benches::hosts::{NAMES, ThreeHostCluster, until};
use anyhow::{Context as _, ensure};
use serde_json::Value;

use crate::queue::row;
use crate::report::{BenchFigure, clock, ms, note, percentile};

const SUBMIT: &str = "allot job run --cpus 0.1 --mem 32 -- /bin/true";
/// These jobs use no file of their submit machine, so they do not wait for it.
const ROWS_FILE: &str = "executable = /bin/echo\ntransfer_executable = false\nshould_transfer_files = yes\n\
                         request_cpus = 64\narguments = $(name) $(rest)\nqueue name, rest from list\n";
/// The number of queued jobs in one submission.
const CLUSTER_SIZE: usize = 10_000;
/// A slower takeover prints the logs that explain it.
const TARGET: Duration = Duration::from_secs(15);
/// The resolution of the time that a new client sees.
const NEW_CLIENT_INTERVAL: Duration = Duration::from_millis(500);
/// No new client starts after this long, so that a queue that never returns ends the benchmark.
const NEW_CLIENTS_FOR: Duration = Duration::from_secs(60);

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct TakeoverBenchArgs {
    /// Lose the machine this many times in each case
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Queue this many jobs first, which fit no agent. The queue holds 1,000,000, and the clients
    /// need room
    #[arg(long, default_value_t = 0)]
    jobs: usize,
    /// Hold those jobs, which gives each its own record in the database
    #[arg(long, requires = "jobs")]
    held: bool,
}

pub(super) fn measure(allot: &Path, args: &TakeoverBenchArgs) -> anyhow::Result<Vec<BenchFigure>> {
    let cluster = ThreeHostCluster::boot(allot, &[])?;
    let measured = start(&cluster)
        .and_then(|()| fill_queue(&cluster, args))
        .and_then(|()| measure_cases(&cluster, args));
    measured.with_context(|| cluster.logs())
}

pub(super) fn start(cluster: &ThreeHostCluster) -> anyhow::Result<()> {
    cluster.start_masters_with(NAMES.len(), "")?;
    for name in NAMES {
        cluster.start_agent(name, "")?;
        cluster.start_framework(name, Batch, "--replica --log-level info")?;
    }
    Ok(())
}

fn fill_queue(cluster: &ThreeHostCluster, args: &TakeoverBenchArgs) -> anyhow::Result<()> {
    cluster.wait_for_replicas(Batch)?;
    cluster.outside.ok("allot install-condor condor")?;
    std::fs::write(cluster.path("rows.sub"), ROWS_FILE)?;
    for first in (0..args.jobs).step_by(CLUSTER_SIZE) {
        let rows = (first..args.jobs.min(first + CLUSTER_SIZE)).map(|n| row(n) + "\n");
        std::fs::write(cluster.path("shared/list"), String::from_iter(rows))?;
        let ids = cluster
            .outside
            .ok("cd shared; ../condor/condor_submit -terse ../rows.sub")?;
        if args.held {
            let (number, _) = ids.split_once('.').context("no job was submitted")?;
            cluster
                .outside
                .ok(&format!("condor/condor_hold {number}"))?;
        }
    }
    note(&cluster.outside.ok("du -m one/batch/queue.redb")?);
    Ok(())
}

fn measure_cases(
    cluster: &ThreeHostCluster,
    args: &TakeoverBenchArgs,
) -> anyhow::Result<Vec<BenchFigure>> {
    let mut figures = Vec::new();
    for (case, has_leading_master) in [("a follower", false), ("the leader", true)] {
        let (mut new_clients, mut retrying_client) = (Vec::new(), Vec::new());
        for _ in 0..args.rounds {
            let victim = place_leader(cluster, has_leading_master)?;
            let (new, retrying) = lose(cluster, victim)?;
            let times = format!("{}; {}", ms(new), ms(retrying));
            note(&format!("{victim}, whose master is {case}: {times}"));
            if new > TARGET {
                note(&cluster.outside.ok("tail -n 20 */allot-batch.log")?);
            }
            new_clients.push(new);
            retrying_client.push(retrying);
        }
        for (client, times) in [
            ("new clients", &mut new_clients),
            ("one client that retries", &mut retrying_client),
        ] {
            let (median, slowest) = (percentile(times, 50), percentile(times, 100));
            figures.push(BenchFigure::new(
                &format!("the lost machine's master is {case}, {client}: p50; maximum"),
                format!("{}; {}", ms(median), ms(slowest)),
                &format!("{} ms", TARGET.as_millis()),
                "",
            ));
        }
    }
    Ok(figures)
}

fn leading_master(cluster: &ThreeHostCluster) -> anyhow::Result<&'static str> {
    cluster.outside.until("allot master check")?;
    let listed = cluster.outside.ok("allot master list --output json")?;
    let masters: Vec<Value> = serde_json::from_str(&listed)?;
    let leads = |name: &&str| {
        let address = format!("{name}:5050");
        (masters.iter()).any(|it| it["leader"] == true && it["address"] == *address)
    };
    NAMES.into_iter().find(leads).context(listed)
}

/// Moves the queue's leader to or away from the leading master's host, and returns its host.
fn place_leader(
    cluster: &ThreeHostCluster,
    has_leading_master: bool,
) -> anyhow::Result<&'static str> {
    until(|| {
        cluster.wait_for_replicas(Batch)?;
        cluster.outside.until(SUBMIT)?;
        let (master, leader) = (leading_master(cluster)?, cluster.leader_of(Batch)?);
        let is_suitable = |name: &&str| (*name == master) == has_leading_master;
        if is_suitable(&leader) {
            return Ok(leader);
        }
        let next = NAMES.into_iter().find(is_suitable).context("no host")?;
        cluster
            .outside
            .ok(&format!("allot replica lead batch {next}"))?;
        until(|| {
            let leader = cluster.leader_of(Batch)?;
            ensure!(leader == next, "{leader} has not handed over to {next}");
            Ok(())
        })?;
        anyhow::bail!("the leader moved from {leader} to {next}")
    })
}

/// Returns the times until the first success of a series of new clients, and of one that starts at
/// the failure and retries whenever its command fails. Reconnects the host afterwards.
fn lose(cluster: &ThreeHostCluster, victim: &str) -> anyhow::Result<(Duration, Duration)> {
    // Otherwise the failure would always fall at the same point between two renewals of the lease.
    std::thread::sleep(Duration::from_millis(fastrand::u64(..3400)));
    let host = cluster.host(victim);
    let lost_at = clock();
    host.ok("ip link set eth0 down")?;
    let first_success = OnceLock::new();
    let retrying = std::thread::scope(|scope| {
        let retrying = scope.spawn(|| cluster.outside.until(SUBMIT).map(|_| lost_at.elapsed()));
        while first_success.get().is_none() && lost_at.elapsed() < NEW_CLIENTS_FOR {
            scope.spawn(|| {
                if cluster.outside.ok(SUBMIT).is_ok() {
                    first_success.get_or_init(|| lost_at.elapsed());
                }
            });
            std::thread::sleep(NEW_CLIENT_INTERVAL);
        }
        retrying.join()
    });
    let retrying = retrying.ok().context("the client panicked")??;
    let first_success = *first_success.get().context("no new client succeeded")?;
    let gateway = cluster.outside.address;
    host.ok(&format!(
        "ip link set eth0 up; ip route replace default via {gateway}"
    ))?;
    Ok((first_success, retrying))
}
