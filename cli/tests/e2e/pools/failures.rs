//! Providers, agents, the controller and the master fail.

use allotment_benches::local_machines::{FAILING, PROVIDER_ERROR};
use nix::sys::signal::{Signal, kill};

use super::{ONE_CORE, PoolsTestCluster, machines};

#[test]
fn a_failing_provider_backs_off_and_the_next_pool_takes_over() {
    let site = PoolsTestCluster::start();
    let first = [ONE_CORE, "--max=3", "--priority=1", "--provider", FAILING];
    site.pools.add("first", &first);
    site.pools.add("second", &[ONE_CORE, "--max=1"]);
    site.submit(&site.gate(), "queue 2");
    site.pools.running(1);
    let summary = |pool: &serde_json::Value| pool["summary"].as_str().unwrap().to_owned();
    let pool = site
        .pools
        .until("first", |pool| summary(pool).contains("failures in a row"));
    assert_eq!(pool["state"], "failing");
    assert!(
        site.allot(&["pool", "show", "first"])
            .ok()
            .contains(PROVIDER_ERROR)
    );
    site.why("1.1", PROVIDER_ERROR);
    // A lower bound, which a slow machine cannot break.
    let starts = site.pools.machines.starts().unwrap();
    for (n, pair) in (0..).zip(starts.windows(2)) {
        assert!(pair[1] - pair[0] >= 1.9 * 2_f64.powi(n), "{starts:?}");
    }

    // It recovers without an operator.
    site.pools.machines.repair().unwrap();
    site.pools.running(2);
    site.pools.until("first", |pool| pool["state"] == "running");
    site.open_gate();
    site.allot(&["job", "wait", "1"]).ok();
    site.pools.return_to_zero();
}

#[test]
fn no_job_or_machine_is_lost_when_the_controller_the_master_or_an_agent_is_killed() {
    const LEASE: &[&str] = &["--leader-lease=4s"];
    let mut site = PoolsTestCluster::without_controller();
    site.start_controller(LEASE);
    site.pools.add("small", &[ONE_CORE, "--max=5"]);
    let script = format!("{}; echo done", site.gate());
    site.submit(&script, "queue");
    site.pools.running(1);
    let before = site.pools.until("small", |_| true);

    site.controller.take().unwrap().kill_9();
    site.submit(&script, "queue");
    site.start_controller(LEASE);
    let tasks = site.pools.running(2);
    let after = site.pools.until("small", |_| true);
    assert_eq!(machines(&after)[..1], machines(&before));

    site.cluster.master.take().unwrap().kill_9();
    site.cluster.start_master();
    site.pools.serves("job");
    site.submit(&script, "queue");
    let running = site.pools.running(3);
    assert!(tasks.iter().all(|task| running.contains(task)));
    assert_eq!(site.pools.requested("small"), 3);

    kill(site.pools.machines.agents()[0], Signal::SIGKILL).unwrap();
    site.pools.until("small", |pool| {
        pool["requested"] == 4 && machines(pool).len() == 3
    });
    site.open_gate();
    site.allot(&["job", "wait", "1", "2", "3"]).ok();
    for cluster in 1..=3 {
        assert_eq!(site.read(&format!("out.{cluster}.0")), "done\n");
    }
    assert_eq!(site.events("005"), 3);
    site.pools.return_to_zero();
}
