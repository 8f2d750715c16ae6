//! The provider `local`, and the manual's example of an installed provider.

use super::{FATAL_FLAG, LoginNodeCluster, SHAPE, SPARE};

#[test]
#[ignore = "needs root"]
fn local_processes_run_a_job_and_leave_nothing() {
    let cluster = LoginNodeCluster::start(|_| Ok(()));
    cluster.rejects(
        "--option colour=red",
        "the valid options are allot, work-dir",
    );
    cluster.add(&format!("broken {SPARE} {FATAL_FLAG}"));
    cluster.add(&format!("pool {SHAPE}"));
    cluster.run_job();
    cluster.shows("broken", "the agent exited: .*/missing.pem");
    cluster.remove("broken");
    cluster.await_empty("pool");
}

#[test]
#[ignore = "needs root, python3 and tmux"]
fn the_manuals_example_provider_runs_a_job() {
    let manual = include_str!("../../../../docs/reference/pool-providers.md");
    let (_, example) = manual.split_once("```python\n").unwrap();
    let (example, _) = example.split_once("```").unwrap();
    let cluster = LoginNodeCluster::start(|_| Ok(()));
    cluster.host.write("providers/tmux", example).unwrap();
    cluster.rejects("--provider tmux --option a=b", "has no options");
    cluster.add(&format!("pool {SHAPE} --provider tmux"));
    cluster.run_job();
    cluster.await_empty("pool");
}
