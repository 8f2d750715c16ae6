//! Short jobs through one queue process, through three replicas, and through an older build.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use allotment_benches::hosts::until;

use super::ensure_in_sync;
use crate::cluster::BenchCluster;
use crate::jobs;
use crate::report::{BenchFigure, ms, note, percentile, version_of};

const RESOURCES: &str = "cpus:128;mem:65536;disk:1000000";

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct RateBenchArgs {
    /// Run this many jobs in each round
    #[arg(long, default_value_t = 10_000)]
    jobs: usize,
    /// Report the median of this many rounds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Give the agent this isolation. With `none`, the queue has the largest share of a job's cost
    #[arg(long, default_value = "none", value_parser = ["none", "auto"])]
    isolation: String,
    /// Also measure this older binary, which should have the same build profile
    #[arg(long, value_name = "FILE")]
    before: Option<PathBuf>,
}

pub(super) fn measure(allot: &Path, args: &RateBenchArgs) -> anyhow::Result<Vec<BenchFigure>> {
    let mut builds = vec![("", allot.to_owned())];
    if let Some(before) = &args.before {
        println!("binary:   {}", version_of(before)?);
        builds.push((" of the older build", before.canonicalize()?));
    }
    let (mut clusters, mut leaders) = (Vec::new(), Vec::new());
    for (build, allot) in &builds {
        let start = || BenchCluster::start(allot, RESOURCES, &args.isolation);
        clusters.push((format!("one process{build}"), start()?, Vec::new()));
        if build.is_empty() || has_replicas(allot)? {
            let mut replicated = start()?;
            replicated.add_batch_replicas(2)?;
            leaders.push(replicated.batch_url()?.to_owned());
            clusters.push((format!("three replicas{build}"), replicated, Vec::new()));
        }
    }
    let ensure_all_in_sync = || leaders.iter().try_for_each(|it| ensure_in_sync(it, 3));
    until(ensure_all_in_sync)?;
    for (_, cluster, _) in &clusters {
        jobs::time(cluster, args.jobs.div_ceil(10))?;
    }
    let n_clusters = clusters.len();
    for round in 0..usize::from(args.rounds) {
        for turn in 0..n_clusters {
            let (name, cluster, times) = &mut clusters[(round + turn) % n_clusters];
            let took = jobs::time(cluster, args.jobs)?;
            note(&format!("round {round}, {name}: {}", ms(took)));
            times.push(took);
            // A replica that fell behind would make the others look fast.
            ensure_all_in_sync()?;
        }
    }

    let mut figures = Vec::new();
    let mut medians: Vec<Duration> = Vec::new();
    for (name, _, times) in &mut clusters {
        let median = percentile(times, 50);
        let what = format!("{} times true, isolation {}", args.jobs, args.isolation);
        let rate = format!("{:.0} jobs/s", args.jobs as f64 / median.as_secs_f64());
        figures.push(BenchFigure::new(&format!("{what}, {name}"), rate, "", ""));
        medians.push(median);
    }
    let ratio = |what, measured: Duration, baseline: Duration, target| {
        let ratio = format!("{:.2} x", baseline.div_duration_f64(measured));
        BenchFigure::new(what, ratio, target, "")
    };
    let what = "three replicas against one process";
    figures.push(ratio(what, medians[1], medians[0], ">= 0.7 x"));
    if let Some(before) = medians.get(2) {
        let what = "one process against the older build";
        figures.push(ratio(what, medians[0], *before, ">= 0.97 x"));
    }
    if let Some(before) = medians.get(3) {
        let what = "three replicas against those of the older build";
        figures.push(ratio(what, medians[1], *before, ">= 0.95 x"));
    }
    Ok(figures)
}

/// Release 0.1.0 has none.
fn has_replicas(allot: &Path) -> anyhow::Result<bool> {
    let help = Command::new(allot).args(["replica", "--help"]).output()?;
    Ok(help.status.success())
}
