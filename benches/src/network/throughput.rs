//! Requests per second from one host to nginx on another: direct, by virtual IP, and by HAProxy.

use allotment_benches::hosts::{TestHost, ThreeHostCluster};

use crate::report::{BenchFigure, note};
use crate::wrk::{WrkReport, median};

pub(super) fn measure(
    cluster: &ThreeHostCluster,
    rounds: u16,
    seconds: u16,
) -> anyhow::Result<Vec<BenchFigure>> {
    // With one server, the closed connections of one path would take the source ports of another.
    for id in ["/direct", "/web", "/proxied"] {
        super::deploy(cluster, id, &["two"])?;
    }
    let direct = cluster.resolve("tasks.direct.services.allot")?;
    let proxied = cluster.resolve("tasks.proxied.services.allot")?;
    let vip = cluster.resolve("web.services.allot")?;
    let client = cluster.host("one");
    // TCP mode does the same job as the virtual IP, and is HAProxy's fastest.
    let config = format!(
        "global\n  maxconn 1000\ndefaults\n  mode tcp\n  timeout connect 5s\n  timeout client 30s\n  \
         timeout server 30s\nlisten web\n  bind 127.0.0.1:8000\n  server web {proxied}:80\n"
    );
    std::fs::write(cluster.path("haproxy.cfg"), config)?;
    client.ok("haproxy -c -f haproxy.cfg")?;
    client.start_unit("haproxy", "haproxy -db -f haproxy.cfg")?;
    let urls = [
        format!("http://{direct}/"),
        format!("http://{vip}/"),
        "http://127.0.0.1:8000/".to_owned(),
    ];
    for url in &urls {
        client.until(&format!("curl -fsS {url}"))?;
    }
    let mut numbers = Vec::new();
    for (kind, header) in [
        ("keep-alive", "keep-alive"),
        ("a connection per request", "close"),
    ] {
        let mut rates: [Vec<f64>; 3] = Default::default();
        for round in 0..usize::from(rounds) {
            // Each path goes first in turn.
            for path in (round..round + urls.len()).map(|at| at % urls.len()) {
                rates[path].push(wrk(client, &urls[path], header, seconds)?);
            }
        }
        let [direct, vip, haproxy] = rates.map(median);
        let what = format!("through a virtual IP, {kind}, median of {rounds}");
        for (peer, rate, target) in [("direct", direct, "0.9 ×"), ("HAProxy", haproxy, "1 ×")] {
            let measured = format!("{vip:.0} /s, {:.2} ×", vip / rate);
            let peer = format!("{peer} {rate:.0} /s");
            numbers.push(BenchFigure::new(&what, measured, target, &peer));
        }
    }
    Ok(numbers)
}

/// Requests per second.
fn wrk(client: &TestHost, url: &str, connection: &str, seconds: u16) -> anyhow::Result<f64> {
    let arguments = format!("-c 32 -d {seconds}s -H 'Connection: {connection}' {url}");
    let report = WrkReport::run(client, &arguments)?;
    if report.n_failed > 0 {
        note(&format!("{arguments}: {} requests failed", report.n_failed));
    }
    Ok(report.rate)
}
