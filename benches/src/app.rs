//! The time from `POST /v2/apps` until the API reports the instance as running, on an idle cluster.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use allotment_client::apps::AppsRequest;
use anyhow::{Context as _, bail, ensure};
use serde_json::{Value, json};

use crate::cluster::BenchCluster;
use crate::jobs;
use crate::report::{BenchFigure, clock, ms, percentile, table};

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct AppBenchArgs {
    /// How many apps, one after the other
    #[arg(long, default_value_t = Self::default().times)]
    times: usize,
}

/// The interval at which the API is polled, which bounds the measurement error.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// An app that is not running after this time is considered failed.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The longest that [`poll`] waits.
const POLL_TIMEOUT: Duration = Duration::from_secs(120);

/// The command of an instance that does nothing.
pub(crate) const SLEEP: [&str; 2] = ["/bin/sleep", "1000"];

impl Default for AppBenchArgs {
    fn default() -> Self {
        Self { times: 50 }
    }
}

/// Runs the benchmark.
pub(crate) fn measure(allot: &Path, args: &AppBenchArgs) -> anyhow::Result<()> {
    let mut numbers = Vec::new();
    for isolation in ["none", "auto"] {
        // The master keeps the room of each deleted app for half a second, which must not fill the agent.
        let cluster = BenchCluster::start(
            allot,
            "cpus:32;mem:8192;disk:4096;ports:[31000-31999]",
            isolation,
        )?;
        let address = address(&cluster)?;
        let mut samples = Vec::with_capacity(args.times);
        for i in 0..=args.times {
            let id = format!("/app{i}");
            let app =
                json!({"id": id, "cmd": "sleep 1000", "cpus": 0.1, "mem": 16, "instances": 1});
            let start = clock();
            let (status, body) = send(&address, &AppsRequest::create(), Some(&app))?;
            if status != 201 {
                bail!("POST /v2/apps returned {status}: {body}");
            }
            loop {
                let (_, body) = send(&address, &AppsRequest::get(&id), None)?;
                if body["app"]["tasksRunning"] == 1 {
                    break;
                }
                if start.elapsed() > START_TIMEOUT {
                    bail!("{id} is not running after {START_TIMEOUT:?}: {body}");
                }
                std::thread::sleep(POLL_INTERVAL);
            }
            if i > 0 {
                samples.push(start.elapsed());
            }
            send(&address, &AppsRequest::delete(&id), None)?;
            let gone = clock();
            while http(&address, "GET", "/v2/tasks", None)?.1["tasks"] != json!([]) {
                if gone.elapsed() > START_TIMEOUT {
                    bail!("{id} was deleted but its task is still there after {START_TIMEOUT:?}");
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        let what = format!(
            "POST to TASK_RUNNING, isolation {isolation}, {} apps",
            args.times
        );
        numbers.push(BenchFigure::new(
            &format!("{what}, p50"),
            ms(percentile(&mut samples, 50)),
            "50 ms",
            "",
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

fn address(cluster: &BenchCluster) -> anyhow::Result<String> {
    Ok(address_of(cluster.services_url()?).to_owned())
}

/// The `host:port` of a URL.
pub(crate) fn address_of(url: &str) -> &str {
    url.trim_start_matches("http://").trim_end_matches('/')
}

/// Starts an app of `count` sleeping instances, and returns the time from the request until all of
/// them run.
pub(crate) fn start_sleepers(cluster: &BenchCluster, count: usize) -> anyhow::Result<Duration> {
    start_sleepers_at(&address(cluster)?, count)
}

/// Like [`start_sleepers`], for the services framework at `address`.
pub(crate) fn start_sleepers_at(address: &str, count: usize) -> anyhow::Result<Duration> {
    let app = json!({
        "id": "/sleepers", "args": SLEEP, "cpus": 0.01, "mem": 16, "instances": count,
        "portDefinitions": [],
    });
    let start = clock();
    let (status, body) = send(address, &AppsRequest::create(), Some(&app))?;
    ensure!(status == 201, "POST /v2/apps returned {status}: {body}");
    poll(&format!("{count} instances to run"), || {
        Ok(n_sleepers_at(address)? == count)
    })?;
    Ok(start.elapsed())
}

/// The number of that app's instances that run.
pub(crate) fn n_sleepers_at(address: &str) -> anyhow::Result<usize> {
    // Unlike the app's own route, the list leaves out the tasks.
    let (_, body) = send(address, &AppsRequest::list(), None)?;
    let n_running = body["apps"][0]["tasksRunning"].as_u64().unwrap_or(0);
    Ok(usize::try_from(n_running)?)
}

/// Deletes that app, and waits until the agent has none of its containers left.
pub(crate) fn stop_sleepers(cluster: &BenchCluster) -> anyhow::Result<()> {
    let address = address(cluster)?;
    send(&address, &AppsRequest::delete("sleepers").force(true), None)?;
    poll("the instances to stop", || {
        let (_, tasks) = http(&address, "GET", "/v2/tasks", None)?;
        let (_, deployments) = http(&address, "GET", "/v2/deployments", None)?;
        Ok(tasks["tasks"] == json!([]) && deployments == json!([]))
    })?;
    jobs::await_idle_launcher(cluster);
    Ok(())
}

/// Waits for a condition. The pause is a fiftieth of the time so far, so fast and slow systems are
/// measured with the same relative error.
pub(crate) fn poll(
    what: &str,
    mut is_done: impl FnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let start = clock();
    while !is_done()? {
        let waited = start.elapsed();
        ensure!(
            waited < POLL_TIMEOUT,
            "timed out after {POLL_TIMEOUT:?} waiting for {what}"
        );
        std::thread::sleep(POLL_INTERVAL.max(waited / 50));
    }
    Ok(())
}

/// One request on a connection of its own. The measured server is on this machine and answers
/// with `Connection: close`, so that the body ends where the stream does.
pub(crate) fn http(
    address: &str,
    method: &str,
    path: &str,
    body: Option<&Value>,
) -> anyhow::Result<(u16, Value)> {
    let body = body.map(Value::to_string).unwrap_or_default();
    let mut stream = TcpStream::connect(address)?;
    write!(
        stream,
        "{method} {path} HTTP/1.0\r\nHost: {address}\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    )?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let (head, body) = answer
        .split_once("\r\n\r\n")
        .context("an HTTP answer without a body")?;
    let status = head.split(' ').nth(1).context("an HTTP status")?.parse()?;
    Ok((
        status,
        serde_json::from_str(body).unwrap_or_else(|_| Value::String(body.to_owned())),
    ))
}

/// Sends a request about apps with [`http()`].
pub(crate) fn send(
    address: &str,
    request: &AppsRequest,
    body: Option<&Value>,
) -> anyhow::Result<(u16, Value)> {
    http(address, request.method().as_str(), request.target(), body)
}
