//! Sharing with real processes and three tenants: an app of *services*, jobs of *batch* and a job
//! of Apache Spark on one cluster of three agents, compared with three clusters of one.
//!
//! The tenants peak one after another, each beyond its third. Tasks sleep, so the benchmark
//! measures how the declared cores are shared. Executors are real JVMs, and their startup time
//! counts.

use std::path::{Path, PathBuf};
use std::time::Duration;

use allotment_client::apps::AppsRequest;
use anyhow::Context as _;
use serde_json::{Value, json};

use super::session::{SparkBenchCluster, until, wheel};
use crate::report::clock;
use crate::svg;

const TENANTS: [&str; 3] = ["services", "batch", "spark"];
const AGENT_CPUS: usize = 2;
/// The service normally has one instance. This is its peak instance count, and the initial seconds
/// for which it lasts.
const PEAK: (u32, f64) = (4, 8.0);
/// The second at which the batch jobs arrive, and their submit file.
const BATCH: (f64, &str) = (
    6.0,
    "executable = /bin/sleep\ntransfer_executable = false\narguments = 2\nrequest_memory = 64\nqueue 24\n",
);
/// The second at which Spark's job arrives, and its number of one-second tasks.
const SPARK: (u64, usize) = (12, 60);

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct SparkTenantsArgs {
    /// Write the plot here
    #[arg(long, default_value = "target/tenants.svg", value_name = "FILE")]
    svg: PathBuf,
}

struct SparkTenantsOutcome {
    /// For each tenant, the intervals in which it held a core.
    held: [Vec<(f64, f64)>; 3],
    spark_seconds: f64,
    end: f64,
}

/// Runs the benchmark.
pub(crate) fn measure(allot: &Path, args: &SparkTenantsArgs) -> anyhow::Result<()> {
    let wheel = wheel()?;
    let shared = run_loads(
        [&SparkBenchCluster::start(allot, 3, AGENT_CPUS)?; 3],
        &wheel,
    )?;
    let part = || SparkBenchCluster::start(allot, 1, AGENT_CPUS);
    let split = run_loads([&part()?, &part()?, &part()?], &wheel)?;
    println!(
        "{:48} {:>8} {:>8} {:>6}",
        "3 agents of 2 cores", "shared", "thirds", "ratio"
    );
    for ((what, shared), (_, split)) in shared.numbers().into_iter().zip(split.numbers()) {
        println!(
            "{what:48} {shared:>8.1} {split:>8.1} {:>6.2}",
            shared / split
        );
    }
    let panels =
        [("one shared cluster", shared), ("three fixed parts", split)].map(|(title, outcome)| {
            svg::SlotUsagePanel {
                title: title.to_owned(),
                series: TENANTS
                    .map(str::to_owned)
                    .into_iter()
                    .zip(outcome.held)
                    .collect(),
            }
        });
    args.svg.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    std::fs::write(&args.svg, svg::plot(&panels, 3 * AGENT_CPUS))?;
    println!("plot: {}\n", args.svg.display());
    Ok(())
}

/// Runs the load of each tenant on its cluster.
fn run_loads(
    clusters: [&SparkBenchCluster; 3],
    wheel: &Path,
) -> anyhow::Result<SparkTenantsOutcome> {
    let [services, batch, spark] = clusters;
    // A notebook that is open, and has no executor yet.
    let mut session = spark.submit(wheel, &["spark.dynamicAllocation.initialExecutors=0"])?;
    session.run("ready", 0)?;
    std::fs::write(batch.directory.path().join("jobs.sub"), BATCH.1)?;
    let scale = |n: u32| {
        let app = json!({"id": "/web", "cmd": "sleep 600", "cpus": 1, "mem": 64, "instances": n});
        let (method, target) = AppsRequest::put("web").force(true).into_parts();
        services.request("services", method.as_str(), &target, Some(&app))
    };
    scale(PEAK.0)?;
    let start = clock();
    std::thread::scope(|scope| {
        let job = scope.spawn(|| {
            std::thread::sleep(Duration::from_secs(SPARK.0));
            session.run("sleep", SPARK.1)
        });
        let (mut held, mut end) = (<[Vec<_>; 3]>::default(), 0.0);
        until(Duration::from_millis(250), || {
            let span = end..start.elapsed().as_secs_f64();
            end = span.end;
            for ((cluster, tenant), held) in clusters.iter().zip(TENANTS).zip(&mut held) {
                let tasks = n_listed(cluster, &["task", "list", "--framework", tenant])?;
                held.extend(std::iter::repeat_n((span.start, span.end), tasks));
            }
            if span.contains(&BATCH.0) {
                batch.allot(&["job", "submit", "jobs.sub"])?;
            }
            if span.contains(&PEAK.1) {
                scale(1)?;
            }
            Ok(job.is_finished() && n_listed(batch, &["job", "list"])? == 0)
        })?;
        Ok(SparkTenantsOutcome {
            held,
            end,
            spark_seconds: job.join().ok().context("Spark's job panicked")??,
        })
    })
}

fn n_listed(cluster: &SparkBenchCluster, args: &[&str]) -> anyhow::Result<usize> {
    Ok(
        serde_json::from_str::<Vec<Value>>(&cluster.allot(&[args, &["-o", "json"]].concat())?)?
            .len(),
    )
}

impl SparkTenantsOutcome {
    fn numbers(&self) -> [(&'static str, f64); 5] {
        let [services, batch, _] = &self.held;
        let held: f64 = self.held.iter().flatten().map(|(from, to)| to - from).sum();
        let at_peak: f64 = services
            .iter()
            .map(|(from, to)| to.min(PEAK.1) - from.min(PEAK.1))
            .sum();
        [
            (
                "cores held until all is done (%)",
                held / self.end / (3 * AGENT_CPUS) as f64 * 100.0,
            ),
            ("all done after (s)", self.end),
            ("service instances at the peak, of 4", at_peak / PEAK.1),
            (
                "batch jobs, submitted to the last one's end (s)",
                batch.last().map_or(0.0, |(_, to)| to - BATCH.0),
            ),
            ("Spark job, from no executor (s)", self.spark_seconds),
        ]
    }
}
