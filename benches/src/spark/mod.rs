//! Apache Spark on the cluster: how quickly executors start and stop, and their throughput compared
//! with Spark's own cluster manager. [`tenants`]: the sharing experiment with all three frameworks.

mod session;
pub(crate) mod tenants;

use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use allotment_benches::port::free_port;
use anyhow::Context as _;
use serde_json::{Value, json};

use self::session::{SparkBenchCluster, SparkDriverSession, until, wheel};
use crate::report::{BenchFigure, clock, ms, note, percentile, table};

const PODS: &str = "/api/v1/namespaces/default/pods";
const IDLE_SECS: u32 = 3;

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct SparkBenchArgs {
    /// Pods of `sleep` that are asked for at once
    #[arg(long, default_value_t = 1000)]
    pods: usize,
    /// Records of the shuffle whose throughput is compared; 0 leaves real Spark out
    #[arg(long, default_value_t = 20_000_000)]
    records: usize,
    /// Leave out the shuffle whose executors are killed
    #[arg(long)]
    no_kills: bool,
}

/// Runs the benchmark.
pub(crate) fn measure(allot: &Path, args: &SparkBenchArgs) -> anyhow::Result<()> {
    table(&pods(allot, args.pods)?);
    if args.records > 0 {
        table(&real(allot, args)?);
    }
    Ok(())
}

/// Pods as Spark sends them, with `sleep` in the place of Java.
fn pods(allot: &Path, n_pods: usize) -> anyhow::Result<Vec<BenchFigure>> {
    const SINGLES: usize = 50;
    const CLIENTS: usize = 8;
    let local = SparkBenchCluster::start(allot, 1, n_pods + SINGLES)?;
    let mut pod: Value = include_str!("../../../frameworks/spark/tests/executor.json").parse()?;
    pod["spec"]["containers"][0]["command"] = json!(["sleep"]);
    pod["spec"]["containers"][0]["args"] = json!(["600"]);
    let create = |number: usize| {
        let mut pod = pod.clone();
        pod["metadata"]["name"] = json!(number.to_string());
        local.request("spark", "POST", PODS, Some(&pod)).map(drop)
    };
    let get = |what: &str| local.request("spark", "GET", &format!("{PODS}{what}"), None);
    let mut samples = Vec::new();
    for number in n_pods..n_pods + SINGLES {
        let start = clock();
        create(number)?;
        until(Duration::from_millis(1), || {
            Ok(get(&format!("/{number}"))?["status"]["phase"] == "Running")
        })?;
        samples.push(start.elapsed());
    }
    let start = clock();
    std::thread::scope(|scope| {
        let clients: [_; CLIENTS] = std::array::from_fn(|first| {
            scope.spawn(move || (first..n_pods).step_by(CLIENTS).try_for_each(create))
        });
        clients
            .into_iter()
            .try_for_each(|client| client.join().ok().context("a client panicked")?)
    })?;
    until(Duration::from_millis(100), || {
        Ok(get("?fieldSelector=status.phase=Running")?["items"]
            .as_array()
            .map(Vec::len)
            == Some(n_pods + SINGLES))
    })?;
    Ok(vec![
        BenchFigure::new(
            &format!("{n_pods} pods of sleep, request to all running"),
            seconds(start.elapsed().as_secs_f64()),
            "10 s for 1000",
            "",
        ),
        BenchFigure::new(
            "one pod, request to seen running, p50",
            ms(percentile(&mut samples, 50)),
            "100 ms",
            "",
        ),
        BenchFigure::new(
            "one pod, the slowest of 50",
            ms(percentile(&mut samples, 100)),
            "",
            "",
        ),
    ])
}

fn seconds(seconds: f64) -> String {
    format!("{seconds:.2} s")
}

