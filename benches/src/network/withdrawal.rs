//! The time from killing an instance until no agent's load balancer table has its address.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use allotment_benches::hosts::{NAMES, TestHost, ThreeHostCluster, mentions, until};
use anyhow::{Context as _, ensure};
use jiff::Timestamp;

use crate::report::{BenchFigure, ms, percentile};

/// Kills nginx, and prints the time just before. Only this host's processes are visible.
const KILL: &str = "pid=$(pgrep -o -x nginx); date +%s%N; kill -KILL $pid";

pub(super) fn measure(
    cluster: &ThreeHostCluster,
    n_kills: usize,
) -> anyhow::Result<Vec<BenchFigure>> {
    let monitors = cluster.hosts.iter().map(monitor);
    let monitors = monitors.collect::<anyhow::Result<Vec<_>>>()?;
    super::deploy(cluster, "/web", &NAMES)?;
    let mut samples = Vec::new();
    for victim in cluster.hosts.iter().cycle().take(n_kills) {
        wait_for_all_instances(cluster)?;
        let address = victim.nginx_address()?;
        let killed = Timestamp::from_nanosecond(victim.ok(KILL)?.trim().parse()?)?;
        // Listing a table takes CPU time, so it waits until every host has changed its own.
        let changes = monitors.iter().map(|changes| next_change(changes, killed));
        let changes = changes.collect::<anyhow::Result<Vec<_>>>()?;
        let mut last = killed;
        for ((host, changes), mut changed) in cluster.hosts.iter().zip(&monitors).zip(changes) {
            while mentions(&host.balancer_table()?, address) {
                changed = next_change(changes, changed)?;
            }
            // A change during the listing may be the one that removed the address.
            last = last.max(changes.try_iter().last().unwrap_or(changed));
        }
        samples.push(last.duration_since(killed).unsigned_abs());
    }
    let numbers = [("p50", 50), ("maximum", 100)].map(|(name, p)| {
        let what = format!("a killed instance is out of every agent's table, {name} of {n_kills}");
        BenchFigure::new(&what, ms(percentile(&mut samples, p)), "100 ms", "")
    });
    Ok(numbers.into())
}

/// The time of each change to a host's load balancer table.
fn monitor(host: &TestHost) -> anyhow::Result<Receiver<Timestamp>> {
    let mut nft = host.command("nft monitor").stdout(Stdio::piped()).spawn()?;
    let stdout = nft.stdout.take();
    let (sender, changes) = channel();
    std::thread::spawn(move || {
        if let Some(stdout) = stdout {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                if line.contains("-lb") {
                    let _finished = sender.send(Timestamp::now());
                }
            }
        }
        // It ends with its host.
        drop(nft.wait());
    });
    Ok(changes)
}

fn next_change(changes: &Receiver<Timestamp>, after: Timestamp) -> anyhow::Result<Timestamp> {
    loop {
        let change = changes.recv_timeout(Duration::from_secs(30));
        let change = change.context("`nft monitor` reports no change of the balancer's table")?;
        if change > after {
            return Ok(change);
        }
    }
}

/// Waits until every table has every host's instance, so that no change is pending.
fn wait_for_all_instances(cluster: &ThreeHostCluster) -> anyhow::Result<()> {
    until(|| {
        let addresses = cluster.hosts.iter().map(TestHost::nginx_address);
        let addresses = addresses.collect::<anyhow::Result<Vec<_>>>()?;
        for host in &cluster.hosts {
            let table = host.balancer_table()?;
            ensure!(
                addresses.iter().all(|address| mentions(&table, *address)),
                "{} lacks one of {addresses:?}:\n{table}",
                host.name
            );
        }
        Ok(())
    })
}
