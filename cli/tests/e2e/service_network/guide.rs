//! Follows the guide to service discovery under continuous load.

use std::collections::BTreeSet;

use allotment_benches::hosts::{Requests, TOOLS, ThreeHostCluster, until};
use anyhow::ensure;

use super::page::follow;
use super::probe::RequestProbe;
use super::{allot, assert_none_failed, names, on_every_host};
use crate::common::require_root;

#[test]
#[ignore = "needs root, docker-registry, skopeo, nginx, Redis and dig"]
fn the_guide_works_on_three_hosts_and_no_request_fails() {
    require_root();
    let images = ["nginx:1.27", "nginx:1.28", "redis:7", TOOLS];
    let mut cluster = ThreeHostCluster::start(allot(), &images, 3).unwrap();
    follow(&mut cluster, "1. Run a service", &|_| {});
    follow(&mut cluster, "2. Call it on any host", &|_| {});
    assert_every_host_balances(&cluster, 3, "nginx:1.27");

    let requests = Requests::start(&cluster.outside, &on_every_host(&cluster, 8082)).unwrap();
    let probe = RequestProbe::start(&cluster);
    let still_serves = |during: &str| {
        assert_none_failed(&requests.after(30).unwrap(), during);
        probe.assert_none_failed(during);
    };
    follow(&mut cluster, "3. Find it by name", &|_| {});
    names::assert_web_resolves(&cluster);
    names::assert_other_frameworks_get_names(&cluster);
    names::assert_host_network_apps_resolve(&cluster);
    still_serves("the lookups");

    follow(&mut cluster, "Scale up", &still_serves);
    assert_every_host_balances(&cluster, 7, "nginx:1.27");
    follow(&mut cluster, "Update", &still_serves);
    assert_every_host_balances(&cluster, 7, "nginx:1.28");
    let tasks = cluster.tasks("web.").unwrap();
    assert!(
        tasks.iter().any(|task| task["hostname"] == "three"),
        "there is no instance to drain: {tasks:?}"
    );
    follow(&mut cluster, "Drain a host", &still_serves);
    assert_every_host_balances(&cluster, 7, "nginx:1.28");
    follow(&mut cluster, "Scale down", &still_serves);
    follow(&mut cluster, "5. Roll back automatically", &still_serves);
    assert_every_host_balances(&cluster, 3, "nginx:1.28");

    let before = super::task_ids(&cluster, "web", 3);
    follow(&mut cluster, "Stop the masters", &still_serves);
    follow(&mut cluster, "Restart an agent", &still_serves);
    cluster.wait_for_agent("one").unwrap();
    // The probe runs on `one`, and uses that agent's name server.
    for command in [
        "systemctl kill --signal=KILL allot-agent",
        "systemctl start allot-agent",
    ] {
        cluster.host("one").ok(command).unwrap();
        still_serves(command);
    }
    cluster.wait_for_agent("one").unwrap();
    still_serves("the agent's registration");
    assert_eq!(super::task_ids(&cluster, "web", 3), before);
    assert_none_failed(&requests.finish(), "the agent's registration");

    let vip = cluster.resolve("web.services.allot").unwrap();
    follow(&mut cluster, "Reboot every host", &|_| {});
    assert_every_host_balances(&cluster, 3, "nginx:1.28");
    names::assert_web_resolves(&cluster);
    assert_eq!(cluster.resolve("web.services.allot").unwrap(), vip);
    follow(&mut cluster, "Clean up", &|_| {});
}

/// Waits until each host's published port leads to `n` instances, all of this image.
#[track_caller]
fn assert_every_host_balances(cluster: &ThreeHostCluster, n: usize, image: &str) {
    for target in on_every_host(cluster, 8082) {
        let script = format!("curl -fsS -H 'Connection: close' 'http://{target}/?[1-100]'");
        let balanced = until(|| {
            let responses = cluster.outside.ok(&script)?;
            let servers = responses.lines().filter(|line| line.starts_with("nginx:"));
            let servers: BTreeSet<&str> = servers.collect();
            ensure!(
                servers.len() == n && servers.iter().all(|server| server.starts_with(image)),
                "{target} should lead to {n} instances of {image}, but leads to {servers:?}"
            );
            Ok(())
        });
        balanced.unwrap();
    }
}
