//! `allot run -- true`: from the start of the command to its end, as a shell sees it.

use std::path::Path;
use std::time::Duration;

use crate::cluster::{BenchCluster, output};
use crate::report::{BenchFigure, clock, ms, percentile, table};

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct RunBenchArgs {
    /// How many times
    #[arg(long, default_value_t = Self::default().times)]
    times: usize,
}

impl Default for RunBenchArgs {
    fn default() -> Self {
        Self { times: 100 }
    }
}

/// Runs the benchmark.
pub(crate) fn measure(allot: &Path, args: &RunBenchArgs) -> anyhow::Result<()> {
    let mut numbers = Vec::new();
    for isolation in ["none", "auto"] {
        let cluster = BenchCluster::start(allot, "cpus:2;mem:2048;disk:4096", isolation)?;
        let mut samples = times(&cluster, args.times)?;
        let what = format!(
            "allot run -- true, isolation {isolation}, {} runs",
            args.times
        );
        numbers.push(BenchFigure::new(
            &format!("{what}, p50"),
            ms(percentile(&mut samples, 50)),
            "30 ms",
            "HyperQueue 64 ms, Dask 11 ms",
        ));
        numbers.push(BenchFigure::new(
            &format!("{what}, p99"),
            ms(percentile(&mut samples, 99)),
            "",
            "",
        ));
    }
    table(&numbers);
    Ok(())
}

/// The durations of `n` runs. One more run before them connects and warms caches.
pub(crate) fn times(cluster: &BenchCluster, n: usize) -> anyhow::Result<Vec<Duration>> {
    let time = || {
        let command = cluster.allot(&["run", "--cpus", "0.5", "--mem", "64", "--", "true"])?;
        let start = clock();
        output(command)?;
        Ok(start.elapsed())
    };
    time()?;
    (0..n).map(|_| time()).collect()
}
