//! Failed requests during updates, drains and renewals, and when a backend's host dies.

use std::net::SocketAddr;

use allotment_benches::hosts::{NAMES, Requests, ThreeHostCluster};

use crate::report::{BenchFigure, note};
use crate::wrk::WrkReport;

/// Clients of the ingress: one with a plain connection for each request, and wrk with TLS and
/// keep-alive.
struct IngressLoad(Requests);

impl IngressLoad {
    fn start(cluster: &ThreeHostCluster) -> anyhow::Result<Self> {
        let outside = &cluster.outside;
        std::fs::write(
            cluster.path("pause.lua"),
            "function delay() return 10 end\n",
        )?;
        let wrk =
            "wrk -t 1 -c 8 -d 10h --timeout 10s --latency -s pause.lua https://web/ > wrk.out";
        outside.start_unit("wrk", wrk)?;
        let node = SocketAddr::from((cluster.host("one").address, 80));
        Requests::start(outside, &[node]).map(Self)
    }

    fn finish(self, cluster: &ThreeHostCluster, what: &str) -> anyhow::Result<[BenchFigure; 2]> {
        let printed = cluster
            .outside
            .ok("systemctl kill --signal=INT wrk; cat wrk.out")?;
        let (wrk, tally) = (WrkReport::parse(&printed)?, self.0.finish());
        tally.failures.iter().for_each(|failure| note(failure));
        let n_failed = tally.failures.len();
        let figure = |kind: &str, measured| {
            BenchFigure::new(
                &format!("failed requests {what}, {kind}"),
                measured,
                "0",
                "",
            )
        };
        Ok([
            figure(
                "a connection each",
                format!("{n_failed} of {}", n_failed + tally.n_succeeded),
            ),
            figure(
                "TLS and keep-alive",
                format!(
                    "{} of {}, the slowest {:.0} ms",
                    wrk.n_failed, wrk.n_requests, wrk.max_ms
                ),
            ),
        ])
    }
}

pub(super) fn measure(
    cluster: &mut ThreeHostCluster,
    n_updates: usize,
) -> anyhow::Result<Vec<BenchFigure>> {
    let outside = &cluster.outside;
    outside.ok("allot app run --name web --replicas 3 --host web nginx:1.27")?;
    let verified = "curl -fsS --cacert web.crt https://web";
    outside.until(verified)?;
    let load = IngressLoad::start(cluster)?;
    let images = ["nginx:1.28", "nginx:1.27"].into_iter().cycle();
    for (round, image) in (1..=n_updates).zip(images) {
        outside.ok(&format!("allot app update web --image {image} --wait"))?;
        cluster.drain_an_instance("web")?;
        outside.ok(super::NEW_CERTIFICATE)?;
        outside.until(verified)?;
        note(&format!(
            "{round} of {n_updates} updates, drains and renewals"
        ));
    }
    let what = format!("in {n_updates} updates, drains and renewals");
    let mut figures = Vec::from(load.finish(cluster, &what)?);

    outside.ok("allot app rm web --wait")?;
    super::deploy(cluster, &NAMES)?;
    let load = IngressLoad::start(cluster)?;
    outside.ok("sleep 2")?;
    // Without its link, the host cannot even reset its connections.
    cluster.host("three").ok("ip link set eth0 down")?;
    cluster.power_off("three");
    cluster.outside.ok("sleep 30")?;
    figures.extend(load.finish(cluster, "when a backend's host dies")?);
    Ok(figures)
}
