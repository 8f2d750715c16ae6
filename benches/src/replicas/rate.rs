//! Short jobs through one queue process, through three replicas, and through an older build.

use std::path::{Path, PathBuf};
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
    /// Also measure one process of this older binary, which should have the same build profile
    #[arg(long, value_name = "FILE")]
    before: Option<PathBuf>,
}

pub(super) fn measure(allot: &Path, args: &RateBenchArgs) -> anyhow::Result<Vec<BenchFigure>> {
    let start = |allot: &Path| BenchCluster::start(allot, RESOURCES, &args.isolation);
    let mut replicated = start(allot)?;
    replicated.add_batch_replicas(2)?;
    let leader = replicated.batch_url()?.to_owned();
    let mut clusters = vec![
        ("one process", start(allot)?, Vec::new()),
        ("three replicas", replicated, Vec::new()),
    ];
    if let Some(before) = &args.before {
        println!("binary:   {}", version_of(before)?);
        let cluster = start(&before.canonicalize()?)?;
        clusters.push(("one process of the older build", cluster, Vec::new()));
    }
    until(|| ensure_in_sync(&leader, 3))?;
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
            ensure_in_sync(&leader, 3)?;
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
    Ok(figures)
}
