//! From the start of `allot job run` to the provider's `start`, on a cluster without agents.

use std::path::Path;
use std::time::Duration;

use allotment_benches::local_machines::RECORDING;
use anyhow::{bail, ensure};

use super::cluster::PoolsBenchCluster;
use crate::cluster::output_within;
use crate::report::{BenchFigure, clock, ms, percentile, table};

const JOB_TIMEOUT: Duration = Duration::from_secs(60);

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct PoolLatencyArgs {
    /// How many jobs, one after the other
    #[arg(long, default_value_t = 20)]
    runs: u32,
}

pub(super) fn measure(allot: &Path, args: &PoolLatencyArgs) -> anyhow::Result<()> {
    ensure!(args.runs > 0, "--runs is 0; use 1 or more");
    let cluster = PoolsBenchCluster::start(allot)?;
    let pool = [
        "--provider",
        RECORDING,
        "--resources=cpus:1;mem:1g",
        "--max=1",
    ];
    cluster.add_pool("small", &pool)?;
    let (mut called, mut finished) = (Vec::new(), Vec::new());
    for run in 0..args.runs {
        // Spreads the submissions over the phases of the periodic timers.
        std::thread::sleep(Duration::from_secs(1) * run / args.runs);
        let job = cluster.command(&["job", "run", "--wait", "--", "/bin/true"])?;
        let submitted = jiff::Timestamp::now().as_duration().as_secs_f64();
        let start = clock();
        output_within(job, JOB_TIMEOUT)?;
        finished.push(start.elapsed());
        cluster.wait_until_empty()?;
        let starts = cluster.machines.starts()?;
        let Some(&[at]) = starts.get(called.len()..) else {
            bail!("{} jobs started {} machines", run + 1, starts.len());
        };
        called.push(Duration::try_from_secs_f64(at - submitted)?);
    }
    let mut numbers = Vec::new();
    for (what, samples, target) in [
        ("job submitted to provider called", &mut called, "2000 ms"),
        ("job submitted to job finished", &mut finished, ""),
    ] {
        for (name, p) in [("p50", 50), ("max", 100)] {
            let what = format!("{what}, {name} of {}", args.runs);
            numbers.push(BenchFigure::new(
                &what,
                ms(percentile(samples, p)),
                target,
                "",
            ));
        }
    }
    table(&numbers);
    Ok(())
}
