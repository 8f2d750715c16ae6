//! The time from a request that changes an app's host until the ingress routes the new one.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use serde_json::{Value, json};

use crate::app::{address_of, http, poll};
use crate::cluster::BenchProcess;
use crate::report::{BenchFigure, clock, ms, percentile};

const N_ROUTES: [usize; 2] = [50, 5000];
const N_CHANGES: usize = 100;
/// The time between two changes, so that each one is handled by itself.
const PAUSE: Duration = Duration::from_millis(20);
const POLL_INTERVAL: Duration = Duration::from_micros(100);
const TIMEOUT: Duration = Duration::from_secs(30);

/// A local cluster whose apps have one route each, and no instances.
struct RoutedCluster {
    process: BenchProcess,
    _data: tempfile::TempDir,
}

fn app(index: usize, host: &str) -> Value {
    json!({"id": format!("/app{index}"), "cmd": "true", "instances": 0, "labels": {"ALLOT_INGRESS_HOSTS": host}})
}

impl RoutedCluster {
    fn start(allot: &Path, n_routes: usize) -> anyhow::Result<Self> {
        let data = tempfile::tempdir()?;
        let directory = format!("--data={}", data.path().display());
        let args = ["local", "--port=0", "--ingress-port=0", &directory];
        let process = BenchProcess::start_until(allot, &args, "ingress")?;
        let cluster = Self {
            process,
            _data: data,
        };
        for index in 0..n_routes {
            cluster.put(index, &format!("app{index}.example"))?;
        }
        poll("the last route", || {
            cluster.is_routed(&format!("app{}.example", n_routes - 1))
        })?;
        Ok(cluster)
    }

    fn put(&self, index: usize, host: &str) -> anyhow::Result<()> {
        let services = address_of(self.process.url("services")?);
        let target = format!("/v2/apps/app{index}");
        let (status, body) = http(services, "PUT", &target, Some(&app(index, host)))?;
        ensure!(status < 300, "PUT {target} returned {status}: {body}");
        Ok(())
    }

    /// A route without instances answers with 503, and an unknown host with 404.
    fn is_routed(&self, host: &str) -> anyhow::Result<bool> {
        let mut stream = TcpStream::connect(address_of(self.process.url("ingress")?))?;
        stream.write_all(format!("GET / HTTP/1.0\r\nHost: {host}\r\n\r\n").as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response.starts_with("HTTP/1.0 503 "))
    }

    fn time_change(&self, round: usize) -> anyhow::Result<Duration> {
        let (host, start) = (format!("changed{round}.example"), clock());
        self.put(round % N_ROUTES[0], &host)?;
        while !self.is_routed(&host)? {
            ensure!(
                start.elapsed() < TIMEOUT,
                "{host} is not routed after {TIMEOUT:?}"
            );
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(start.elapsed())
    }
}

pub(super) fn measure(allot: &Path) -> anyhow::Result<Vec<BenchFigure>> {
    let [few, many] = N_ROUTES.map(|n_routes| RoutedCluster::start(allot, n_routes));
    let mut sides = [(few?, Vec::new()), (many?, Vec::new())];
    for round in 0..N_CHANGES {
        for (cluster, samples) in &mut sides {
            std::thread::sleep(PAUSE);
            samples.push(cluster.time_change(round)?);
        }
    }
    let [few, many] = sides.map(|(_, mut samples)| percentile(&mut samples, 50));
    Ok(vec![BenchFigure::new(
        &format!(
            "one route change among {}, median of {N_CHANGES}",
            N_ROUTES[1]
        ),
        format!("{}, {:.2} ×", ms(many), many.div_duration_f64(few)),
        "≤ 2 ×",
        &format!("among {} {}", N_ROUTES[0], ms(few)),
    )])
}
