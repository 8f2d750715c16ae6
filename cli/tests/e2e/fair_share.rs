//! Fair shares with real processes, on unequal agents that all have GPUs.

use crate::common::{ComponentProcess, E2eCluster, eventually, text};

/// Starts a component with a directory of its own, which `directory_flag` names.
fn start(
    cluster: &E2eCluster,
    args: &[&str],
    directory_flag: &str,
    name: &str,
) -> ComponentProcess {
    let directory = cluster.directory.path().join(name);
    let common = [
        "--port=0",
        "--master",
        &cluster.url,
        directory_flag,
        text(&directory),
    ];
    let mut process = ComponentProcess::start(&[args, &common].concat());
    process.ready(args[0]);
    process
}

fn add_agent(cluster: &mut E2eCluster, cores: u32) {
    let resources = format!("--resources=cpus:{cores};mem:4096;disk:4096;gpus:1");
    let args = [
        "agent",
        "--hostname=localhost",
        "--tasks-end-with-agent",
        &resources,
    ];
    let agent = start(cluster, &args, "--work-dir", &format!("agent-{cores}"));
    cluster.agents.push(agent);
}

#[test]
fn jobs_that_wait_for_the_first_agents_divide_them_by_weight() {
    let mut cluster = E2eCluster::start(&[]);
    let _queue = start(&cluster, &["batch"], "--data", "batch");
    let weights = [("hi", "8"), ("mid", "4"), ("lo", "2")];
    for (role, weight) in weights {
        cluster.allot(&["role", "weight", role, weight]).ok();
        let job = [
            "job",
            "run",
            "--role",
            role,
            "--count=30",
            "--mem=32",
            "--",
            "sleep",
            "600",
        ];
        eventually("the queue knows the role", || {
            (cluster.allot(&job).code == 0).then_some(())
        });
    }
    eventually("the master knows all demand", || {
        let demand = cluster.allot(&["role", "demand"]).ok();
        let has_role = |role: &str| demand.split_whitespace().any(|word| word == role);
        weights.iter().all(|(role, _)| has_role(role)).then_some(())
    });
    for (cores, expected) in [(14, [8, 4, 2]), (7, [12, 6, 3])] {
        add_agent(&mut cluster, cores);
        let n_expected: usize = expected.iter().sum();
        let tasks = eventually("the agents are full", || {
            Some(cluster.list("task")).filter(|tasks| tasks.len() == n_expected)
        });
        let count = |(role, _)| tasks.iter().filter(|task| task["role"] == role).count();
        assert_eq!(weights.map(count), expected);
    }
}

#[test]
fn commands_and_maps_without_gpus_run_although_every_agent_has_one() {
    let mut cluster = E2eCluster::start(&[]);
    add_agent(&mut cluster, 2);
    let _functions = start(&cluster, &["functions"], "--data", "functions");
    assert_eq!(cluster.allot(&["run", "--", "echo", "ran"]).ok(), "ran\n");
    let mapped = eventually("the functions framework leads", || {
        let map = cluster.allot(&["map", "echo", ":::", "a", "b"]);
        (map.code == 0).then_some(map.stdout)
    });
    assert_eq!(mapped, "a\nb\n");
}
