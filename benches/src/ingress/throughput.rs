//! Requests per second and latency through the ingress and through HAProxy, on the same host.

use allotment_benches::hosts::ThreeHostCluster;
use anyhow::ensure;

use crate::report::BenchFigure;
use crate::wrk::{WrkReport, median};

pub(super) fn measure(
    cluster: &ThreeHostCluster,
    rounds: u16,
    seconds: u16,
) -> anyhow::Result<Vec<BenchFigure>> {
    super::deploy(cluster, &["two"])?;
    let backend = cluster.resolve("tasks.web.services.allot")?;
    let (client, node) = (&cluster.outside, cluster.host("one"));
    let mut figures = Vec::new();
    for has_log in [true, false] {
        let (log, log_text) = match has_log {
            true => ("log stdout format raw local0\n option httplog", "with"),
            false => ("", "without"),
        };
        // Both route by host, set the same headers, and share their connections to the backend.
        let config = format!(
            "global\n maxconn 1000\n\
             defaults\n mode http\n timeout connect 5s\n timeout client 30s\n timeout server 30s\n\
             frontend all\n bind :8000\n bind :8443 ssl crt web.pem\n {log}\n\
             http-request set-header X-Forwarded-For %[src]\n\
             http-request set-header X-Real-Ip %[src]\n\
             http-request set-header X-Forwarded-Host %[hdr(host)]\n\
             http-request set-header X-Forwarded-Port %[dst_port]\n\
             http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]\n\
             http-request set-header Forwarded for=%[src];proto=%[ssl_fc,iif(https,http)]\n\
             use_backend web if {{ hdr(host),host_only -i web }}\n\
             backend web\n http-reuse always\n server web {backend}:80\n"
        );
        std::fs::write(cluster.path("haproxy.cfg"), config)?;
        node.ok("haproxy -c -f haproxy.cfg; systemctl stop haproxy")?;
        node.start_unit("haproxy", "haproxy -db -f haproxy.cfg")?;
        client.ok(&format!("allot ingress enable --access-log {has_log}"))?;
        client.until("curl -fsS web:8000")?;
        for (scheme, ports) in [("http", [80, 8000]), ("https", [443, 8443])] {
            let mut reports: [Vec<WrkReport>; 2] = Default::default();
            for round in 0..usize::from(rounds) {
                // Each proxy goes first in turn.
                for proxy in [round % 2, (round + 1) % 2] {
                    let url = format!("{scheme}://web:{}/", ports[proxy]);
                    let report = WrkReport::run(client, &format!("-c 32 -d {seconds}s {url}"))?;
                    ensure!(report.n_failed == 0, "{url}: {report:?}");
                    reports[proxy].push(report);
                }
            }
            let medians = |of: fn(&WrkReport) -> f64| {
                reports
                    .each_ref()
                    .map(|all| median(all.iter().map(of).collect()))
            };
            let what = format!("{scheme}, {log_text} an access log, median of {rounds}");
            for (measure, [ours, theirs], decimals, target) in [
                ("requests per second", medians(|it| it.rate), 0, "≥ 0.8 ×"),
                ("p99 in ms", medians(|it| it.p99_ms), 2, "≤ 1.5 ×"),
            ] {
                figures.push(BenchFigure::new(
                    &format!("{measure}, {what}"),
                    format!("{ours:.decimals$}, {:.2} ×", ours / theirs),
                    target,
                    &format!("HAProxy {theirs:.decimals$}"),
                ));
            }
        }
    }
    Ok(figures)
}
