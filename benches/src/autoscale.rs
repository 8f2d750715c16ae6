//! How soon an app has the right number of instances after its requests rise tenfold.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::json;

use crate::app::{address_of, http, n_sleepers_at};
use crate::cluster::BenchProcess;
use crate::report::{BenchFigure, clock, note, table};

/// Each request takes 2 ms of CPU time.
const SERVER: &str = "
import os, socket, time
server = socket.create_server(('', int(os.environ['PORT0'])), backlog=512)
while True:
    try:
        with server.accept()[0] as client:
            client.recv(4096)
            end = time.process_time() + 0.002
            while time.process_time() < end: pass
            client.sendall(b'HTTP/1.0 200 OK\\r\\nContent-Length: 0\\r\\n\\r\\n')
    except OSError: pass
";
/// Requests per second, and for how long.
const LOW_LOAD: (u32, Duration) = (25, Duration::from_secs(20));
const HIGH_LOAD: (u32, Duration) = (250, Duration::from_secs(70));
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct AutoscaleBenchArgs {
    /// Scale on this load
    #[arg(value_parser = ["requests", "cpu"])]
    target: String,
}

fn request(ingress: &str) -> std::io::Result<usize> {
    let mut stream = TcpStream::connect(ingress)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\nHost: shop.example\r\n\r\n")?;
    stream.read_to_end(&mut Vec::new())
}

/// Sends requests whether or not they are answered. Returns each number of running instances with
/// the time at which it was first seen.
fn apply_load(
    local: &BenchProcess,
    (rate, duration): (u32, Duration),
) -> anyhow::Result<Vec<(Duration, usize)>> {
    let (ingress, services) = (
        address_of(local.url("ingress")?),
        address_of(local.url("services")?),
    );
    let (start, mut counts) = (clock(), Vec::new());
    std::thread::scope(|scope| {
        let times = (0..).map(|n| Duration::from_secs(n) / rate);
        for (n, due) in times.take_while(|due| *due < duration).enumerate() {
            std::thread::sleep(due.saturating_sub(start.elapsed()));
            scope.spawn(|| request(ingress));
            if n % 25 == 0 {
                counts.push((start.elapsed(), n_sleepers_at(services)?));
            }
        }
        counts.dedup_by_key(|(_, count)| *count);
        Ok(counts)
    })
}

/// Runs the benchmark.
pub(crate) fn measure(allot: &Path, args: &AutoscaleBenchArgs) -> anyhow::Result<()> {
    let data = tempfile::tempdir()?;
    let directory = format!("--data={}", data.path().display());
    let flags = [
        "local",
        "--port=0",
        "--ingress-port=0",
        "--resources=cpus:16;mem:8192;ports:[31000-31999]",
        &directory,
    ];
    let local = BenchProcess::start_until(allot, &flags, "ingress")?;
    // The default delay of five minutes would hide an oscillation.
    let mut labels = json!({"ALLOT_INGRESS_HOSTS": "shop.example", "ALLOT_AUTOSCALE_MAX": "50", "ALLOT_AUTOSCALE_DOWN_DELAY": "15s"});
    match args.target.as_str() {
        "cpu" => labels["ALLOT_AUTOSCALE_CPU"] = "50%".into(),
        _ => labels["ALLOT_AUTOSCALE_REQUESTS"] = "25".into(),
    }
    let app = json!({"id": "/shop", "args": ["python3", "-Sc", SERVER], "cpus": 0.125, "mem": 64, "labels": labels});
    let (status, body) = http(
        address_of(local.url("services")?),
        "POST",
        "/v2/apps",
        Some(&app),
    )?;
    ensure!(status == 201, "POST /v2/apps returned {status}: {body}");
    apply_load(&local, LOW_LOAD)?;
    let counts = apply_load(&local, HIGH_LOAD)?;
    note(&format!("running instances: {counts:.1?}"));
    let ((_, first), (_, last)) = counts.first().zip(counts.last()).context("no sample")?;
    // The autoscaler's own tolerance is a tenth.
    let wrong = counts
        .iter()
        .rposition(|(_, count)| count.abs_diff(*last) * 10 > *last);
    let (settled, _) = counts[wrong.context("the app has not grown")? + 1];
    let n_decreases = counts.windows(2).filter(|it| it[1].1 < it[0].1).count();
    let what = format!(
        "scaled on {}, from {first} to {last} instances",
        args.target
    );
    table(&[
        BenchFigure::new(
            &format!("{what}: until within 10 % for good"),
            format!("{:.1} s", settled.as_secs_f64()),
            "30 s",
            "",
        ),
        BenchFigure::new(
            &format!("{what}: decreases"),
            n_decreases.to_string(),
            "0",
            "",
        ),
    ]);
    Ok(())
}