fn real(allot: &Path, args: &SparkBenchArgs) -> anyhow::Result<Vec<BenchFigure>> {
    let (wheel, n_records) = (wheel()?, args.records);
    let local = SparkBenchCluster::start(allot, 1, 2)?;
    note("a first application, which leaves a class archive unless there is one");
    local.submit(&wheel, &[])?.run("first", 0)?;
    local.wait_until_released()?;

    let start = clock();
    let mut session = local.submit(
        &wheel,
        &[&format!(
            "spark.dynamicAllocation.executorIdleTimeout={IDLE_SECS}s"
        )],
    )?;
    let ago = session.run("first", 0)?;
    let first = start.elapsed().as_secs_f64() - ago;
    let shown: Value = local
        .allot(&["spark", "show", "bench", "-o", "json"])?
        .parse()?;
    let time = |field: &str| {
        shown["pods"][0][field]
            .as_f64()
            .context("the first executor's times")
    };
    let ours = time("since")? - time("created")?;

    note("shuffles");
    let here = throughput(&mut session, n_records)?;
    let start = clock();
    local.wait_until_released()?;
    let back = start.elapsed().as_secs_f64() - f64::from(IDLE_SECS);
    let killed = match args.no_kills {
        true => "not run".to_owned(),
        false => shuffle_with_kills(&mut session)?,
    };
    drop(session);
    local.wait_until_released()?;
    note("the shuffles on Spark standalone");
    let there = standalone(&local, &wheel, n_records)?;
    Ok(vec![
        BenchFigure::new("spark-submit to the first task", seconds(first), "12 s", ""),
        BenchFigure::new("of it, pod request to running", seconds(ours), "0.3 s", ""),
        BenchFigure::new(
            "idle timeout over to cores free, shuffle kept",
            seconds(back),
            "2.5 s",
            "",
        ),
        BenchFigure::new(
            "records a second through a shuffle",
            format!("{here:.0} ({:.0} %)", here / there * 100.0),
            "95 %",
            &format!("standalone {there:.0}"),
        ),
        BenchFigure::new(
            "an executor killed every 10 s of a shuffle",
            killed,
            "right result",
            "",
        ),
    ])
}

/// Runs a shuffle during which executors are killed, and describes the result.
fn shuffle_with_kills(session: &mut SparkDriverSession) -> anyhow::Result<String> {
    note("a shuffle whose executors are killed");
    session.run("sleep", 8)?;
    Ok(match session.run("kills", 50) {
        Ok(n) => format!("correct result, {n} killed"),
        Err(error) => {
            note(&error.to_string());
            "FAILED".to_owned()
        }
    })
}

/// The median of three shuffles in records per second, once both executors are running and warm.
///
/// Standalone starts all executors with the application. Here the second one starts when tasks wait,
/// and a shuffle must not include that.
fn throughput(session: &mut SparkDriverSession, n_records: usize) -> anyhow::Result<f64> {
    let waited = session.run("executors", 2)?;
    session.run("shuffle", n_records / 2)?;
    let mut rates = [0.0; 3];
    for rate in &mut rates {
        *rate = session.run("shuffle", n_records)?;
    }
    note(&format!(
        "both executors took tasks after {waited:.1} s; records a second: {rates:.0?}"
    ));
    rates.sort_by(f64::total_cmp);
    Ok(rates[1])
}

struct SparkDaemon(Child);

impl Drop for SparkDaemon {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The same two executors of one core under Spark's own master and worker.
fn standalone(local: &SparkBenchCluster, wheel: &Path, n_records: usize) -> anyhow::Result<f64> {
    let port = free_port();
    let url = format!("spark://127.0.0.1:{port}");
    let daemon = |class: &str, args: &[&str]| {
        let mut command = local.command(wheel, "spark-class")?;
        command
            .env("SPARK_MASTER_OPTS", "-Dspark.master.rest.enabled=false")
            .stdout(Stdio::null());
        command
            .arg(format!("org.apache.spark.deploy.{class}"))
            .args(["--host", "127.0.0.1", "--webui-port", "0"]);
        anyhow::Ok(SparkDaemon(command.args(args).spawn()?))
    };
    let _master = daemon("master.Master", &["--port", &port.to_string()])?;
    until(Duration::from_millis(100), || {
        Ok(std::net::TcpStream::connect(("127.0.0.1", port)).is_ok())
    })?;
    let work = local.directory.path().join("work");
    let _worker = daemon(
        "worker.Worker",
        &[
            "--cores",
            "2",
            "--memory",
            "4g",
            "--work-dir",
            &work.to_string_lossy(),
            &url,
        ],
    )?;
    let settings = [&format!("spark.master={url}"), "spark.executor.cores=1"];
    throughput(
        &mut SparkDriverSession::start(
            local.command(wheel, "spark-submit")?,
            local.directory.path(),
            &settings,
        )?,
        n_records,
    )
}
