//! Failed requests during rolling updates and drains, through three balancers at once.

use std::net::SocketAddr;

use allotment_benches::hosts::{Requests, ThreeHostCluster, start_traefik};

use crate::report::{BenchFigure, note};

pub(super) fn measure(
    cluster: &ThreeHostCluster,
    n_updates: usize,
) -> anyhow::Result<Vec<BenchFigure>> {
    let (outside, one) = (&cluster.outside, cluster.host("one"));
    outside.ok("allot app run --name web --replicas 3 -p 8082:80 nginx:1.27")?;
    let vip = SocketAddr::from((cluster.resolve("web.services.allot")?, 80));
    let traefik = start_traefik(cluster)?;
    let published = cluster
        .hosts
        .iter()
        .map(|host| SocketAddr::from((host.address, 8082)));
    let published: Vec<SocketAddr> = published.collect();
    for target in published.iter().chain([&vip]) {
        one.until(&format!("curl -fsS {target}"))?;
    }
    let loads = [
        ("published ports", Requests::start(outside, &published)?),
        ("the virtual IP", Requests::start(one, &[vip])?),
        ("Traefik", Requests::start(outside, &[traefik])?),
    ];
    let images = ["nginx:1.28", "nginx:1.27"].into_iter().cycle();
    for (round, image) in (1..=n_updates).zip(images) {
        outside.ok(&format!("allot app update web --image {image} --wait"))?;
        cluster.drain_an_instance("web")?;
        note(&format!("{round} of {n_updates} updates and drains"));
    }
    let numbers = loads.into_iter().map(|(path, requests)| {
        let tally = requests.finish();
        for failure in &tally.failures {
            note(&format!("{path}: {failure}"));
        }
        let n_failed = tally.failures.len();
        let what = format!("failed requests in {n_updates} updates and drains, through {path}");
        let measured = format!("{n_failed} of {}", n_failed + tally.n_succeeded);
        BenchFigure::new(&what, measured, "0", "")
    });
    Ok(numbers.collect())
}
