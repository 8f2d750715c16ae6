//! Jobs from one submit machine, the leader's, and from three that share no files. The hosts use TLS.

use std::path::Path;
use std::time::Duration;

use allotment_benches::hosts::ReplicatedFramework::Batch;
use allotment_benches::hosts::{NAMES, ThreeHostCluster};
use anyhow::Context as _;

use crate::report::{BenchFigure, clock, ms, note, percentile};

/// Each job reads an input, and has an output and an event log.
const JOB: &str = "executable = /bin/cat\ntransfer_executable = false\nshould_transfer_files = yes\n\
                   arguments = data\ntransfer_input_files = data\noutput = $(Cluster).$(Process)\n\
                   log = events\nrequest_memory = 32\n";
/// The single jobs of each client in a round.
const N_PROBES: usize = 5;

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct SubmitMachinesBenchArgs {
    /// Alternate between the two cases this many times
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Submit this many jobs from each of three clients
    #[arg(long, default_value_t = 200)]
    jobs: u32,
}

pub(super) fn measure(
    allot: &Path,
    args: &SubmitMachinesBenchArgs,
) -> anyhow::Result<Vec<BenchFigure>> {
    let cluster = ThreeHostCluster::boot(allot, &[])?;
    let measured = super::takeover::start(&cluster).and_then(|()| compare(&cluster, args));
    measured.with_context(|| cluster.logs())
}

fn compare(
    cluster: &ThreeHostCluster,
    args: &SubmitMachinesBenchArgs,
) -> anyhow::Result<Vec<BenchFigure>> {
    cluster.wait_for_replicas(Batch)?;
    std::fs::write(
        cluster.path("many.sub"),
        format!("{JOB}queue {}\n", args.jobs),
    )?;
    std::fs::write(cluster.path("one.sub"), format!("{JOB}queue\n"))?;
    for name in NAMES {
        let script = "mkdir -p jobs $HOME/jobs; mount --bind $HOME/jobs jobs; hostname > jobs/data";
        cluster.host(name).ok(script)?;
    }
    let cases = [
        ("one submit machine", [cluster.leader_of(Batch)?; 3]),
        ("three", NAMES),
    ];
    let mut cases = cases.map(|(case, hosts)| (case, hosts, Vec::new(), Vec::new()));
    for _ in 0..args.rounds {
        for (case, hosts, batches, singles) in &mut cases {
            let time = run(cluster, hosts, "many.sub")?;
            note(&format!("{case}: {}", ms(time)));
            batches.push(time);
            for host in hosts.repeat(N_PROBES) {
                singles.push(run(cluster, &[host], "one.sub")?);
            }
        }
    }
    let figures = cases.map(|(case, _, mut batches, mut singles)| {
        let rate = 3.0 * f64::from(args.jobs) / percentile(&mut batches, 50).as_secs_f64();
        BenchFigure::new(
            &format!("{case}: rate; one job from submission to output, p50"),
            format!("{rate:.0} jobs/s; {}", ms(percentile(&mut singles, 50))),
            "within 20 % of each other",
            "",
        )
    });
    Ok(figures.into())
}

/// Submits a file on these hosts at once, and returns the time until all jobs have completed.
fn run(cluster: &ThreeHostCluster, hosts: &[&str], file: &str) -> anyhow::Result<Duration> {
    let (script, start) = (&format!("cd jobs; allot job add --wait ../{file}"), clock());
    std::thread::scope(|scope| {
        let clients = hosts
            .iter()
            .map(|name| scope.spawn(move || cluster.host(name).ok(script)));
        for client in Vec::from_iter(clients) {
            client.join().ok().context("a client panicked")??;
        }
        Ok(start.elapsed())
    })
}
