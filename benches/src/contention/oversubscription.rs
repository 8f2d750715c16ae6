//! A service holds every core and uses a fifth of them. The same requests are sent to it twice:
//! alone, and beside revocable batch jobs that burn CPU. The machine must be otherwise idle.

use std::path::Path;
use std::time::Duration;

use allotment_benches::port::free_port;
use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

use super::local::LocalBenchCluster;
use super::{SETUP_TIMEOUT, percent, service, wait_until};
use crate::cluster::output_within;
use crate::report::{BenchFigure, note, table};

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct OversubscriptionBenchArgs {
    /// Seconds of load in each of the two phases
    #[arg(long, default_value_t = 25, value_parser = clap::value_parser!(u16).range(1..))]
    seconds: u16,
}

/// The only cores that the service leaves. They are too few for a job.
const CLIENT_CPUS: f64 = 0.1;

/// Each job is one busy thread. It requests half a core, so that four fifths of the machine are
/// enough for a thread on every core.
const BURNER: &str = "arguments = \"-c 'while :; do :; done'\"\n\
    request_cpus = 0.5\n\
    request_memory = 32 MB\n\
    +AllowRevocable = true\n";

/// The result of one phase.
#[derive(Debug)]
struct LatencyPhaseResult {
    p50_ms: f64,
    p99_ms: f64,
    service_cores: f64,
    machine_busy: f64,
}

/// Runs the benchmark.
pub(crate) fn measure(allot: &Path, args: &OversubscriptionBenchArgs) -> anyhow::Result<()> {
    let cores = std::thread::available_parallelism()?.get();
    let cluster =
        LocalBenchCluster::start(allot, 1, cores as f64 + CLIENT_CPUS, &["--oversubscribe"])?;
    let port = free_port();
    cluster.add_app(&json!({
        "id": "/service",
        "args": [std::env::current_exe()?, "service-task", "serve", port.to_string()],
        "cpus": cores,
        "mem": 256,
    }))?;
    ensure!(
        wait_until(SETUP_TIMEOUT, || Ok(service::connect(port).is_ok()))?,
        "the service did not listen on port {port} within {SETUP_TIMEOUT:?}"
    );
    note("the service alone");
    let alone = LatencyPhaseResult::measure(&cluster, port, cores, args.seconds)?;
    cluster.submit(&format!("{BURNER}queue {}\n", 2 * cores))?;
    ensure!(
        wait_until(SETUP_TIMEOUT, || Ok(count_revocable(&cluster)? >= cores))?,
        "fewer than {cores} revocable jobs started within {SETUP_TIMEOUT:?}; check that {} \
         supports +AllowRevocable",
        allot.display()
    );
    note("the service beside revocable jobs");
    let shared = LatencyPhaseResult::measure(&cluster, port, cores, args.seconds)?;
    let row = |what: &str, target: &str, figure: &dyn Fn(&LatencyPhaseResult) -> String| {
        BenchFigure::new(
            what,
            figure(&shared),
            target,
            &format!("alone {}", figure(&alone)),
        )
    };
    let ratio = format!("{:.2} x", shared.p99_ms / alone.p99_ms);
    table(&[
        BenchFigure::new(
            "revocable jobs running",
            count_revocable(&cluster)?.to_string(),
            "",
            "",
        ),
        row("machine busy", ">= 85 %", &|p| percent(p.machine_busy)),
        row("service's use of its cores", "", &|p| {
            percent(p.service_cores / cores as f64)
        }),
        row("service latency, p50", "", &|p| {
            format!("{:.2} ms", p.p50_ms)
        }),
        row("service latency, p99", "", &|p| {
            format!("{:.2} ms", p.p99_ms)
        }),
        BenchFigure::new("p99 relative to alone", ratio, "<= 1.2 x", ""),
    ]);
    Ok(())
}

fn count_revocable(cluster: &LocalBenchCluster) -> anyhow::Result<usize> {
    let is_revocable = |task: &&Value| {
        task["state"] == "TASK_RUNNING" && task["resources"].to_string().contains("{REV}")
    };
    Ok(cluster.list("task")?.iter().filter(is_revocable).count())
}

impl LatencyPhaseResult {
    /// Runs the load generator as an ordinary task.
    fn measure(
        cluster: &LocalBenchCluster,
        port: u16,
        cores: usize,
        seconds: u16,
    ) -> anyhow::Result<Self> {
        let cpus = CLIENT_CPUS.to_string();
        let mut command = cluster.command(&["run", "--cpus", &cpus, "--mem=256", "--"])?;
        command
            .arg(std::env::current_exe()?)
            .args(["service-task", "load"])
            .args([port.to_string(), cores.to_string(), seconds.to_string()]);
        let printed = output_within(command, Duration::from_secs(seconds.into()) + SETUP_TIMEOUT)?;
        let figures: Value = serde_json::from_str(&printed)?;
        let figure = |name: &str| {
            let value = figures[name].as_f64();
            value.with_context(|| format!("the load generator printed no {name}: {printed}"))
        };
        Ok(Self {
            p50_ms: figure("p50_ms")?,
            p99_ms: figure("p99_ms")?,
            service_cores: figure("service_cores")?,
            machine_busy: figure("machine_busy")?,
        })
    }
}
