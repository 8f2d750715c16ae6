//! The example `keeper`, tested as its author would.

use allotment_framework_sdk::Config;
use allotment_test_cluster::{Actions, Faults, FrameworkHandle, TestAgentSpec, TestCluster, seeds};

use self::example::{Daemon, Keeper, Request};
use crate::secs;

#[path = "../../../../examples/frameworks/keeper.rs"]
#[expect(dead_code, reason = "the test cluster replaces its `main`")]
mod example;

type KeeperHandle = FrameworkHandle<Actions<Keeper>>;

fn start(seed: u64) -> (TestCluster, KeeperHandle) {
    let mut cluster = TestCluster::new(seed);
    for name in ["a1", "a2"] {
        cluster.add_agent(TestAgentSpec::new(name, "cpus:2;mem:1024"));
    }
    let keeper = cluster.add_framework(Config::new("127.0.0.1:5050", "keeper"), ());
    (cluster, keeper)
}

fn define(
    cluster: &mut TestCluster,
    keeper: KeeperHandle,
    name: &str,
    command: &str,
    resources: &str,
) {
    let daemon = Daemon {
        command: command.to_owned(),
        resources: resources.parse().unwrap(),
    };
    let request = Request::Define(name.to_owned(), daemon);
    cluster.request(keeper, request).unwrap().unwrap();
}

fn commands(cluster: &TestCluster) -> Vec<String> {
    let mut commands: Vec<_> = cluster.running_tasks().map(|it| it.command()).collect();
    commands.sort();
    commands
}

#[test]
fn a_small_daemon_starts_behind_120_that_cannot_fit() {
    let (mut cluster, keeper) = start(1);
    for n in 0..120 {
        let resources = format!("cpus:{}", 100 + n);
        define(&mut cluster, keeper, &format!("a{n}"), "huge", &resources);
    }
    define(&mut cluster, keeper, "z", "small", "cpus:0.1");
    cluster.run_until(secs(1), |it| commands(it) == ["small"]);
}

#[test]
fn a_changed_daemon_never_runs_beside_its_predecessor() {
    let (mut cluster, keeper) = start(1);
    define(&mut cluster, keeper, "d", "old", "cpus:1");
    cluster.run_until(secs(1), |it| commands(it) == ["old"]);
    define(&mut cluster, keeper, "d", "new", "cpus:1");
    cluster.run_until(secs(10), |it| {
        assert!(commands(it).len() < 2);
        commands(it) == ["new"]
    });
    let remove = Request::Remove("d".to_owned());
    cluster.request(keeper, remove).unwrap().unwrap();
    cluster.run_for(secs(10));
    assert!(commands(&cluster).is_empty() && cluster.explain(keeper, Some("d")).is_empty());
}

#[test]
fn each_daemon_runs_once_after_faults() {
    for seed in seeds(6) {
        let (mut cluster, keeper) = start(seed);
        for name in ["leader", "b", "c"] {
            define(&mut cluster, keeper, name, name, "cpus:1");
        }
        cluster.start_faults(Faults::all());
        cluster.run_for(secs(200));
        cluster.stop_faults();
        cluster.run_for(secs(150));
        assert_eq!(commands(&cluster), ["b", "c", "leader"]);
    }
}
